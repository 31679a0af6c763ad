//! One file of one metadata server is zeroed, truncated or a few seconds old: no name and no byte is wrong, and nothing
//! panics. The server catches up and can be the master, or exits with the reason and the remedy.

use crate::common::{Cluster, Running, master_of, pattern, programs, read, wait_until, write_synced};
use crate::stale_files::{Fate, Fault};
use rustix::fs::{XattrFlags, setxattr};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(120);
const SERVERS: [u64; 3] = [1, 2, 3];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Part {
    Named(&'static str),
    /// A snapshot file, by its age: 0 is the newest.
    Snapshot(usize),
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Role {
    Master,
    Follower,
}

/// A cluster whose metadata servers are children of the test, for their output and their exit codes.
struct Quorum {
    servers: [Option<Running>; 3],
    c: Cluster,
    /// The numbers of the files that must exist.
    files: BTreeSet<u64>,
    last_file: u64,
}

impl Quorum {
    fn new(name: &str) -> Quorum {
        let c = Cluster::new(name);
        c.up_with(&["--shards", "1", "--capacity", "512M", "--journal-size", "8M"]);
        fs::create_dir(c.mnt("files")).unwrap();
        c.kill_all(&SERVERS.map(|n| format!("mds{n}")));
        let mut quorum = Quorum { servers: Default::default(), c, files: BTreeSet::new(), last_file: 0 };
        SERVERS.into_iter().for_each(|n| quorum.start(n));
        quorum
    }

    fn output(&self, n: u64) -> String {
        self.c.dir.path(&format!("mds{n}.out"))
    }

    fn start(&mut self, n: u64) {
        let server = Command::new(programs().join("pstorage-mdsd"))
            .args(["-r", &self.c.dir.path(&format!("mds{n}")), "--etc", &self.c.dir.path("etc")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(self.output(n)).unwrap())
            .spawn();
        self.servers[n as usize - 1] = Some(Running(server.unwrap()));
    }

    /// Returns what the server has said, which is no panic.
    fn kill(&mut self, n: u64) -> String {
        self.servers[n as usize - 1] = None;
        let said = fs::read_to_string(self.output(n)).unwrap();
        assert!(!said.contains("panicked"), "MDS#{n}: {said}");
        said
    }

    fn has_exited(&mut self, n: u64) -> bool {
        self.servers[n as usize - 1].as_mut().is_none_or(|server| server.0.try_wait().unwrap().is_some())
    }

    fn stat(&self) -> serde_json::Value {
        serde_json::from_str(&self.c.try_admin(&["--json", "stat"]).text).unwrap_or_default()
    }

    /// The master, once it has heard all servers and none of them lags.
    fn master_of_all(&self) -> Option<u64> {
        let stat = self.stat();
        let follows =
            |mds: &serde_json::Value| mds["available"] == true && mds["commits"] == stat["mds"][0]["commits"];
        stat["mds"].as_array()?.iter().all(follows).then(|| master_of(&stat))?
    }

    fn wait_for_all(&self) -> u64 {
        let mut master = None;
        wait_until("all metadata servers to follow", LONG, || {
            master = self.master_of_all();
            master.is_some()
        });
        master.unwrap()
    }

    /// Creates two files, and removes the oldest.
    fn change(&mut self) {
        for _ in 0..2 {
            self.last_file += 1;
            write_synced(&self.c.mnt(&format!("files/{}", self.last_file)), &pattern(self.last_file, 1));
            self.files.insert(self.last_file);
        }
        fs::remove_file(self.c.mnt(&format!("files/{}", self.files.pop_first().unwrap()))).unwrap();
        File::open(self.c.mnt("files")).unwrap().sync_all().unwrap();
    }

    fn verify(&self, case: &str) {
        // A command has no cache: it shows the master's state.
        let exists = |n: u64| self.c.try_admin(&["get-attr", &format!("/files/{n}")]).code == 0;
        assert!(exists(self.last_file), "{case}: the last file is lost");
        assert!(!exists(self.files.first().unwrap() - 1), "{case}: a removed file is back");
        let number = |entry: fs::DirEntry| entry.file_name().to_str().unwrap().parse::<u64>().unwrap();
        let listed: BTreeSet<u64> =
            fs::read_dir(self.c.mnt("files")).unwrap().flatten().map(number).collect();
        assert_eq!(listed, self.files, "{case}");
        for &n in &self.files {
            assert!(read(&self.c.mnt(&format!("files/{n}"))) == pattern(n, 1), "{case}: file {n} is wrong");
        }
    }

    /// The snapshot files of a server with the last entries that they cover, the newest first.
    fn snapshots(&self, n: u64) -> Vec<(u64, PathBuf)> {
        let last_entry = |path: &PathBuf| {
            let mut index = [0; 8];
            File::open(path).unwrap().read_exact_at(&mut index, 16).map_or(0, |()| u64::from_le_bytes(index))
        };
        let paths = (0..3).map(|slot| self.c.dir.0.join(format!("mds{n}/snapshot-{slot}")));
        let mut files: Vec<_> = paths.map(|path| (last_entry(&path), path)).collect();
        files.sort_by(|a, b| b.cmp(a));
        files
    }

    /// Fills the journal of a server until it has written another snapshot.
    fn force_snapshot(&self, n: u64) {
        let (before, value) = (self.snapshots(n)[0].0, vec![1; 60 << 10]);
        let journal = File::open(self.c.dir.path(&format!("mds{n}/raft-journal"))).unwrap();
        let superblocks = || {
            let mut bytes = [0; 8192];
            journal.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        let uncut = superblocks();
        while self.snapshots(n)[0].0 <= before {
            setxattr(self.c.mnt("files"), "user.ballast", &value, XattrFlags::empty()).unwrap();
        }
        wait_until("the journal to be cut", LONG, || superblocks() != uncut);
    }

    fn survive(&mut self, part: Part, fault: Fault, role: Role) -> Fate {
        let case = format!("{part:?} {fault:?} {role:?}");
        let master = self.wait_for_all();
        let victim = if role == Role::Master { master } else { master % 3 + 1 };
        let dir = self.c.dir.0.join(format!("mds{victim}"));
        self.change();
        let names = match part {
            Part::Named(name) => vec![dir.join(name)],
            Part::Snapshot(_) => self.snapshots(victim).into_iter().map(|(_, path)| path).collect(),
        };
        self.wait_for_all();
        let old: Vec<Vec<u8>> = names.iter().map(|path| read(path)).collect();
        self.change();
        if matches!((part, fault), (Part::Snapshot(0), Fault::Old)) {
            self.force_snapshot(victim);
            self.change();
        }
        self.wait_for_all();
        self.kill(victim);

        let path = if let Part::Snapshot(age) = part {
            self.snapshots(victim).remove(age).1
        } else {
            names[0].clone()
        };
        let whole = read(&path);
        let old = &old[names.iter().position(|name| *name == path).unwrap()];
        fs::write(&path, fault.spoil(&whole, old)).unwrap();
        self.start(victim);
        self.verify(&case);
        self.change();
        wait_until("the server to catch up or exit", LONG, || {
            self.has_exited(victim) || self.master_of_all().is_some()
        });
        if self.has_exited(victim) {
            let said = self.kill(victim);
            let file = if let Part::Named(name) = part { name } else { "snapshot" };
            let has_remedy = ["add-mds", "replace the server"].iter().any(|remedy| said.contains(remedy));
            assert!(said.contains(file) && has_remedy, "{case}: {said}");
            self.verify(&case);
            // It has promised nothing in the meantime, so it can serve the next case with its true file.
            fs::write(&path, whole).unwrap();
            self.start(victim);
            return Fate::Exited;
        }
        self.fail_over_to(victim);
        self.verify(&case);
        Fate::Healed
    }

    /// Of the two servers that are left when the master is killed, only this one has the last change.
    fn fail_over_to(&mut self, heir: u64) {
        let master = self.wait_for_all();
        if master != heir {
            let third = SERVERS.into_iter().find(|n| ![master, heir].contains(n)).unwrap();
            self.kill(third);
            self.change();
            self.kill(master);
            self.start(third);
            wait_until("the failover", LONG, || master_of(&self.stat()) == Some(heir));
            self.start(master);
        }
    }
}

#[test]
fn a_metadata_server_with_an_old_journal_catches_up_or_says_why_not() {
    let mut quorum = Quorum::new("stale-mds");
    let journal = Part::Named("raft-journal");
    // A master that stays knows what its follower has acknowledged. A new one finds out where the log ends.
    assert_eq!(quorum.survive(journal, Fault::Old, Role::Follower), Fate::Exited);
    assert_eq!(quorum.survive(journal, Fault::Old, Role::Master), Fate::Healed);
    assert_eq!(quorum.survive(Part::Named("starts"), Fault::Zeroed, Role::Follower), Fate::Exited);
}

#[test]
#[ignore = "takes minutes: cargo test -p pstorage-tests --test cluster stale_mds_files -- --ignored"]
fn no_zeroed_truncated_or_old_file_of_a_metadata_server_leads_to_a_wrong_byte() {
    let mut quorum = Quorum::new("stale-mds-all");
    let named = ["raft-journal", "starts", "control.json", "foundation"].map(Part::Named);
    for part in [Part::Snapshot(0), Part::Snapshot(1)].into_iter().chain(named) {
        for fault in [Fault::Old, Fault::Zeroed, Fault::Truncated] {
            for role in [Role::Master, Role::Follower] {
                let fate = quorum.survive(part, fault, role);
                println!("{part:?} {fault:?} {role:?}: {fate:?}");
                assert!(fate == Fate::Healed || part != Part::Snapshot(1), "nothing needs an older snapshot");
            }
        }
    }
}
