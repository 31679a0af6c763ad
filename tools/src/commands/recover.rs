//! `recover-mds` and `restore-metadata`: a quorum of one server, from a stopped server's directory, a backup or the
//! archive.

use super::check_metadata::Findings;
use super::make::{check_ip, check_mounted};
use super::make_mds::check_ports;
use super::roll_forward::{ArchiveOptions, ArchiveReader, RolledForward};
use super::services;
use crate::{Context, Outcome};
use admin::mds_link::{MdsLink, Presence};
use mds::control::{KIND, MdsControl, MdsPeer};
use mds::recovery::{MetadataCopy, OUTDATED, Reader, Recovered, SUPERSEDED, backup};
use nix::sys::stat::{Mode, umask};
use serde_json::{Value, json};
use shards::host::{random_hex, unix_ms};
use shards::plural;
use shards::ring::{self, RingConfig};
use shards::text::{at, none_if_missing};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use wire::auth::Credentials;
use wire::{ClusterId, MdsId};

/// A killed server holds its lock a moment longer than it is visible.
pub(super) const LOCK_WITHIN: Duration = Duration::from_secs(2);
/// Servers that run and know no master get so long to elect one.
const ELECTION: Duration = Duration::from_secs(3);
/// The clocks of two hosts may differ by this much.
const CLOCK_SLACK_MS: u64 = 60_000;
/// What an interrupted `restore-metadata` leaves in its directory.
const LEFTOVERS: [&str; 2] = ["snapshot-0", "snapshot-0.new"];

pub fn time_text(ms: u64) -> String {
    format!("{} UTC", crate::tables::iso_time(ms))
}

fn age_text(ms: u64) -> String {
    match unix_ms().saturating_sub(ms) / 1000 {
        s @ ..120 => plural(s, "second"),
        s @ ..7200 => plural(s / 60, "minute"),
        s @ ..172_800 => plural(s / 3600, "hour"),
        s => plural(s / 86_400, "day"),
    }
}

pub fn recover_mds(
    context: &Context,
    dir: &Path,
    addr: Option<SocketAddr>,
    force: Option<crate::Consent>,
    options: &ArchiveOptions,
) -> Outcome {
    let (cluster, shown) = (context.cluster()?, dir.display());
    let control = MdsControl::load(dir)?;
    if control.cluster != cluster {
        return Err(format!("{shown} belongs to cluster '{}', not to '{cluster}'", control.cluster));
    }
    let me = MdsPeer { id: control.id, addr: control.addr, raft_addr: control.raft_addr };
    let me = addr.filter(|addr| *addr != me.addr).map_or(Ok(me), |addr| MdsPeer::at(me.id, addr))?;
    let lock = shards::host::open_lock(dir).map_err(at(dir))?;
    let _lock = shards::host::lock_within(lock, LOCK_WITHIN)
        .ok_or_else(|| format!("pstorage-mdsd is running in {shown}: stop it first. Nothing was changed"))?;
    let copy = read_directory(dir, &control)?;
    if copy.state.cluster().mds_list().next().is_none() {
        return Err(format!(
            "MDS#{} has never joined the quorum, so {shown} holds no metadata: use another server's directory, or a \
             backup (restore-metadata)",
            me.id
        ));
    }
    let mut report = vec![format!("MDS#{} in {shown} has {}.", me.id, contents(&copy))];
    if dir.join(SUPERSEDED).exists() || copy.state.cluster().mds_list().all(|(id, _)| id != me.id) {
        report.push("The cluster has gone on without this server, so its metadata is outdated.".into());
    }
    if copy.is_outdated {
        report.push("The server has found that the archive has changes which its log lacks.".into());
    }
    if !context.json {
        report.drain(..).for_each(|line| println!("{line}"));
    }
    refuse_running_cluster(context, Some(&copy))?;
    let (copy, archive) =
        roll_forward(context, &mut ArchiveReader::new(context, options)?, Some(copy), me.addr, &mut report)?;
    let others: Vec<(MdsId, SocketAddr)> = copy
        .state
        .cluster()
        .mds_list()
        .filter(|(id, _)| *id != me.id)
        .map(|(id, record)| (id, record.addr))
        .collect();
    let mut facts = facts_of(cluster, dir, &copy, archive);
    verify(&copy, &mut facts, &mut report);
    (facts["mds"], facts["lost_mds"]) = (json!(me.id), others.iter().map(|(id, _)| id.0).collect());
    if !others.is_empty() {
        let names: Vec<String> = others.iter().map(|(id, addr)| format!("MDS#{id} at {addr}")).collect();
        report.push(format!(
            "Later changes that only {} stored are lost: new files, names, sizes and attributes. If one of them has \
             survived too, recover the server with the higher term, or else the higher log entry.",
            names.join(" and ")
        ));
    }
    report.extend(level_note(&copy));
    if !context.json {
        report.iter().for_each(|line| println!("{line}"));
    }
    let Some(consent) = force else {
        if context.json {
            crate::print_json(&facts)?;
        }
        return Err(format!(
            "nothing was changed. With --force, MDS#{} becomes the only metadata server, for good",
            me.id
        ));
    };
    check_ip(me.addr.ip()).map_err(|why| format!("{why}. Name the server's new address with -a"))?;
    check_ports([me.addr, me.raft_addr])?;
    consent.ask(&format!("Make MDS#{} the only metadata server? The others can never rejoin.", me.id))?;
    let gone: Vec<SocketAddr> = others.iter().map(|(_, addr)| *addr).chain([control.addr]).collect();
    let control = MdsControl { addr: me.addr, raft_addr: me.raft_addr, ..control };
    let recovered = recover(copy, control, false)?;
    store(dir, &recovered)?;
    for mark in [SUPERSEDED, OUTDATED] {
        none_if_missing(std::fs::remove_file(dir.join(mark))).map_err(at(dir))?;
    }
    conclude(context, dir, &recovered.control, &gone, facts)
}

/// `source`: a backup, or the directory of a chunk server. Without one, the running chunk servers have it all.
pub fn restore_metadata(
    context: &Context,
    source: Option<&Path>,
    dir: &Path,
    addr: SocketAddr,
    options: &ArchiveOptions,
) -> Outcome {
    let cluster = context.cluster()?;
    let me = MdsPeer::at(MdsId(1), addr)?;
    let (mut reader, mut report) = (ArchiveReader::new(context, options)?, Vec::new());
    let read = |source: &Path| -> Outcome<MetadataCopy> {
        let unusable =
            |why: String| format!("{} can't be restored: {why}. Nothing was changed", source.display());
        let copy = read_source(cluster, source, &mut reader).map_err(unusable)?;
        check_identity(context, &copy).map_err(unusable)?;
        report.push(format!("{} has {}.", source.display(), contents(&copy)));
        Ok(copy)
    };
    let base = source.map(read).transpose()?;
    refuse_running_cluster(context, base.as_ref())?;
    check_ip(addr.ip())?;
    check_mounted(dir)?;
    check_ports([me.addr, me.raft_addr])?;
    let (copy, archive) = roll_forward(context, &mut reader, base, addr, &mut report)?;
    if source.is_none() {
        check_identity(context, &copy)
            .map_err(|why| format!("the archive can't be restored: {why}. Nothing was changed"))?;
    }
    let mut facts = facts_of(cluster, dir, &copy, archive);
    verify(&copy, &mut facts, &mut report);
    report.extend(level_note(&copy));
    if copy.state.cluster().nodes().password().is_some() {
        report.push("The password, the keys and the revoked nodes are those of that time.".into());
    }
    if !context.json {
        report.iter().for_each(|line| println!("{line}"));
    }
    let gone: Vec<SocketAddr> = copy.state.cluster().mds_list().map(|(_, record)| record.addr).collect();
    let recovered = recover(copy, MdsControl::joining(cluster, random_hex::<16>(), me, &[]), true)?;
    remove_leftovers(dir)?;
    KIND.make_ready(dir)?;
    store(dir, &recovered)?;
    facts["mds"] = json!(recovered.control.id);
    conclude(context, dir, &recovered.control, &gone, facts)
}

/// Violations do not stop a recovery: the copy may be the only one, and the cluster has run with them.
fn verify(copy: &MetadataCopy, facts: &mut Value, report: &mut Vec<String>) {
    let findings = Findings::of(&copy.state);
    findings.add_to(facts);
    report.extend(findings.lines());
}

/// The newest of `base` and the archive, and the facts about the archive.
fn roll_forward(
    context: &Context,
    reader: &mut ArchiveReader<'_>,
    base: Option<MetadataCopy>,
    addr: SocketAddr,
    report: &mut Vec<String>,
) -> Outcome<(MetadataCopy, Value)> {
    let RolledForward { copy, has_advanced, notes, facts } = reader.roll_forward(base, addr)?;
    if has_advanced {
        // It may name metadata servers that nothing else knows.
        refuse_running_cluster(context, Some(&copy))?;
        report.push(format!("The archive on the chunk servers has {}.", contents(&copy)));
    }
    report.extend(notes);
    Ok((copy, facts))
}

fn read_source(cluster: &str, source: &Path, reader: &mut ArchiveReader<'_>) -> Outcome<MetadataCopy> {
    if source.is_dir() {
        let named =
            shards::control::peek(source).and_then(|control| Some(control["cluster"].as_str()?.to_string()));
        return match named.filter(|named| named != cluster) {
            Some(named) => Err(format!("it belongs to cluster '{named}', not to '{cluster}'")),
            None => reader.read_directory(source),
        };
    }
    let (named, copy) = backup::decode(&read_backup(source)?)?;
    if named != cluster {
        return Err(format!("it is a backup of cluster '{named}', not of '{cluster}'"));
    }
    Ok(copy)
}

/// Reads no more than the header unless that fits the file, and the file this host: it may be a disk image, or a device
/// without an end.
pub(super) fn read_backup(file: &Path) -> Outcome<Vec<u8>> {
    use std::io::Read;
    let failed = |error: std::io::Error| shards::text::cause(&error);
    let (mut opened, mut bytes) = (std::fs::File::open(file).map_err(failed)?, Vec::new());
    opened.by_ref().take(backup::HEADER_BYTES as u64).read_to_end(&mut bytes).map_err(failed)?;
    let found = opened.metadata().map_err(failed)?;
    let length = backup::check_header(&bytes, found.is_file().then_some(found.len()))?;
    let memory = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |system| system.ram_total());
    // The file and the state that it describes are in memory together.
    if length > memory / 2 || bytes.try_reserve_exact(length as usize).is_err() {
        return Err(format!("it has {length} bytes, and this host has no memory for twice as many"));
    }
    // One byte more shows a stream that is too long.
    opened.take((length + 1).saturating_sub(bytes.len() as u64)).read_to_end(&mut bytes).map_err(failed)?;
    Ok(bytes)
}

pub(super) fn read_directory(dir: &Path, control: &MdsControl) -> Outcome<MetadataCopy> {
    let (found, copy) = std::sync::mpsc::channel();
    let control = control.clone();
    let reader = move || Reader::new(control, Box::new(move |copy| drop(found.send(copy))));
    // A server that has never run gets its empty snapshot files here, which will hold secrets.
    let usual = umask(Mode::from_bits_truncate(0o077));
    let read =
        ring::spawn(RingConfig::new("recover-mds", dir, wire::framing), reader).map(|reader| reader.join());
    umask(usual);
    read.map_err(at(dir))?.map_err(|why| {
        format!(
            "{}: {why}. Nothing was changed. If this persists, use another server's directory, or a backup \
             (restore-metadata)",
            dir.display()
        )
    })?;
    Ok(copy.recv().expect("a reader that ends without an error has delivered"))
}

pub(super) fn contents(copy: &MetadataCopy) -> String {
    format!(
        "the metadata as of {}, {} ago: {} and {} (term {}, log entry {})",
        time_text(copy.time_ms),
        age_text(copy.time_ms),
        plural(copy.state.namespace().file_count(), "file"),
        plural(copy.state.chunks().count(), "chunk"),
        copy.term,
        copy.index
    )
}

fn facts_of(cluster: &str, dir: &Path, copy: &MetadataCopy, archive: Value) -> Value {
    json!({
        "cluster": cluster, "dir": dir, "time_ms": copy.time_ms, "term": copy.term, "index": copy.index,
        "files": copy.state.namespace().file_count(), "chunks": copy.state.chunks().count(), "feature_level": copy.state.level(),
        "recovered": false, "archive": archive,
    })
}

fn level_note(copy: &MetadataCopy) -> Option<String> {
    let (level, oldest) = (copy.state.level(), wire::FeatureLevel::OLDEST);
    (level < oldest).then(|| {
    format!(
        "The recovery raises the feature level from {level} to {oldest}: all chunk servers and clients must run this \
         release."
    )
    })
}

/// Refuses the backup of an earlier cluster of the same name, as far as the servers of this host tell.
fn check_identity(context: &Context, copy: &MetadataCopy) -> Outcome {
    let Some(ours) = copy.state.cluster_info().id else { return Err("it has no cluster identity".into()) };
    let mut foreign = None;
    for dir in services::noted(context)? {
        let Some(control) = shards::control::peek(&dir)
            .filter(|control| control["cluster"] == *context.cluster.as_deref().unwrap_or_default())
        else {
            continue;
        };
        match serde_json::from_value::<ClusterId>(control["cluster_id"].clone()) {
            Ok(theirs) if theirs.compare(ours).is_some() => return Ok(()),
            Ok(_) => foreign = Some(dir),
            Err(_) => {}
        }
    }
    foreign.map_or(Ok(()), |dir| {
        Err(format!(
            "it is a backup of another cluster of the same name than the one that {} belongs to",
            dir.display()
        ))
    })
}

/// Asks every metadata server that the copy, bs.list or discovery knows.
fn refuse_running_cluster(context: &Context, copy: Option<&MetadataCopy>) -> Outcome {
    let cluster = context.cluster()?;
    let mut addrs: Vec<SocketAddr> =
        copy.iter().flat_map(|copy| copy.state.cluster().mds_list()).map(|(_, record)| record.addr).collect();
    addrs.extend(context.mds().or_else(|_| context.bs_list()).unwrap_or_default());
    addrs.sort_unstable();
    addrs.dedup();
    let credentials = Credentials::load(&context.etc, cluster).unwrap_or(Credentials::Open);
    let began = Instant::now();
    let ask = |mut addr: SocketAddr| loop {
        match MdsLink::new(cluster, credentials.clone(), &[]).hasty().presence_at(addr) {
            Presence::Follower(master) if began.elapsed() < ELECTION => {
                addr = master.filter(|master| !addrs.contains(master)).unwrap_or(addr);
                std::thread::sleep(ELECTION / 10);
            }
            Presence::Busy if began.elapsed() < ELECTION => std::thread::sleep(ELECTION / 10),
            Presence::Master => {
                return Err(format!(
                    "cluster '{cluster}' has a master at {addr}, so there is nothing to recover. To replace a \
                     lost server, use rm-mds and add-mds. Nothing was changed"
                ));
            }
            Presence::Refuses(why) => {
                return Err(format!(
                    "a metadata server runs at {addr} and may be the master, but can't be asked: {why}. Stop it first. \
                     Nothing was changed"
                ));
            }
            Presence::Follower(_) | Presence::Busy | Presence::Silent => return Ok(()),
        }
    };
    std::thread::scope(|scope| {
        let asking: Vec<_> = addrs.iter().map(|addr| scope.spawn(|| ask(*addr))).collect();
        asking.into_iter().try_for_each(|thread| thread.join().expect("asking does not panic"))
    })
}

fn recover(copy: MetadataCopy, control: MdsControl, is_new: bool) -> Outcome<Recovered> {
    let now_ms = unix_ms();
    // New ids and the order of recoveries derive from the time.
    if now_ms + CLOCK_SLACK_MS < copy.time_ms {
        return Err(format!(
            "this host's clock says {}, which is before the last change of the metadata: set the clock. Nothing was changed",
            time_text(now_ms)
        ));
    }
    Ok(copy.recover(control, is_new, now_ms))
}

/// Removes what an interrupted restore has left, unless the directory holds anything else of a server.
fn remove_leftovers(dir: &Path) -> Outcome {
    if [shards::control::FILE, "raft-journal", "snapshot-1"].iter().any(|name| dir.join(name).exists())
        || !dir.is_dir()
    {
        return Ok(());
    }
    LEFTOVERS
        .iter()
        .try_for_each(|name| none_if_missing(std::fs::remove_file(dir.join(name))).map(drop).map_err(at(dir)))
}

fn store(dir: &Path, recovered: &Recovered) -> Outcome {
    let (name, bytes) = &recovered.snapshot;
    let path = dir.join(name);
    ring::replace_secret(&path, bytes).map_err(at(&path))?;
    shards::control::write(dir, &recovered.control).map_err(|why| format!("{why}. Repeat this command"))
}

/// Makes the server known on this host in place of those at `gone`, and says what to do next.
fn conclude(
    context: &Context,
    dir: &Path,
    control: &MdsControl,
    gone: &[SocketAddr],
    mut facts: Value,
) -> Outcome {
    let MdsControl { cluster, id, addr, .. } = control;
    services::register(context, dir)?;
    if context.etc == Path::new("/etc/pstorage") {
        services::link_unit("mds", dir);
    }
    context.add_to_bs_list(&[*addr])?;
    gone.iter()
        .filter(|gone| *gone != addr)
        .try_for_each(|gone| context.remove_from_bs_list(*gone, &[*addr]))?;
    let mut sentence = format!(
        "MDS#{id} at {addr} is the only metadata server of cluster '{cluster}'. Start it: {}\nThen see 'pstorage -c \
         {cluster} recovery', and add servers with add-mds.",
        shards::output::one_line(&services::start_command("mds", dir))
    );
    if !gone.contains(addr) {
        sentence += "\nThe address is new: put it into DNS or every bs.list, and restart the chunk servers and mounts.";
    }
    (facts["recovered"], facts["addr"]) = (json!(true), json!(addr));
    context.tell_page(facts, &sentence)
}
