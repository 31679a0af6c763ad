//! The redundancy of chunks that several files have.

use super::frozen::{ME, id_of};
use super::*;
use crate::master::chunks::placement::CsView;
use crate::report::protection::ProtectionCheck;
use shards::sim::Rng;

use wire::coding::Encoding;
use wire::mds_api::PosixChange;
use wire::property::{COMPRESSION, ENCODING, TRASH};

impl Bench {
    pub(super) fn set_policy(&mut self, path: &str, name: &str, value: &str) {
        let (file, name, value) = (self.at(path), name.into(), value.into());
        self.ask(ClientId(0), Op::SetPolicy { file, name, value, recursive: false });
    }

    pub(super) fn set_at(&mut self, path: &str, name: &str, value: &str) {
        self.put(self.at(path), name, Some(value), false);
    }

    fn clone_path(&mut self, from: &str, to: &str) {
        let (parent, name) = self.parent_of(to);
        self.ask(ME, Op::Clone { file: self.at(from), parent, name: name.into() });
    }

    fn wish_at(&self, path: &str) -> Wish {
        queries::wish_of_chunk(&self.state, self.chunk_of(self.at(path)).chunk)
    }

    /// The ticks that the index of base policies takes to have all changes.
    fn settle_policies(&mut self, chunk: ChunkId) -> usize {
        let is_known = |_: &usize| {
            self.state.advance_backlogs();
            queries::knows_base_policies(&self.state, chunk, self.state.applied())
        };
        (1..100).find(is_known).expect("a round ends")
    }

    /// A file of the chunk whose base policy is wrong in the index, although that has settled.
    fn stale_policy(&mut self, chunk: ChunkId) -> Option<FileId> {
        self.settle_policies(chunk);
        let mut base_policies = queries::BasePolicies::new(&self.state);
        let (wide_sharers, _) = self.state.chunks().wide_sharers_of(chunk).expect("the clones are many");
        let is_stale = |file: &FileId| {
            self.state.policy_index().base_policy_of(*file) != Some(base_policies.of_file(*file))
        };
        wide_sharers.iter().map(FileId).find(is_stale)
    }
}

fn coded(text: &str) -> Wish {
    Wish::Coded(Encoding::parse(text).unwrap())
}

/// `/archive/disk` has a base of 2+1, and three replicas.
fn with_archive() -> Bench {
    let mut b = Bench::new();
    b.set_policy("/", "replicas", "3:1");
    b.set_policy("/", "failure-domain", "disk");
    ["/archive", "/prod"].into_iter().for_each(|path| b.make_directory(path));
    b.set_at("/archive", ENCODING, "2+1");
    let (file, lease) = created(b.create(b.at("/archive"), "disk", FileKind::File));
    let servers = vec![CsId(1), CsId(2), CsId(3)];
    let placements = vec![Placement { index: 0, replicas: servers.clone() }];
    b.ask(ME, Op::Allocate { file, lease, first: 0, count: 1, placements });
    b.release(ME, file, lease, Some(1));
    let (chunk, base) = (b.chunk_of(file).chunk, ChunkId(100));
    let sealed = Sealed {
        cell_blocks: 1,
        blocks: 1,
        data_blocks: 1,
        data_extents: 1,
        stored_extents: 2,
        digests: vec![],
    };
    b.state.chunks.skip_ids_below(base.0 + 3);
    b.state.chunks.coded_mut().put_base(base, Some(BaseRecord::new(1, &servers, Some(sealed))));
    let link = Link { base, stage: Stage::Coded, usage: Usage::default() };
    b.state.chunks.coded_mut().put_link(chunk, Some(link));
    b
}

/// The file that `health` names for the chunk of this one.
fn underprotected(b: &Bench, path: &str) -> Option<String> {
    let servers = (1..=3).map(|n| (CsId(n), CsView { cs: CsId(n), ..CsView::default() })).collect();
    let shortfall = ProtectionCheck::new(&b.state, &servers).shortfall(&b.chunk_of(b.at(path)));
    shortfall.map(|shortfall| b.state.path_of(shortfall.file))
}

#[test]
fn a_chunk_is_coded_only_if_that_survives_what_each_file_asks_for() {
    let mut b = with_archive();
    assert_eq!((b.wish_at("/archive/disk"), underprotected(&b, "/archive/disk")), (coded("2+1"), None));
    b.clone_path("/archive/disk", "/prod/disk");
    assert_eq!(b.wish_at("/archive/disk"), Wish::Replicated);
    assert_eq!(underprotected(&b, "/archive/disk").as_deref(), Some("/prod/disk"));
    b.set_policy("/prod/disk", "replicas", "2");
    assert_eq!((b.wish_at("/archive/disk"), underprotected(&b, "/archive/disk")), (coded("2+1"), None));
    b.set_policy("/prod/disk", "replicas", "3");
    b.set_at("/archive", ENCODING, "4+2");
    assert_eq!(b.wish_at("/archive/disk"), coded("4+2"));

    b.set_at("/archive", ENCODING, "2+1");
    b.take("/prod", "s");
    b.remove_path("/prod/disk");
    assert_eq!(b.wish_at("/archive/disk"), Wish::Replicated, "the snapshot asks for as much as its file did");
    b.drop_snapshot("/prod", "s");
    assert_eq!(b.wish_at("/archive/disk"), coded("2+1"));
    b.move_path("/archive/disk", "/prod/disk");
    assert_eq!(b.wish_at("/prod/disk"), Wish::Replicated, "a file keeps no base that is too weak for it");
}

#[test]
fn a_chunk_is_compressed_if_one_of_its_files_asks_for_that_and_none_objects() {
    use wire::coding::Compression::Lz4;
    let mut b = with_archive();
    let wanted = |b: &Bench| queries::compression_of_chunk(&b.state, b.chunk_of(b.at("/archive/disk")).chunk);
    assert_eq!(wanted(&b), None);
    b.set_at("/prod", COMPRESSION, "lz4");
    assert_eq!(wanted(&b), None);
    b.clone_path("/archive/disk", "/prod/disk");
    assert_eq!(wanted(&b), Some(Lz4));
    b.set_at("/archive", COMPRESSION, "none");
    assert_eq!(wanted(&b), None);
    b.set_at("/archive/disk", COMPRESSION, "lz4");
    assert_eq!(wanted(&b), Some(Lz4));
}

#[test]
fn files_that_are_about_to_go_thaw_nothing() {
    let mut b = with_archive();
    let stage = MirrorOp::Stage { parent: ROOT, name: "staged".into(), like: ROOT, is_kept: true };
    b.ask(ME, Op::Mirror(Box::new(stage)));
    b.clone_path("/archive/disk", "/staged/disk");
    b.clone_path("/archive/disk", "/archive/open");
    b.open(ME, b.at("/archive/open"), LeaseMode::Read);
    b.remove_path("/archive/open");
    b.set_at("/archive", TRASH, "60");
    b.clone_path("/archive/disk", "/archive/removed");
    b.remove_path("/archive/removed");
    assert_eq!((b.wish_at("/archive/disk"), underprotected(&b, "/archive/disk")), (coded("2+1"), None));
}

#[test]
fn a_shared_chunk_has_the_largest_failure_domain_of_its_files() {
    let mut b = with_archive();
    b.clone_path("/archive/disk", "/archive/clone");
    b.set_policy("/archive/clone", "replicas", "2");
    b.set_policy("/archive/clone", "failure-domain", "rack");
    let policy = b.chunk_of(b.at("/archive/disk")).policy;
    assert_eq!((policy.normal, policy.domain), (3, FailureDomain::Rack));
    assert_eq!(underprotected(&b, "/archive/disk").as_deref(), Some("/archive/clone"), "all are in one rack");
}

#[test]
fn one_among_a_hundred_clones_decides_as_it_would_alone() {
    for (replicas, has_own_values) in [("2:1", false), ("3:1", false), ("3:1", true)] {
        let mut b = with_archive();
        b.set_policy("/archive", "replicas", replicas);
        b.set_policy("/archive/disk", "replicas", replicas);
        for nth in 0..100 {
            b.clone_path("/archive/disk", &format!("/archive/{nth}"));
            if has_own_values {
                b.set_at(&format!("/archive/{nth}"), ENCODING, "2+1");
            }
        }
        b.clone_path("/archive/disk", "/prod/last");
        b.set_policy("/prod/last", "replicas", replicas);
        let without_encoding = if replicas == "2:1" { coded("2+1") } else { Wish::Replicated };
        assert_eq!(b.wish_at("/archive/disk"), without_encoding);
        b.set_at("/prod", ENCODING, "2+2");
        assert_eq!(b.wish_at("/archive/disk"), coded("2+2"));
        b.remove_path("/prod/last");
        assert_eq!(b.wish_at("/archive/disk"), coded("2+1"));
    }
}

/// `/archive/disk` with so many clones beside it, and its chunk.
fn with_clones(count: usize) -> (Bench, ChunkId) {
    let mut b = with_archive();
    (0..count).for_each(|nth| b.clone_path("/archive/disk", &format!("/archive/{nth}")));
    let chunk = b.chunk_of(b.at("/archive/disk")).chunk;
    (b, chunk)
}

#[test]
fn the_policy_index_misses_no_clone() {
    let (mut b, chunk) = with_clones(1100);
    assert_eq!(b.wish_at("/archive/disk"), Wish::Unset, "a turn does not visit so many");
    assert_eq!((b.settle_policies(chunk), b.wish_at("/archive/disk")), (3, coded("2+1")));
    for nth in [0, 1, 499, 500, 501, 1099] {
        let clone = format!("/archive/{nth}");
        b.set_at(&clone, ENCODING, "2+2");
        assert!(queries::BasePolicies::new(&b.state).lags_behind(chunk, Some(b.at(&clone))));
        assert_eq!(b.settle_policies(chunk), 1, "one file starts no round");
        assert!(!queries::BasePolicies::new(&b.state).lags_behind(chunk, Some(b.at(&clone))));
        assert_eq!(
            (b.wish_at("/archive/disk"), underprotected(&b, &clone)),
            (coded("2+2"), Some(clone.clone()))
        );
        b.set_at(&clone, ENCODING, "2+1");
    }
    b.settle_policies(chunk);
    assert_eq!((b.wish_at("/archive/disk"), underprotected(&b, "/archive/disk")), (coded("2+1"), None));
    b.move_path("/archive/700", "/prod/700");
    b.settle_policies(chunk);
    assert_eq!(b.wish_at("/archive/disk"), Wish::Replicated);
}

#[test]
fn the_policy_index_has_new_and_deleted_clones_at_the_next_tick() {
    let (mut b, chunk) = with_clones(1100);
    b.settle_policies(chunk);
    b.clone_path("/archive/disk", "/prod/last");
    b.state.advance_backlogs();
    assert_eq!(b.wish_at("/archive/disk"), Wish::Replicated);
    assert_eq!(underprotected(&b, "/archive/disk").as_deref(), Some("/prod/last"));
    b.remove_path("/prod/last");
    b.state.advance_backlogs();
    assert_eq!((b.wish_at("/archive/disk"), underprotected(&b, "/archive/disk")), (coded("2+1"), None));
}

#[test]
fn the_policy_index_is_known_to_lag_until_it_has_the_last_clone_of_a_changed_directory() {
    let (mut b, chunk) = with_clones(1100);
    b.settle_policies(chunk);
    b.set_at("/archive", ENCODING, "none");
    let lags = [(); 3].map(|()| {
        b.state.advance_backlogs();
        queries::BasePolicies::new(&b.state).lags_behind(chunk, None)
    });
    assert_eq!((lags, b.wish_at("/archive/disk")), ([true, true, false], Wish::Replicated));
}

#[test]
fn a_change_during_a_round_takes_one_round_and_steady_changes_delay_none() {
    let (mut b, chunk) = with_clones(1100);
    b.state.advance_backlogs();
    b.set_at("/archive", ENCODING, "2+2");
    let applied = b.state.applied();
    let is_read = ["lz4", "none", "lz4"].map(|compression| {
        b.state.advance_backlogs();
        b.set_at("/", COMPRESSION, compression);
        queries::knows_base_policies(&b.state, chunk, applied)
    });
    assert_eq!((is_read, b.wish_at("/archive/disk")), ([false, false, true], coded("2+2")));
}

#[test]
fn one_clone_among_many_prevents_compression() {
    let (mut b, chunk) = with_clones(300);
    b.set_at("/archive", COMPRESSION, "lz4");
    b.settle_policies(chunk);
    assert_eq!(queries::compression_of_chunk(&b.state, chunk), Some(wire::coding::Compression::Lz4));
    b.set_at("/archive/200", COMPRESSION, "none");
    b.settle_policies(chunk);
    assert_eq!(queries::compression_of_chunk(&b.state, chunk), None);
}

/// Changes a file or directory below the root at random. Many such commands are refused.
fn stir_policies(b: &mut Bench, template: FileId, rng: &mut Rng) {
    let namespace = b.state.namespace();
    let mut pick = |is_fit: &dyn Fn(FileId) -> bool| {
        let all = namespace.inodes_from(ROOT).map(|(file, _)| file);
        let fit = Vec::from_iter(all.filter(|file| is_fit(*file)));
        fit.get(rng.below(fit.len().max(1) as u64) as usize).copied().unwrap_or(ROOT)
    };
    let is_live = |file| !b.state.snapshots().is_frozen(file);
    let [parent, directory] = [(); 2].map(|()| pick(&|file| is_live(file) && namespace.is_directory(file)));
    let disk = pick(&|file| is_live(file) && !namespace.is_directory(file) && file != template);
    let trashed = pick(&|file| namespace.trash().contains(file));
    let root = pick(&|file| namespace.label_of_root(file).is_some());
    let owner = namespace.directory_of(root).unwrap_or(ROOT);
    let id = id_of(&namespace.label_of_root(root).unwrap_or("@".into())[1..]);
    let file = if rng.below(2) == 0 { directory } else { disk };
    let from_parent = namespace.directory_of(file).unwrap_or(ROOT);
    let from_name = namespace.name_in(from_parent, file).unwrap_or_default().to_string();
    let name = format!("n{}", b.index);
    let op = match rng.below(16) {
        0 => create(parent, &name, FileKind::Directory),
        1 | 2 => Op::Clone { file: template, parent, name },
        3 | 4 => Op::Rename {
            from_parent,
            from_name,
            to_parent: parent,
            to_name: name,
            no_replace: false,
            exchange: false,
        },
        5 | 6 => Op::Unlink { parent: from_parent, name: from_name, directory: file == directory },
        7 => Op::Posix(Box::new(PosixChange::Link { file: disk, parent, name })),
        8 => Op::Open { file: disk, mode: LeaseMode::Read, reclaim: LeaseId(0) },
        9 if rng.below(2) == 0 => Op::Trash(Box::new(TrashOp::Purge(vec![trashed]))),
        9 => Op::Trash(Box::new(TrashOp::Restore(vec![(trashed, parent, name)]))),
        10 if b.state.namespace().file_count() < 300 => return drop(b.take_of(file, &name)),
        10 | 11 => return drop(b.frozen(FrozenOp::Delete { file: owner, id })),
        12 => Op::Frozen(Box::new(FrozenOp::BeginRollback(Box::new(NewRollback::plain(owner, root))))),
        _ => {
            let (name, values) = [
                (ENCODING, ["2+2", "none"]),
                (ENCODING, ["2+1", "4+2"]),
                (COMPRESSION, ["lz4", "none"]),
                (TRASH, ["0", "60"]),
                (queries::STAGING, ["1", "1"]),
            ][rng.below(5) as usize];
            let value = values.get(rng.below(4) as usize).copied();
            return drop(b.put(file, name, value, rng.below(8) == 0));
        }
    };
    b.ask(ME, op);
}

#[test]
fn the_policy_index_follows_each_kind_of_change() {
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let (mut b, chunk) = with_clones(70);

        b.set_at("/", TRASH, "60");
        let template = b.at("/archive/disk");
        for step in 0..500 {
            match queries::snapshots_need_step(&b.state) {
                true => drop(b.frozen(FrozenOp::Step)),
                false => stir_policies(&mut b, template, &mut rng),
            }
            assert_eq!(b.stale_policy(chunk), None, "seed {seed}, step {step}");
        }
    }
}

#[test]
fn the_policy_index_follows_a_snapshot_that_is_deleted_in_steps() {
    let (mut b, chunk) = with_clones(0);
    ["/archive/guests", "/archive/guests/all"].into_iter().for_each(|path| b.make_directory(path));
    let clones = Vec::from_iter((1..100).map(|nth| format!("/archive/guests/all/{nth}")));
    clones.iter().for_each(|clone| b.clone_path("/archive/disk", clone));
    // The first step of the deletion ends with this file.
    let large = b.large_file("/archive/guests/all/0", &Vec::from_iter(0..3000));
    b.close(large);
    b.take("/archive/guests", "old");
    b.finish_steps();
    clones.iter().for_each(|clone| _ = b.remove_path(clone));
    assert_eq!(b.stale_policy(chunk), None);
    b.drop_snapshot("/archive/guests", "old");
    assert!(queries::snapshots_need_step(&b.state));
    assert_eq!(b.stale_policy(chunk), None);
}
