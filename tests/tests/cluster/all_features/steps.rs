//! The steps of a run. Each does one thing to the real clusters, and the same to the model.
//!
//! A new feature joins the test by a method here, and a row in [`STEPS`].

use super::model::{Contents, Tree};
use super::site::{LONG, Site};
use super::space::CountedDisk;
use crate::common::{Dir, wait_until, write_synced};
use crate::half_dead::{BadPort, HUNG, start, with_bad_disk};
use pstorage_tests::processes::compressible;
use rustix::fs::{FallocateFlags, fallocate};
use shards::sim::Rng;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

const BLOCK: usize = 4096;
const CHUNK: usize = 1 << 20;
const MAX_SIZE: usize = 3 * CHUNK;
const MAX_FILES: usize = 10;
const MAX_SNAPSHOTS: usize = 4;
/// What a mirror keeps for itself at a site, at most.
const MIRROR_SNAPSHOTS: usize = 4;
/// Only clones enter `limited`, and nothing there is changed: a write that a quota refuses may be done in part.
const QUOTA: usize = 5 * CHUNK;
const WRITABLE: [&str; 3] = ["plain", "plain/deep", "coded"];
/// Its new files are encrypted. They stay so when they move to the other directories, but nothing moves in from there.
const SECRET: &str = "coded/secret";
const KEY: &str = "etc/clusters/local/keys/k.key";

/// Each step with the number of times that a round has it.
pub const STEPS: &[(&str, fn(&mut Run), usize)] = &[
    ("create", Run::create, 4),
    ("write", Run::write, 20),
    ("discard", Run::discard, 5),
    ("truncate", Run::truncate, 2),
    ("clone", Run::clone_file, 4),
    ("copy", Run::copy, 2),
    ("clone with a key", Run::clone_with_key, 2),
    ("rotate the key", Run::rotate_key, 1),
    ("back up and restore", Run::back_up, 2),
    ("link", Run::link, 2),
    ("rename", Run::rename, 3),
    ("remove", Run::remove, 3),
    ("restore from the trash", Run::restore, 2),
    ("clone into a quota", Run::clone_into_quota, 3),
    ("snapshot", Run::snapshot, 4),
    ("roll back", Run::roll_back, 2),
    ("change the counted disk", |run| run.counted.change(&mut run.rng), 4),
    ("encode", Run::encode, 2),
    ("stream", Run::stream, 2),
    ("mirror", Run::mirror, 3),
    ("switch sites", Run::switch_sites, 1),
    ("fail over and back", Run::fail_over, 1),
    ("kill a chunk server", Run::kill_chunk_server, 2),
    ("kill the master", Run::kill_master, 1),
    ("hang or slow down a disk", Run::spoil_disk, 1),
    ("lose packets", Run::spoil_port, 1),
    ("cut the power", Run::cut_power, 1),
    ("replace a server", Run::replace_server, 1),
    ("lose all metadata", Run::lose_metadata, 1),
];

pub struct Run {
    pub rng: Rng,
    /// The primary of the mirror of `/vms`, and the site of its copy.
    sites: [Site; 2],
    tree: Tree,
    /// What the copy got in the last round of the mirror.
    mirrored: Tree,
    snapshots: BTreeMap<String, Tree>,
    /// The last version that was removed at each path.
    trash: BTreeMap<String, Contents>,
    /// The snapshot that `/received` of the second site holds.
    streamed: Option<(String, Tree)>,
    backups: Dir,
    counted: CountedDisk,
    last_name: u64,
}

impl Run {
    pub fn new(seed: u64) -> Run {
        let mut rng = Rng::new(seed);
        let sites = ["features-a", "features-b"].map(Site::new);
        let mut run = Run {
            counted: CountedDisk::new(&sites[0], &mut rng),
            rng,
            sites,
            tree: Tree::default(),
            mirrored: Tree::default(),
            snapshots: BTreeMap::new(),
            trash: BTreeMap::new(),
            streamed: None,
            backups: Dir::new("features-backups"),
            last_name: 0,
        };
        run.shell(&format!("mkdir -p mnt/vms/plain/deep mnt/vms/{SECRET} mnt/vms/limited"));
        run.shell(&format!("p key create k && p set-attr /vms/{SECRET} encryption-key=k"));
        run.hand_out_key();
        run.set_attributes();
        (0..4).for_each(|_| run.create());
        run.mirror();
        run
    }

    /// A mirror does not carry them.
    fn set_attributes(&self) {
        self.shell("p set-attr /vms trash=1d compression=lz4 && p set-attr /vms/coded encoding=2+1");
        self.shell(&format!("p set-attr /vms/limited quota={QUOTA} trash=off"));
    }

    fn shell(&self, line: &str) -> String {
        eprintln!("    {line}");
        self.sites[0].shell(line)
    }

    fn root(&self) -> PathBuf {
        self.sites[0].cluster.mnt("vms")
    }

    fn pick<T>(&mut self, mut all: Vec<T>) -> Option<T> {
        (!all.is_empty()).then(|| all.swap_remove(self.rng.below(all.len() as u64) as usize))
    }

    fn writable_file(&mut self) -> String {
        let paths = self.tree.paths().filter(|path| !path.starts_with("limited")).cloned().collect();
        self.pick(paths).unwrap_or_else(|| {
            self.create();
            self.writable_file()
        })
    }

    fn any_site(&mut self) -> &Site {
        let index = self.rng.below(2) as usize;
        eprintln!("    at {}", self.sites[index].cluster.root());
        &self.sites[index]
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.last_name += 1;
        format!("{prefix}{}", self.last_name)
    }

    fn new_path(&mut self) -> String {
        let directory = WRITABLE[self.rng.below(WRITABLE.len() as u64) as usize];
        self.new_name(&format!("{directory}/f"))
    }

    /// For a file that gets its data by writes.
    fn any_new_path(&mut self) -> String {
        if self.rng.one_in(3) { self.new_name(&format!("{SECRET}/f")) } else { self.new_path() }
    }

    /// For a further name or a clone of `source`.
    fn new_path_for(&mut self, source: &str) -> String {
        if source.contains(SECRET) { self.any_new_path() } else { self.new_path() }
    }

    /// An offset and a length: small or large, and mostly of whole blocks.
    fn range(&mut self) -> (usize, usize) {
        let most = [2 * BLOCK, 32 * BLOCK, CHUNK + CHUNK / 2][self.rng.below(3) as usize];
        let length = 1 + self.rng.below(most as u64) as usize;
        let offset = self.rng.below((MAX_SIZE - length) as u64) as usize;
        if self.rng.one_in(4) {
            (offset, length)
        } else {
            (offset / BLOCK * BLOCK, length.next_multiple_of(BLOCK))
        }
    }

    fn change(&mut self, path: &str, change: impl FnOnce(&File) -> std::io::Result<()>) {
        let file = File::options().write(true).open(self.root().join(path));
        file.and_then(|file| change(&file).and_then(|()| file.sync_all()))
            .unwrap_or_else(|e| panic!("{path}: {e}"));
    }

    fn added(&mut self, path: &str, contents: Contents) {
        self.tree.add(path, contents);
        self.tree.await_shape(&self.root());
        self.tree.verify_file(&self.root(), path);
        while self.tree.paths().count() > MAX_FILES {
            self.remove();
        }
    }

    fn unlinked(&mut self, path: &str) {
        if let Some(contents) = self.tree.remove(path).filter(|_| !path.starts_with("limited")) {
            self.trash.insert(path.into(), contents);
        }
    }

    fn create(&mut self) {
        let path = self.any_new_path();
        let contents =
            compressible(self.rng.below(1 << 40), self.rng.below((MAX_SIZE / BLOCK) as u64) as usize);
        eprintln!("    {path}: {} bytes", contents.len());
        write_synced(&self.root().join(&path), &contents);
        self.added(&path, contents.into());
    }

    fn write(&mut self) {
        let (path, (offset, length)) = (self.writable_file(), self.range());
        let data = &compressible(self.rng.below(1 << 40), length.div_ceil(BLOCK))[..length];
        eprintln!("    {path}: {length} bytes at {offset}");
        self.change(&path, |file| file.write_all_at(data, offset as u64));
        let contents = self.tree.edit(&path);
        contents.resize(contents.len().max(offset + length), 0);
        contents[offset..offset + length].copy_from_slice(data);
    }

    fn discard(&mut self) {
        let (path, (offset, length)) = (self.writable_file(), self.range());
        eprintln!("    {path}: {length} bytes at {offset}");
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.change(&path, |file| Ok(fallocate(file, punch, offset as u64, length as u64)?));
        self.tree.edit(&path).iter_mut().skip(offset).take(length).for_each(|byte| *byte = 0);
    }

    fn truncate(&mut self) {
        let (path, (size, _)) = (self.writable_file(), self.range());
        eprintln!("    {path} to {size}");
        self.change(&path, |file| file.set_len(size as u64));
        self.tree.edit(&path).resize(size, 0);
    }

    /// A file of the tree or of a snapshot, as commands name it.
    fn source(&mut self) -> (String, Contents) {
        let live = self.writable_file();
        let frozen = self.snapshots.iter().flat_map(|(name, tree)| {
            tree.paths().map(move |path| (format!("/vms@{name}/{path}"), tree.contents(path)))
        });
        let frozen = self.pick(frozen.collect()).filter(|_| self.rng.one_in(2));
        frozen.unwrap_or((format!("/vms/{live}"), self.tree.contents(&live)))
    }

    fn clone_file(&mut self) {
        let (source, contents) = self.source();
        let path = self.new_path_for(&source);
        self.shell(&format!("p clone {source} /vms/{path}"));
        self.added(&path, contents);
    }

    fn clone_with_key(&mut self) {
        let ((source, contents), path) = (self.source(), self.new_name(&format!("{SECRET}/f")));
        self.shell(&format!("p clone --key k {source} /vms/{path}"));
        self.added(&path, contents);
    }

    fn hand_out_key(&self) {
        self.shell(&format!("install -D {KEY} {}", self.sites[1].cluster.dir.path(KEY)));
    }

    fn rotate_key(&mut self) {
        self.shell("p key rotate k");
        self.hand_out_key();
    }

    /// Both sites back up into one repository. The second site restores.
    fn back_up(&mut self) {
        let (repository, key) = (self.backups.path("repository"), self.backups.path("key"));
        self.shell(&format!(
            "echo a key of this run >{key}; p backup create /vms --to {repository} --key-file {key}"
        ));
        self.shell(&format!("p backup prune {repository} --keep-last 2 --key-file {key}"));
        self.sites[1].shell(&format!("p backup restore {repository} --to /restored --key-file {key}"));
        self.tree.verify(&self.sites[1].cluster.mnt("restored"));
        self.sites[1].remove_tree("/restored");
    }

    /// By `copy_file_range`, which shares chunks.
    fn copy(&mut self) {
        let (source, path) = (self.writable_file(), self.any_new_path());
        eprintln!("    {source} to {path}");
        fs::copy(self.root().join(&source), self.root().join(&path)).unwrap();
        self.change(&path, |_| Ok(()));
        self.added(&path, self.tree.contents(&source));
    }

    fn link(&mut self) {
        let source = self.writable_file();
        let path = self.new_path_for(&source);
        self.shell(&format!("cd mnt/vms && ln {source} {path} && sync {path}"));
        self.tree.link(&source, &path);
    }

    fn rename(&mut self) {
        let (source, other) = (self.writable_file(), self.writable_file());
        let replaces = self.rng.one_in(3) && !self.tree.is_same_file(&source, &other);
        let may_enter = source.contains(SECRET) || !other.contains(SECRET);
        let path = if replaces && may_enter { other } else { self.new_path_for(&source) };
        self.shell(&format!("cd mnt/vms && mv {source} {path} && sync {path}"));
        self.unlinked(&path);
        self.tree.link(&source, &path);
        self.tree.remove(&source);
    }

    fn remove(&mut self) {
        let Some(path) = self.pick(self.tree.paths().cloned().collect()) else { return };
        self.shell(&format!("cd mnt/vms && rm {path} && sync $(dirname {path})"));
        self.unlinked(&path);
    }

    fn restore(&mut self) {
        let Some(removed) = self.pick(self.trash.keys().cloned().collect()) else { return self.remove() };
        let (contents, path) =
            (self.trash.remove(&removed).expect("it was picked"), self.new_path_for(&removed));
        self.shell(&format!("p trash restore /vms/{removed} --to /vms/{path}"));
        self.added(&path, contents);
    }

    /// A file counts with its size, but at most with the chunks that it has: the model knows only those that hold data.
    fn clone_into_quota(&mut self) {
        let ((source, contents), path) = (self.source(), self.new_name("limited/f"));
        let inside = self.tree.paths().filter(|path| path.starts_with("limited"));
        let (mut least, mut most) = (0, 0);
        for file in inside.map(|path| self.tree.contents(path)).chain([contents.clone()]) {
            let chunks = file.chunks(CHUNK).filter(|chunk| chunk.iter().any(|byte| *byte != 0)).count();
            least += file.len().min(chunks * CHUNK);
            most += file.len().next_multiple_of(BLOCK);
        }
        // A removed file counts until the mount has closed it.
        let most_before = (most - contents.len().next_multiple_of(BLOCK)) as u64;
        wait_until("removed files no longer count", LONG, || {
            let attributes = self.sites[0].cluster.json(&["get-attr", "/vms/limited"]);
            attributes["quota-used"].as_u64().expect("a number") <= most_before
        });
        let ended = self.sites[0].try_shell(&format!("p clone {source} /vms/{path}"));
        let is_cloned = ended.code == 0;
        assert!(is_cloned || most > QUOTA && ended.text.contains("quota"), "{}", ended.text);
        if is_cloned {
            assert!(least <= QUOTA, "the quota has let {least} bytes in");
            self.added(&path, contents);
        }
    }

    fn snapshot(&mut self) {
        let name = self.new_name("s");
        self.shell(&format!("p snapshot create /vms {name}"));
        self.snapshots.insert(name, self.tree.clone());
        if self.snapshots.len() > MAX_SNAPSHOTS {
            let (name, tree) = self.any_snapshot();
            tree.verify(&self.root().join(".snapshots").join(&name));
            self.shell(&format!("p snapshot delete -y --erase /vms {name}"));
            self.snapshots.remove(&name);
        }
    }

    fn any_snapshot(&mut self) -> (String, Tree) {
        self.pick(self.snapshots.clone().into_iter().collect()).unwrap_or_else(|| {
            self.snapshot();
            self.any_snapshot()
        })
    }

    fn roll_back(&mut self) {
        let (name, tree) = self.any_snapshot();
        self.shell(&format!("p snapshot rollback -y /vms {name}"));
        self.tree = tree;
        self.tree.verify(&self.root());
        self.empty_trash();
    }

    fn empty_trash(&mut self) {
        self.shell("p trash empty / --yes");
        self.trash.clear();
    }

    /// The chunks of `coded` are also coded in the background, where no file with three replicas shares them.
    fn encode(&mut self) {
        let directory = if self.rng.one_in(2) { "coded" } else { SECRET };
        let path = self.new_name(&format!("{directory}/f"));
        let contents = compressible(self.rng.below(1 << 40), 2 * CHUNK / BLOCK);
        write_synced(&self.root().join(&path), &contents);
        self.sites[0].cluster.wait_healthy();
        self.shell(&format!("p encode --wait /vms/{path}"));
        self.added(&path, contents.into());
    }

    fn stream(&mut self) {
        let (name, tree) = self.any_snapshot();
        let base = self.streamed.take().map(|(base, _)| base);
        let number = |name: &str| name[1..].parse::<u64>().expect("a number");
        let base = base.filter(|base| self.snapshots.contains_key(base) && number(base) < number(&name));
        if base.is_none() {
            self.sites[1].remove_tree("/received");
        }
        let from = base.map_or(String::new(), |base| format!("--from {base}"));
        let stream = self.sites[1].cluster.dir.path("stream");
        self.shell(&format!("p snapshot send /vms {name} {from} >{stream}"));
        self.sites[1].shell("p snapshot receive /received <stream");
        tree.verify(&self.sites[1].cluster.mnt("received"));
        self.streamed = Some((name, tree));
    }

    fn mirror(&mut self) {
        let etc = self.sites[1].cluster.dir.path("etc");
        self.shell(&format!("p mirror run /vms --to local --to-etc {etc} --once"));
        self.mirrored = self.tree.clone();
        self.mirrored.verify(&self.sites[1].cluster.mnt("vms"));
    }

    /// The copy has become the primary.
    fn promoted(&mut self) {
        self.empty_trash();
        self.sites[1].remove_tree("/received");
        self.streamed = None;
        self.sites.swap(0, 1);
        self.tree = self.mirrored.clone();
        self.set_attributes();
        self.empty_trash();
        let kept = self.sites[0].snapshots("/vms");
        self.snapshots.retain(|name, _| kept.contains(name));
        // A site keeps the snapshots that it has taken itself, and those of what a failback has overwritten.
        for name in
            kept.iter().filter(|name| !self.snapshots.contains_key(*name) && !name.starts_with("mirror-"))
        {
            self.shell(&format!("p snapshot delete -y --erase /vms {name}"));
        }
    }

    fn switch_sites(&mut self) {
        self.shell("p mirror demote /vms");
        self.mirror();
        self.sites[1]
            .shell(&format!("p mirror promote /vms --to-etc {}", self.sites[0].cluster.dir.path("etc")));
        let taken = self.snapshots.len();
        self.promoted();
        assert_eq!(self.snapshots.len(), taken, "all snapshots have travelled");
        self.verify();
        // The first round makes a copy of the demoted side.
        self.mirror();
    }

    /// The copy is promoted without the changes since the last round, and then overwrites these at the first site.
    fn fail_over(&mut self) {
        self.sites[1].shell("p mirror promote /vms --force");
        self.promoted();
        self.write();
        self.rename();
        self.remove();
        self.sites[1].shell("p mirror demote /vms");
        self.mirror();
    }

    /// Work goes on while a server is killed and starts again.
    fn work_through_kill(&mut self, site: usize, server: &str) {
        let (cluster, newest) = (self.sites[site].cluster.clone(), self.sites[site].newest());
        let delay = Duration::from_millis(self.rng.below(200));
        eprintln!("    {server} of {}", cluster.root());
        let ready = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // A program that inherited an open file of the mount would flush it as it starts, and so wait for the
                // server that it is to start.
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES).expect("descriptors of its own");
                ready.wait();
                std::thread::sleep(delay);
                cluster.kill(server);
                start(&cluster, newest);
            });
            ready.wait();
            self.work();
        });
    }

    /// What goes on during a fault.
    fn work(&mut self) {
        for _ in 0..3 {
            self.write();
            self.clone_file();
            self.discard();
        }
        self.snapshot();
        self.mirror();
    }

    fn spoil_disk(&mut self) {
        let cluster = self.sites[0].cluster.clone();
        let server = self.sites[0].server(self.rng.below(1 << 16));
        let bytes_per_s = if self.rng.one_in(3) { 1 << 20 } else { HUNG };
        eprintln!("    {server} at {bytes_per_s} bytes a second");
        with_bad_disk(&cluster, &server, self.sites[0].newest(), bytes_per_s, || {
            self.work();
            self.verify();
        });
    }

    /// A port loses large packets, or twice all that come in.
    fn spoil_port(&mut self) {
        let server = self.sites[0].server(self.rng.below(1 << 16));
        let mtus: &[u32] = if self.rng.one_in(3) { &[0, 0] } else { &[1500] };
        for mtu in mtus {
            eprintln!("    {server} above {mtu} bytes");
            self.sites[0].cluster.wait_healthy();
            let _port = BadPort::new(&self.sites[0].cluster, &server, *mtu);
            self.work();
            self.verify();
        }
        self.sites[0].cluster.wait_healthy();
    }

    fn kill_chunk_server(&mut self) {
        let site = self.rng.below(2) as usize;
        let server = self.sites[site].server(self.rng.below(1 << 16));
        self.work_through_kill(site, &server);
    }

    fn kill_master(&mut self) {
        let site = self.rng.below(2) as usize;
        self.work_through_kill(site, "mds1");
    }

    fn cut_power(&mut self) {
        self.any_site().cut_power();
        self.verify();
    }

    fn replace_server(&mut self) {
        let is_destroyed = self.rng.one_in(2);
        self.any_site().replace_server(is_destroyed);
        self.verify();
    }

    fn lose_metadata(&mut self) {
        self.any_site().lose_metadata();
        self.verify();
    }

    /// Reads every byte of both sites.
    pub fn verify(&self) {
        self.counted.verify();
        self.tree.verify(&self.root());
        for (name, tree) in &self.snapshots {
            tree.verify(&self.root().join(".snapshots").join(name));
        }
        self.mirrored.verify(&self.sites[1].cluster.mnt("vms"));
        for site in &self.sites {
            let all = site.snapshots("/vms");
            assert!(all.len() <= 3 * (MAX_SNAPSHOTS + 1) + MIRROR_SNAPSHOTS, "snapshots pile up: {all:?}");
        }
        if let Some((_, tree)) = &self.streamed {
            tree.verify(&self.sites[1].cluster.mnt("received"));
        }
    }

    pub fn check_metadata(&self) {
        for site in &self.sites {
            site.cluster.admin(&["check-metadata"]);
        }
    }

    /// Compares all replicas, removes everything, and expects the space back.
    pub fn finish(self) {
        self.counted.delete_snapshots();
        for site in &self.sites {
            site.cluster.wait_healthy();
            site.cluster.check();
            site.shell("p mirror forget /vms");
            site.remove_tree("/vms");
            site.remove_tree("/received");
            site.remove_tree("/counted");
            site.shell("p trash empty / --yes");
        }
        self.sites.iter().for_each(Site::await_empty);
        self.check_metadata();
    }
}
