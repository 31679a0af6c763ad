//! Scenarios in which an outdated or damaged copy of a block could replace or hide the current one. Each needs two or three
//! events in a narrow window, which random plans rarely hit. The seed chooses the delays, and the server that is hit.

use super::plan::{BadDisk, Place};
use super::stage::{BLOCKS, SERVERS, Stage, WRITE_BACK_MS};
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule};
use std::ops::Range;
use wire::{BLOCK_BYTES, FeatureLevel};

const DATA: &str = "shard0/data";
/// The journal's superblocks lie before this offset, and its batches behind it.
const RING_START: u64 = 2 * BLOCK_BYTES as u64;
/// So large a write goes to `data` at once, and a small one can overtake it.
const LARGE: Range<usize> = 32..BLOCKS;

/// A stage whose first blocks hold ones on disk, and its untrusted server. That leads some chunks and follows in others.
fn stage(seed: u64, blocks: usize) -> Result<(Stage, usize), String> {
    stage_at_level(seed, blocks, FeatureLevel::NEWEST)
}

fn stage_at_level(seed: u64, blocks: usize, level: FeatureLevel) -> Result<(Stage, usize), String> {
    let (mut stage, bad) = (Stage::at_level(seed, level)?, seed as usize % SERVERS);
    stage.cluster.shape.bad_disk = Some((bad, BadDisk::Untrusted));
    write_to_disk(&mut stage, 0..blocks, 1)?;
    Ok((stage, bad))
}

fn write_to_disk(stage: &mut Stage, blocks: Range<usize>, byte: u8) -> Result<(), String> {
    stage.write(blocks, byte)?;
    stage.wait_ms(WRITE_BACK_MS)
}

/// Damages the blocks of data on a server that are filled with this byte.
pub(super) fn rot(stage: &mut Stage, server: usize, byte: u8) {
    let disk = stage.disk(server);
    for offset in disk.pages_of(DATA).into_iter().map(|page| page * BLOCK_BYTES as u64) {
        if disk.peek(DATA, offset, 1) == Some(vec![byte]) {
            disk.flip_bit(DATA, offset, 3);
        }
    }
}

/// Has a server repair all of its chunks, as `check --repair` does.
fn start_repair(stage: &mut Stage, server: usize) -> Result<(), String> {
    let cs = stage.cluster.cs[server].id;
    for map in stage.cluster.maps()? {
        for replica in map.grant.replicas.iter().filter(|replica| replica.cs == cs) {
            stage.cluster.ask_shard(replica.addr, map.repair_request())??;
        }
    }
    Ok(())
}

/// Runs `work`, and then kills these servers at once. They start again, the untrusted one with the file or the directory
/// that it had before.
fn forget(
    stage: &mut Stage,
    file: Option<&str>,
    killed: Range<usize>,
    work: impl FnOnce(&mut Stage) -> Result<(), String>,
) -> Result<(), String> {
    let old = stage.cluster.snapshot_bad_disk();
    work(stage)?;
    killed.clone().for_each(|n| _ = stage.cluster.crash(Place::Cs(n), CrashKind::Process));
    stage.cluster.roll_back(old, file);
    killed.for_each(|n| stage.cluster.start(Place::Cs(n)));
    // A server that is still away when a client comes is dropped from the replica set.
    stage.wait_ms(2000)
}

/// A server returns as it was some seconds ago.
pub fn directory_is_old(seed: u64) -> Result<(), String> {
    let (mut stage, bad) = stage(seed, 4)?;
    forget(&mut stage, None, bad..bad + 1, |stage| write_to_disk(stage, 0..4, 2))?;
    stage.finish()
}

/// Every replica has a damaged block, and each a different one.
pub fn all_replicas_are_damaged(seed: u64) -> Result<(), String> {
    let (mut stage, _) = stage(seed, 4)?;
    (0..SERVERS).try_for_each(|n| stage.write(n..n + 1, 2 + n as u8))?;
    stage.wait_ms(WRITE_BACK_MS)?;
    (0..SERVERS).for_each(|n| rot(&mut stage, n, 2 + n as u8));
    stage.finish()
}

/// One server is an old copy that nobody has noticed yet, and another one repairs its blocks. Only the third has them.
pub fn repair_meets_old_donor(seed: u64) -> Result<(), String> {
    let (mut stage, bad) = stage(seed, 4)?;
    forget(&mut stage, None, bad..bad + 1, |stage| write_to_disk(stage, 0..4, 2))?;
    let damaged = (bad + 1 + seed as usize / SERVERS % 2) % SERVERS;
    rot(&mut stage, damaged, 2);
    start_repair(&mut stage, damaged)?;
    stage.wait_ms(1000)?;
    stage.finish()
}

/// A client overwrites damaged blocks while their old contents are on the way from a donor.
pub fn repair_meets_writes(seed: u64) -> Result<(), String> {
    let (mut stage, bad) = stage(seed, 16)?;
    rot(&mut stage, bad, 1);
    (0..SERVERS).filter(|n| *n != bad).for_each(|donor| stage.stall(donor, FaultOn::Read, DATA, 3));
    start_repair(&mut stage, bad)?;
    (0..8).try_for_each(|block| stage.write(block..block + 1, 2))?;
    stage.wait_ms(1000)?;
    stage.finish()
}

/// All chunk servers are killed just after a write, which no watermark covers yet, and one of them forgets that write.
pub fn last_write_is_forgotten(seed: u64) -> Result<(), String> {
    let level = if seed % 2 == 1 { FeatureLevel::OLDEST } else { FeatureLevel::NEWEST };
    let (mut stage, _) = stage_at_level(seed, 1, level)?;
    forget(&mut stage, None, 0..SERVERS, |stage| stage.write(0..1, 2))?;
    stage.finish()
}

/// A server's map pages, or its delta log, are those from before some holes were written. Only a large change
/// rewrites a map page.
pub fn map_pages_are_old(seed: u64) -> Result<(), String> {
    if seed % 4 == 1 {
        return map_page_is_two_versions_old(seed);
    }
    let (file, holes) = if seed % 4 == 0 { ("deltas", 1..32) } else { ("maps", 1..BLOCKS) };
    let (mut stage, bad) = stage(seed, 1)?;
    forget(&mut stage, Some(file), bad..bad + 1, |stage| write_to_disk(stage, holes, 2))?;
    stage.finish()
}

/// A page is written to the two blocks of its pair alternately. So the block that the pool names holds an intact page, which
/// only its CRC shows to be old.
fn map_page_is_two_versions_old(seed: u64) -> Result<(), String> {
    let most = BLOCKS * 2 / 3;
    let (mut stage, bad) = stage(seed, most)?;
    forget(&mut stage, Some("maps"), bad..bad + 1, |stage| {
        // Small writes stay in their extents. The second round restores the old data, so the old page lacks only the holes.
        for (end, byte) in [(most, 2), (BLOCKS, 1)] {
            (0..end).step_by(4).try_for_each(|first| stage.write(first..first + 4, byte))?;
            stage.wait_ms(WRITE_BACK_MS)?;
        }
        Ok(())
    })?;
    stage.finish()
}

/// A stage with one chunk, and its untrusted server: the primary with seed 1, then each secondary.
fn one_chunk(seed: u64) -> Result<(Stage, usize), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let bad = stage.replicas()?[(seed as usize + SERVERS - 1) % SERVERS];
    stage.cluster.shape.bad_disk = Some((bad, BadDisk::Untrusted));
    stage.wait_ms(WRITE_BACK_MS)?;
    Ok((stage, bad))
}

/// The last server of a chain returns as it was when a small write had overtaken the payload of a large one.
pub fn copy_has_a_gap(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let [_, first, bad] = stage.replicas()?;
    stage.cluster.shape.bad_disk = Some((bad, BadDisk::Untrusted));
    stage.cut(Place::Cs(first), [Place::Cs(bad)]);
    stage.begin_write(LARGE, 2)?;
    stage.write(0..1, 3)?;
    forget(&mut stage, None, bad..bad + 1, |stage| {
        stage.cluster.world.heal_all();
        stage.wait_ms(2500)
    })?;
    stage.expected[LARGE].fill(2);
    stage.finish()
}

/// All chunk servers are killed when a small write has overtaken a large one, and one of them forgets the small one. No
/// replica has a higher version than that server.
pub fn write_above_a_gap_is_forgotten(seed: u64) -> Result<(), String> {
    let (mut stage, _) = one_chunk(seed)?;
    forget(&mut stage, None, 0..SERVERS, |stage| {
        (0..SERVERS).for_each(|n| stage.stall(n, FaultOn::Write, DATA, 1));
        stage.begin_write(LARGE, 2)?;
        stage.write(0..1, 3)
    })?;
    stage.write(LARGE, 2)?;
    stage.finish()
}

/// A journal loses the batch of a write that arrives during a checkpoint. The checkpoint has the write's sequence, and
/// not its data.
pub fn journal_loses_its_end(seed: u64) -> Result<(), String> {
    let (mut stage, bad) = one_chunk(seed)?;
    // The next change of the disk has to be the checkpoint.
    stage.cluster.configure("mds.archive.copies", 0)?;
    stage.wait_ms(1000)?;
    stage.write(0..1, 2)?;
    stage.wait_ms(300)?;
    let disk = stage.disk(bad);
    disk.take_changed();
    disk.fault(
        FaultRule::next(FaultOn::Write, "journal", FaultEffect::Lost).at(RING_START..u64::MAX).times(9),
    );
    stage.stall(bad, FaultOn::Write, DATA, 1);
    for _ in 0..WRITE_BACK_MS {
        if stage.disk(bad).take_changed() {
            break;
        }
        stage.wait_ms(1)?;
    }
    stage.write(1..2, 3)?;
    stage.wait_ms(300)?;
    stage.cluster.crash(Place::Cs(bad), CrashKind::Process);
    stage.disk(bad).clear_faults();
    stage.cluster.start(Place::Cs(bad));
    stage.wait_ms(2000)?;
    stage.finish()
}
