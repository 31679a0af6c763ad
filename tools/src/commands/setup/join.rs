//! `join`: makes this host a member of a cluster.

use super::add_disk::Options;
use super::member::{self, LocalMds, MountOptions, USUAL_MDS_COUNT};
use super::network::NetworkCheck;
use super::refusal::{Refusal, unchanged};
use super::rejoin::{self, Mark, Rejoin};
use super::roster::{self, Roster, own_rights};
use super::token::JoinToken;
use super::{Common, Setup, address, chunk_server, idempotent, set_address};
use crate::commands::{auth, make, make_mds, services};
use crate::mds_link::MdsLink;
use crate::{Context, Outcome};
use serde_json::json;
use shards::text::at;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use system::device;
use wire::auth::Credentials;
use wire::mds_api::MdsInfo;
use wire::rights::{Rights, Roles};

const ENOUGH: &str = "the cluster has enough; --mds adds one";
const ENOUGH_WITH_DOWN: &str =
    "the cluster has enough, but one is down; if that is lost, run rm-mds, and then join again";

#[derive(clap::Args)]
pub struct Arguments {
    /// What init or 'make-token --join' has printed. With '-' it is asked for, or read from standard input if piped:
    /// other users of this host can see a command line. A host that has its key needs none.
    token: Option<String>,
    /// Address of this host's servers: IP, or IP:PORT for its metadata server. [default: the one from which it reaches the cluster]
    #[arg(short = 'a', long, value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
    address: Option<SocketAddr>,
    /// Run a metadata server here, although the cluster has three.
    #[arg(long)]
    mds: bool,
    /// Run no metadata server here, although the cluster has fewer than three.
    #[arg(long, conflicts_with = "mds")]
    no_mds: bool,
    /// Where to look for the disks of a host that was installed anew.
    #[arg(long, value_name = "DIR", default_value = device::DIR)]
    device_dir: PathBuf,
    #[command(flatten)]
    network: NetworkCheck,
    #[command(flatten)]
    mount: MountOptions,
    #[command(flatten)]
    common: Common,
}

/// What becomes of this host's metadata server.
enum MdsPlan {
    Keep(LocalMds),
    Move(LocalMds, IpAddr),
    Create { addr: SocketAddr, lost: Option<MdsInfo>, max_count: Option<usize> },
    Skip(&'static str),
}

/// The servers of this host.
#[derive(Default)]
struct Started {
    mds_dir: Option<PathBuf>,
    cs: Vec<wire::CsId>,
    lines: Vec<String>,
}

pub fn join(context: &Context, arguments: &Arguments) -> Outcome {
    let token = arguments.token.as_deref().map(read_token).transpose()?;
    let setup = &Setup::begin(context, token.as_ref().map(|token| &*token.cluster), &arguments.common)?;
    let mount = arguments.mount.entry(setup)?;
    let found = LocalMds::find(setup)?;
    compare(setup, arguments, found.as_ref()).map_err(unchanged)?;
    let has_key = Credentials::load(&setup.context.etc, &setup.cluster).is_ok_and(|key| !key.is_open());
    // First of all: without it the others may have no quorum.
    let first = found.as_ref().filter(|mds| has_key && make::check_ip(mds.control.addr.ip()).is_ok());
    if let Some(mds) = first {
        keep_mds(setup, mds)?;
    }
    let mut link = match &token {
        Some(token) => authenticate(setup, token, has_key)?,
        None => Some(connect(setup)?),
    };
    // In a dry run a new host can't ask for its role.
    let rights = link.as_mut().map_or(Ok(Rights::ALL), own_rights)?;
    if arguments.mds && !rights.has(Roles::MDS) {
        return Err(Refusal::NeedsMdsRole.into());
    }
    let Started { mds_dir: dir, cs, mut lines } = match &mut link {
        Some(link) if rights.has(Roles::MDS) || rights.has(Roles::CS) => {
            start_servers(setup, arguments, link, found, has_key)?
        }
        Some(_) => {
            setup.steps.skip("create a metadata server", "that needs the role mds");
            Started::default()
        }
        None => {
            setup
                .steps
                .run("ask the cluster which servers this host needs or had, and start them", || Ok(()))?;
            Started::default()
        }
    };
    let mount = mount.filter(|_| rights.has(Roles::CLIENT));
    if rights.has(Roles::CLIENT) {
        mount.iter().try_for_each(|entry| member::mount(setup, entry))?;
        arguments.mount.start_disk_daemon(setup)?;
    } else {
        setup.steps.skip("mount the cluster", "that needs the role client");
    }
    lines.insert(0, format!("This host is in cluster '{}'.", setup.cluster));
    if rights.has(Roles::CS) && chunk_server::of_host(setup)?.is_empty() {
        lines[0] += " Give it its disks: pstorage add-disk DEVICE...";
    }
    let count =
        link.as_mut().filter(|_| dir.is_some()).and_then(|link| link.members().ok()).map(|all| all.len());
    if let Some(count) = count.filter(|count| count % 2 == 0) {
        lines.push(format!(
            "{count} metadata servers survive no more failures than {}: add one more.",
            count - 1
        ));
    }
    let node = link.as_ref().and_then(MdsLink::node);
    setup
        .end(json!({ "node": node, "mds_dir": dir, "cs": cs, "mount": mount.map(|entry| entry.dir) }), &lines)
}

fn read_token(word: &str) -> Outcome<JoinToken> {
    let text = if word == "-" { auth::ask_token()? } else { word.into() };
    JoinToken::parse(&text).map_err(|why| why.to_string())
}

/// Refuses the options that this host's servers do not meet.
fn compare(setup: &Setup, arguments: &Arguments, mds: Option<&LocalMds>) -> Outcome {
    let differs = |option, found, remedy| {
        Err(Refusal::Differs { subject: "this host".into(), found, option, remedy }.into())
    };
    arguments.device_dir.read_dir().map_err(at(&arguments.device_dir))?;
    if let Some(id) = mds.map(|mds| mds.control.id).filter(|_| arguments.no_mds) {
        return differs(
            "--no-mds",
            format!("MDS#{id}"),
            format!("run 'pstorage rm-mds {id}', and delete its directory"),
        );
    }
    let Some(asked) = arguments.address else { return Ok(()) };
    make::check_ip(asked.ip())?;
    let of_cs =
        chunk_server::of_host(setup)?.first().map(|(_, control)| SocketAddr::new(control.ip, asked.port()));
    match mds.map(|mds| mds.control.addr).or(of_cs.filter(|_| !arguments.mds)) {
        Some(has) if has.port() != asked.port() => differs(
            "-a",
            format!("a metadata server at {has}"),
            "replace that server (add-mds, rm-mds)".into(),
        ),
        Some(has) if has != asked && make::check_ip(has.ip()).is_ok() => differs(
            "-a",
            format!("servers at {}", has.ip()),
            format!("run 'pstorage host set-address {}'", asked.ip()),
        ),
        _ => Ok(()),
    }
}

/// For a host that has its key.
fn connect(setup: &Setup) -> Outcome<MdsLink> {
    let mut link = setup.context.link()?;
    match own_rights(&mut link) {
        Err(why) if why.is_denied() => return Err(Refusal::NeedsToken(setup.cluster.clone()).into()),
        asked => asked?,
    };
    if !setup.steps.is_dry_run() {
        auth::save_members(&setup.context, link.known())?;
    }
    Ok(link)
}

/// Keeps a key that the cluster accepts, so that a repeated command needs no valid token. `None` in a dry run without one.
fn authenticate(setup: &Setup, token: &JoinToken, has_key: bool) -> Outcome<Option<MdsLink>> {
    let Setup { context, cluster, steps, .. } = setup;
    let what = format!("authenticate this host in cluster '{cluster}'");
    if has_key {
        // Not those of bs.list too, unless these are gone: it may lead to another cluster of this name.
        let mut link = context.link_by(&token.mds)?;
        link.know(token.mds.clone());
        let mut asked = own_rights(&mut link);
        if asked.as_ref().is_err_and(|why| !why.is_denied()) {
            link = context.link_by(&token.mds)?;
            asked = own_rights(&mut link);
        }
        match asked {
            Ok(_) => {
                steps.keep(&what);
                if !steps.is_dry_run() {
                    auth::save_members(context, &token.mds)?;
                }
                return Ok(Some(link));
            }
            Err(why) if !why.is_denied() => return Err(why.into()),
            Err(_) if !services::of_host(context)?.is_empty() => {
                let key = context.cluster_dir()?.join(wire::auth::KEY_FILE);
                let host = shards::host::host_name();
                return Err(Refusal::KeyIsRefused { cluster: cluster.clone(), host, key }.into());
            }
            Err(_) => {}
        }
    }
    auth::check_token(cluster, &token.mds, &token.token).map_err(|why| {
        match why.contains("has expired") {
            true => format!("{why}. For a new token, run 'pstorage init {cluster}' on the first host again"),
            false => why,
        }
    })?;
    let admit = || auth::admit_with_token(context, &token.mds, &token.token).and_then(|()| context.link());
    steps.run(&what, admit)
}

/// `had_key`: before this command.
fn start_servers(
    setup: &Setup,
    arguments: &Arguments,
    link: &mut MdsLink,
    found: Option<LocalMds>,
    had_key: bool,
) -> Outcome<Started> {
    let roster = &Roster::through(link)?;
    let asked = arguments.address.map(|addr| addr.ip());
    let ip = address::for_servers(setup, roster, asked)?;
    let options = Options { address: asked, network: arguments.network, ..Options::default() };
    let rejoin = match roster.rights.has(Roles::CS) {
        true => Rejoin::plan(setup, roster, &options, &arguments.device_dir)?,
        false => None,
    };
    let cs = rejoin.as_ref().map_or(Vec::new(), Rejoin::found);
    let plan = match found {
        Some(mds) => plan_kept_mds(setup, roster, mds, ip)?,
        None => plan_new_mds(setup, arguments, link, roster, ip, !cs.is_empty())?,
    };
    // The host may never get disks, so this is no reason to refuse it.
    if roster.rights.has(Roles::CS)
        && cs.is_empty()
        && let Err(why) = arguments.network.for_chunk_servers(setup, roster, ip)
    {
        shards::input::warn(&format!("chunk servers would not work here: {why}"));
    }

    if let Some(ip) = asked {
        address::remember(setup, ip)?;
    }
    if rejoin.as_ref().is_some_and(|rejoin| rejoin.is_new_system)
        || matches!(plan, MdsPlan::Create { lost: Some(_), .. })
    {
        Mark::Reinstalled.set(setup)?;
    }
    let mds_dir = run_mds_plan(setup, roster, plan, had_key)?;
    if let Some(dir) = &mds_dir {
        member::await_vote(setup, dir)?;
        member::enable_backups(setup, roster.rights.is_admin())?;
    }
    let mut lines = rejoin.map_or(Ok(Vec::new()), |rejoin| rejoin.run(setup, roster))?;
    lines.extend(rejoin::finish(setup)?);
    Ok(Started { mds_dir, cs, lines })
}

fn plan_kept_mds(setup: &Setup, roster: &Roster, mds: LocalMds, ip: IpAddr) -> Outcome<MdsPlan> {
    let addr = mds.control.addr;
    if make::check_ip(addr.ip()).is_err() {
        return set_address::check_mds(setup, &mds, ip, Some(roster)).map(|()| MdsPlan::Move(mds, ip));
    }
    let is_half_moved = roster.stat.mds.iter().any(|info| info.mds == mds.control.id && info.addr != addr);
    Ok(if is_half_moved { MdsPlan::Move(mds, addr.ip()) } else { MdsPlan::Keep(mds) })
}

/// `has_disks`: those of the host that the cluster knows by this name, which may have had another address.
fn plan_new_mds(
    setup: &Setup,
    arguments: &Arguments,
    link: &mut MdsLink,
    roster: &Roster,
    ip: IpAddr,
    has_disks: bool,
) -> Outcome<MdsPlan> {
    if arguments.no_mds {
        return Ok(MdsPlan::Skip("--no-mds"));
    }
    if !roster.rights.has(Roles::MDS) {
        return Ok(MdsPlan::Skip("that needs the role mds"));
    }
    let addr = arguments.address.unwrap_or(SocketAddr::new(ip, mds::control::DEFAULT_PORT));
    let mut had = Vec::new();
    if has_disks && roster.rights.is_admin() {
        let nodes = roster::nodes_of(link, &shards::host::host_name())?;
        // With more keys than the old and the new one, several hosts have this name.
        if nodes.iter().filter(|node| !node.taken_out).count() <= 2 {
            had = roster::mds_on(link, &nodes)?;
        }
    }
    let members = &roster.stat.mds;
    let lost = members
        .iter()
        .find(|mds| mds.voter && (mds.addr == addr || !mds.available && had.contains(&mds.mds)));
    let is_owed = lost.is_some() || Mark::LostMds.is_set(setup)?;
    let max_count = (!arguments.mds && !is_owed).then_some(USUAL_MDS_COUNT);
    if max_count.is_some_and(|max| members.len() >= max) && members.iter().all(|mds| mds.addr != addr) {
        return Ok(MdsPlan::Skip(if members.iter().all(|mds| mds.available) {
            ENOUGH
        } else {
            ENOUGH_WITH_DOWN
        }));
    }
    make_mds::check_added_mds(addr, &LocalMds::usual_dir(setup))?;
    if let Some(lost) = lost {
        if !roster.rights.is_admin() {
            return Err(Refusal::NeedsAdmin("replacing the lost metadata server of this host").into());
        }
        // The server may only be on a disk that is not mounted.
        let is_of_cs =
            |dir: &PathBuf| roster.drives.values().any(|drives| dir.as_os_str() == &*drives.data.dir);
        services::noted(&setup.context)?
            .iter()
            .filter(|dir| !is_of_cs(dir))
            .try_for_each(|dir| make::check_mounted(dir))?;
        idempotent::may_remove_mds(link, lost.mds)?;
    }
    arguments.network.for_metadata_server(setup, roster, addr)?;
    Ok(MdsPlan::Create { addr, lost: lost.cloned(), max_count })
}

fn keep_mds(setup: &Setup, mds: &LocalMds) -> Outcome {
    setup.note_place(&mds.dir);
    setup.steps.keep(&member::create_text(&mds.dir, mds.control.addr));
    member::start_mds(setup, &mds.dir)
}

/// Returns the directory of the server. `is_started`: one that is kept has been started.
fn run_mds_plan(setup: &Setup, roster: &Roster, plan: MdsPlan, is_started: bool) -> Outcome<Option<PathBuf>> {
    let skip = |why: &str| {
        setup.steps.skip("create a metadata server", why);
        Ok(None)
    };
    let dir = match plan {
        MdsPlan::Skip(why) => return skip(why),
        MdsPlan::Keep(mds) if is_started => mds.dir,
        MdsPlan::Keep(mds) => keep_mds(setup, &mds).map(|()| mds.dir)?,
        MdsPlan::Move(mds, ip) => set_address::move_mds(setup, &mds, ip).map(|()| mds.dir)?,
        MdsPlan::Create { addr, lost, max_count } => {
            if let Some(lost) = lost {
                Mark::LostMds.set(setup)?;
                member::remove_mds(
                    setup,
                    roster,
                    &lost,
                    &format!("remove MDS#{}, whose directory is lost", lost.mds),
                )?;
            }
            let Some(dir) = member::add_mds(setup, roster, addr, max_count)? else { return skip(ENOUGH) };
            member::start_mds(setup, &dir)?;
            dir
        }
    };
    Mark::LostMds.clear(setup)?;
    Ok(Some(dir))
}
