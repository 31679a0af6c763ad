//! Clusters in which the jobs are tempted to loop, to fill the servers, or not to start.

use super::disks::{CHUNK_EXTENTS, Disk, shape};
use crate::simulator::Options;
use crate::simulator::cluster::Cluster;
use crate::simulator::full_cluster::require;
use crate::simulator::plan::Place;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::coding::{CodingReply, CodingRequest, Obstacle, Progress};
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{MdsReply, MdsRequest};
use wire::property::ENCODING;
use wire::{ChunkId, ROOT};

/// Longer than the pauses between the master's scans while it has work.
pub(super) const REST: Duration = Duration::from_secs(12);

fn cluster_of(seed: u64, extents: &[u64]) -> Result<Cluster, String> {
    let mut cluster = Cluster::new(seed, &shape(1, extents.len()), &Options::default());
    cluster.set_up_sized(extents)?;
    Ok(cluster)
}

fn used_extents(cluster: &Cluster) -> u64 {
    cluster.used_bytes() / EXTENT_BYTES
}

/// One chunk is far larger than the others, and than the margin of the balance. It is shared with a clone.
pub fn thin_disks_come_to_rest(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[160; 4])?;
    let mut disks = Vec::new();
    for (n, extents) in [16, 2, 2, 2, 1, 1, 1].into_iter().enumerate() {
        disks.push(Disk::new(cluster, &format!("disk{n}"), 1)?);
        disks[n].write(cluster, 0..extents, 1)?;
    }
    disks[0].clone_as(cluster, "clone")?;
    cluster.jobs_end_and_rest(REST)?;
    disks.iter().try_for_each(|disk| disk.verify(cluster))
}

/// A full disk of so many chunks, with snapshots that differ in one extent of each chunk.
fn disk_with_snapshots(cluster: &mut Cluster, chunks: usize, snapshots: usize) -> Result<Disk, String> {
    let mut disk = Disk::full(cluster, "disk", chunks)?;
    for day in 0..snapshots {
        disk.snapshot(cluster)?;
        for nth in (day..disk.extents()).step_by(CHUNK_EXTENTS) {
            disk.write(cluster, nth..nth + 1, day as u8 + 2)?;
        }
    }
    Ok(disk)
}

/// A disk with snapshots goes from 2+2 to 2+1, while another guest writes.
pub fn encoding_changes_beside_a_guest(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[240; 4])?;
    let mut other = Disk::new(cluster, "other", 8)?;
    let disk = disk_with_snapshots(cluster, 6, 3)?;
    disk.set_encoding(cluster, "2+2")?;
    cluster.jobs_end_and_rest(REST)?;
    let before = used_extents(cluster);
    disk.set_encoding(cluster, "2+1")?;
    let mut written = 0;
    for _ in 0..400 {
        cluster.run_for(Duration::from_millis(25))?;
        // Each write needs a new chunk, at a time when the jobs have taken more space.
        if cluster.jobs.is_busy() && used_extents(cluster) > before + 100 * written as u64 && written < 8 {
            other.try_write(cluster, written * CHUNK_EXTENTS..written * CHUNK_EXTENTS + 1, 9)?;
            written += 1;
        }
    }
    cluster.jobs_end_and_rest(REST)?;
    let state = cluster.newest_state().ok_or("no state")?;
    let parities: Vec<u8> = state.chunks().coded().bases(ChunkId(0)).map(|(_, base)| base.parity).collect();
    require(
        parities == [1; 6],
        &format!("the disk and its snapshots have bases with {parities:?} parity fragments"),
    )?;
    [disk, other].iter().try_for_each(|disk| disk.verify(cluster))
}

/// Coded disks take most of the servers, and are to go back to replicas. Only some fit, and a guest still gets its space.
pub fn thaws_do_not_fit(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[200; 3])?;
    let (mut other, mut disks) = (Disk::new(cluster, "other", 1)?, Vec::new());
    for (n, chunks) in [7, 4, 2].into_iter().enumerate() {
        disks.push(Disk::full(cluster, &format!("disk{n}"), chunks)?);
        disks[n].set_encoding(cluster, "2+1")?;
        cluster.jobs_end_and_rest(REST)?;
    }
    disks.iter().try_for_each(|disk| disk.set_encoding(cluster, "none"))?;
    cluster.run_for(REST)?;
    let has_space = other.try_write(cluster, 0..1, 9)?;
    cluster.jobs_end_and_rest(REST)?;
    require(has_space, "the guest is refused")?;
    disks.iter().try_for_each(|disk| disk.verify(cluster))
}

/// A guest rewrites scattered parts of a coded disk until no space is left, and later discards the rest.
pub fn overlays_fill_the_cluster(seed: u64) -> Result<(), String> {
    const CHUNKS: usize = 44;
    /// A fragment fits into the reserve of such a server.
    const EXTENTS: u64 = 832;
    let cluster = &mut cluster_of(seed, &[EXTENTS; 3])?;
    let has_freed_a_fifth = |cluster: &Cluster, when: &str| {
        let used = used_extents(cluster);
        require(
            used <= 3 * EXTENTS * 4 / 5,
            &format!("{when} the trim, each server holds {} extents", used / 3),
        )
    };
    let mut disk = Disk::new(cluster, "disk", CHUNKS)?;
    disk.set_encoding(cluster, "2+1")?;
    for half in [0..CHUNKS / 2, CHUNKS / 2..CHUNKS] {
        half.into_iter()
            .try_for_each(|n| disk.write(cluster, n * CHUNK_EXTENTS..(n + 1) * CHUNK_EXTENTS, 1))?;
        cluster.jobs_end_and_rest(REST)?;
    }
    cluster.configure("mds.encode.after", 86_400)?;
    let mut kept = 0;
    'rounds: while kept < CHUNK_EXTENTS * 3 / 4 {
        kept += 1;
        for nth in (kept - 1..disk.extents()).step_by(CHUNK_EXTENTS) {
            if !disk.try_write(cluster, nth..nth + 1, 2)? {
                break 'rounds;
            }
        }
    }
    cluster.configure("mds.encode.after", 2)?;
    cluster.jobs_end_and_rest(REST)?;
    has_freed_a_fifth(cluster, "before")?;
    (0..CHUNKS).try_for_each(|n| disk.discard(cluster, n * CHUNK_EXTENTS + kept..(n + 1) * CHUNK_EXTENTS))?;
    cluster.jobs_end_and_rest(REST)?;
    has_freed_a_fifth(cluster, "after")?;
    disk.write(cluster, CHUNK_EXTENTS - 1..CHUNK_EXTENTS, 3)?;
    disk.verify(cluster)
}

/// A disk with seven snapshots is coded, and goes back to replicas.
pub fn snapshots_are_thawed(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[2048; 4])?;
    let disk = disk_with_snapshots(cluster, 1, 7)?;
    cluster.jobs_end_and_rest(REST)?;
    let replicated = used_extents(cluster);
    for encoding in ["2+2", "none"] {
        disk.set_encoding(cluster, encoding)?;
        cluster.jobs_end_and_rest(REST)?;
        let is_coded = cluster.newest_state().is_some_and(|state| state.chunks().coded().has_links());
        require(is_coded == (encoding != "none"), &format!("the disk does not follow encoding={encoding}"))?;
    }
    let thawed = used_extents(cluster);
    require(
        thawed <= 2 * replicated,
        &format!("the replicas took {replicated} extents, and now take {thawed}"),
    )?;
    disk.verify(cluster)
}

fn ask_coding(cluster: &mut Cluster, request: CodingRequest) -> Result<CodingReply, String> {
    match cluster.ask(MdsRequest::Coding(request.into()))? {
        MdsReply::Coding(reply) => Ok(*reply),
        other => Err(format!("the master answers {other:?}")),
    }
}

fn encode(cluster: &mut Cluster, disk: &Disk) -> Result<(), String> {
    ask_coding(cluster, CodingRequest::Encode { file: disk.file }).map(drop)
}

fn progress(cluster: &mut Cluster, disk: &Disk) -> Result<Progress, String> {
    match ask_coding(cluster, CodingRequest::Progress { file: disk.file })? {
        CodingReply::Progress(progress) => Ok(progress),
        other => Err(format!("the progress is {other:?}")),
    }
}

/// The servers have room for the thaw of a trimmed clone, but not for that of its template. Even seeds run `encode`.
pub fn original_has_no_room(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[200; 3])?;
    let mut filler = Disk::new(cluster, "filler", 13)?;
    filler.set_encoding(cluster, "none")?;
    cluster.set_property(ROOT, ENCODING, "2+1")?;
    let template = Disk::full(cluster, "template", 1)?;
    cluster.jobs_end_and_rest(REST)?;
    let mut clone = template.clone_as(cluster, "clone")?;
    clone.discard(cluster, 2..CHUNK_EXTENTS)?;
    cluster.jobs_end_and_rest(REST)?;
    // Thaws may fill a server to 185 extents.
    let filled = 176 - used_extents(cluster) as usize / 3;
    (0..filled).try_for_each(|nth| filler.write(cluster, nth..nth + 1, 1))?;
    cluster.run_for(REST)?;
    cluster.set_property(ROOT, ENCODING, "none")?;
    if seed.is_multiple_of(2) {
        encode(cluster, &clone)?;
    }
    cluster.run_for(REST)?;
    let of_template = progress(cluster, &template)?;
    let is_full = matches!(of_template.parsed_obstacle(), Some(Obstacle::NoRoomToThaw(_)));
    require(is_full, &format!("the template has room: {of_template:?}"))?;
    let of_clone = progress(cluster, &clone)?;
    require(of_clone.pending + of_clone.requested == 0, &format!("the clone waits: {of_clone:?}"))?;
    filler.discard(cluster, 0..filled)?;
    cluster.jobs_end_and_rest(REST)?;
    require(progress(cluster, &template)?.space.is_empty(), "the template stays coded")?;
    [template, clone].iter().try_for_each(|disk| disk.verify(cluster))
}

/// `encode` meets a chunk that lacks a replica for which no other server is left, or that has no primary.
pub fn encode_names_the_cause(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[200; 5])?;
    let (replicas, down, cause) =
        if seed.is_multiple_of(2) { ("5", 1, "replicas") } else { ("2", 2, "primary") };
    let (name, value) = ("replicas".to_string(), replicas.to_string());
    cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
    cluster.configure("mds.encode.after", 3600)?;
    let disk = Disk::full(cluster, "disk", 1)?;
    disk.set_encoding(cluster, "2+1")?;
    let state = cluster.newest_state().ok_or("no state")?;
    let set = Vec::from_iter(state.chunks_of(disk.file, 0).next().ok_or("no chunk")?.in_sync());
    for cs in set.into_iter().rev().take(down) {
        let n = cluster.cs.iter().position(|server| server.id == cs).ok_or("no server")?;
        cluster.crash(Place::Cs(n), CrashKind::Power);
    }
    cluster.run_for(Duration::from_secs(2))?;
    encode(cluster, &disk)?;
    cluster.run_for(2 * REST)?;
    let failures = ask_coding(cluster, CodingRequest::Failures { file: disk.file })?;
    let told = progress(cluster, &disk)?;
    require(failures == CodingReply::Failures(1), &format!("encode goes on waiting: {told:?}"))?;
    let is_named = matches!(told.parsed_obstacle(), Some(Obstacle::Failed(why)) if why.contains(cause));
    require(is_named, &format!("the cause is not named: {told:?}"))?;
    cluster.end_faults();
    cluster.run_for(REST)?;
    encode(cluster, &disk)?;
    cluster.jobs_end_and_rest(REST)?;
    require(progress(cluster, &disk)?.coded == 1, "the second encode fails too")?;
    disk.verify(cluster)
}

/// A template of one chunk, and its clones, which have each written one extent. The template comes last.
fn family(cluster: &mut Cluster, clones: usize, is_frozen: bool) -> Result<Vec<Disk>, String> {
    cluster.configure("mds.encode.after", 3600)?;
    let (mut template, mut disks) = (Disk::full(cluster, "template", 1)?, Vec::new());
    if is_frozen {
        template.snapshot(cluster)?; // Forks form a line only with an original that nobody can write to.
    }
    for n in 0..clones {
        disks.push(template.clone_as(cluster, &format!("clone{n}"))?);
        disks[n].write(cluster, n % CHUNK_EXTENTS..n % CHUNK_EXTENTS + 1, 2)?;
    }
    disks.push(template);
    cluster.jobs_end_and_rest(REST).map(|()| disks)
}

/// `encode` asks for the first of so many clones that their template is not among its related clones.
pub fn family_is_sealed_from_its_template(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[400; 3])?;
    let disks = family(cluster, 18, false)?;
    cluster.set_property(ROOT, ENCODING, "2+1")?;
    encode(cluster, &disks[0])?;
    cluster.jobs_end_and_rest(REST)?;
    let bases = cluster.newest_state().map(|state| state.chunks().coded().totals().bases);
    require(bases == Some(1), &format!("the family has {bases:?} bases"))?;
    let of_template = progress(cluster, &disks[18])?.space;
    let is_source = (of_template.coded, of_template.overlay_bytes) == (1, 0);
    require(is_source, &format!("the base was not sealed from the template: {of_template:?}"))?;
    [&disks[0], &disks[18]].iter().try_for_each(|disk| disk.verify(cluster))
}

/// The base of a small chunk pays for the headers of two clones, but not of eight or twenty. The last kind of seed codes them
/// all the same, and they go back.
pub fn headers_are_counted(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, &[400; 3])?;
    let (clones, is_forced) = [(2, false), (8, false), (20, false), (8, true)][seed as usize % 4];
    let disks = family(cluster, clones, is_forced)?;
    let replicated = cluster.used_bytes() as i64;
    cluster.configure("mds.encode.min_size", u64::from(!is_forced))?;
    cluster.set_property(ROOT, ENCODING, "2+1")?;
    disks.iter().try_for_each(|disk| encode(cluster, disk))?;
    cluster.jobs_end_and_rest(REST)?;
    let CodingReply::Stat(stat) = ask_coding(cluster, CodingRequest::Stat)? else {
        return Err("no figures".into());
    };
    let saved = replicated - cluster.used_bytes() as i64;
    require(stat.saved_bytes == saved, &format!("{saved} bytes are saved, and the master says {stat:?}"))?;
    let newest = cluster.newest_state().ok_or("no state")?.chunks().newest();
    cluster.configure("mds.encode.min_size", 1)?;
    cluster.run_for(REST)?;
    cluster.jobs_end_and_rest(REST)?;
    let saved = replicated - cluster.used_bytes() as i64;
    let is_right = if clones == 2 { saved > 0 } else { saved == 0 };
    require(is_right, &format!("with {clones} clones, coding saves {saved} bytes"))?;
    let is_quiet = cluster.newest_state().is_some_and(|state| state.chunks().newest() == newest);
    require(is_quiet, "seals are tried again and again")?;
    let requested = progress(cluster, &disks[0])?.requested;
    require(requested == 0, "encode goes on waiting")?;
    disks[0].verify(cluster)
}
