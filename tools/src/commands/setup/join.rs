//! `join`: makes this host a member of a cluster.

use super::member::{self, LocalMds, MountOptions};
use super::token::JoinToken;
use super::{Common, Setup};
use crate::commands::{auth, make, make_mds, roles, services};
use crate::mds_link::MdsLink;
use crate::{Context, Outcome};
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use wire::auth::Credentials;
use wire::mds_api::{MdsRequest, RightsRequest};
use wire::rights::{Rights, Roles};

/// They survive the loss of one. A fourth adds nothing to that.
const USUAL_MDS_COUNT: usize = 3;

#[derive(clap::Args)]
pub struct Arguments {
    /// What init or 'make-token --join' has printed. With '-' it is asked for, or read from standard input if piped:
    /// other users of this host can see a command line.
    token: String,
    /// Address of this host's metadata server: IP or IP:PORT. [default: the one from which it reaches the cluster]
    #[arg(short = 'a', long, value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
    address: Option<SocketAddr>,
    /// Run a metadata server here, although the cluster has three.
    #[arg(long)]
    mds: bool,
    /// Run no metadata server here, although the cluster has fewer than three.
    #[arg(long, conflicts_with_all = ["mds", "address"])]
    no_mds: bool,
    #[command(flatten)]
    mount: MountOptions,
    #[command(flatten)]
    common: Common,
}

pub fn join(context: &Context, arguments: &Arguments) -> Outcome {
    let text = if arguments.token == "-" { auth::ask_token()? } else { arguments.token.clone() };
    let token = JoinToken::parse(&text).map_err(|why| why.to_string())?;
    let setup = &Setup::begin(context, Some(&token.cluster), &arguments.common)?;
    let mount = arguments.mount.entry(setup)?;
    arguments.address.iter().try_for_each(|addr| make::check_ip(addr.ip()))?;
    let found = LocalMds::find(setup)?;
    // First of all: without it the others may have no quorum.
    let has_key = Credentials::load(&setup.context.etc, &setup.cluster).is_ok_and(|key| !key.is_open());
    if let Some(mds) = found.as_ref().filter(|_| has_key) {
        setup.steps.keep(&member::create_text(&mds.dir, mds.control.addr));
        member::start_mds(setup, &mds.dir)?;
    }
    let mut link = authenticate(setup, &token, has_key)?;
    // In a dry run a new host can't ask for its role.
    let rights = link.as_mut().map_or(Ok(Rights::ALL), own_rights)?;
    let dir = match found {
        Some(mds) if has_key => Some(mds.dir),
        Some(mds) => member::start_mds(setup, &mds.dir).map(|()| Some(mds.dir))?,
        None => add_mds(setup, arguments, &token, link.as_mut(), rights)?,
    };
    if let Some(dir) = &dir {
        member::await_vote(setup, dir)?;
        member::enable_backups(setup, rights.is_admin())?;
    }
    if mount.is_some() && !rights.has(Roles::CLIENT) {
        setup.steps.skip("mount the cluster", "that needs the role client");
    }
    let mount = mount.filter(|_| rights.has(Roles::CLIENT));
    mount.iter().try_for_each(|entry| member::mount(setup, entry))?;
    let mut lines = vec![format!("This host is in cluster '{}'.", setup.cluster)];
    if rights.has(Roles::CS) {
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
    setup.end(json!({ "node": node, "mds_dir": dir, "mount": mount.map(|entry| entry.dir) }), &lines)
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
        if asked.is_err() && !link.is_denied() {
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
            Err(why) if !link.is_denied() => return Err(why),
            Err(_) if !services::of_host(context)?.is_empty() => {
                return Err(format!(
                    "this host has servers of a cluster '{cluster}', and a key that the token's cluster refuses. If the \
                     host was revoked, delete {}; if that is another cluster of the same name, remove its servers too",
                    context.cluster_dir()?.join(wire::auth::KEY_FILE).display()
                ));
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

fn own_rights(link: &mut MdsLink) -> Outcome<Rights> {
    let list = roles::ask_list(link, RightsRequest::Own)?;
    Ok(roles::of_node(list.as_deref(), link.node().unwrap_or_default()).rights)
}

/// Creates and starts a metadata server if the cluster needs one. Returns its directory.
fn add_mds(
    setup: &Setup,
    arguments: &Arguments,
    token: &JoinToken,
    mut link: Option<&mut MdsLink>,
    rights: Rights,
) -> Outcome<Option<PathBuf>> {
    let skip = |why: &str| {
        setup.steps.skip("create a metadata server", why);
        Ok(None)
    };
    match (arguments.no_mds, rights.has(Roles::MDS)) {
        (true, _) => return skip("--no-mds"),
        (_, false) if arguments.mds => return Err("--mds needs a token with the role mds or admin".into()),
        (_, false) => return skip("that needs the role mds"),
        _ => {}
    }
    let own =
        || client::setup::own_address(&token.mds).map(|ip| SocketAddr::new(ip, mds::control::DEFAULT_PORT));
    let addr = arguments.address.or_else(own).ok_or("this host has no route to the cluster: specify -a")?;
    let members =
        link.as_mut().map(|link| link.stat(&MdsRequest::ClusterStat)).transpose()?.map(|stat| stat.mds);
    // An interrupted command may have announced a server, and not created it.
    let unborn = members.iter().flatten().find(|member| member.addr == addr);
    if let Some(lost) = unborn.filter(|member| member.voter || member.available) {
        return Err(format!(
            "{addr} is MDS#{id}, but this host lacks its directory. Mount its disk; if it is lost, run 'pstorage -c {} \
             rm-mds {id}'. Then repeat the command",
            setup.cluster,
            id = lost.mds
        ));
    }
    let count = members.as_ref().map_or(token.mds.len(), Vec::len) - usize::from(unborn.is_some());
    let max_count = (!arguments.mds).then_some(USUAL_MDS_COUNT);
    let enough = "the cluster has enough; --mds adds one";
    let is_wanted = max_count.is_none_or(|max| count < max);
    let dir = LocalMds::usual_dir(setup);
    if let Some((unborn, link)) = unborn.zip(link) {
        let remove = || Ok(link.ask(&MdsRequest::RemoveMds { id: unborn.mds })?);
        setup.steps.run(&format!("remove MDS#{}, which was never created", unborn.mds), remove)?;
    }
    if !is_wanted {
        return skip(enough);
    }
    make_mds::check_added_mds(addr, &dir)?;
    let mut is_surplus = false;
    let created = setup.steps.run(&member::create_text(&dir, addr), || {
        shards::host::create_public_dir(&setup.base_dir)?;
        let id = make_mds::create_added_mds(&setup.context, addr, &dir, &token.mds, max_count)?;
        is_surplus = id.is_none();
        id.ok_or_else(String::new)
    });
    if is_surplus {
        return skip(enough);
    }
    created?;
    member::start_mds(setup, &dir)?;
    Ok(Some(dir))
}
