//! The commands of an administrator's day: finding, showing and deleting volumes and snapshots, and what they say of mistakes.

use crate::common::{Bare, Cluster, Dir, Ended, Running, free_ports, pattern, programs, run, run_command};
use crate::common::{shrink_journal, wait_until};
use crate::transfer::{shell, small, write_at};
use crate::volumed::{Daemon, Nbd};
use regex::Regex;
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

fn json_of(c: &Cluster, words: &str) -> Value {
    serde_json::from_str(shell(c, &format!("p --json {words}")).ok()).unwrap()
}

/// `PATH@NAME` of each snapshot in a command's list.
fn named(snapshots: &Value) -> Vec<String> {
    let name = |its: &Value| format!("{}@{}", its["path"].as_str().unwrap(), its["name"].as_str().unwrap());
    snapshots.as_array().unwrap().iter().map(name).collect()
}

fn listed(c: &Cluster, words: &str) -> Vec<String> {
    named(&json_of(c, &format!("snapshot list --no-space {words}"))["snapshots"])
}

/// Returns whether the command has succeeded, and its question.
fn on_terminal(c: &Cluster, words: &str, answer: &str) -> (bool, String) {
    answer_after(c, words, answer, || ())
}

/// As [`on_terminal`]. `meanwhile` runs while the command waits for the answer.
fn answer_after(c: &Cluster, words: &str, answer: &str, meanwhile: impl FnOnce()) -> (bool, String) {
    let pty = nix::pty::openpty(None, None).unwrap();
    let mut command = Command::new(programs().join("pstorage"));
    command.args(["-c", "local", "--etc", &c.dir.path("etc")]).args(words.split(' '));
    let mut child =
        Running(command.stdin(pty.slave).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let mut errors = BufReader::new(child.0.stderr.take().unwrap());
    let mut said = Vec::new();
    errors.read_until(b'?', &mut said).unwrap();
    meanwhile();
    nix::unistd::write(&pty.master, answer.as_bytes()).unwrap();
    errors.read_to_end(&mut said).unwrap();
    (child.0.wait().unwrap().success(), String::from_utf8(said).unwrap())
}

/// Keeps the snapshot from being deleted while the result lives, as a stream that is being sent does.
fn hold(c: &Cluster, snapshot: &str) -> Running {
    let mut send = Command::new(programs().join("pstorage"));
    send.args(["-c", "local", "--etc", &c.dir.path("etc"), "snapshot", "send", snapshot]);
    let mut sender = Running(send.stdout(Stdio::piped()).spawn().unwrap());
    sender.0.stdout.as_mut().unwrap().read_exact(&mut [0; 1]).unwrap();
    sender
}

#[test]
fn snapshots_are_found_from_the_top_and_deleted_by_tree_and_pattern() {
    let c = small("snapshot-trees");
    shell(&c, "p volume create /vms/1/a 8M --parents && p volume create /vms/2/b 8M --parents && p volume create /c 8M").ok();
    write_at(&c.mnt("vms/1/a"), 0, &pattern(1, 2048));
    fs::hard_link(c.mnt("vms/2/b"), c.mnt("vms/2/link")).unwrap();
    let all = ["/@day-1", "/c@day-1", "/vms/1@day-1", "/vms/1@day-10", "/vms/1@day.1", "/vms/2/b@day-2"];
    for snapshot in all {
        c.admin(&["snapshot", "create", snapshot]);
    }
    let said = c.admin(&["volume", "delete", "/vms/1/a"]);
    assert!(said.contains("4 snapshots of directories above it keep its data"), "{said}");

    assert_eq!(listed(&c, ""), all);
    assert_eq!(listed(&c, "-R mnt/vms"), all[2..]);
    assert_eq!(listed(&c, "--match 'day-?'"), [all[0], all[1], all[2], all[5]]);
    assert_eq!(listed(&c, "/vms/1 --match 'day.*'"), [all[4]]);
    assert!(c.admin(&["snapshot", "list", "/vms"]).contains("-R lists"));
    let found = json_of(&c, "snapshot list -R /vms")["snapshots"].take();
    assert_eq!([&found[0]["removed_bytes"], &found[3]["removed_bytes"]], [8 * MIB, 0]);
    let shown = c.admin(&["snapshot", "list"]);
    assert!(
        Regex::new(r"/vms/1@day-1 +20\d\d-\d\d-\d\d \S+ +1 +8.0MB +0B +8.0MB").unwrap().is_match(&shown),
        "{shown}"
    );

    // A tenant sees its own, under its own paths.
    let join = "p make-token --role client --path /vms/2 >token && mkdir -p tenant/clusters/local && \
                cp etc/clusters/local/bs.list tenant/clusters/local/";
    shell(&c, join).ok();
    let tenant =
        |words: &[&str]| run("pstorage", &[&["-c", "local", "--etc", &c.dir.path("tenant")], words].concat());
    tenant(&["auth-node", "--token-file", &c.dir.path("token")]).ok();
    let own: Value = serde_json::from_str(tenant(&["--json", "snapshot", "list"]).ok()).unwrap();
    assert_eq!(named(&own["snapshots"]), ["/b@day-2"]);
    assert!(tenant(&["volume", "info", "/b"]).ok().contains("  /b@day-2"));

    for (usage, why) in
        [("-R /", "--match"), ("/c --match a b", "quotation marks"), ("/c --match '[a]'", "a pattern has")]
    {
        assert_eq!(shell(&c, &format!("p snapshot delete {usage}")).refused(&[why]).code, 2);
    }
    shell(&c, "p snapshot delete /c '*'").refused(&["--match"]);
    for vague in ["''", ".", "./", "../x/.."] {
        shell(&c, &format!("p snapshot delete -R {vague} --match '*'")).refused(&["is on no mount"]);
    }
    shell(&c, "p snapshot delete -R / night").refused(&["no snapshot 'night'"]);
    assert!(shell(&c, "p snapshot delete -R / --match 'night*'").ok().contains("no snapshots that match"));
    assert_eq!(named(&json_of(&c, "snapshot delete -n -R /vms --match '*'")["snapshots"]), all[2..]);
    assert_eq!(named(&json_of(&c, "snapshot delete -n /c day-1")["snapshots"]), [all[1]]);
    let (is_done, asked) = on_terminal(&c, "snapshot delete -R / day-1", "no\n");
    assert!(!is_done && asked.contains("/vms/1@day-1\nDelete 3 snapshots?"), "{asked}");
    assert_eq!(listed(&c, ""), all);

    assert!(on_terminal(&c, "snapshot delete -R /vms day-1", "yes\n").0);
    let _sender = hold(&c, "/vms/1@day-10");
    shell(&c, "p snapshot delete -R /vms --match 'day-*'").refused(&[
        "1 snapshot was deleted",
        "day-10: ",
        "is being sent",
    ]);
    assert_eq!(listed(&c, ""), [all[0], all[1], all[3], all[4]]);
}

#[test]
fn a_deletion_takes_no_more_than_its_question_has_shown() {
    let c = small("no-more-than-shown");
    let yes_after =
        |words: &str, meanwhile: &str| answer_after(&c, words, "yes\n", || _ = shell(&c, meanwhile).ok());
    shell(&c, "p volume create /vm/a 1M --parents && p snapshot create /vm s1").ok();
    assert!(yes_after("snapshot delete -R / --match s*", "p snapshot create /vm s2").0);
    assert_eq!(listed(&c, ""), ["/vm@s2"]);

    let delete = "volume delete /vm/a --with-snapshots";
    assert!(yes_after(delete, "p snapshot create /vm s3").0);
    assert_eq!(listed(&c, ""), ["/vm@s3"]);
    c.admin(&["volume", "create", "/vm/a", "1M"]);
    for meanwhile in ["mv mnt/vm/a mnt/vm/b && p volume create /vm/a 1M", "p snapshot create /vm/a own"] {
        let (is_done, said) = yes_after(delete, meanwhile);
        assert!(!is_done && said.contains("nothing was deleted"), "{said}");
    }
    assert_eq!(listed(&c, ""), ["/vm@s3", "/vm/a@own"]);

    let back_up = "p backup create /vm/a --to repository --key-file key";
    shell(&c, &format!("head -c 32 /dev/urandom >key && {back_up} && {back_up}")).ok();
    let prune =
        format!("backup prune {} --key-file {} --keep-last 1", c.dir.path("repository"), c.dir.path("key"));
    assert!(yes_after(&prune, back_up).0);
    assert_eq!(json_of(&c, "backup list repository --key-file key")["backups"].as_array().unwrap().len(), 2);
}

#[test]
fn the_snapshots_of_a_tree_come_in_several_pages() {
    let c = small("snapshot-pages");
    let client = crate::small_files::other(&c);
    // About 140 snapshots with this path fill a page.
    let mut path = String::new();
    for _ in 0..15 {
        path = format!("{path}/{}", "d".repeat(250));
        client.mkdir(&path, 0o755).unwrap();
    }
    let take = |nth| format!("{path}@{}", client.snapshot_create(&path, &format!("s{nth}")).unwrap().name);
    let all: Vec<String> = (0..160).map(take).collect();
    assert!(listed(&c, "") == all);
    assert!(c.admin(&["snapshot", "list"]).contains("160 snapshots. "));
    assert_eq!(shell(&c, "p snapshot delete -R / --match 's??*'").ok(), "150 snapshots were deleted.\n");
    assert!(listed(&c, "") == all[..10]);
}

#[test]
fn a_volume_takes_its_snapshots_along_and_those_of_other_files_stay() {
    let c = small("volume-with-snapshots");
    let schedule = |path: &str| c.json(&["get-attr", path])["snapshot-schedule"].clone();
    shell(
        &c,
        "p volume create /vm/a 8M --parents && p snapshot create /vm alone && p volume create /vm/b 8M && \
         p snapshot create /vm both && p set-attr /vm/a snapshot-schedule=1h:24,1d:7",
    )
    .ok();
    wait_until("the schedule's snapshots", TIMEOUT, || listed(&c, "/vm/a").len() >= 2);
    let rules = schedule("/vm/a");
    let is_whole = || listed(&c, "").len() >= 4 && schedule("/vm/a") == rules;
    let delete = || c.try_admin(&["volume", "delete", "/vm/a", "--with-snapshots"]);

    c.try_admin(&["volume", "delete", "/vm/a"]).refused(&["has snapshots", "--with-snapshots"]);
    let (is_done, asked) = on_terminal(&c, "volume delete /vm/a --with-snapshots", "no\n");
    assert!(!is_done && asked.contains(" snapshots?") && is_whole(), "{asked}");
    shell(&c, "chattr +i mnt/vm/a").ok();
    delete().refused(&["immutable"]);
    shell(&c, "chattr -i mnt/vm/a").ok();
    let guest = fs::File::options().write(true).open(c.mnt("vm/a")).unwrap();
    delete().refused(&["in use"]);
    drop(guest);
    fs::hard_link(c.mnt("vm/a"), c.mnt("link")).unwrap();
    assert_eq!(c.json(&["volume", "delete", "/link", "--with-snapshots"])["deleted_snapshots"], json!([]));
    assert!(is_whole());

    write_at(&c.mnt("vm/a"), 0, &pattern(1, 2048));
    c.admin(&["snapshot", "create", "/vm/a@sent"]);
    let sender = hold(&c, "/vm/a@sent");
    delete().refused(&["/vm/a@sent", "is being sent"]);
    assert_eq!(schedule("/vm/a"), rules);
    drop(sender);
    let mut said = String::new();
    wait_until("the hold has ended", TIMEOUT, || {
        let ended = delete();
        said = ended.text;
        ended.code == 0
    });
    assert!(
        said.contains("was deleted, with ") && said.contains("1 snapshot of a directory above it keeps"),
        "{said}"
    );
    assert_eq!(listed(&c, ""), ["/vm@both"]);

    // The usual guest has the schedule on its directory, where it also protects the next volume.
    shell(&c, "p clone /vm/b /guest/disk --parents && p set-attr /guest snapshot-schedule=1w:7").ok();
    wait_until("the schedule's snapshot", TIMEOUT, || !listed(&c, "/guest").is_empty());
    let said = shell(&c, "p snapshot delete -n -R /guest --match 'auto-*'");
    assert!(said.ok().contains("schedules replace 1 snapshot at once"), "{}", said.text);
    let deleted = c.json(&["volume", "delete", "/guest/disk", "--with-snapshots"]);
    assert!(named(&deleted["deleted_snapshots"])[0].starts_with("/guest@auto-"), "{deleted}");
    assert!(deleted["directory_snapshots"] == 0 && schedule("/guest").is_string(), "{deleted}");
}

#[test]
fn volume_info_shows_all_about_a_disk_on_one_screen() {
    let c = small("volume-info");
    shell(
        &c,
        "p snapshot create / older && p volume create /vms/web/disk 1G --parents && p set-attr /vms quota=10G iops-limit=900 && \
         p set-attr /vms/web iops-limit=500 && p set-attr /vms/web/disk bandwidth-limit=100M && \
         for n in 1 2 3; do p snapshot create /vms/web s$n; done && p snapshot create /vms/web/disk own && \
         head -c 32 /dev/urandom >key && p backup create /vms/web --to repository --key-file key",
    )
    .ok();
    let daemon = Daemon::start(&c, "volumed");
    let socket = c.dir.path("run/disk");
    daemon.ask(&["attach", "/vms/web/disk", "--nbd", &socket]).ok();
    let mut guest = Nbd::connect(socket.as_ref()).unwrap();
    let mut facts = Value::Null;
    wait_until("the load is reported", TIMEOUT, || {
        guest.write(0, &[1; 4096]);
        facts = c.json(&["volume", "info", &c.dir.path("mnt/vms/web/disk")]);
        facts["write_latency_us"].is_number()
    });
    assert_eq!([&facts["path"], &facts["replicas"], &facts["health"]], ["/vms/web/disk", "1:1", "healthy"]);
    assert_eq!(
        named(&facts["snapshot_list"])[..4],
        ["/vms/web@s1", "/vms/web@s2", "/vms/web@s3", "/vms/web/disk@own"]
    );

    let shown = c.admin(&["volume", "info", "/vms/web/disk"]);
    println!("{shown}");
    assert!(shown.lines().count() < 24, "{shown}");
    for line in [
        r"Size: +1.0GB \(1073741824 bytes\)",
        r"Space: +\S+ used \(\S+ own, 0B shared\)",
        r"Health: +healthy, \d chunks? of 64.0MB .*",
        r"Attributes: bandwidth-limit=100M",
        r" +iops-limit=500 \(from /vms/web\)",
        r" +quota=10G quota-used=\S+ \(from /vms\)",
        r"Attached: +on \S+ by nbd at \S+/run/disk \(\w+\)",
        r"Load: +\d+ reads/s.*",
        r"Snapshots: +5 since 20\d\d-\d\d-\d\d .*",
        r" +20\d\d-\d\d-\d\d \S+  /vms/web/disk@own",
        r"Backup: +\d.* old",
        r"(Changes:)? +20\d\d-\d\d-\d\d \S+  attach \S+, by .+",
    ] {
        assert!(Regex::new(&format!("(?m)^{line}$")).unwrap().is_match(&shown), "no {line} in\n{shown}");
    }
    c.try_admin(&["volume", "info", "/vms"]).refused(&["is a directory"]);
    c.try_admin(&["volume", "info", "/none"]).refused(&["/none: no such file"]);
}

#[test]
fn the_help_fits_on_a_screen_and_leads_to_all_commands() {
    let help =
        |word: &str| run_command(Command::new(programs().join("pstorage")).arg(word).env("COLUMNS", "80"));
    let all = help("help");
    let commands: Vec<&str> = crate::every_command::subcommands(all.ok()).collect();
    let options = Regex::new(r"--[a-z]+( <\w+>)?|env: \w+").unwrap();
    for short in [help("--help"), help("-h")] {
        let text = short.ok();
        assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(
            text.contains(&format!("'pstorage help' lists all {} commands", commands.len() + 1)),
            "{text}"
        );
        let everyday: Vec<&str> = crate::every_command::subcommands(text).collect();
        assert!(everyday.len() == 9 && everyday.iter().all(|name| commands.contains(name)), "{text}");
        let (_, all_options) = all.text.split_once("\nOptions:").unwrap();
        assert!(options.find_iter(all_options).all(|option| text.contains(option.as_str())), "{text}");
    }
    assert!(run("pstorage", &["volume", "help"]).ok().contains("Usage: pstorage volume "));
}

#[test]
fn our_commands_print_iso_dates_and_those_of_the_original_keep_theirs() {
    let c = small("dates");
    shell(
        &c,
        "p set-attr / trash=1d && p volume create /a 1M && p volume create /b 1M && p volume delete /b && \
         p make-token --role client && head -c 32 /dev/urandom >key && p backup create /a --to repository --key-file key",
    )
    .ok();
    let iso = Regex::new(r"\b20\d\d-\d\d-\d\d \d\d:\d\d:\d\d").unwrap();
    let original = Regex::new(r"\b\d\d-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}").unwrap();
    let forms = |ended: Ended| (iso.is_match(ended.ok()), original.is_match(&ended.text));
    for ours in [
        "backup list repository --key-file key",
        "trash list",
        "list-nodes",
        "list-tokens",
        "snapshot list /a",
    ] {
        assert_eq!(forms(shell(&c, &format!("p {ours}"))), (true, false), "{ours}");
    }
    assert!(forms(shell(&c, "p get-event")).1);
}

#[test]
fn host_list_says_whether_a_host_is_up() {
    let b = Bare::new("host-up").start();
    let _server = b.start_cs();
    let hosts =
        || serde_json::from_str::<Value>(b.admin(&["--json", "host", "list"]).ok()).unwrap()["hosts"].take();
    let up = |is_it: &dyn Fn(&Value) -> bool| {
        hosts().as_array().unwrap().iter().find(|its| is_it(its)).map_or(Value::Null, |its| its["up"].clone())
    };
    // The session of a killed client outlasts the test.
    b.admin(&["set-config", "mds.lease.timeout=5m"]).ok();
    let mut nbd = Command::new("unshare");
    nbd.args(["--uts", "sh", "-c", "echo compute >/proc/sys/kernel/hostname && exec \"$@\"", "-"]);
    nbd.arg(programs().join("pstorage")).args(["-c", "bare", "--etc", &b.dir.path("etc")]);
    let nbd =
        Running(nbd.args(["nbd", "/a", "--create", "1M", "--socket", &b.dir.path("a")]).spawn().unwrap());
    let is_compute = |host: &Value| host["host"] == "compute";
    wait_until("the client's host is up", TIMEOUT, || up(&is_compute) == true);
    nbd.signal("-KILL");
    wait_until("the client's host is down", TIMEOUT, || up(&is_compute) == false);
    assert_eq!(up(&|host| host["cs"] != json!([])), true);
    let shown = b.admin(&["host", "list"]);
    for line in [r"compute .* unfenced .* down", r"\S+ +1 .* up"] {
        assert!(Regex::new(&format!("(?m)^ {line} *$")).unwrap().is_match(shown.ok()), "{}", shown.text);
    }
}

#[test]
fn a_path_of_this_host_is_not_taken_for_one_inside_the_cluster() {
    let c = small("host-paths");
    shell(&c, "p volume create /template 1M && mkdir by-hand listed listed/vms && touch listed/vms/stray")
        .ok();
    fs::write(
        c.dir.path("etc/fstab"),
        format!("pstorage://local {} fuse.pstorage defaults 0 0\n", c.dir.path("listed")),
    )
    .unwrap();
    for point in ["by-hand", "listed"].map(|name| c.dir.path(name)) {
        for words in [
            "volume create NEW 1M --parents",
            "clone /template NEW --parents",
            "nbd NEW --create 1M --socket socket",
            "vhost-user-blk NEW --create 1M --socket socket",
            "backup restore repository --key-file key --to NEW",
            "snapshot receive NEW </dev/null",
            "trash restore /old --to NEW",
        ] {
            shell(&c, &format!("p {}", words.replace("NEW", &format!("{point}/vms/a"))))
                .refused(&[&format!("not mounted on {point}."), "-p"]);
        }
    }
    shell(&c, "p volume create listed/a 1M").refused(&["not mounted"]);
    c.try_admin(&["clone", "/template", "/new/deep/a"]).refused(&["/new/deep", "--parents"]);
    c.try_admin(&["clone", "/mistyped", "/new/deep/a", "--parents"]).refused(&["/mistyped"]);
    assert_eq!(
        fs::read_dir(c.mnt(""))
            .unwrap()
            .flatten()
            .filter(|entry| entry.file_name() != ".pstorage.info")
            .count(),
        1
    );
    shell(&c, "p clone /template mnt/new/deep/a --parents && p clone /template /new/deep/b --parents").ok();
    assert_eq!(c.json(&["volume", "list", "/new/deep"])["totals"]["volumes"], 2);

    shell(&c, "head -c 32 /dev/urandom >key && p backup create /template --to repository --key-file key")
        .ok();
    for to in ["$PWD/out", "./out"] {
        shell(&c, &format!("p backup restore repository --key-file key --to {to}")).refused(&["--to-file"]);
    }
    shell(&c, "p snapshot create /template s && p snapshot send /template s >stream").ok();
    shell(&c, "p snapshot receive $PWD/out <stream").refused(&["--to-file"]);
    let [etc, out] = ["no-etc", "out"].map(|name| c.dir.path(name));
    run("pstorage", &["--etc", &etc, "backup", "restore", "r", "--key-file", "key", "--to", &out])
        .refused(&["--to-file"]);

    let inside = c.dir.path("listed/a");
    assert_eq!(c.json(&["volume", "create", "-p", &inside, "1M", "--parents"])["path"], inside);
    // The path means the same with and without this mount.
    let point = c.dir.path("listed");
    fs::write(
        c.dir.path("etc/fstab"),
        format!("pstorage://local{point} {point} fuse.pstorage defaults 0 0\n"),
    )
    .unwrap();
    c.admin(&["volume", "create", &format!("{point}/b"), "1M"]);
}

const SPELLINGS: [&str; 2] = ["cr\u{e8}me br\u{fb}l\u{e9}e", "cre\u{300}me bru\u{302}le\u{301}e"];

#[test]
fn a_backup_opens_with_composed_or_decomposed_accents() {
    let c = small("accents");
    c.admin(&["volume", "create", "/a", "1M"]);
    let backup = |words: &str, passphrase: &str| {
        fs::write(c.dir.path("key"), format!("{passphrase}\n")).unwrap();
        shell(&c, &format!("p backup {words} --key-file key"))
    };
    for set in 0..2 {
        backup(&format!("create /a --to r{set} --new-repository"), SPELLINGS[set]).ok();
        backup(&format!("restore r{set} --to-file out{set}"), SPELLINGS[1 - set]).ok();
        backup(&format!("list r{set}"), "creme brulee").refused(&["key"]);
    }
}

#[test]
fn a_host_joins_with_the_other_form_of_the_passwords_accents() {
    let dir = Dir::new("accents-password");
    let [mds, etc, other, password] = ["mds", "etc", "other", "password"].map(|name| dir.path(name));
    let addr = format!("127.0.0.1:{}", free_ports());
    fs::write(&password, SPELLINGS[1]).unwrap();
    run(
        "pstorage",
        &["-c", "x", "--etc", &etc, "make-mds", "-I", "-a", &addr, "-r", &mds, "--password-file", &password],
    )
    .ok();
    shrink_journal(&mds);
    let _mds = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &etc]);
    wait_until("a master", TIMEOUT, || run("pstorage", &["-c", "x", "--etc", &etc, "stat"]).code == 0);
    fs::write(&password, SPELLINGS[0]).unwrap();
    run("pstorage", &["-c", "x", "--etc", &other, "auth-node", "-b", &addr, "--password-file", &password])
        .ok();
}
