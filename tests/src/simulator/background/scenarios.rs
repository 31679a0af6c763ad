//! Clusters in which the jobs are tempted to loop, to fill the servers, or not to start.

use super::disks::{CHUNK_EXTENTS, Disk, shape};
use crate::simulator::Options;
use crate::simulator::cluster::Cluster;
use crate::simulator::full_cluster::require;
use std::time::Duration;
use wire::extents::EXTENT_BYTES;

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
    let parities: Vec<u8> =
        state.chunks().coded().bases(wire::ChunkId(0)).map(|(_, base)| base.parity).collect();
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
