//! The audit log of a real cluster, and the questions on a terminal.

use crate::common::{Bare, Cluster, free_ports, programs, run_command, wait_until};
use crate::http_api::Api;
use crate::iscsi::Gateway;
use crate::volumed::Daemon;
use nix::pty::openpty;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

fn cluster(name: &str, mds: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", mds, "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    c
}

fn admin(c: &Cluster, line: &str) -> String {
    c.admin(&line.split(' ').collect::<Vec<_>>())
}

fn entries(c: &Cluster, path: &str) -> Vec<Value> {
    let lines = c.admin(&["--json", "get-event", "--path", path]);
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The fields of each entry that say what was changed.
fn changes(entries: &[Value]) -> Vec<String> {
    let words = |entry: &Value| {
        let fields = ["action", "path", "target", "name", "old", "new"];
        fields.iter().filter_map(|field| entry[field].as_str()).collect::<Vec<_>>().join(" ")
    };
    entries.iter().map(words).collect()
}

fn as_user(c: &Cluster, user: &str, line: &str) {
    let mut command = Command::new(programs().join("pstorage"));
    command.args(["-c", "local", "--etc", &c.dir.path("etc")]).args(line.split(' '));
    run_command(command.env("SUDO_USER", user)).ok();
}

#[test]
fn commands_are_recorded_with_their_user_and_survive_the_master() {
    let c = cluster("audit-commands", "3");
    for line in [
        "volume create /vms/a.raw 2M --parents",
        "set-attr /vms/a.raw iops-limit=100",
        "set-attr /vms/a.raw iops-limit=200 replicas=2:1",
        "snapshot create /vms/a.raw s1",
        "snapshot rollback /vms/a.raw s1",
        "clone /vms/a.raw /vms2.raw",
        "snapshot delete /vms/a.raw s1",
        "set-attr -R /vms replicas=1",
        "volume delete /vms/a.raw",
        "set-config mds.usage.keep_days=5",
    ] {
        as_user(&c, "alice", line);
    }
    assert_ne!(c.try_admin(&["clone", "/vms2.raw", "/vms"]).code, 0);
    let found = entries(&c, "/vms/a.raw");
    let expected = [
        "create /vms/a.raw",
        "resize /vms/a.raw 0 2097152",
        "set-attr /vms/a.raw iops-limit none 100",
        "set-attr /vms/a.raw iops-limit 100 200",
        "set-attr /vms/a.raw replicas 1:1 2:1",
        "create-snapshot /vms/a.raw s1",
        "rollback /vms/a.raw s1",
        "clone /vms/a.raw /vms2.raw",
        "delete-snapshot /vms/a.raw s1",
        "set-attr-below /vms replicas 1:1",
        "delete /vms/a.raw 2097152 trash",
    ];
    assert_eq!(changes(&found), expected);
    let node = &c.json(&["show-role"])["node"];
    let is_hers =
        |entry: &Value| entry["user"] == "alice" && entry["node"] == *node && entry["address"] == "127.0.0.1";
    assert!(node.is_u64() && found.iter().all(is_hers), "{found:#?}");
    assert_eq!(changes(&entries(&c, "/vms")), [&["create-directory /vms"], &expected[..]].concat());
    let all = admin(&c, "get-event --audit");
    assert!(all.contains("Z set-config mds.usage.keep_days: 100 -> 5, by alice on "), "{all}");
    let events = admin(&c, "get-event");
    assert!(events.contains(" AUD  INF delete /vms/a.raw: 2097152 -> trash, by alice on "), "{events}");

    c.kill(&format!("mds{}", c.master()));
    assert_eq!(admin(&c, "get-event --audit"), all);
    c.down();
    c.up_with(&[]);
    assert_eq!(entries(&c, c.mnt("vms/a.raw").to_str().unwrap()), found);
    admin(&c, "check-metadata");
}

#[test]
fn a_mount_records_what_happens_to_disks_and_who_removes_them() {
    let c = cluster("audit-mount", "1");
    let disk = |path: &str| File::create(c.mnt(path)).unwrap().set_len(2 * MIB).unwrap();
    let all = |path: &str| changes(&entries(&c, path));
    for directory in ["vms", "csi", "csi/pvc", "src"] {
        fs::create_dir(c.mnt(directory)).unwrap();
    }
    fs::set_permissions(c.mnt("vms"), fs::Permissions::from_mode(0o777)).unwrap();
    let as_uid = |uid: u32, script: &str| {
        let mut shell = Command::new("setpriv");
        shell.arg(format!("--reuid={uid}")).args(["sh", "-pc", script]);
        run_command(shell.current_dir(c.mnt("vms"))).ok();
    };
    as_uid(1234, "truncate -s 2M a.raw; rm a.raw");
    wait_until("the removal", TIMEOUT, || {
        all("/vms").last().is_some_and(|last| last == "delete /vms/a.raw 2097152")
    });
    let found = entries(&c, "/vms/a.raw");
    let [made, removed] = &found[..] else { panic!("{found:#?}") };
    assert!(made["new"] == "2097152" && made["user"].is_null(), "{made}");
    assert!(removed["user"] == "uid 1234" && removed["node"].is_u64(), "{removed}");
    assert_eq!(removed["program"], c.dir.path("mnt"));

    disk("vms/b.raw");
    fs::set_permissions(c.mnt("vms/b.raw"), fs::Permissions::from_mode(0o666)).unwrap();
    as_uid(4321, ": > b.raw; rm b.raw");
    wait_until("the removal of an emptied disk", TIMEOUT, || all("/vms/b.raw").len() == 3);
    let found = entries(&c, "/vms/b.raw");
    assert_eq!(changes(&found[1..]), ["resize /vms/b.raw 2097152 0", "delete /vms/b.raw 0"]);
    assert!(found[1]["user"].as_str().is_some_and(|user| user.contains("uid 4321")), "{found:#?}");

    // So many names make the mount take a delegation, and send its changes together.
    let names = || (0..200).map(|nth| c.mnt(&format!("src/{nth}")));
    names().for_each(|name| fs::write(name, "text").unwrap());
    disk("src/z.raw");
    names().chain([c.mnt("src/z.raw")]).for_each(|name| fs::remove_file(name).unwrap());
    fs::rename(c.mnt("src"), c.mnt("src2")).unwrap();
    let found = all("/src");
    assert!(found.len() == 2 && found[1] == "delete /src/z.raw 2097152", "{found:#?}");

    // The CSI driver renames the directory of a disk before it removes that.
    admin(&c, "set-attr /csi trash=1d");
    disk("csi/pvc/data");
    disk("csi/pvc/new");
    fs::rename(c.mnt("csi/pvc/new"), c.mnt("csi/pvc/data")).unwrap();
    fs::rename(c.mnt("csi/pvc"), c.mnt("csi/tmp")).unwrap();
    fs::remove_dir_all(c.mnt("csi/tmp")).unwrap();
    admin(&c, "trash empty /csi");
    let expected = [
        "delete /csi/pvc/data 2097152 trash",
        "rename /csi/pvc/new /csi/pvc/data",
        "rename /csi/pvc /csi/tmp",
        "delete /csi/tmp/data 2097152 trash",
        // The trash also had the file that the rename has replaced.
        "purge /csi/tmp/data",
        "purge /csi/tmp/data",
    ];
    for path in ["/csi/pvc/data", "/csi/tmp/data"] {
        let found = all(path);
        assert!(found.ends_with(&expected.map(String::from)), "{path}: {found:#?}");
    }
}

#[test]
fn a_search_follows_renames() {
    let c = cluster("audit-renames", "1");
    let api = Api::start(&c, &[]);
    admin(&c, "volume create /old/a.raw 1M --parents");
    let token = admin(&c, "make-token --api --role client --path /old").trim().to_string();
    admin(&c, "clone /old/a.raw /old/gone.raw");
    admin(&c, "volume delete /old/gone.raw");
    admin(&c, "volume create /customers/other.raw 1M --parents");
    fs::rename(c.mnt("old"), c.mnt("customers/new")).unwrap();
    fs::rename(c.mnt("customers/new/a.raw"), c.mnt("customers/new/b.raw")).unwrap();
    admin(&c, "volume create /old/a.raw 2M --parents");

    let expected = [
        "create /old/a.raw",
        "resize /old/a.raw 0 1048576",
        "clone /old/a.raw /old/gone.raw",
        "rename /old /customers/new",
        "rename /customers/new/a.raw /customers/new/b.raw",
    ];
    assert_eq!(changes(&entries(&c, "/customers/new/b.raw")), expected);
    let seen = |path: &str| {
        changes(api.call(&token, &format!("GET /audit?path={path}")).1["entries"].as_array().unwrap())
    };
    assert_eq!(seen("/gone.raw"), ["rename /", "delete /gone.raw 1048576 trash", "clone /a.raw /gone.raw"]);
    let all = seen("/");
    assert_eq!(all[4..], ["resize /a.raw 0 1048576", "create /a.raw", "create-directory /"], "{all:#?}");
}

#[test]
fn attachments_and_targets_are_recorded_without_secrets() {
    let c = cluster("audit-attach", "1");
    admin(&c, "volume create /a.raw 2M");
    let _daemon = Daemon::start(&c, "d");
    let (dir, socket) = (c.dir.path("d"), c.dir.path("a.sock"));
    as_user(&c, "alice", &format!("volume attach /a.raw --nbd {socket} --daemon {dir}"));
    as_user(&c, "bob", &format!("volume detach /a.raw --daemon {dir}"));
    wait_until("the detach", TIMEOUT, || entries(&c, "/a.raw").len() >= 4);
    let found = entries(&c, "/a.raw");
    let who: Vec<_> =
        found[2..].iter().map(|entry| ["action", "user"].map(|key| entry[key].as_str())).collect();
    assert_eq!(who, [[Some("attach"), Some("alice")], [Some("detach"), Some("bob")]]);

    let gateway = Gateway::start(&c, "a");
    let iscsi = |line: &str| gateway.admin(&line.split(' ').collect::<Vec<_>>());
    let iqn = iscsi(&format!("create -n vm1 -s 2M -a 127.0.0.1:{}", free_ports())).trim().to_string();
    let command = |line: &str| {
        let mut command = Command::new(programs().join("pstorage-iscsi"));
        command
            .args(["-c", "local", "--etc", &c.dir.path("etc"), "--socket", &c.dir.path("a")])
            .args(line.split(' '));
        command
    };
    // The record of this account has the name of a target's record.
    for (verb, secret) in [("create", "planted-secret-1"), ("set", "planted-secret-2")] {
        let (is_done, said) = answered(command(&format!("account-{verb} -u target --secret-stdin")), secret);
        assert!(is_done, "{said}");
    }
    iscsi(&format!("set -t {iqn} -u target"));
    iscsi(&format!("start -t {iqn}"));
    iscsi(&format!("stop -t {iqn}"));
    iscsi(&format!("snapshot-create -t {iqn} -n s"));
    for (verb, question) in [("switch", "All changes since are lost"), ("delete", "Delete the snapshot 's'")]
    {
        let (is_done, said) = answered(command(&format!("snapshot-{verb} -t {iqn} -n s")), "no");
        assert!(!is_done && said.contains(question), "{said}");
    }
    assert!(answered(command(&format!("snapshot-delete -t {iqn} -n s -y")), "no").0);
    let log = admin(&c, "get-event --audit");
    for part in [
        "iscsi-account /iscsi/accounts target: created, by ",
        "iscsi-account /iscsi/accounts target: changed, by ",
        r#": "users":[] -> "users":["target"], by "#,
        r#": "started":false -> "started":true, by "#,
    ] {
        assert!(log.contains(part), "no {part} in {log}");
    }
    assert!(!["planted", "token", "export"].iter().any(|word| log.contains(word)), "{log}");
}

#[test]
fn of_a_copy_only_the_result_is_recorded() {
    let [source, copy] = ["audit-source", "audit-copy"].map(|name| cluster(name, "1"));
    let image = source.dir.path("image");
    fs::write(&image, vec![1; 2 * MIB as usize]).unwrap();
    fs::create_dir(source.mnt("vms")).unwrap();
    admin(&source, &format!("volume import {image} /vms/a.raw --format raw"));
    assert_eq!(changes(&entries(&source, "/vms")), ["create /vms/a.raw 2097152"]);
    admin(&source, "snapshot create /vms s");
    admin(&source, "clone /vms@s /new");
    assert_eq!(changes(&entries(&source, "/new/a.raw")), ["clone /vms/@s /new"]);
    assert!(source.try_admin(&["get-event", "--path", "/none"]).ok().contains("has no entry about /none"));
    for round in 0..2 {
        fs::write(source.mnt("vms/a.raw"), vec![round; 2 * MIB as usize]).unwrap();
        admin(&source, &format!("mirror run /vms --to local --to-etc {} --once", copy.dir.path("etc")));
    }
    let log = admin(&copy, "get-event --audit");
    assert!(log.contains("mirror /vms: none -> copy") && !log.contains(".mirror"), "{log}");
}

/// What the drivers for Proxmox VE and Kubernetes do on a mount, and `configure-cs` on a host.
#[test]
fn changes_that_are_no_request_of_a_command_are_recorded() {
    let c = cluster("audit-drivers", "1");
    fs::create_dir_all(c.mnt("100/subvol-100-disk-0.subvol")).unwrap();
    fs::write(c.mnt("100/vm-100-disk-1.qcow2"), "QFI").unwrap();
    fs::remove_dir(c.mnt("100/subvol-100-disk-0.subvol")).unwrap();
    wait_until("the changes", TIMEOUT, || entries(&c, "/100").len() >= 3);
    let mut found = changes(&entries(&c, "/100"));
    found.sort();
    let expected = [
        "create /100/vm-100-disk-1.qcow2",
        "create-directory /100/subvol-100-disk-0.subvol",
        "delete /100/subvol-100-disk-0.subvol",
    ];
    assert!(
        found.len() == 3 && found.iter().zip(expected).all(|(found, start)| found.starts_with(start)),
        "{found:#?}"
    );

    fs::create_dir(c.mnt("pvc")).unwrap();
    let attachment = "user.csi.node.worker1";
    for (name, value) in
        [("user.csi.record", "{}"), (attachment, "1"), (attachment, "2"), ("user.other", "3")]
    {
        rustix::fs::setxattr(c.mnt("pvc"), name, value.as_bytes(), rustix::fs::XattrFlags::empty()).unwrap();
    }
    rustix::fs::removexattr(c.mnt("pvc"), attachment).unwrap();
    fs::remove_dir(c.mnt("pvc")).unwrap();
    wait_until("the removal", TIMEOUT, || entries(&c, "/pvc").len() >= 3);
    assert_eq!(changes(&entries(&c, "/pvc")), ["attach /pvc worker1", "detach /pvc worker1", "delete /pvc"]);

    c.down();
    c.ok(&["configure-cs", "-r", &c.dir.path("cs1"), "-t", "2"]);
    c.up();
    wait_until("the new tier", TIMEOUT, || {
        admin(&c, "get-event --audit").contains("configure-cs CS#1 tier: 0 -> 2, by ")
    });
}

#[test]
fn a_tenant_sees_only_its_own_and_its_flood_displaces_nothing_else() {
    let c = cluster("audit-tenants", "1");
    let api = Api::start(&c, &[]);
    admin(&c, "set-config mds.audit.size=1");
    admin(&c, "volume create /secret/template.raw 1M --parents");
    let [one, two] = ["one", "two"].map(|name| {
        fs::create_dir(c.mnt(name)).unwrap();
        admin(&c, &format!("make-token --api --role client --path /{name}")).trim().to_string()
    });
    admin(&c, "clone /secret/template.raw /one/given.raw");
    let call = |token: &str, line: &str| {
        let (status, body) = api.call(token, line);
        assert!(status < 300, "{line}: {body}");
        body
    };
    let seen = |token: &str, query: &str| {
        call(token, &format!("GET /audit{query}"))["entries"].as_array().unwrap().clone()
    };
    call(&one, r#"POST /volumes {"path": "/a.raw", "size_bytes": 1048576}"#);
    call(&one, r#"PATCH /volume?path=/a.raw {"size_bytes": 2097152}"#);
    call(&one, "DELETE /volume?path=/a.raw");
    let expected = [
        "delete /a.raw 2097152 trash",
        "resize /a.raw 1048576 2097152",
        "resize /a.raw 0 1048576",
        "create /a.raw",
        "clone /given.raw",
    ];
    let own = seen(&one, "");
    assert_eq!(changes(&own), expected);
    let id = call(&one, "GET /token")["id"].clone();
    assert!(own[..4].iter().all(|entry| entry["token"] == id), "{own:#?}");
    assert!(
        own.iter().all(|entry| ["node", "address", "host", "user"].iter().all(|key| entry[key].is_null()))
    );
    assert_eq!(seen(&two, ""), [Value::Null; 0]);
    let next = call(&one, "GET /audit?limit=3")["next"].as_str().unwrap().to_string();
    assert_eq!(changes(&seen(&one, &format!("?after={next}"))), expected[3..]);
    assert_eq!(api.call(&one, "GET /audit?after=x").0, 400);
    let deletion = entries(&c, "/one/a.raw").pop().unwrap();
    assert!(
        deletion["token"] == id && deletion["node"].is_u64() && deletion["host"] == "127.0.0.1",
        "{deletion}"
    );

    let before = admin(&c, "get-event --audit");
    let secrets = [&one, &two].map(|token| token.rsplit('-').next().unwrap());
    assert!(
        before.contains("make-token") && !secrets.iter().any(|secret| before.contains(secret)),
        "{before}"
    );
    // Long paths fill the megabyte with few requests.
    let long = "d".repeat(240);
    let mut path = String::new();
    for _ in 0..4 {
        path = format!("{path}/{long}");
        call(&two, &format!(r#"POST /directories {{"path": "{path}"}}"#));
    }
    for nth in 0..500 {
        call(&two, &format!(r#"POST /directories {{"path": "{path}/{nth}"}}"#));
    }
    let flood = seen(&two, "?limit=1000");
    assert!((250..500).contains(&flood.len()), "{} entries", flood.len());
    assert_eq!(flood[0]["path"], format!("{path}/499"));
    assert!(admin(&c, "get-event --audit").starts_with(&before));
}

/// Runs a command on a terminal. Returns whether it has succeeded, and what it has asked.
fn answered(mut command: Command, answer: &str) -> (bool, String) {
    let pty = openpty(None, None).unwrap();
    nix::unistd::write(&pty.master, format!("{answer}\n").as_bytes()).unwrap();
    let output = command.stdin(pty.slave).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

fn on_terminal(b: &Bare, line: &str, answer: &str) -> (bool, String) {
    let mut command = Command::new(programs().join("pstorage"));
    command.args(["-c", "bare", "--etc", &b.dir.path("etc")]).args(line.split(' '));
    answered(command, answer)
}

#[test]
fn without_a_terminal_one_copy_is_warned_of_until_it_is_undone_or_confirmed() {
    let b = Bare::new("audit-one-copy").start();
    let _cs = b.start_cs();
    b.admin(&["volume", "create", "/vms/a.raw", "1M", "--parents"]).ok();
    for (line, warning, shown) in [
        ("-R /vms replicas=3:2", "", ""),
        ("-n -R /vms replicas=1", "", ""),
        ("/vms/a.raw replicas=1", "one disk now loses data", ""),
        ("/vms replicas=2", "one failure domain only", "/vms (replicas 3:2 -> 2:1)"),
        ("/vms replicas=2 --yes", "", ""),
        ("-R /vms replicas=3:2", "", ""),
        ("-R /vms replicas=1", "one disk now loses data", "/vms (replicas 3:2 -> 1:1)"),
        ("-R /vms replicas=1", "", "/vms (replicas 3:2 -> 1:1)"),
        ("/vms replicas=3:2", "", "/vms (replicas 3:2 -> 1:1)"),
        ("-R / replicas=3:2", "", ""),
        ("/ replicas=1 --yes", "", ""),
        ("-R / replicas=1", "one disk now loses data", "/ (replicas 3:2 -> 1:1)"),
    ] {
        let said = b.admin(&Vec::from_iter(["set-attr"].into_iter().chain(line.split(' ')))).ok().to_string();
        assert!(said.contains(warning) && said.contains("--yes") != warning.is_empty(), "{line}: {said}");
        let health = b.admin(&["health"]).text;
        assert!(
            health.contains(shown) && health.contains("REDUNDANCY_LOWERED") != shown.is_empty(),
            "{line}: {health}"
        );
    }
}

#[test]
fn a_terminal_is_asked_before_redundancy_is_lowered_or_something_is_lost() {
    let mut b = Bare::new("audit-questions").start();
    let token = b.admin(&["make-token", "--role", "client"]).ok().trim().to_string();
    b.admin(&["volume", "create", "/vms/a.raw", "1M", "--parents"]).ok();
    assert!(on_terminal(&b, "set-attr -R /vms replicas=3:2", "no").0, "more is not asked about");
    b.admin(&["set-attr", "/vms", "snapshot-schedule=1d:7"]).ok();
    assert!(on_terminal(&b, "set-attr /vms snapshot-schedule=1d:30,7d:1", "no").0, "nor are more snapshots");
    let before = b.admin(&["get-event", "--audit"]).text;
    for (line, question) in [
        ("set-attr -R / replicas=1", "Lower the redundancy of / and everything below it"),
        ("set-attr -R / replicas=2", "below it (/vms: replicas 3:2 -> 2:1)?"),
        ("set-attr /vms snapshot-schedule=1d:7", "Keep fewer snapshots of /vms (1d:30,7d:1 -> 1d:7)?"),
        ("set-config mds.archive.copies=2", "Lower mds.archive.copies from 3 to 2?"),
        ("set-config mds.repl.share=30 mds.audit.size=1", "Entries that do not fit are deleted"),
        ("set-config mds.usage.keep_days=1", "Older usage records are deleted"),
        ("revoke /vms/a.raw", "Revoke the leases of /vms/a.raw?"),
        ("host fence node3", "Fence node3?"),
        ("volume detach /vms/a.raw --force", "Detach /vms/a.raw by force?"),
        ("set-attr /vms replicas=2", "(replicas 3:2 -> 2:1)?"),
        ("set-attr /vms/a.raw replicas=3:1", "(replicas 3:2 -> 3:1)?"),
        ("set-attr /vms failure-domain=disk", "(failure-domain host -> disk)?"),
        ("set-attr /vms per-domain=2", "(it survives 1 failure in place of 2)?"),
        ("rm-cs --force 1", "Drop CS#1 at once?"),
        ("deauth-node 1", "Revoke node 1"),
        (&format!("revoke-token {token}"), "Revoke the token"),
        ("rotate-key --finish --force", "Drop the old key?"),
        ("mirror forget /vms", "End the mirror of /vms"),
        ("mirror demote /vms --discard", "Let the other side replace /vms?"),
    ] {
        let (is_done, said) = on_terminal(&b, line, "no");
        assert!(
            !is_done && said.contains(question) && said.contains("nothing was changed"),
            "{line}: {said}"
        );
    }
    assert_eq!(b.admin(&["get-event", "--audit"]).text, before);
    let has = |line: &str| b.admin(&["get-attr", "/vms"]).ok().lines().any(|shown| shown == line);
    assert!(on_terminal(&b, "set-attr /vms replicas=3:1", "yes").0 && has("replicas=3:1"));
    assert!(on_terminal(&b, "set-attr /vms replicas=2:1 --yes", "no").0 && has("replicas=2:1"));
    b.admin(&["set-attr", "/vms", "replicas=1"]).ok();
    assert!(has("replicas=1:1") && on_terminal(&b, &format!("revoke-token {token} -y"), "no").0);
    assert!(on_terminal(&b, "set-config mds.usage.keep_days=200", "no").0);

    b.mds = None;
    let (is_done, said) =
        on_terminal(&b, &format!("recover-mds -r {} --force --no-archive", b.dir.path("mds")), "no");
    assert!(!is_done && said.contains("the only metadata server?"), "{said}");
}

#[test]
fn a_terminal_is_asked_before_an_upgrade_is_finalized() {
    let b = Bare::new("audit-finalize");
    crate::upgrade::begin_at_oldest_level(&b.dir.path("mds"));
    let b = b.start();
    for (answer, is_done, level) in
        [("no", false, wire::FeatureLevel::OLDEST), ("yes", true, wire::FeatureLevel::NEWEST)]
    {
        assert_eq!(on_terminal(&b, "upgrade --finalize", answer).0, is_done);
        let versions: Value = serde_json::from_str(b.admin(&["--json", "upgrade"]).ok()).unwrap();
        assert_eq!(versions["feature_level"], level.0);
    }
}
