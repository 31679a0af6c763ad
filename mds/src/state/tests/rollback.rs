//! Rollbacks and deletions that take several log entries.

use super::frozen::{DONE, ME, id_of};
use super::*;
use shards::sim::Rng;
use wire::FeatureLevel;
use wire::mds_api::PosixChange;

impl Bench {
    pub(super) fn begin_rollback(&mut self, path: &str, to: &str) -> Reply {
        let new = NewRollback::plain(self.at(path), self.at(to));
        self.ask(ME, Op::Frozen(Box::new(FrozenOp::BeginRollback(Box::new(new)))))
    }

    /// Creates, removes, links, clones and renames below `/d`.
    fn stir(&mut self, changes: usize, rng: &mut Rng) {
        for _ in 0..changes {
            let [here, there] = [(); 2].map(|()| {
                let mut at = self.at("/d");
                while let Ok(below) = self.state.lookup(at, &rng.below(5).to_string())
                    && below.kind == FileKind::Directory
                {
                    at = below.file;
                }
                at
            });
            let [name, other] = [(); 2].map(|()| rng.below(5).to_string());
            match (rng.below(4), self.state.lookup(here, &name).ok()) {
                (0 | 1, None) => drop(self.create(here, &name, FileKind::Directory)),
                (_, None) => {
                    self.put_file(&format!("{}/{name}", self.state.path_of(here)), 1 + rng.below(99))
                }
                (0, Some(attr)) => {
                    self.ask(
                        ME,
                        Op::Unlink { parent: here, name, directory: attr.kind == FileKind::Directory },
                    );
                }
                (1, Some(attr)) => {
                    self.ask(
                        ME,
                        Op::Posix(Box::new(PosixChange::Link {
                            file: attr.file,
                            parent: there,
                            name: other,
                        })),
                    );
                }
                (2, Some(attr)) => {
                    drop(self.ask(ME, Op::Clone { file: attr.file, parent: there, name: other }))
                }
                (_, Some(_)) => {
                    let [from, to] = [(here, name), (there, other)]
                        .map(|(at, name)| format!("{}/{name}", self.state.path_of(at)));
                    self.move_path(&from, &to);
                }
            }
        }
    }
}

/// The order in which release 0.6 does it. Its log entries must go on giving the same state.
fn roll_back_as_released(state: &mut State, top: FileId, to: FileId, now: i64) {
    let all_entries = |state: &State, at| {
        state.namespace().entries(at, "").map(|(name, file)| (name.clone(), file)).collect::<Vec<_>>()
    };
    let (mut kept, mut restored) = (BTreeMap::from([(top, to)]), BTreeMap::from([(to, top)]));
    let (mut pairs, effects) = (vec![(top, to)], &mut Vec::new());
    while let Some((live, frozen)) = pairs.pop() {
        for (name, child) in all_entries(state, live) {
            let Ok(Some(like)) = state.namespace().entry(frozen, &name) else { continue };
            let is_other_file =
                state.namespace().is_linked(child) && state.snapshots().origin_of(like) != Some(child);
            let is_paired = kept.contains_key(&child) || restored.contains_key(&like);
            if state.namespace().is_directory(child) == state.namespace().is_directory(like)
                && !is_other_file
                && !is_paired
            {
                kept.insert(child, like);
                restored.insert(like, child);
                pairs.push((child, like));
            }
        }
    }
    let version = state.leases.take_id();
    pairs.push((top, to));
    while let Some((live, frozen)) = pairs.pop() {
        for (name, child) in all_entries(state, live) {
            let is_removed =
                kept.get(&child).is_none_or(|like| state.namespace().entry(frozen, &name) != Ok(Some(*like)));
            let mut doomed = Vec::from_iter(is_removed.then_some((live, name, child)));
            while let Some((parent, name, file)) = doomed.pop() {
                let below = all_entries(state, file);
                if below.is_empty() {
                    ops::keep_in_trash(&mut state.namespace, file, parent, &name, now);
                    state.namespace.remove_name(parent, &name, now);
                    ops::unlinked(&mut state.tables(effects), file, now);
                } else {
                    doomed.push((parent, name, file));
                    doomed.extend(below.into_iter().map(|(name, child)| (file, name, child)));
                }
            }
        }
        for (name, child) in all_entries(state, frozen) {
            let file = restored
                .get(&child)
                .copied()
                .unwrap_or_else(|| ops::create_like(&mut state.namespace, child, now));
            restored.insert(child, file);
            if state.namespace().entry(live, &name) == Ok(None) {
                state.namespace.link_into(file, live, &name, now);
            }
            pairs.push((file, child));
        }
        ops::restore_inode(&mut state.tables(effects), live, frozen, version, now);
    }
}

#[test]
fn a_rollback_gives_the_same_state_in_steps_of_any_size_and_across_restarts() {
    for seed in 0..50 {
        let level = if seed < 30 { FeatureLevel::L7 } else { FeatureLevel::NEWEST };
        let mut b = Bench::at_level(level);
        let mut rng = Rng::new(seed);
        b.make_directory("/d");
        if seed % 2 == 0 {
            b.set_at("/d", "trash", "60");
        }
        b.stir(60, &mut rng);
        for (file, _) in queries::policies_from(&b.state, b.at("/d")).step_by(3).collect::<Vec<_>>() {
            let name = if b.state.namespace().is_directory(file) { "quota" } else { "iops-limit" };
            b.set_at(&b.state.path_of(file), name, "4096");
        }
        b.take("/d", "s");
        b.stir(60, &mut rng);
        let (top, to, mut expected) = (b.at("/d"), b.at("/d@s"), restored(&b.state));
        if level == FeatureLevel::L7 {
            roll_back_as_released(&mut expected, top, to, 7);
        } else {
            let whole = NewRollback::plain(top, to);
            ops::begin_rollback(&mut expected.tables(&mut Vec::new()), &whole, usize::MAX, 7).unwrap();
        }
        ops::begin_rollback(&mut b.state.tables(&mut Vec::new()), &NewRollback::plain(top, to), 1, 7)
            .unwrap();
        while b.state.snapshots().being_rolled_back().is_some() {
            // Quotas are charged after a command, and these steps are none.
            b.state.advance_backlogs();
            if rng.one_in(4) {
                b.state = restored(&b.state);
            }
            ops::step_rollback(&mut b.state.tables(&mut Vec::new()), 1 + rng.below(8) as usize);
        }
        assert_eq!(b.tree("/d"), b.tree("/d@s"), "seed {seed}");
        assert_eq!(b.state.digest(), expected.digest(), "seed {seed}");
        b.state.advance_backlogs();
        assert_eq!(b.state.verify(), [], "seed {seed}");
    }
}

fn with_large_tree(top: &str, b: &mut Bench) {
    b.make_directory(top);
    let directory = b.at(top);
    (0..6000).for_each(|n| drop(b.create(directory, &n.to_string(), FileKind::Symlink)));
}

#[test]
fn no_entry_of_a_large_rollback_does_more_than_a_step_and_its_snapshot_stays() {
    let mut b = Bench::new();
    with_large_tree("/d", &mut b);
    b.take("/d", "s");
    b.finish_steps();
    b.make_directory("/copy");
    assert_eq!(b.begin_rollback("/copy", "/d@s"), DONE);
    let delete = FrozenOp::Delete { file: b.at("/d"), id: id_of("s") };
    for refused in
        [b.frozen(delete), b.take("/d", "t"), b.remove_path("/copy"), b.begin_rollback("/d", "/d@s")]
    {
        assert!([Status::FileBusy, Status::NotEmptyDirectory].contains(&status(&refused)), "{refused:?}");
    }
    assert!(b.state.namespace().directory(b.at("/copy")).unwrap() <= 4096);
    assert!(b.finish_steps() >= 2);
    assert_eq!(b.tree("/copy"), b.tree("/d@s"));
}

#[test]
fn a_rollback_that_is_refused_in_a_later_step_changes_nothing_and_its_repetition_is_refused_too() {
    let mut b = Bench::new();
    with_large_tree("/d", &mut b);
    b.take("/d", "s");
    b.finish_steps();
    b.put_file("/d/new", 1);
    b.take("/d/new", "s");
    let before = b.tree("/d");
    b.begin_rollback("/d", "/d@s");
    let request = b.request;
    assert!(b.finish_steps() > 0);
    assert_eq!(b.tree("/d"), before);
    let repeated = Command::Client { client: ME, request, time_ms: 5, op: Op::CloseSession };
    assert_eq!(status(&b.apply(repeated).reply), Status::Denied);
}

#[test]
fn a_large_staging_directory_loses_its_name_at_once_and_is_deleted_in_steps_with_its_snapshots() {
    let mut b = Bench::new();
    b.set_at("/", "trash", "60");
    let files = b.state.namespace().file_count();
    let stage = MirrorOp::Stage { parent: ROOT, name: "staged".into(), like: ROOT, is_kept: false };
    b.ask(ClientId(2), Op::Mirror(Box::new(stage)));
    with_large_tree("/staged/tree", &mut b);
    b.put_file("/staged/file", 1);
    b.take("/staged/file", "s");
    b.take("/staged/tree", "s");
    assert!(b.state.snapshots().being_created().is_some());
    b.ask(ClientId(2), Op::CloseSession);
    assert!(b.state.resolve("/staged").is_err() && b.state.namespace().file_count() > files + 6000);
    b.finish_steps();
    assert_eq!((b.state.namespace().file_count(), b.state.chunks().count()), (files, 0));
    assert!(b.state.snapshots().owners().next().is_none() && b.state.namespace().directory(ROOT) == Ok(0));
}

#[test]
fn a_large_file_is_gone_at_once_and_gives_its_chunks_up_in_steps() {
    let mut b = Bench::new();
    let (file, lease) = b.file("large");
    for first in (0..10).map(|run| run * 2000) {
        let placements =
            (first..first + 1000).map(|index| Placement { index, replicas: vec![CsId(1)] }).collect();
        b.ask(ME, Op::Allocate { file, lease, first, count: 1000, placements });
    }
    b.release(ME, file, lease, Some(1 << 50));
    b.clone_file(file, "clone");
    b.remove_path("/large");
    assert_eq!(status(&b.open(ME, file, LeaseMode::Read)), Status::NotFound);
    assert_eq!((b.finish_steps(), b.state.chunks().count(), b.state.chunks().sharer_count()), (2, 10_000, 0));
    b.remove_path("/clone");
    b.frozen(FrozenOp::Step);
    assert_eq!(b.state.chunks().count(), 10_000 - 4096);
    b.finish_steps();
    assert_eq!(
        (b.state.chunks().count(), b.state.namespace().file_count(), b.state.chunks().deletions().count()),
        (0, 1, 10_000)
    );
}
