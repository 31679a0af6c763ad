//! Which bases may stand in for an overlay that is lost.

use super::ancestry::{bench, fork};
use super::frozen::ME;
use super::*;

const BLOCKS: u32 = 100;

fn apply(b: &mut Bench, op: CodingOp) {
    b.apply(Command::internal(1, Internal::Coding(Box::new(op))));
}

fn step(b: &mut Bench, chunk: ChunkId, step: ChunkStep) {
    let epoch = b.state.chunk(chunk).unwrap().epoch;
    apply(b, CodingOp::Chunk { chunk, epoch, step });
}

/// The overlay hides so many blocks of the base.
fn measure(b: &mut Bench, chunk: ChunkId, hidden: u32) {
    let usage = Usage { extents: hidden, base_blocks: BLOCKS - hidden };
    step(b, chunk, ChunkStep::Counted { usage, data_extents: BLOCKS });
}

/// Completes a first base, or the next one of a coded chunk.
fn seal(b: &mut Bench, chunk: ChunkId) -> ChunkId {
    let (base, servers) = (b.state.chunks().next_id(), [1, 2, 3].map(CsId).to_vec());
    let begin = match b.state.chunks().coded().base_link(chunk) {
        None => ChunkStep::Seal { parity: 1, servers },
        Some(_) => ChunkStep::Reseal { parity: 1, servers },
    };
    step(b, chunk, begin);
    let sealed = Sealed {
        cell_blocks: BLOCKS / 2,
        blocks: BLOCKS,
        data_blocks: BLOCKS,
        data_extents: 7,
        stored_extents: 12,
        digests: vec![0; 3],
    };
    apply(b, CodingOp::Sealed { chunk, base, sealed: Some(sealed) });
    base
}

fn is_own(b: &Bench, chunk: ChunkId, base: ChunkId) -> bool {
    assert!(b.state.chunks().coded().may_read(chunk, base));
    queries::is_base_own(&restored(&b.state), chunk, base)
}

#[test]
fn the_base_of_a_deleted_clone_stays_foreign() {
    for level in [FeatureLevel::L9, FeatureLevel::NEWEST] {
        let mut b = Bench::at_level(level);
        let (file, _) = b.chunk();
        b.release(ME, file, b.state.namespace().last_writer(file), Some(1));
        ["a", "b"].iter().for_each(|name| _ = b.clone_file(file, name));
        let [first, second] = ["/a", "/b"].map(|path| fork(&mut b, path, 5));
        let base = seal(&mut b, first);
        measure(&mut b, first, 0);
        step(&mut b, second, ChunkStep::Share { base });
        measure(&mut b, second, 1);
        assert!(is_own(&b, first, base) && !is_own(&b, second, base), "at level {level}");
        b.ask(ME, Op::Unlink { parent: ROOT, name: "a".into(), directory: false });
        assert!(!b.state.chunks().contains(first) && !is_own(&b, second, base), "at level {level}");
        let next = seal(&mut b, second);
        assert_eq!(is_own(&b, second, next), level > FeatureLevel::L9, "only level 10 knows the disk");
    }
}

#[test]
fn a_disk_and_its_snapshots_own_their_base_and_a_clone_sees_nothing_that_was_overwritten() {
    let (mut b, first) = bench();
    let base = seal(&mut b, first);
    measure(&mut b, first, 0);
    b.take("/disk", "s");
    let second = fork(&mut b, "/disk", 5);
    measure(&mut b, second, 1);
    assert!(is_own(&b, first, base) && is_own(&b, second, base));

    b.clone_file(b.at("/disk@s"), "of-all");
    b.clone_file(b.at("/disk"), "of-the-rest");
    assert!(is_own(&b, first, base) && !is_own(&b, second, base));
    b.drop_snapshot("/disk", "s");
    b.remove_path("/disk");
    assert!(!is_own(&b, first, base) && !is_own(&b, second, base));
}

#[test]
fn contents_from_the_trash_own_the_bases_that_their_disk_had_until_they_were_restored() {
    let (mut b, chunk) = bench();
    let base = seal(&mut b, chunk);
    measure(&mut b, chunk, 1);
    b.declare("/disk");
    b.take("/disk", "s");
    b.trash_snapshot("/disk", "s");
    b.empty("/disk");
    assert!(is_own(&b, chunk, base));

    let (disk, [of_snapshot, truncated]) = (b.at("/disk"), b.entries()[..].try_into().unwrap());
    let restore = |b: &mut Bench, entry, name: &str| {
        b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Restore(vec![(entry, ROOT, name.into())]))));
    };
    restore(&mut b, truncated, "back");
    assert!(is_own(&b, chunk, base));
    assert!(!b.state.namespace().was_disk_at(truncated, disk, b.state.chunks().next_id()));

    // What `trash restore` does for a snapshot.
    let new = NewSnapshot {
        owner: disk,
        source: of_snapshot,
        name: "s".into(),
        id: [1; 16],
        created_ms: None,
        every_s: 0,
    };
    b.frozen(FrozenOp::Create(new));
    b.empty("/back");
    let again: FileId = b.entries()[1];
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(vec![of_snapshot]))));
    restore(&mut b, again, "again");
    assert!(is_own(&b, chunk, base) && b.state.chunks().files_of(chunk).len() == 2);

    b.clone_file(again, "clone");
    assert!(!is_own(&b, chunk, base));
}
