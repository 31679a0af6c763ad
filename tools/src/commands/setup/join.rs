//! `join`: makes this host a member of a cluster.

use super::add_disk::Options;
use super::member::{self, LocalMds, MountOptions, USUAL_MDS_COUNT};
use super::membership::{self, Membership, own_rights};
use super::network::NetworkCheck;
use super::refusal::{Refusal, unchanged};
use super::rejoin::{self, Mark, Rejoin};
use super::sites::{self, Layout, Room};
use super::token::JoinToken;
use super::{Common, Setup, address, chunk_server, idempotent, set_address};
use crate::commands::{auth, make, make_mds, services};
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use serde_json::json;
use shards::text::at;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use system::device;
use wire::ask;
use wire::auth::Credentials;
use wire::level::Feature;
use wire::mds_api::{MdsInfo, RightsChange};
use wire::rights::{Rights, Roles};

const ENOUGH: &str = "the cluster has enough; --mds adds one";
const ONE_IN_EACH_SITE: &str = "each site gets one; --mds adds one, and needs another in the other site";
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
    /// The room of this host. [default: the one in ETC/location]
    #[arg(long, value_parser = sites::parse_room)]
    room: Option<String>,
    /// Run only the metadata server that decides between two sites.
    #[arg(long, conflicts_with_all = ["no_mds", "room", "mount"])]
    witness: bool,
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
    Create {
        addr: SocketAddr,
        lost: Option<MdsInfo>,
        max_count: Option<usize>,
    },
    /// Unless this host's site has one by then.
    CreateForSite(SocketAddr),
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
    let found = LocalMds::find(setup)?;
    let is_witness = arguments.witness || found.as_ref().is_some_and(|mds| mds.control.witness);
    let mount = if is_witness { None } else { arguments.mount.entry(setup)? };
    let room = Room::plan(setup, arguments.room.as_deref()).map_err(unchanged)?;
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
    if (arguments.mds || arguments.witness) && !rights.has(Roles::MDS) {
        return Err(Refusal::NeedsMdsRole.into());
    }
    let Started { mds_dir: dir, cs, mut lines } = match &mut link {
        Some(link) if rights.has(Roles::MDS) || rights.has(Roles::CS) => {
            start_servers(setup, arguments, link, found, &room, has_key)?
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
    if let Some(link) = link.as_mut().filter(|_| token.is_some() && rights.is_admin() && dir.is_none()) {
        lines.extend(drop_unneeded_rights(setup, link)?);
    }
    if !rights.has(Roles::MDS) && !rights.has(Roles::CS) || link.is_none() {
        room.save(setup)?;
    }
    let mount = mount.filter(|_| rights.has(Roles::CLIENT));
    if is_witness {
        setup.steps.skip("mount the cluster", "this is the witness");
    } else if rights.has(Roles::CLIENT) {
        mount.iter().try_for_each(|entry| member::mount(setup, entry))?;
        arguments.mount.start_disk_daemon(setup)?;
    } else {
        setup.steps.skip("mount the cluster", "that needs the role client");
    }
    lines.insert(
        0,
        format!(
            "This host is {} cluster '{}'.",
            if is_witness { "the witness of" } else { "in" },
            setup.cluster
        ),
    );
    if rights.has(Roles::CS) && !is_witness && chunk_server::of_host(setup)?.is_empty() {
        lines[0] += " Give it its disks: pstorage add-disk DEVICE...";
    }
    let count =
        link.as_mut().filter(|_| dir.is_some()).and_then(|link| link.members().ok()).map(|all| all.len());
    let has_servers = (rights.has(Roles::MDS) || rights.has(Roles::CS)) && !setup.steps.is_dry_run();
    let layout =
        link.as_mut().filter(|_| has_servers).and_then(|link| Layout::with_this_host(link, dir.is_some()));
    if let Some(layout) = layout {
        lines.extend(layout.advice());
    } else if let Some(count) = count.filter(|count| count % 2 == 0) {
        lines.push(format!(
            "{count} metadata servers survive no more failures than {}: add one more.",
            count - 1
        ));
    }
    let node = link.as_ref().and_then(MdsLink::node);
    setup
        .end(json!({ "node": node, "mds_dir": dir, "cs": cs, "mount": mount.map(|entry| entry.dir) }), &lines)
}

/// For a host without a metadata server. The master knows whether its token was that of `init`. Returns what to tell.
fn drop_unneeded_rights(setup: &Setup, link: &mut MdsLink) -> Outcome<Option<String>> {
    let is_due = !setup.steps.is_dry_run() && link.cluster_info().level.has(Feature::TokenPurposes);
    let Some(node) = link.node().filter(|_| is_due) else { return Ok(None) };
    let asked = link.ask(ask::ChangeRights { change: RightsChange::FinishJoin { node } });
    // If an answer is lost, the repetition is refused for lack of the role.
    let rights = own_rights(link)?;
    if rights.is_admin() {
        return Ok(asked.map(|()| None)?);
    }
    link.fetch_certificate();
    Ok(Some(format!("It runs no metadata server, so its role is {}: set-role changes that.", rights.roles)))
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
    if let Some(id) = mds.filter(|mds| arguments.witness && !mds.control.witness).map(|mds| mds.control.id) {
        return differs("--witness", format!("MDS#{id}"), format!("run 'pstorage host set-witness {id}'"));
    }
    if arguments.witness && !chunk_server::of_host(setup)?.is_empty() {
        return differs("--witness", "chunk servers".into(), "take a machine outside both sites".into());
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
    let with_advice = |why: String| match why.contains("has expired") || why.contains("has admitted all") {
        true => format!("{why}. For a new token, run 'pstorage init {cluster}' on the first host again"),
        false => why,
    };
    auth::check_token(cluster, &token.mds, &token.token).map_err(with_advice)?;
    let admit = || auth::admit_with_token(context, &token.mds, &token.token).and_then(|()| context.link());
    steps.run(&what, admit).map_err(with_advice)
}

/// `had_key`: before this command.
fn start_servers(
    setup: &Setup,
    arguments: &Arguments,
    link: &mut MdsLink,
    found: Option<LocalMds>,
    room: &Room,
    had_key: bool,
) -> Outcome<Started> {
    let membership = &Membership::through(link)?;
    let asked = arguments.address.map(|addr| addr.ip());
    let ip = address::for_servers(setup, membership, asked)?;
    let options = Options { address: asked, network: arguments.network, ..Options::default() };
    let rejoin = match membership.rights.has(Roles::CS) {
        true => Rejoin::plan(setup, membership, &options, &arguments.device_dir)?,
        false => None,
    };
    let cs = rejoin.as_ref().map_or(Vec::new(), Rejoin::found);
    let is_witness = arguments.witness || found.as_ref().is_some_and(|mds| mds.control.witness);
    let layout = Layout::ask(link, membership)?;
    // A host that the cluster knows gets its location back.
    let is_new = found.is_none() && cs.is_empty() && chunk_server::of_host(setup)?.is_empty();
    if let Some(layout) = layout.as_ref().filter(|_| is_new && !is_witness) {
        layout.check_room(room)?;
    }
    let plan = match found {
        Some(mds) => plan_kept_mds(setup, membership, mds, ip)?,
        None => plan_new_mds(setup, arguments, link, membership, ip, !cs.is_empty(), layout.as_ref())?,
    };
    // The host may never get disks, so this is no reason to refuse it.
    if membership.rights.has(Roles::CS)
        && cs.is_empty()
        && !is_witness
        && let Err(why) = arguments.network.for_chunk_servers(setup, membership, ip)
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
    room.save(setup)?;
    let mds_dir = run_mds_plan(setup, membership, plan, room, is_witness, had_key)?;
    if let Some(dir) = &mds_dir {
        member::await_vote(setup, dir)?;
        if !is_witness {
            member::enable_backups(setup, membership.rights.is_admin())?;
        }
    }
    let mut lines = rejoin.map_or(Ok(Vec::new()), |rejoin| rejoin.run(setup, membership))?;
    lines.extend(rejoin::finish(setup)?);
    Ok(Started { mds_dir, cs, lines })
}

fn plan_kept_mds(setup: &Setup, membership: &Membership, mds: LocalMds, ip: IpAddr) -> Outcome<MdsPlan> {
    let addr = mds.control.addr;
    if make::check_ip(addr.ip()).is_err() {
        return set_address::check_mds(setup, &mds, ip, Some(membership)).map(|()| MdsPlan::Move(mds, ip));
    }
    let is_half_moved =
        membership.stat.mds.iter().any(|info| info.mds == mds.control.id && info.addr != addr);
    Ok(if is_half_moved { MdsPlan::Move(mds, addr.ip()) } else { MdsPlan::Keep(mds) })
}

/// `has_disks`: those of the host that the cluster knows by this name, which may have had another address.
fn plan_new_mds(
    setup: &Setup,
    arguments: &Arguments,
    link: &mut MdsLink,
    membership: &Membership,
    ip: IpAddr,
    has_disks: bool,
    layout: Option<&Layout>,
) -> Outcome<MdsPlan> {
    if arguments.no_mds {
        return Ok(MdsPlan::Skip("--no-mds"));
    }
    if !membership.rights.has(Roles::MDS) {
        return Ok(MdsPlan::Skip("that needs the role mds"));
    }
    let addr = arguments.address.unwrap_or(SocketAddr::new(ip, mds::control::DEFAULT_PORT));
    let mut had = Vec::new();
    if has_disks && membership.rights.is_admin() {
        let nodes = membership::nodes_of(link, &shards::host::host_name())?;
        // With more keys than the old and the new one, several hosts have this name.
        if nodes.iter().filter(|node| !node.taken_out).count() <= 2 {
            had = membership::mds_on(link, &nodes)?;
        }
    }
    let members = &membership.stat.mds;
    let lost = members
        .iter()
        .find(|mds| mds.voter && (mds.addr == addr || !mds.available && had.contains(&mds.mds)));
    let is_owed = lost.is_some() || Mark::LostMds.is_set(setup)?;
    if arguments.witness && !arguments.mds && !is_owed && layout.is_some_and(Layout::has_witness) {
        return Err(
            "the cluster has a witness: to replace it, run rm-mds first; --mds adds this one all the same"
                .into(),
        );
    }
    let is_optional = !arguments.mds && !arguments.witness && !is_owed;
    if is_optional && layout.is_some() {
        if Layout::place_for_mds(link, membership, &Room::plan(setup, arguments.room.as_deref())?, addr)?
            .is_none()
        {
            return Ok(MdsPlan::Skip(ONE_IN_EACH_SITE));
        }
        make_mds::check_added_mds(addr, &LocalMds::usual_dir(setup))?;
        arguments.network.for_metadata_server(setup, membership, addr)?;
        return Ok(MdsPlan::CreateForSite(addr));
    }
    let max_count = is_optional.then_some(USUAL_MDS_COUNT);
    if max_count.is_some_and(|max| members.len() >= max) && members.iter().all(|mds| mds.addr != addr) {
        return Ok(MdsPlan::Skip(if members.iter().all(|mds| mds.available) {
            ENOUGH
        } else {
            ENOUGH_WITH_DOWN
        }));
    }
    make_mds::check_added_mds(addr, &LocalMds::usual_dir(setup))?;
    if let Some(lost) = lost {
        if !membership.rights.is_admin() {
            return Err(Refusal::NeedsAdmin("replacing the lost metadata server of this host").into());
        }
        // The server may only be on a disk that is not mounted.
        let is_of_cs =
            |dir: &PathBuf| membership.drives.values().any(|drives| dir.as_os_str() == &*drives.data.dir);
        services::noted(&setup.context)?
            .iter()
            .filter(|dir| !is_of_cs(dir))
            .try_for_each(|dir| make::check_mounted(dir))?;
        idempotent::may_remove_mds(link, lost.mds)?;
    }
    arguments.network.for_metadata_server(setup, membership, addr)?;
    Ok(MdsPlan::Create { addr, lost: lost.cloned(), max_count })
}

fn keep_mds(setup: &Setup, mds: &LocalMds) -> Outcome {
    setup.note_place(&mds.dir);
    setup.steps.keep(&member::create_text(&mds.dir, mds.control.addr));
    member::start_mds(setup, &mds.dir)
}

/// Returns the directory of the server. `is_started`: one that is kept has been started.
fn run_mds_plan(
    setup: &Setup,
    membership: &Membership,
    plan: MdsPlan,
    room: &Room,
    is_witness: bool,
    is_started: bool,
) -> Outcome<Option<PathBuf>> {
    let skip = |why: &str| {
        setup.steps.skip("create a metadata server", why);
        Ok(None)
    };
    let dir = match plan {
        MdsPlan::Skip(why) => return skip(why),
        MdsPlan::Keep(mds) if is_started => mds.dir,
        MdsPlan::Keep(mds) => keep_mds(setup, &mds).map(|()| mds.dir)?,
        MdsPlan::Move(mds, ip) => set_address::move_mds(setup, &mds, ip).map(|()| mds.dir)?,
        MdsPlan::CreateForSite(addr) => loop {
            let mut link = setup.context.link()?;
            let membership = &Membership::through(&mut link)?;
            let Some(max_count) = Layout::place_for_mds(&mut link, membership, room, addr)? else {
                return skip(ONE_IN_EACH_SITE);
            };
            if let Some(dir) = member::add_mds(setup, membership, addr, Some(max_count), false)? {
                member::start_mds(setup, &dir)?;
                break dir;
            }
        },
        MdsPlan::Create { addr, lost, max_count } => {
            if let Some(lost) = lost {
                Mark::LostMds.set(setup)?;
                member::remove_mds(
                    setup,
                    membership,
                    &lost,
                    &format!("remove MDS#{}, whose directory is lost", lost.mds),
                )?;
            }
            let Some(dir) = member::add_mds(setup, membership, addr, max_count, is_witness)? else {
                return skip(ENOUGH);
            };
            member::start_mds(setup, &dir)?;
            dir
        }
    };
    Mark::LostMds.clear(setup)?;
    Ok(Some(dir))
}
