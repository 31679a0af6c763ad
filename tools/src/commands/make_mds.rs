//! `make-mds`, `add-mds`, `rm-mds`.

use super::make::{check_ip, check_mounted, tell_made};
use super::services;
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use indicatif::ProgressBar;
use mds::control::{MdsControl, MdsPeer};
use shards::host::random_hex;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use wire::MdsId;
use wire::ask;
use wire::auth::Authority;
use wire::level::Feature;
use wire::mds_api::Setting;

/// How long to look for another cluster of the same name: long enough for DNS and multicast DNS that work.
const SEARCH_WITHIN: Duration = Duration::from_secs(1);
/// A removed metadata server ends within seconds, unless the others are busy or it was away.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// `HOST[:PORT]` of a running server.
pub fn parse_addr(text: &str) -> Outcome<SocketAddr> {
    shards::input::address(text, mds::control::DEFAULT_PORT)
}

/// `HOST[:PORT]` of a new server on this host.
pub fn parse_own_addr(text: &str) -> Outcome<SocketAddr> {
    shards::input::own_address(text, mds::control::DEFAULT_PORT)
}

#[derive(clap::Args, Clone, Copy)]
pub struct Encryption {
    /// Create the cluster with net.encrypt=off: only for a network that nobody else can read or reach.
    #[arg(long)]
    pub no_encrypt: bool,
}

/// Who may join a new cluster.
pub enum Admission {
    /// The holders of tokens, and of the password if there is one. Certificates are signed by the authority, or a new one.
    Closed {
        password: Option<String>,
        authority: Option<Authority>,
    },
    Open,
}

/// Makes the first metadata server, and with it the cluster.
pub fn make_first_mds(
    context: &Context,
    addr: SocketAddr,
    dir: &Path,
    admission: Admission,
    encryption: Encryption,
    is_witness: bool,
) -> Outcome {
    check_first_mds(context, addr, dir)?;
    let has_only_tokens = matches!(admission, Admission::Closed { password: None, .. });
    create_first_mds(context, addr, dir, admission, encryption, is_witness)?;
    if has_only_tokens && !addr.ip().is_loopback() {
        eprintln!(
            "pstorage: only this host has a key of the cluster. Once the server runs, admit others with 'make-token' and \
             'auth-node --token', or set a password with 'passwd'"
        );
    }
    tell_made(context, "mds", 1, dir)
}

/// Refuses a new cluster that can't be made here. Changes nothing.
pub(super) fn check_first_mds(context: &Context, addr: SocketAddr, dir: &Path) -> Outcome {
    let raft_addr = mds::control::raft_addr_of(addr)?;
    check_ip(addr.ip())?;
    check_mounted(dir)?;
    shards::control::check_free(dir)?;
    refuse_known_cluster(context, addr)?;
    check_ports([addr, raft_addr])
}

pub(super) fn create_first_mds(
    context: &Context,
    addr: SocketAddr,
    dir: &Path,
    admission: Admission,
    encryption: Encryption,
    is_witness: bool,
) -> Outcome {
    let cluster = context.cluster()?;
    let peer = MdsPeer::at(MdsId(1), addr)?;
    let control = MdsControl::first_quorum(cluster, random_hex::<16>(), MdsId(1), &[peer])
        .with_cluster_info(wire::ClusterInfo::of_new_cluster(shards::host::random_bytes()));
    let control = MdsControl { witness: is_witness, plain: encryption.no_encrypt, ..control };
    let founding = match admission {
        Admission::Closed { password, authority } => {
            let digest =
                password.as_deref().map_or_else(super::auth::unknown_password, super::auth::new_digest)?;
            Some(super::auth::found(cluster, digest, authority))
        }
        Admission::Open => None,
    };
    let foundation = founding.as_ref().map(|(foundation, _)| foundation);
    mds::control::create(dir, &control, foundation)?;
    services::register(context, dir)?;
    if let Some((_, credentials)) = &founding {
        super::auth::store_key(context, credentials)?;
    }
    context.add_to_bs_list(&[addr])?;
    if founding.is_none() && !addr.ip().is_loopback() {
        eprintln!(
            "pstorage: cluster '{cluster}' has no password and can't get one later: anyone who can reach it can \
             read, change and delete everything. Without --open, make-mds creates a cluster with a key"
        );
    }
    Ok(())
}

/// A second cluster of the same name would mix up its servers and overwrite the key of the first. `own`: the address
/// of the new cluster's first server.
fn refuse_known_cluster(context: &Context, own: SocketAddr) -> Outcome {
    let cluster = context.cluster()?;
    let listed = context.bs_list()?; // First of all: a mistake there is told before anything is made.
    // bs.list is no sign of it: administrators write it first.
    let key = context.cluster_dir()?.join(wire::auth::KEY_FILE);
    let servers = services::of_host(context)?.into_iter().map(|server| server.path);
    if let Some(path) = [key].into_iter().chain(servers).find(|path| path.exists()) {
        return Err(format!(
            "this host already belongs to a cluster '{cluster}' ({} exists). To add a metadata server to it, use \
             add-mds. If its metadata servers are lost, restore-metadata brings all files back from the chunk servers. \
             For a new cluster choose another name, or, if you need none of the old data, remove {} and the \
             directories of its servers",
            path.display(),
            context.cluster_dir()?.display()
        ));
    }
    if own.ip().is_loopback() {
        return Ok(()); // Other hosts will never meet it.
    }
    let (answer, answered) = mpsc::channel();
    let asked = context.clone();
    std::thread::spawn(move || answer.send(asked.mds()));
    // The search waits for each server of bs.list that is off.
    let timeout = SEARCH_WITHIN * (1 + listed.len() as u32);
    let known = answered.recv_timeout(timeout).ok().and_then(Result::ok).unwrap_or(listed);
    let runs =
        |addr: &&SocketAddr| **addr != own && TcpStream::connect_timeout(addr, SEARCH_WITHIN / 4).is_ok();
    match known.iter().find(runs) {
        Some(addr) => Err(format!(
            "cluster '{cluster}' already exists: its metadata server {addr} responds. To add a metadata server to \
             it, use join, or auth-node and add-mds; for a new cluster choose another name"
        )),
        None => Ok(()),
    }
}

/// Adds a metadata server to a running cluster.
pub fn add_mds(
    context: &Context,
    addr: SocketAddr,
    dir: &Path,
    bootstrap: &[SocketAddr],
    is_witness: bool,
) -> Outcome {
    check_added_mds(addr, dir)?;
    let id = create_added_mds(context, addr, dir, bootstrap, None, is_witness)?.expect("there is no limit");
    tell_made(context, "mds", id.0, dir)
}

/// Whatever can fail on this host comes first: after AddMds the cluster counts on the new server.
pub(super) fn check_added_mds(addr: SocketAddr, dir: &Path) -> Outcome {
    let raft_addr = mds::control::raft_addr_of(addr)?;
    check_ip(addr.ip())?;
    check_mounted(dir)?;
    shards::control::check_free(dir)?;
    check_ports([addr, raft_addr])
}

/// `None`: other hosts were faster, and the cluster has `max_count` servers without this one.
pub(super) fn create_added_mds(
    context: &Context,
    addr: SocketAddr,
    dir: &Path,
    bootstrap: &[SocketAddr],
    max_count: Option<usize>,
    is_witness: bool,
) -> Outcome<Option<MdsId>> {
    let cluster = context.cluster()?;
    let raft_addr = mds::control::raft_addr_of(addr)?;
    mds::control::KIND.make_ready(dir)?;
    let mut link = context.link_by(bootstrap)?;
    let mut others = link.members()?;
    let plain = has_chosen_plain(&mut link)?;
    // Peers judge a server by its certificate, which may be older than the last set-role.
    link.fetch_certificate();
    let id = add_member(&mut link, &others, addr, raft_addr)?;
    if let Some(max_count) = max_count {
        // The numbers tell hosts that join at the same time who was first.
        others = link.members()?.into_iter().filter(|member| member.id != id).collect();
        // A node with the role mds alone may not withdraw, and keeps its server.
        if others.iter().filter(|member| member.id < id).count() >= max_count
            && link.ask(ask::RemoveMds { id }).is_ok()
        {
            let _ = std::fs::remove_dir(dir); // An empty directory does no harm.
            return Ok(None);
        }
    }
    let control = MdsControl::joining(cluster, random_hex::<16>(), MdsPeer { id, addr, raft_addr }, &others)
        .with_cluster_info(link.cluster_info());
    let control = MdsControl { witness: is_witness, plain, ..control };
    if let Err(why) = mds::control::create(dir, &control, None) {
        let after = match link.ask(ask::RemoveMds { id }) {
            Ok(()) => "The cluster was not changed".to_string(),
            Err(e) => {
                format!("MDS#{id} is still a member of the cluster: remove it with 'rm-mds {id}' ({e})")
            }
        };
        return Err(format!("{why}. {after}"));
    }
    services::register(context, dir)?;
    // Not only the new one: until it has started, commands on this host need another.
    context.add_to_bs_list(&[link.known(), &[addr]].concat())?;
    Ok(Some(id))
}

/// A new server that demanded TLS until it has the log would switch its callers to TLS for good.
fn has_chosen_plain(link: &mut MdsLink) -> Outcome<bool> {
    let is_off = |setting: &Setting| setting.key == mds::state::config::ENCRYPT && setting.value == 0;
    Ok(link.ask(ask::GetConfig)?.iter().any(is_off)
        && link.cluster_info().level.has(Feature::EncryptionByDefault))
}

/// Adds a server to the members of the cluster, until now `others`, and returns its number.
fn add_member(
    link: &mut MdsLink,
    others: &[MdsPeer],
    addr: SocketAddr,
    raft_addr: SocketAddr,
) -> Outcome<MdsId> {
    let number = |members: &[MdsPeer]| members.iter().find(|m| m.addr == addr).map(|m| m.id);
    match link.ask(ask::AddMds { addr, raft_addr }) {
        Ok(id) => Ok(id),
        // If an answer is lost, the request is repeated, and refused because the server is a member by then.
        Err(why) if number(others).is_some() => Err(why.into()),
        Err(why) => link.members().ok().and_then(|members| number(&members)).ok_or(why.into()),
    }
}

pub fn rm_mds(context: &Context, id: u32, dry_run: bool, consent: crate::Consent) -> Outcome {
    let mds = MdsId(id.into());
    if dry_run {
        context.link()?.ask(ask::MayRemoveMds { id: mds })?;
        let sentence =
            format!("MDS#{id} can be removed: the remaining servers have a quorum. Nothing was changed.");
        return context.tell(serde_json::json!({ "mds": id, "dry_run": true }), &sentence);
    }
    let stat = super::stat::ask(context)?;
    if stat.mds.len() > 1 && stat.mds.iter().any(|server| server.mds == mds) {
        let left = shards::plural(stat.mds.len() - 1, "metadata server");
        consent.ask(&format!("Remove MDS#{id} for good? That leaves {left}."))?;
    }
    context.link()?.ask(ask::RemoveMds { id: mds })?;
    let (gone, others): (Vec<_>, Vec<_>) = stat.mds.iter().partition(|server| server.mds == mds);
    let ended = gone.first().is_some_and(|m| {
        // One that is away does not learn of its removal.
        ends_within(if m.available { ENDS_WITHIN } else { Duration::ZERO }, m.addr)
    });
    let others: Vec<SocketAddr> = others.iter().map(|server| server.addr).collect();
    gone.iter().try_for_each(|server| context.remove_from_bs_list(server.addr, &others))?;
    let then = match ended {
        true => "Its pstorage-mdsd has exited: delete its directory.",
        false => {
            "Its pstorage-mdsd exits when the other servers no longer need its vote (if it was unreachable, stop \
             it yourself). Delete its directory only then."
        }
    };
    context.tell(serde_json::json!({ "mds": id, "ended": ended }), &format!("MDS#{id} is removed. {then}"))
}

/// Waits for a removed metadata server to end. Returns whether it did in time.
fn ends_within(limit: Duration, addr: SocketAddr) -> bool {
    let began = Instant::now();
    let bar = ProgressBar::new_spinner().with_message("waiting for its pstorage-mdsd to exit");
    let refuses = |e: std::io::Error| e.kind() == ErrorKind::ConnectionRefused;
    while !TcpStream::connect_timeout(&addr, CHECK_EVERY).is_err_and(refuses) {
        if began.elapsed() > limit {
            return false;
        }
        bar.tick();
        std::thread::sleep(CHECK_EVERY);
    }
    true
}

/// Refuses ports that another server on this host has, perhaps one of another cluster.
pub fn check_ports(addrs: [SocketAddr; 2]) -> Outcome {
    match first_in_use(addrs) {
        Some(addr) => Err(format!(
            "{addr} is in use on this host: specify another port, such as -a {}",
            SocketAddr::new(addr.ip(), 2520)
        )),
        None => Ok(()),
    }
}

pub fn first_in_use(addrs: [SocketAddr; 2]) -> Option<SocketAddr> {
    let in_use = |e: std::io::Error| e.kind() == ErrorKind::AddrInUse;
    addrs.into_iter().find(|addr| TcpListener::bind(addr).is_err_and(in_use))
}
