//! The ancestors of forks, as snapshots, clones and replicas come and go.

use super::frozen::ME;
use super::*;
use wire::Sequence;

/// A disk whose one chunk is on three servers.
pub(super) fn bench() -> (Bench, ChunkId) {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    b.release(ME, file, b.state.namespace().last_writer(file), Some(1));
    (b, chunk)
}

/// Writes to a file that shares its chunk, and closes it. Returns the fork.
pub(super) fn fork(b: &mut Bench, path: &str, sequence: u64) -> ChunkId {
    let (lease, shared) = b.open_to_write(b.at(path));
    let to = b.only_fork();
    shared.in_sync().for_each(|cs| b.forked(cs.0, to, Some(sequence)));
    b.release(ME, b.at(path), lease, None);
    to
}

fn line(b: &Bench, chunk: ChunkId) -> Vec<(ChunkId, Option<Sequence>, usize)> {
    let state = restored(&b.state);
    queries::ancestors(&state, chunk).map(|a| (a.chunk, a.last_sequence, a.servers.len())).collect()
}

#[test]
fn the_line_closes_over_a_deleted_snapshot() {
    let (mut b, first) = bench();
    let [second, third] = ["1", "2"].map(|name| {
        b.take("/disk", name);
        fork(&mut b, "/disk", 5)
    });
    assert_eq!(line(&b, third), [(second, None, 3), (first, None, 3)]);
    b.drop_snapshot("/disk", "2");
    assert_eq!(line(&b, third), [(first, None, 3)]);
    b.drop_snapshot("/disk", "1");
    assert_eq!(line(&b, third), []);
}

#[test]
fn a_template_needs_proof_once_it_was_opened_for_writing_and_a_sibling_is_no_ancestor() {
    let (mut b, template) = bench();
    for name in ["a", "b"] {
        b.clone_file(b.at("/disk"), name);
    }
    let [_, second] = ["/a", "/b"].map(|path| fork(&mut b, path, 5));
    assert_eq!(line(&b, second), [(template, None, 3)]);
    let (lease, _) = b.open_to_write(b.at("/disk"));
    b.release(ME, b.at("/disk"), lease, None);
    b.clone_file(b.at("/disk"), "c");
    b.remove_path("/disk");
    assert_eq!(line(&b, second), [(template, Some(Sequence(5)), 3)]);
}

#[test]
fn a_deleted_original_stays_an_ancestor_on_the_server_that_lacks_the_fork() {
    let ends = [
        |chunk| Op::Admin(Box::new(Internal::Deleted { cs: CsId(3), chunks: vec![chunk] })),
        |_| Op::Admin(Box::new(Internal::DropCs { cs: CsId(3), force: true })),
        |_| Op::Unlink { parent: ROOT, name: "disk".into(), directory: false },
    ];
    for end in ends {
        let (mut b, original) = bench();
        b.set(original, 1, SetAction::Drop { cs: vec![CsId(3)], force: false });
        let [_, newest] = [5, 6].map(|sequence| {
            b.take("/disk", "backup");
            let to = fork(&mut b, "/disk", sequence);
            b.drop_snapshot("/disk", "backup");
            to
        });
        assert_eq!(line(&b, newest), [(original, None, 1)]);
        assert!(b.state.chunks().ancestry().is_retired_on(CsId(3), original));
        b.ask(ME, end(original));
        assert!(!b.state.chunks().ancestry().is_retired_on(CsId(3), original));
    }
}

#[test]
fn blocks_are_not_given_up_while_a_server_with_an_ancestor_may_return() {
    let (mut b, original) = bench();
    b.set(original, 1, SetAction::Drop { cs: vec![CsId(3)], force: false });
    b.take("/disk", "s");
    let to = fork(&mut b, "/disk", 5);
    b.set(to, 3, SetAction::Remove { cs: CsId(2), force: true });
    for (third, may) in [(Liveness::Inactive, false), (Liveness::Active, true), (Liveness::Offline, true)] {
        let live = |cs| if cs == CsId(3) { third } else { Liveness::Active };
        assert_eq!(queries::may_give_up(&b.state, CsId(1), to, Epoch(4), &live).is_ok(), may, "{third:?}");
    }
}
