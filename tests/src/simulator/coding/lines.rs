//! The chunks of one base are thawed, or get another encoding, and go on sharing.

use super::rebases::{Disk, EXTENTS};
use super::set_encoding;
use crate::simulator::plan::{BadDisk, Place};
use crate::simulator::stage::WRITE_BACK_MS;
use engine::JobStep;
use mds::state::queries;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::BLOCK_BYTES;
use wire::coding::Encoding;
use wire::mds_api::MdsRequest;
use wire::property::ENCODING;

/// So many seeds from 1 on have each fault twice.
pub const LINE_SEEDS: u64 = 12;

impl Disk {
    fn copied_blocks(&self) -> u64 {
        let stats = self.cluster.world.hosts().filter_map(|host| self.cluster.coding_stats(host));
        stats.map(|stats| stats.overlay_copy_bytes).sum::<u64>() / BLOCK_BYTES as u64
    }

    /// These places lose power soon after a job has begun the step, and come back.
    fn strike(&mut self, step: JobStep, is_hit: fn(Place, usize) -> bool) -> Result<(), String> {
        let (worker, cluster) = (self.await_step(step)?, &mut self.cluster);
        let delay = Duration::from_micros(cluster.world.rng().below(20).pow(3));
        cluster.run_for(delay)?;
        for place in cluster.places().into_iter().filter(|place| is_hit(*place, worker)) {
            cluster.crash(place, CrashKind::Power);
        }
        cluster.run_for(Duration::from_millis(300))?;
        cluster.end_faults();
        Ok(())
    }

    fn check_end(&mut self) -> Result<(), String> {
        self.cluster.coding_comes_to_rest()?;
        self.cluster.make_whole()?;
        self.verify()?;
        self.cluster.replicas_are_equal()?;
        self.cluster.no_orphans()?;
        self.cluster.nothing_left_over()
    }
}

fn is_worker(place: Place, worker: usize) -> bool {
    place == Place::Cs(worker)
}

fn is_mds(place: Place, _: usize) -> bool {
    matches!(place, Place::Mds(_))
}

fn is_server(place: Place, _: usize) -> bool {
    !matches!(place, Place::Client(_))
}

/// A disk and its snapshots go back to replicas. The seed chooses the fault.
pub fn line_is_thawed(seed: u64) -> Result<(), String> {
    let mut disk = Disk::with_snapshots(seed)?;
    let copied_before = disk.copied_blocks();
    disk.cluster.ask(set_encoding(None))?;
    match seed % 6 {
        // A secondary misses the thaw of the head, and catches up when the next member is due.
        1 => {
            let (worker, cluster) = (disk.await_step(("thaw", "table"))?, &mut disk.cluster);
            let head = cluster.newest_state().and_then(|state| queries::all_chunks(state).next());
            let set = Vec::from_iter(head.ok_or("no chunk")?.in_sync());
            let secondary = (0..cluster.cs.len()).find(|n| *n != worker && set.contains(&cluster.cs[*n].id));
            cluster.crash(Place::Cs(secondary.ok_or("no secondary")?), CrashKind::Power);
            disk.await_step(("thaw", "end"))?;
            disk.cluster.end_faults();
        }
        2 => disk.strike(("thaw", "share"), is_worker)?,
        3 => disk.strike(("thaw", "share"), is_server)?,
        4 => disk.strike(("thaw", "share"), |place, worker| matches!(place, Place::Cs(n) if n != worker))?,
        5 => disk.strike(("thaw", "compare"), is_mds)?,
        _ => {
            disk.cluster.coding_comes_to_rest()?;
            // An extent has one block of data. Only the disk needs one again that its original has replaced.
            let copied = disk.copied_blocks() - copied_before;
            if copied > EXTENTS as u64 * 3 / 2 {
                return Err(format!("the thaw of {EXTENTS} blocks and of their snapshots copies {copied}"));
            }
        }
    }
    disk.check_end()
}

/// The primary of a thaw has lost the map page that tells which blocks its overlay lacks.
pub fn thaw_meets_a_lost_map_page(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed)?;
    disk.write(0..EXTENTS, 1)?;
    disk.cluster.set_up_encoding(0)?;
    disk.cluster.coding_comes_to_rest()?;
    disk.write([0], 2)?;
    let cluster = &mut disk.cluster;
    cluster.run_for(Duration::from_millis(WRITE_BACK_MS))?;
    let primary = cluster.newest_state().and_then(|state| queries::all_chunks(state).next()?.primary());
    let bad = cluster.cs.iter().position(|cs| Some(cs.id) == primary).ok_or("no primary")?;
    cluster.shape.bad_disk = Some((bad, BadDisk::Decays));
    cluster.crash(Place::Cs(bad), CrashKind::Process);
    cluster.rot_maps();
    cluster.start(Place::Cs(bad));
    cluster.ask(set_encoding(None))?;
    cluster.coding_comes_to_rest()?;
    disk.verify()
}

/// A template with two replicas is thawed, and then its clone with three. The third has nothing to share.
pub fn replica_lacks_the_source(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed)?;
    disk.write(0..EXTENTS, 1)?;
    disk.cluster.set_up_encoding(0)?;
    disk.cluster.coding_comes_to_rest()?;
    disk.clone_and_write(1)?;
    let (file, name, value) = (disk.file, "replicas".to_string(), "2".to_string());
    disk.cluster.ask(MdsRequest::SetPolicy { file, name, value, recursive: false })?;
    disk.cluster.set_property(file, ENCODING, "none")?;
    disk.cluster.run_for(Duration::from_secs(10))?;
    disk.cluster.ask(set_encoding(None))?;
    disk.await_step(("thaw", "share"))?;
    disk.await_step(("thaw", "end"))?;
    disk.cluster.run_for(Duration::from_secs(3))?;
    disk.cluster.replicas_are_equal()?;
    disk.verify()
}

/// A disk and its clones, which form no line because the disk was written since, get another encoding.
pub fn clones_are_recoded(seed: u64) -> Result<(), String> {
    const WIDER: Encoding = Encoding { data: 3, parity: 2 };
    let mut disk = Disk::new(seed)?;
    disk.write(0..EXTENTS, 1)?;
    disk.cluster.set_up_encoding(0)?;
    disk.cluster.coding_comes_to_rest()?;
    (1..=3).try_for_each(|nth| disk.clone_and_write(nth))?;
    disk.write([0], 9)?;
    disk.cluster.run_for(Duration::from_secs(3))?;
    let copied_before = disk.copied_blocks();
    disk.cluster.ask(set_encoding(Some(WIDER)))?;
    match seed % 6 {
        1 => disk.strike(("seal", "write"), is_mds)?,
        2 => disk.strike(("rebase", "end"), is_mds)?,
        3 => disk.strike(("rebase", "end"), is_server)?,
        4 => disk.strike(("rebase", "copy"), is_worker)?,
        5 => disk.strike(("rebase", "header"), is_server)?,
        _ => {
            disk.cluster.coding_comes_to_rest()?;
            let copied = disk.copied_blocks() - copied_before;
            if copied > 3 {
                return Err(format!("three clones that lack one block of the new base copy {copied}"));
            }
        }
    }
    disk.check_end()?;
    let (base, state) = (disk.only_base()?, disk.cluster.newest_state().ok_or("no state")?);
    match state.chunks().coded().base(base).map(|record| record.encoding()) {
        Some(WIDER) => Ok(()),
        other => Err(format!("the base has the encoding {other:?}")),
    }
}
