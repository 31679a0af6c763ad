//! Backups of a model file in a store in memory, which can fail from any request on.

mod bad_days;

use crate::manifest::{Contents, Entry, Node};
use crate::store::{Listed, Part, Store};
use crate::*;
use client::changes::Change;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};

const EXTENT: usize = EXTENT_BYTES as usize;

#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Requests that are still answered. Negative: all.
    left: AtomicI64,
    /// The store's clock, and its reading when each object was written.
    now_s: AtomicU64,
    written_s: Mutex<BTreeMap<String, u64>>,
}

impl Memory {
    fn objects(&self) -> Result<std::sync::MutexGuard<'_, BTreeMap<String, Vec<u8>>>> {
        match self.left.fetch_update(SeqCst, SeqCst, |left| (left != 0).then_some(left - 1)) {
            Ok(_) => Ok(self.objects.lock().unwrap()),
            Err(_) => Err(Error::Store { object: String::new(), why: crate::store::StoreError::Unmounted }),
        }
    }

    fn bytes_in(&self, folder: &str) -> u64 {
        self.list(folder).unwrap().iter().map(|object| object.bytes).sum()
    }
}

impl Store for Memory {
    fn place_of(&self, name: &str) -> String {
        name.into()
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<()> {
        // Held to the end, so that a listing finds no object without its time.
        let mut objects = self.objects()?;
        let is_new = objects.insert(name.into(), bytes.into()).is_none();
        let is_final = ["packs/", "maps/", "manifests/"].iter().any(|folder| name.starts_with(folder));
        assert!(is_new || !is_final, "{name} is overwritten");
        self.written_s.lock().unwrap().insert(name.into(), self.now_s.load(SeqCst));
        Ok(())
    }

    fn put_if_absent(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.put(name, bytes)
    }

    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>> {
        let objects = self.objects()?;
        let object = objects.get(name).ok_or(Error::Missing { object: name.into() })?;
        let range = if let Part::Bytes(range) = part { range } else { 0..u64::MAX };
        let [start, end] = [range.start, range.end].map(|at| at.min(object.len() as u64) as usize);
        Ok(object[start..end].to_vec())
    }

    fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let listed = |(name, object): (&String, &Vec<u8>)| {
            Some(Listed {
                name: name.strip_prefix(folder)?[1..].into(),
                bytes: object.len() as u64,
                written_s: self.written_s.lock().unwrap()[name],
                is_archived: false,
            })
        };
        Ok(self.objects()?.iter().filter_map(listed).collect())
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.objects().map(|mut objects| drop(objects.remove(name)))
    }
}

struct Bytes<'a>(&'a [u8]);

impl Source for Bytes<'_> {
    fn read(&mut self, ranges: &[Range<u64>], take: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        ranges.iter().try_for_each(|range| take(&self.0[range.start as usize..range.end as usize]))
    }
}

fn entry(path: &str, node: Node) -> Entry {
    let (xattrs, settings) = Default::default();
    Entry { path: path.into(), node, mode: 0o600, uid: 0, gid: 0, atime_ns: 0, mtime_ns: 0, xattrs, settings }
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let step =
        |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    std::iter::successors(Some(seed), step)
        .skip(1)
        .flat_map(|x| (x ^ x >> 32).to_le_bytes())
        .take(len)
        .collect()
}

fn key(text: &str) -> Key {
    Key::parse(text.as_bytes()).unwrap()
}

struct Bench {
    /// The clocks of the cluster and of the host.
    now_s: [u64; 2],
    store: Arc<Memory>,
    repository: Repository,
    file: Vec<u8>,
    /// The backups that were completed, each with the file's bytes then.
    made: Vec<(Manifest, Vec<u8>)>,
}

impl Bench {
    fn new(extents: usize) -> Bench {
        // Deriving the key takes longer than a test.
        static FIRST: OnceLock<(Repository, Vec<u8>)> = OnceLock::new();
        let new_store = || Arc::new(Memory { left: (-1).into(), ..Memory::default() });
        let (first, header) = FIRST.get_or_init(|| {
            let repository = Repository::create(new_store(), &key("a key of tests")).unwrap();
            let header = repository.store.get("repository", Part::Whole { limit: 100 }).unwrap();
            (repository, header)
        });
        let (store, mut repository) = (new_store(), first.clone());
        store.put("repository", header).unwrap();
        repository.store = store.clone();
        Bench { now_s: [0; 2], store, repository, file: noise(0, extents * EXTENT), made: Vec::new() }
    }

    fn overwrite(&mut self, extent: usize, seed: u64) {
        self.file[extent * EXTENT..][..EXTENT].copy_from_slice(&noise(seed, EXTENT));
    }

    /// All but the manifest.
    fn begin(&self) -> Result<(Writer, Manifest)> {
        let catalog = Catalog::read(&self.repository, Some("/f"))?;
        let last =
            self.made.last().filter(|(base, _)| catalog.all().iter().any(|listed| listed.name == base.name));
        let (base, mut old) = last.map_or((None, Vec::new()), |(base, old)| (Some(base), old.clone()));
        old.resize(self.file.len(), 0);
        let pairs = self.file.chunks(EXTENT).zip(old.chunks(EXTENT)).zip((0..).step_by(EXTENT));
        let change = |((new, _), at): ((&[u8], _), u64)| Change {
            range: at..at + new.len() as u64,
            is_hole: shards::is_zero(new),
        };
        let changes: Vec<Change> = pairs.filter(|((new, old), _)| new != old).map(change).collect();
        let start = base.map(|base| base.entries[0].contents().unwrap().clone()).unwrap_or_default();
        let mut writer =
            Writer::begin(&self.repository, base, "", changes.len() as u64 * EXTENT_BYTES, None)?;
        let version =
            Version { size: self.file.len() as u64, start: &start, changes: &changes, similar: None };
        let contents = writer.file(&entry("", Node::Directory), version, &mut Bytes(&self.file))?;
        let name = manifest::name_of("/f", self.now_s[1], &shards::host::random_bytes());
        let mut head = Manifest::new(name, "c".into(), "/f".into(), self.now_s[0] * 1000, [0; 16]);
        catalog.number(&mut head);
        Ok((writer, Manifest { entries: vec![entry("", Node::File(contents))], ..head }))
    }

    /// Returns the bytes that were uploaded.
    fn back_up(&mut self) -> Result<u64> {
        let (manifest, _) = self.begin().and_then(|(writer, manifest)| writer.finish(manifest))?;
        self.made.push((manifest, self.file.clone()));
        Ok(self.made.last().unwrap().0.uploaded_bytes)
    }

    fn restore(&self, name: &str) -> Result<Vec<u8>> {
        let manifest = self.repository.manifest(name)?;
        let file = manifest.files().next().unwrap();
        let mut bytes = vec![0; file.1.size as usize];
        let mut take = |at: u64, data: &[u8]| Ok(bytes[at as usize..][..data.len()].copy_from_slice(data));
        Reader::new(&self.repository).extents(file, 0..u64::MAX, &mut take).map(|()| bytes)
    }

    fn faults(&self, manifest: Manifest) -> Result<Vec<Error>> {
        let backup = Summary::of(manifest, 0);
        Ok(verify(&self.repository, &[&backup], 100, &|_, _| ())?.inventory.faults(&backup).collect())
    }

    fn check_all(&self) {
        for name in self.repository.names().unwrap() {
            let (manifest, bytes) = self.made.iter().find(|(manifest, _)| manifest.name == name).unwrap();
            assert!(self.restore(&name).unwrap() == *bytes, "{name} has other bytes");
            assert_eq!(self.faults(manifest.clone()), Ok(Vec::new()));
        }
    }

    fn prune(&self, keep_last: usize, grace_s: u64) -> Result<Pruned> {
        prune(
            &self.repository,
            &Retention { keep_last: Some(keep_last), grace_s, ..Retention::default() },
            false,
        )
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_listed_backup_restores_whatever_fails(steps in prop::collection::vec((0..6u8, 0..12 * EXTENT, 0..32i64), 1..30)) {
        let mut bench = Bench::new(8);
        for (seed, (step, at, requests)) in (1..).zip(steps) {
            let len = bench.file.len();
            bench.store.left.store(if requests < 24 { requests } else { -1 }, SeqCst);
            match step {
                0 => bench.file.resize(at, 0),
                1 => bench.file[at.min(len)..(at + 2 * EXTENT).min(len)].fill(0),
                2 => bench.file[at.min(len)..(at + 999).min(len)].fill(seed),
                3 => drop(bench.prune(1 + at % 2, 0)),
                _ => drop(bench.back_up()),
            }
            bench.store.left.store(-1, SeqCst);
            bench.check_all();
        }
        bench.back_up().unwrap();
        bench.check_all();
    }

    #[test]
    fn no_bytes_upset_a_parser(bytes in prop::collection::vec(any::<u8>(), 0..200), head in 0..5usize) {
        parse_anything(&[[&b""[..], b"PSBACKUP", b"<ListBucketResult><Contents>", b"-----BEGIN ", b"\x01\x28\xb5\x2f\xfd"][head], &bytes].concat());
    }
}

#[test]
fn each_changed_or_missing_byte_is_noticed_and_its_object_named() {
    let mut bench = Bench::new(2);
    bench.back_up().unwrap();
    let (manifest, intact) = (&bench.made[0].0, bench.store.objects.lock().unwrap().clone());
    for (name, object) in intact.iter().filter(|(name, _)| *name != "repository") {
        for at in (0..object.len()).filter(|at| *at < 40 || at % 1999 == 0 || object.len() - at < 300) {
            let mut flipped = object.clone();
            flipped[at] ^= 4;
            for damaged in [flipped, object[..at].to_vec()] {
                bench.store.objects.lock().unwrap().insert(name.clone(), damaged);
                let read = bench.repository.manifest(&manifest.name);
                let faults = read.and_then(|read| bench.faults(read));
                let fault = faults.map_or_else(Some, |faults| faults.into_iter().next());
                assert!(
                    matches!(&fault, Some(Error::Damaged { object, .. }) if object == name),
                    "{name} at {at}: {fault:?}"
                );
                assert!(bench.restore(&manifest.name).ok().is_none_or(|bytes| bytes == bench.file));
            }
        }
        bench.store.objects.lock().unwrap().insert(name.clone(), object.clone());
    }
}

#[test]
fn a_prune_spares_what_a_running_backup_needs() {
    let mut bench = Bench::new(600);
    bench.back_up().unwrap();
    (0..560).for_each(|extent| bench.overwrite(extent, 1 + extent as u64));
    let (writer, manifest) = bench.begin().unwrap();
    let all = Retention { names: bench.repository.names().unwrap(), grace_s: 60, ..Retention::default() };
    assert_eq!(prune(&bench.repository, &all, false).unwrap().freed_bytes, 0);
    bench.made.push((writer.finish(manifest).unwrap().0, bench.file.clone()));
    bench.check_all();

    let (writer, manifest) = bench.begin().unwrap();
    bench.prune(1, 0).unwrap();
    assert!(writer.finish(manifest).is_err_and(|why| why.to_string().contains("abandoned")));
}

#[test]
fn an_interrupted_backup_goes_on_with_its_packs() {
    let mut bench = Bench::new(600);
    drop(bench.begin().unwrap());
    assert!(bench.store.bytes_in("packs") > 512 * EXTENT_BYTES && bench.prune(1, 60).unwrap().packs == 0);
    assert!(bench.back_up().unwrap() < 90 * EXTENT_BYTES);
    bench.check_all();
    assert_eq!((bench.prune(1, 60).unwrap().pinned_bytes, bench.store.bytes_in("pins")), (0, 0));
}

#[test]
fn scattered_changes_leave_a_repository_of_bounded_size() {
    let mut bench = Bench::new(100);
    for round in 0..150 {
        let at = noise(round, 8);
        at.iter().zip(0..).for_each(|(at, n)| bench.overwrite(usize::from(*at) % 100, 1 + 8 * round + n));
        assert!(bench.back_up().unwrap() <= if round == 0 { 101 } else { 14 } * EXTENT_BYTES);
        bench.prune(1, 60).unwrap();
        bench.made.drain(..bench.made.len() - 1);
    }
    bench.check_all();
    assert!(
        bench.store.bytes_in("packs") < 220 * EXTENT_BYTES,
        "{}",
        bench.store.bytes_in("packs") / EXTENT_BYTES
    );
}

#[test]
fn the_next_backup_replaces_a_missing_pack_and_a_missing_header_costs_nothing() {
    let mut bench = Bench::new(4);
    bench.back_up().unwrap();
    bench.store.objects.lock().unwrap().retain(|name, _| name.starts_with("manifests"));
    bench.back_up().unwrap();
    let open = |text| Repository::open(bench.store.clone(), &key(text));
    assert!(open("another key").is_err());
    bench.repository = open("a key of tests").unwrap();
    assert!(bench.restore(&bench.made[1].0.name).unwrap() == bench.file);
}

#[test]
fn no_manifest_leads_out_of_its_tree() {
    let file = || Node::File(Contents::default());
    let with = |more: Vec<Entry>| {
        let entries =
            [vec![entry("", Node::Directory), entry("l", Node::Symlink("/etc".into()))], more].concat();
        Manifest::decode(
            &Manifest { entries, ..Manifest::new("n".into(), "c".into(), "/".into(), 0, [0; 16]) }.encode(),
        )
    };
    for path in ["", "l", "l/passwd", "..", "/a", "a/b", "a/", "."] {
        assert!(with(vec![entry(path, file())]).is_err(), "{path}");
    }
    assert!(with(vec![entry("a", Node::Link("/etc/passwd".into()))]).is_err());
    let links = ["d/b", "d/c"].map(|path| entry(path, Node::Link("a".into())));
    let linked = with([&[entry("a", file()), entry("d", Node::Directory)][..], &links].concat()).unwrap();
    assert_eq!(
        linked.subtree("d").unwrap().entries[1..],
        [entry("b", file()), entry("c", Node::Link("b".into()))]
    );
}
