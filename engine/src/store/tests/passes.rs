//! Passes of the scrub and of `check` over chunks that share their data.

use super::*;
use crate::scrub::Scrub;

const CLONES: u64 = 20;

/// A chunk of 1 MiB, and clones that have each changed one block.
fn family() -> Bench {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 256], 1);
    b.apply();
    for clone in 2..=CLONES {
        let ticket = b.clone_chunk(1, clone);
        b.ok(ticket);
        b.put(clone, 255, &[2], 2);
    }
    b.apply();
    b
}

/// The chunks in which the pass finds damage.
fn damaged(b: &mut Bench, pass: Pass, chunks: impl Iterator<Item = u64>) -> Vec<u64> {
    for chunk in chunks {
        b.store.verify(&mut b.io, Ticket(chunk), ChunkId(chunk), 0, 256, pass);
        b.settle();
    }
    b.finished.drain(..).filter(|(_, result)| result.is_err()).map(|(chunk, _)| chunk).collect()
}

/// Flips a bit in a block of the first chunk, which all share.
fn damage(b: &mut Bench) {
    assert_eq!(b.read(1, 17, 1).unwrap(), [1]);
    let extent = b.store.chunks[ChunkId(1)].extent(1).unwrap();
    assert!(b.io.disk().flip_bit("shard-000/data", offset_in_data(extent, 17), 0));
}

#[test]
fn a_pass_reads_a_shared_block_once_and_the_next_finds_its_damage_in_every_chunk() {
    let mut b = family();
    assert_eq!(damaged(&mut b, Pass::Scrub, 1..=1).len(), 0);
    damage(&mut b);
    assert_eq!(damaged(&mut b, Pass::Scrub, 2..=CLONES).len(), 0, "the block is not read again");
    let all: Vec<u64> = (1..=CLONES).collect();
    assert_eq!(damaged(&mut b, Pass::Check(7), 1..=CLONES), all);
    b.store.end_pass(Pass::Scrub);
    assert_eq!(damaged(&mut b, Pass::Scrub, 1..=CLONES), all);
}

#[test]
fn a_block_that_one_chunk_has_discarded_is_verified_for_the_others() {
    let mut b = family();
    let discard = b.discard(2, 17, 1, 3);
    b.ok(discard);
    damage(&mut b);
    assert_eq!(damaged(&mut b, Pass::Scrub, 2..=4), [3, 4]);
}

#[test]
fn the_scrub_counts_shared_data_once_and_ends_in_its_period() {
    let mut b = family();
    let (mut scrub, mut most_done) = (Scrub::new(Duration::from_secs(100), None), 0);
    for _ in 0..110 * 10 {
        b.io.advance(Duration::from_millis(100));
        let is_busy = scrub.progress().passes > 0;
        if let Some(piece) = scrub.next(b.io.now(), &b.store, is_busy) {
            b.store.verify(&mut b.io, Ticket(900), piece.chunk, piece.first_block, piece.blocks, Pass::Scrub);
            b.settle();
            scrub.done(piece, false);
        }
        most_done = most_done.max(scrub.progress().done_bytes);
    }
    assert_eq!((scrub.progress().passes, scrub.progress().total_bytes), (1, b.store.used_bytes()));
    assert!((1 << 20..=b.store.used_bytes()).contains(&most_done), "{most_done}");
}
