//! Roles, tokens and subtrees, on real processes. Each host is a directory with an `etc` of its own.

use crate::common::*;
use client::Cluster as Library;
use shards::blocking::BlockingConn;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use wire::auth::Credentials;
use wire::hello::{Initiator, Peer, Step};
use wire::mds_api::{ChunkMap, MdsReply, MdsRequest};
use wire::{DataMeta, Epoch, Frame, Head, Kind, LeaseId, Status};

const SOON: Duration = Duration::from_secs(30);

/// A cluster with a password, whose administrator has the host "". Its two chunk servers have joined with a token.
struct Site {
    running: Vec<Running>,
    bare: Bare,
}

impl Drop for Site {
    fn drop(&mut self) {
        kill_below(&self.bare.dir.0);
        unmount_below(&self.bare.dir.0);
    }
}

impl Site {
    fn new(name: &str) -> Site {
        let mut site = Site { running: Vec::new(), bare: Bare::new(name).start() };
        for host in ["cs1", "cs2"] {
            site.join(host, &["--role", "cs"]);
            let dir = site.path(host, "cs");
            site.on(host, &["make-cs", "-r", &dir, "--shards", "1", "--capacity", "256M", "-s", "4M"]).ok();
            site.running
                .push(Running::start("pstorage-csd", &["-r", &dir, "--etc", &site.path(host, "etc")]));
        }
        wait_until("two chunk servers", SOON, || {
            site.on("", &["--json", "stat"]).text.matches("\"active\"").count() == 2
        });
        site.on("", &["set-attr", "/", "replicas=2:2", "failure-domain=disk", "chunk-size=1M"]).ok();
        site
    }

    fn path(&self, host: &str, name: &str) -> String {
        self.bare.dir.0.join(host).join(name).to_str().expect("plain").into()
    }

    fn on(&self, host: &str, args: &[&str]) -> Ended {
        run("pstorage", &[&["-c", "bare", "--etc", &self.path(host, "etc")], args].concat())
    }

    fn auth(&self, host: &str, how: &[&str]) -> Ended {
        self.on(host, &[&["auth-node", "-b", &format!("127.0.0.1:{}", self.bare.port)], how].concat())
    }

    fn token(&self, granted: &[&str]) -> String {
        self.on("", &[&["make-token"], granted].concat()).ok().trim().into()
    }

    fn join(&self, host: &str, granted: &[&str]) -> String {
        let file = self.path("", "token");
        fs::write(&file, self.token(granted) + "\n").unwrap();
        self.auth(host, &["--token-file", &file]).ok().into()
    }

    fn key(&self, host: &str) -> Credentials {
        Credentials::load(self.path(host, "etc").as_ref(), "bare").unwrap()
    }

    fn node(&self, host: &str) -> String {
        self.key(host).node_id().unwrap().to_string()
    }

    fn mount(&mut self, host: &str) -> PathBuf {
        let (mnt, etc, log) = (self.path(host, "mnt"), self.path(host, "etc"), self.path(host, "mount.log"));
        fs::create_dir_all(&mnt).unwrap();
        // With delegated directories, which need rights of their own.
        let args = ["-c", "bare", &mnt, "--etc", &etc, "-l", &log, "-f", "-o", "writeback"];
        self.running.push(Running::start("pstorage-mount", &args));
        wait_until("a mount", SOON, || {
            shards::host::mount_of(mnt.as_ref()).is_some_and(|m| m.dir == Path::new(&mnt))
        });
        mnt.into()
    }

    /// Where the first chunk of a file is, as the administrator sees it.
    fn map(&self, path: &str) -> ChunkMap {
        let config = client::setup::load(self.path("", "etc").as_ref(), "bare").unwrap();
        let admin = Library::connect(config).unwrap();
        let reply =
            admin.mds_message(MdsRequest::Map { file: admin.stat(path).unwrap().file, first: 0, count: 1 });
        admin.close().unwrap();
        let Ok(MdsReply::Maps { mut chunks }) = reply else { panic!("{reply:?}") };
        chunks.remove(0)
    }
}

/// A connection to the primary of a chunk, past the client and the metadata server.
struct Shard(BlockingConn);

impl Shard {
    fn of(map: &ChunkMap, key: &Credentials) -> Shard {
        let mut shard = Shard(
            BlockingConn::connect_encrypted(map.grant.primary().unwrap().addr, wire::framing, SOON).unwrap(),
        );
        let (mut greeting, mut frame) = Initiator::new(key.clone(), "bare", Peer::Tool, [1; 32]);
        loop {
            let answer = shard.ask(&frame).expect("an answer");
            if let Step::Send(next) = greeting.on_frame(&answer, shard.0.channel()).unwrap() {
                frame = next;
                continue;
            }
            return shard;
        }
    }

    fn ask(&mut self, frame: &Frame) -> Option<Frame> {
        self.0.send(&frame.encode()).ok()?;
        Some(Frame::decode(self.0.receive(SOON).ok()?).unwrap())
    }

    /// Sends a request for the first block, again while the shard is busy. `None`: the connection has ended.
    fn status(&mut self, kind: Kind, map: &ChunkMap) -> Option<Status> {
        let head = Head { chunk: map.chunk, epoch: map.epoch, length_bytes: 4096, ..Head::new(kind, 1) };
        let meta =
            DataMeta { lease: LeaseId(u64::MAX), grant: Some(map.grant.clone()), ..DataMeta::default() };
        let frame = Frame::data(head, &meta, shards::Buf::empty());
        let mut status = None;
        wait_until("an answer", SOON, || {
            status = self.ask(&frame).map(|answer| answer.head.status);
            status != Some(Status::Busy)
        });
        status
    }
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !name.starts_with('.'));
    names.sort();
    names
}

#[test]
fn a_host_with_a_token_works_in_its_subtree_and_is_refused_the_rest() {
    let mut site = Site::new("rights-tenant");
    let all = site.mount("");
    fs::create_dir_all(all.join("tenants/a")).unwrap();
    write_synced(&all.join("golden"), &pattern(1, 300));
    site.on("", &["clone", "/golden", "/tenants/a/vm"]).ok();
    write_synced(&all.join("secret"), &pattern(2, 1));
    assert!(
        site.join("a", &["--role", "client", "--path", "/tenants/a"]).contains("Its role: client /tenants/a")
    );

    // It works: a clone that it writes to, new chunks, and enough small files for a delegation of its root.
    let own = site.mount("a");
    assert_eq!((names(&own), read(&own.join("vm"))), (vec!["vm".to_string()], pattern(1, 300)));
    let vm = File::options().write(true).open(own.join("vm")).unwrap();
    vm.write_all_at(&pattern(3, 600), 0).and_then(|()| vm.sync_all()).unwrap();
    drop(vm);
    (0..40).for_each(|n| fs::write(own.join(format!("small{n}")), pattern(n, 1)).unwrap());
    assert_eq!(names(&all.join("tenants/a")).len(), 41);
    assert_eq!(
        (read(&all.join("tenants/a/vm")), read(&all.join("golden"))),
        (pattern(3, 600), pattern(1, 300))
    );
    assert_eq!(read(&all.join("tenants/a/small39")), pattern(39, 1));
    site.on("a", &["set-attr", own.to_str().unwrap(), "chunk-size=1M"]).ok();
    site.on("", &["set-attr", "/tenants/a/vm", "replicas=2:1"]).ok();
    site.on("a", &["clone", "/vm", "/../vm2"]).ok();
    site.on("", &["volume", "delete", "/tenants/a/vm2", "--erase"]).ok();

    site.on("a", &["clone", "/../../secret", "/mine"]).refused(&["no such file"]);
    let (addr, dir) = (format!("127.0.0.1:{}", free_ports()), site.path("a", "server"));
    for command in [
        &["add-mds", "-a", &addr, "-r", &dir][..],
        &["make-cs", "-r", &dir, "--shards", "1", "--capacity", "256M", "-s", "4M"],
        &["make-token", "--role", "admin"],
        &["set-role", &site.node("a"), "--role", "admin"],
        &["passwd"],
        &["rotate-key"],
        &["stat"],
        &["get-event"],
        &["check-metadata"],
        &["list-nodes"],
        &["explain", "/vm"],
    ] {
        site.on("a", command).refused(&["permission denied", "has the role 'client'"]);
    }
    site.on("cs1", &["get-attr", "/secret"]).refused(&["permission denied", "has the role 'cs'"]);
    site.on("cs1", &["add-mds", "-a", &addr, "-r", &dir]).refused(&["permission denied"]);

    // The chunk server itself refuses it.
    site.on("", &["clone", "/golden", "/tenants/a/shared"]).ok();
    let [secret, vm, shared] = ["/secret", "/tenants/a/vm", "/tenants/a/shared"].map(|path| site.map(path));
    let shard = |map: &ChunkMap, host: &str| Shard::of(map, &site.key(host));
    assert_eq!(shard(&secret, "").status(Kind::Read, &secret), Some(Status::Ok));
    for (kind, map, expected) in [
        (Kind::Read, &secret, Status::Denied),
        (Kind::Discard, &secret, Status::Denied),
        (Kind::Sums, &secret, Status::Denied),
        (Kind::Fetch, &secret, Status::Denied),
        (Kind::ForwardDiscard, &secret, Status::Denied),
        (Kind::Read, &vm, Status::Ok),
        (Kind::Discard, &vm, Status::LeaseLost),
        (Kind::Read, &ChunkMap { epoch: Epoch(u32::MAX), ..vm.clone() }, Status::OldEpoch),
        (Kind::Read, &shared, Status::Ok),
        (Kind::Discard, &shared, Status::Denied),
    ] {
        assert_eq!(shard(map, "a").status(kind, map), Some(expected), "{kind:?} of {map:?}");
    }
    assert_eq!((read(&all.join("secret")), read(&own.join("vm"))), (pattern(2, 1), pattern(3, 600)));

    // Access ends on a connection that is open: when the file leaves the subtree, and when the node is revoked.
    let (mut leaves, mut stays) = (shard(&vm, "a"), shard(&shared, "a"));
    fs::rename(all.join("tenants/a/vm"), all.join("vm")).unwrap();
    wait_until("the permit to end", SOON, || leaves.status(Kind::Read, &vm) == Some(Status::Denied));
    assert_eq!(stays.status(Kind::Read, &shared), Some(Status::Ok));
    site.on("", &["deauth-node", &site.node("a")]).ok();
    wait_until("the connection to end", SOON, || stays.status(Kind::Read, &shared).is_none());
    site.on("", &["check"]).ok();
}

#[test]
fn a_tenant_sees_and_rotates_only_its_own_keys_and_can_not_take_the_administrators_off() {
    let mut site = Site::new("rights-keys");
    for name in ["a", "b"] {
        site.on("", &["volume", "create", &format!("/{name}/first"), "1M", "--parents"]).ok();
        site.on("", &["key", "create", name]).ok();
        site.on("", &["set-attr", &format!("/{name}"), &format!("encryption-key={name}")]).ok();
        site.on("", &["volume", "create", &format!("/{name}/disk"), "1M"]).ok();
    }
    site.join("a", &["--role", "client", "--path", "/a"]);
    let key = "etc/clusters/bare/keys/a.key";
    fs::create_dir(site.path("a", "etc/clusters/bare/keys")).unwrap();
    fs::rename(site.path("", key), site.path("a", key)).unwrap();
    let mount = site.mount("a");
    write_synced(&mount.join("new"), b"secret");

    let listed: serde_json::Value =
        serde_json::from_str(site.on("a", &["--json", "key", "list"]).ok()).unwrap();
    assert_eq!(
        (listed["keys"].as_array().unwrap().len(), &listed["keys"][0]["usage"]["files"]),
        (1, &2.into())
    );
    site.on("a", &["set-attr", "/", "encryption-key=none"]).refused(&["only an administrator"]);
    assert!(site.on("a", &["key", "rotate", "a"]).ok().contains("again"));
    assert!(site.on("a", &["key", "rotate", "a"]).ok().contains("3 files and directories"));
    let listed = site.on("a", &["key", "destroy", "a"]).ok().to_string();
    assert!(listed.contains("  /disk") && !listed.contains("/a/"), "{listed}");
    assert_eq!(read(&mount.join("new")), b"secret");
}

#[test]
fn a_node_reaches_only_the_trash_of_its_subtree_and_a_read_only_one_changes_none() {
    let mut site = Site::new("rights-trash");
    let all = site.mount("");
    site.on("", &["set-attr", "/", "trash=1d"]).ok();
    for name in ["a/sub/own", "b/secret"] {
        fs::create_dir_all(all.join(name).parent().unwrap()).unwrap();
        write_synced(&all.join(name), b"x");
    }
    ["a/sub", "b"].iter().for_each(|name| fs::remove_dir_all(all.join(name)).unwrap());
    site.join("a", &["--role", "client", "--path", "/a"]);
    site.join("reader", &["--role", "client", "--read-only"]);
    let listed = site.on("a", &["trash", "list"]).ok().to_string();
    assert!(listed.contains(" /sub/own") && listed.contains("2 files"), "{listed}");
    site.on("a", &["trash", "restore", "/b/secret"]).refused(&["the trash has no"]);
    assert!(site.on("reader", &["trash", "list"]).ok().contains("4 files"));
    site.on("reader", &["trash", "restore", "/b"]).refused(&["read-only"]);
    site.on("reader", &["trash", "empty"]).refused(&["read-only"]);
    site.on("a", &["trash", "restore", "/sub"]).ok();
    assert_eq!(read(&all.join("a/sub/own")), b"x");
    fs::remove_file(all.join("a/sub/own")).unwrap();
    assert!(site.on("a", &["trash", "empty"]).ok().contains("1 file,"));
    assert!(site.on("", &["stat"]).ok().contains("Trash: 2 files"));
}

#[test]
fn roles_are_given_by_tokens_changed_by_the_administrator_and_kept_by_new_keys() {
    let mut site = Site::new("rights-roles");
    let all = site.mount("");
    fs::create_dir(all.join("a")).unwrap();
    write_synced(&all.join("a/file"), &pattern(1, 1));
    write_synced(&all.join("secret"), &pattern(2, 1));
    site.on("", &["make-token", "--role", "cs", "--path", "/a"]).refused(&["role client alone"]);
    site.on("", &["make-token", "--role", "client", "--path", "/secret"]).refused(&["not a directory"]);
    site.on("", &["make-token", "--role", "root"]).refused(&["admin, mds, cs, client or fence"]);

    // A token comes from standard input, and admits nobody once it is revoked.
    let token = site.token(&["--role", "client", "--read-only"]);
    site.auth("reader", &["--token", &token[..50]]).refused(&["incomplete"]);
    let line = "echo \"$1\" | \"$0\" -c bare --etc \"$2\" auth-node -b \"127.0.0.1:$3\" --token";
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).arg(programs().join("pstorage"));
    run_command(shell.args([&token, &site.path("reader", "etc"), &site.bare.port.to_string()])).ok();
    let listed = site.on("", &["list-tokens"]).ok().to_string();
    assert!(listed.contains(&token[5..13]) && !listed.contains(&token[14..30]), "{listed}");
    site.on("", &["revoke-token", &token[5..13], "--keep-nodes"]).ok();
    site.auth("late", &["--token", &token]).refused(&["was revoked", "Nothing was stored"]);

    let reader = site.mount("reader");
    assert_eq!(read(&reader.join("secret")), pattern(2, 1));
    assert_eq!(fs::write(reader.join("secret"), "x").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    site.on("reader", &["clone", "/secret", "/copy"]).refused(&["is read-only"]);
    let [secret, file] = ["/secret", "/a/file"].map(|path| site.map(path));
    let mut shard = Shard::of(&secret, &site.key("reader"));
    assert_eq!(shard.status(Kind::Discard, &secret), Some(Status::ReadOnly));

    // A node that came with the password is restricted while it writes, and its old certificate does not help it.
    site.auth("old", &["--password-file", &site.path("", "password")]).ok();
    let (old_key, old) = (site.key("old"), site.mount("old"));
    let mut shard = Shard::of(&secret, &old_key);
    let open = File::options().write(true).open(old.join("a/file")).unwrap();
    site.on("", &["set-role", &site.node("old"), "--role", "client", "--path", "/a"]).ok();
    wait_until("the shard to know", SOON, || shard.status(Kind::Read, &secret) == Some(Status::Denied));
    assert_eq!(Shard::of(&file, &old_key).status(Kind::Read, &file), Some(Status::Ok));
    open.write_all_at(&pattern(3, 1), 0).and_then(|()| open.sync_all()).unwrap();
    drop(open);
    assert_eq!(read(&all.join("a/file")), pattern(3, 1));
    wait_until("its new certificate", SOON, || site.key("old").rights().is_confined());
    site.on("", &["set-role", &site.node("cs1"), "--role", "client"]).refused(&["CS#1 runs on node"]);

    site.join("mds2", &["--role", "mds"]);
    let (addr, dir) = (format!("127.0.0.1:{}", free_ports()), site.path("mds2", "mds"));
    site.on("mds2", &["add-mds", "-a", &addr, "-r", &dir]).ok();
    shrink_journal(&dir);
    site.running.push(Running::start("pstorage-mdsd", &["-r", &dir, "--etc", &site.path("mds2", "etc")]));
    let hosts = ["cs1", "reader", "old", "mds2"];
    let before = hosts.map(|host| site.key(host).rights());
    site.on("", &["rotate-key"]).ok();
    wait_until("new certificates", SOON, || hosts.iter().all(|host| site.key(host).generation() == 2));
    assert_eq!(hosts.map(|host| site.key(host).rights()), before);
    let listed = site.on("", &["list-nodes"]).ok().to_string();
    for role in ["admin", "cs", "client read-only", "client /a", "mds"] {
        assert!(
            listed.lines().any(|line| line.trim_end().ends_with(&format!(" {role}"))),
            "{role}:\n{listed}"
        );
    }
    assert!(site.on("old", &["show-role"]).ok().contains("client /a"));
}

#[test]
fn a_token_has_its_uses_and_takes_its_nodes_with_it_except_servers() {
    let site = Site::new("rights-revoke");
    let state_of = |token: &str| {
        let listed = site.on("", &["list-tokens"]).ok().to_string();
        listed.lines().find(|line| line.contains(&token[5..13])).map(|line| line.contains("revoked"))
    };
    let once = site.token(&["--role", "client"]);
    site.auth("kept", &["--token", &once]).ok();
    site.auth("second", &["--token", &once]).refused(&["has admitted all"]);
    site.on("", &["revoke-token", &once, "--keep-nodes"]).ok();
    site.on("kept", &["show-role"]).ok();
    assert_eq!(state_of(&once), Some(true));

    let token = site.token(&["--role", "cs,client", "--uses", "4"]);
    for host in ["a", "b", "server"] {
        site.auth(host, &["--token", &token]).ok();
    }
    let dir = site.path("server", "cs");
    site.on("server", &["make-cs", "-r", &dir, "--shards", "1", "--capacity", "256M", "-s", "4M"]).ok();
    // This revokes the token too, which must still lead to its other nodes.
    site.on("", &["deauth-node", &site.node("a")]).ok();
    site.auth("late", &["--token", &token]).refused(&["was revoked"]);
    let stays = format!("run servers or this command: {}.", site.node("server"));
    site.on("", &["revoke-token", &token]).refused(&[&stays]);
    site.on("b", &["show-role"]).refused(&["revoked"]);
    site.on("server", &["show-role"]).ok();

    site.on("", &["revoke-token", &once]).ok();
    site.on("kept", &["show-role"]).refused(&["revoked"]);
    assert_eq!(state_of(&once), None);
}

#[test]
fn a_cluster_that_is_made_without_a_password_admits_only_by_tokens_and_encrypts() {
    let bare = Bare { dir: Dir::new("rights-closed"), port: free_ports(), mds: None };
    let (addr, mds) = (format!("127.0.0.1:{}", bare.port), bare.dir.path("mds"));
    bare.admin(&["make-mds", "-I", "-a", &addr, "-r", &mds]).ok();
    shrink_journal(&mds);
    let site = Site { running: Vec::new(), bare: bare.start() };
    let settings = site.path("other", "etc/clusters/bare");
    fs::create_dir_all(&settings).unwrap();
    fs::write(format!("{settings}/bs.list"), &addr).unwrap();
    site.on("other", &["stat"]).refused(&["auth-node"]);
    site.join("other", &["--role", "admin"]);
    assert!(site.on("other", &["get-event"]).ok().contains("net.encrypt was set to on"));
}

#[test]
fn a_chunk_server_does_not_start_without_its_key() {
    let bare = Bare::new("rights-keyless").start();
    drop(bare.start_cs());
    fs::remove_file(bare.dir.path("etc/clusters/bare/auth_digest.key")).unwrap();
    bare.daemon("pstorage-csd", "cs").refused(&["has no key", "auth-node"]);
}

#[test]
fn a_subdirectory_is_mounted_in_a_cluster_without_a_password() {
    let bare = Bare { dir: Dir::new("rights-subdirectory"), port: free_ports(), mds: None };
    bare.admin(&[
        "make-mds",
        "-I",
        "--open",
        "-a",
        &format!("127.0.0.1:{}", bare.port),
        "-r",
        &bare.dir.path("mds"),
    ])
    .ok();
    shrink_journal(&bare.dir.path("mds"));
    let bare = bare.start();
    let mut site = Site { running: vec![bare.start_cs()], bare };
    site.on("", &["make-token", "--role", "client"]).refused(&["has no password"]);
    let all = site.mount("");
    fs::create_dir_all(all.join("vms/a/below")).unwrap();
    write_synced(&all.join("vms/a/below/disk"), &pattern(1, 2));
    let (dir, etc, log) = (site.bare.dir.0.join("part"), site.path("", "etc"), site.path("", "part.log"));
    fs::create_dir(&dir).unwrap();
    for (path, why) in
        [("/none", "no such file"), ("/vms/a/below/disk", "not a directory"), ("/vms/..", "'..'")]
    {
        let args = ["-c", "bare", "--etc", &etc, "-l", &log, "--subdir", path, dir.to_str().unwrap()];
        run("pstorage-mount", &args).refused(&[why]);
    }
    // As mount(8) calls it for a line of /etc/fstab.
    let helper = site.bare.dir.0.join("mount.fuse.pstorage");
    symlink(programs().join("pstorage-mount"), &helper).unwrap();
    let mut mount = Command::new("env");
    mount.arg(format!("PSTORAGE_ETC={etc}")).arg(helper).arg("pstorage://bare/vms/a").arg(&dir);
    run_command(mount.args(["-o", &format!("rw,log={log}")])).ok();
    assert_eq!(shards::host::mount_of(&dir).unwrap().source, "pstorage://bare/vms/a");
    assert_eq!((names(&dir), read(&dir.join("below/disk"))), (vec!["below".to_string()], pattern(1, 2)));
    (0..40).for_each(|n| fs::write(dir.join(format!("small{n}")), "x").unwrap());
    assert_eq!(names(&all.join("vms/a")).len(), 41);
    site.on("", &["clone", dir.join("below/disk").to_str().unwrap(), dir.join("copy").to_str().unwrap()])
        .ok();
    assert_eq!(read(&all.join("vms/a/copy")), pattern(1, 2));
    // The mount stays with its directory.
    fs::rename(all.join("vms/a"), all.join("moved")).unwrap();
    write_synced(&dir.join("below/disk"), &pattern(2, 2));
    assert_eq!(read(&all.join("moved/below/disk")), pattern(2, 2));
}

#[test]
fn a_tenant_keeps_what_the_administrator_has_set_and_is_not_told_that_the_master_is_lost() {
    let mut site = Site::new("tenant-attributes");
    let admin = site.mount("");
    fs::create_dir_all(admin.join("a/slow")).unwrap();
    site.on("", &["set-attr", "/a", "quota=4M"]).ok();
    site.on("", &["set-attr", "/a/slow", "bandwidth-limit=50M"]).ok();
    site.join("a", &["--role", "client", "--path", "/a"]);
    let (mnt, data) = (site.mount("a"), pattern(1, 256));
    site.on("a", &["set-attr", "/", "replicas=1"]).refused(&["can't change replicas"]);
    site.on("a", &["health"]).refused(&["ACCESS_DENIED", "has the role 'client'"]);
    let doctor = site.on("a", &["doctor"]).text;
    assert!(!doctor.contains("NO_MASTER") && doctor.contains("has the role 'client'"), "{doctor}");

    write_synced(&mnt.join("slow/disk"), &data);
    site.on("", &["set-attr", "/a/slow/disk", "iops-limit=1000"]).ok();
    site.on("a", &["clone", "/slow/disk", "/slow/clone"]).ok();
    fs::rename(mnt.join("slow/clone"), mnt.join("slow/disk")).unwrap();
    assert!(site.on("", &["get-attr", "/a/slow/disk"]).ok().contains("iops-limit=1000"));
    assert_eq!(
        fs::rename(mnt.join("slow/disk"), mnt.join("disk")).unwrap_err().kind(),
        ErrorKind::CrossesDevices
    );

    site.on("a", &["snapshot", "create", "/", "s"]).ok();
    site.on("a", &["volume", "delete", "/slow/disk", "--erase"]).ok();
    write_synced(&mnt.join("new"), &data);
    wait_until("the snapshot to count", SOON, || {
        site.on("", &["get-attr", "/a"]).ok().contains("quota-used=2097152")
    });
}

#[test]
fn fencing_is_a_role_of_its_own() {
    let site = Site::new("rights-fence");
    site.join("panel", &["--role", "fence"]);
    site.join("member", &["--role", "mds,cs,client"]);
    for command in [&["host", "fence", "gone", "--force"][..], &["host", "unfence", "gone"]] {
        site.on("member", command).refused(&["permission denied", "'fence'"]);
        site.on("panel", command).ok();
    }
    site.on("panel", &["volume", "list"]).refused(&["permission denied"]);
}
