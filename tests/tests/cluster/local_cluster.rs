//! A whole cluster of real processes with a real mount: `pstorage local`, kill -9, and what must survive.

use crate::common::{
    Cluster, Load, at_most, pattern, programs, read, run, run_command, wait_until, write_synced,
};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn a_cluster_stores_files_and_survives_kill_9() {
    let c = Cluster::new("kill9");
    c.up_with(&["--shards", "2", "--capacity", "1G"]);

    // Names and small things.
    fs::create_dir(c.mnt("d")).unwrap();
    fs::write(c.mnt("d/small"), b"hello").unwrap();
    assert_eq!(fs::read(c.mnt("d/small")).unwrap(), b"hello");
    fs::rename(c.mnt("d/small"), c.mnt("d/moved")).unwrap();
    assert!(!c.mnt("d/small").exists());
    std::os::unix::fs::symlink("moved", c.mnt("d/link")).unwrap();
    assert_eq!(fs::read(c.mnt("d/link")).unwrap(), b"hello");
    assert!(fs::remove_dir(c.mnt("d")).is_err(), "not empty");

    // Several chunks of the smallest size, so that they lie on all shards.
    c.admin(&["set-attr", "/", "chunk-size=1M", "keep-together=off"]);
    let image = pattern(1, 1500);
    write_synced(&c.mnt("image"), &image);
    assert!(read(&c.mnt("image")) == image, "what was read is not what was written");
    let chunks = c.json(&["explain", "/image"])["chunks"].as_array().map_or(0, Vec::len);
    assert!(chunks >= 6, "{chunks} chunks");
    c.check();

    // kill -9 of a chunk server during writes: they go on, and nothing acknowledged is lost.
    let mut load = Load::new(&c.mnt("under-fire"));
    load.run_for(Duration::from_millis(500));
    c.kill("cs2");
    load.run_for(Duration::from_millis(2500));
    println!("longest write with sync while a chunk server was killed: {:?}", load.longest);
    assert!(
        load.longest < at_most(Duration::from_secs(5)),
        "a write stalled for {:?}{}",
        load.longest,
        c.logs()
    );
    load.close();
    load.verify(&c.mnt("under-fire"));

    // Sessions of killed mounts end sooner, but not before the servers are up again.
    c.admin(&["set-config", "mds.lease.timeout=4000"]);
    // It comes back and is caught up.
    c.up();
    c.wait_healthy();
    c.check();

    // Kill everything at once.
    let synced = pattern(7, 700);
    write_synced(&c.mnt("synced"), &synced);
    let held = fs::File::options().append(true).open(c.mnt("synced")).unwrap();
    for service in ["mount", "cs1", "cs2", "cs3", "mds1", "mds2", "mds3"] {
        c.kill(service);
    }
    let state = run("pstorage", &["local", "status", c.root()]);
    assert_eq!(state.ok().matches("down").count(), 7, "{}", state.text);
    c.up();
    let up_at = Instant::now();
    drop(held);
    // The killed mount still had it open. Opening it waits until that session has ended, and is not refused.
    assert!(read(&c.mnt("synced")) == synced, "synced data was lost");
    println!("opened after the killed mount's session had ended, {:?} after the start", up_at.elapsed());
    assert!(up_at.elapsed() < at_most(Duration::from_secs(20)), "{:?}", up_at.elapsed());
    assert!(read(&c.mnt("image")) == image, "older data was lost");
    assert_eq!(fs::read(c.mnt("d/moved")).unwrap(), b"hello");
    load.verify(&c.mnt("under-fire"));
    c.check();

    c.down();
    c.assert_gone();
}

/// `upgrade-test` does the same with the programs of an old release.
#[test]
fn up_migrates_old_directories() {
    let c = Cluster::new("old-local");
    c.up_with(&["--mds", "1", "--cs", "1"]);
    let image = pattern(1, 100);
    write_synced(&c.mnt("image"), &image);
    c.down();
    for server in ["mds1", "cs1"] {
        let path = c.dir.0.join(server).join("control.json");
        let mut control: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        for key in ["format", "feature_level"] {
            control[key] = (control[key].as_u64().unwrap() - 2).into();
        }
        fs::write(path, control.to_string()).unwrap();
    }
    c.up();
    assert!(read(&c.mnt("image")) == image);
}

#[test]
fn the_demo_shows_only_the_chunks_of_its_image_and_its_mount_needs_no_etc() {
    let c = Cluster::new("demo");
    let source = crate::common::Dir::new("demo-source");
    let image = source.path("image");
    // In the second half of a chunk, a sequential writer allocates the next one.
    fs::File::create(&image).unwrap().set_len(40 << 20).unwrap();
    let shape = ["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"];
    let shown = c.ok(&[&["local", "demo", c.root(), "--image", &image], &shape[..]].concat());
    assert!(shown.contains("40.0MB in 1 chunk of 64.0MB") && !shown.contains("void"), "{shown}");
    assert!(shown.contains("1 metadata server, ") && shown.contains("1 chunk server registered"), "{shown}");
    let stat = c.admin(&["stat"]);
    assert!(stat.contains(" 1 chunk, 1 replica, "), "{stat}");

    let (root, file) = (c.dir.path("mnt"), c.dir.path("mnt/demo.img"));
    assert!(c.ok(&["get-attr", &file]).contains("chunks=1 (1 healthy"));
    // An explicit --etc wins. Its damaged key stops the command before it searches the network.
    fs::create_dir_all(source.path("clusters/local")).unwrap();
    fs::write(source.path("clusters/local/auth_digest.key"), "damaged").unwrap();
    run("pstorage", &["--etc", &source.path(""), "get-attr", &file])
        .refused(&["demo-source", "auth_digest.key"]);

    // The directory itself counts.
    for (root_differs, changed) in [(false, "3 entries"), (false, "0 entries"), (true, "1 entry")] {
        if root_differs {
            c.ok(&["set-attr", &root, "tier=2"]);
        }
        let said = c.ok(&["set-attr", "-R", &root, "tier=1"]);
        let (done, warning) = said.split_once('\n').unwrap();
        assert_eq!(done, format!("tier=1 is set on / and everything below it ({changed} changed)."));
        // No server has that tier.
        assert_eq!(warning.contains("of tier 1 are in 0 failure domains"), changed != "0 entries", "{said}");
    }
}

#[test]
fn the_demo_attaches_a_volume_that_comes_back_with_the_cluster() {
    let c = Cluster::new("demo-volume");
    let source = crate::common::Dir::new("demo-volume-source");
    let image = source.path("image");
    fs::write(&image, "an image").unwrap();
    let demo =
        ["local", "demo", c.root(), "--image", &image, "--mds", "1", "--cs", "1", "--capacity", "512M"];
    let shown = c.ok(&demo);
    let last: Vec<&str> = shown.lines().rev().take(2).collect();
    assert!(last[1].ends_with("/etc top") && last[0].contains("/etc dashboard"), "{shown}");
    assert!(shown.contains("nbd+unix:///demo-volume.raw?socket="), "{shown}");
    let connect = || crate::volumed::Nbd::connect(&c.dir.0.join("run/demo.sock"));
    connect().unwrap().write(0, &[7; 4096]);
    assert!(c.admin(&["volume", "info", "/demo-volume.raw"]).contains("by nbd at "));

    c.down();
    c.assert_gone();
    c.up_with(&[]);
    crate::common::wait_until("the volume is served", Duration::from_secs(60), || connect().is_ok());
    c.ok(&demo);
    assert_eq!(connect().unwrap().read(0, 4096), [7; 4096]);
}

#[test]
fn two_clusters_live_side_by_side_and_up_and_down_may_be_said_twice() {
    let shape = ["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"];
    let (a, b) = (Cluster::new("side-a"), Cluster::new("side-b"));
    run("pstorage", &["local", "status", a.root()]).refused(&["no local cluster", "local up"]);
    run("pstorage", &["local", "down", a.root()]).refused(&["no local cluster"]);
    a.up_with(&shape);
    b.up_with(&shape);
    fs::write(a.mnt("name"), "a").unwrap();
    fs::write(b.mnt("name"), "b").unwrap();
    assert_eq!(a.json(&["get-attr", "/"])["replicas"], "1:1", "as many replicas as there are servers");

    // Again: nothing changes.
    let before = ["mds1", "cs1", "mount"].map(|s| a.pid(s));
    a.up_with(&[]);
    assert_eq!(before, ["mds1", "cs1", "mount"].map(|s| a.pid(s)));
    let status: serde_json::Value =
        serde_json::from_str(&a.ok(&["--json", "local", "status", a.root()])).unwrap();
    assert_eq!((&status["running"], &status["mounted"]), (&true.into(), &true.into()));

    a.down();
    a.assert_gone();
    assert_eq!(fs::read_to_string(b.mnt("name")).unwrap(), "b", "the other cluster goes on");
    let again = a.ok(&["local", "down", a.root()]);
    // What it proposes works without a PATH.
    assert!(again.contains("Nothing was running") && again.contains("/pstorage local up"), "{again}");
    let status: serde_json::Value =
        serde_json::from_str(&a.ok(&["--json", "local", "status", a.root()])).unwrap();
    assert_eq!((&status["running"], &status["mounted"]), (&false.into(), &false.into()));

    // Parts of the cluster are dead: `up` restarts them.
    b.kill("cs1");
    b.kill("mount");
    b.up_with(&[]);
    assert_eq!(fs::read_to_string(b.mnt("name")).unwrap(), "b");
    a.up_with(&[]);
    assert_eq!(fs::read_to_string(a.mnt("name")).unwrap(), "a");

    // A third server on demand.
    a.up_with(&["--cs", "2", "--shards", "1", "--capacity", "512M"]);
    assert_eq!(a.json(&["stat"])["cs"].as_array().map(Vec::len), Some(2));
    for c in [&a, &b] {
        c.down();
        c.assert_gone();
    }
}

#[test]
fn a_line_of_fstab_mounts_the_cluster() {
    let c = Cluster::new("fstab");
    c.up();
    let image = pattern(7, 256);
    write_synced(&c.mnt("f"), &image);
    let [helpers, line, dir, log] = ["sbin", "fstab", "second", "second.log"].map(|name| c.dir.path(name));
    for made in [&helpers, &dir] {
        fs::create_dir(made).unwrap();
    }
    let packaging = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging"));
    for (name, program) in [
        ("mount.fuse.pstorage", programs().join("pstorage-mount")),
        ("umount.fuse.pstorage", packaging.join("umount.fuse.pstorage")),
    ] {
        std::os::unix::fs::symlink(program, c.dir.0.join("sbin").join(name)).unwrap();
    }
    let mount = |options: &str| {
        fs::write(&line, format!("pstorage://local {dir} fuse.pstorage {options},_netdev 0 0\n")).unwrap();
        // In its own mount namespace, /sbin contains only the helpers.
        let script = "mount --bind \"$1\" /sbin; mount -a -T \"$2\"; code=$?
            process=\"pstorage-mount .* -- $3\\$\"
            pkill -HUP -f \"$process\" # As at the end of a login.
            cat \"$3/f\" | sha256sum
            touch \"$3/f\" && mount -o remount,ro,nosuid pstorage://local \"$3\" || code=1
            mount -o remount,noexec \"$3\" || code=1
            grep -F \" $3 \" /proc/self/mounts
            umount -c \"$3\" # As systemd does: all is saved when it returns.
            ! pgrep -f \"$process\" || code=1
            exit $code";
        let etc = c.dir.path("etc");
        run_command(
            Command::new("unshare")
                .args(["-m", "env", &format!("PSTORAGE_ETC={etc}"), "sh", "-c", script])
                .args(["sh", &helpers, &line, &dir]),
        )
    };
    fs::write(c.dir.0.join("image"), &image).unwrap();
    let sum = run_command(Command::new("sh").args(["-c", &format!("sha256sum < {}", c.dir.path("image"))]));
    let mounted = mount(&format!("rw,nodiratime,nosuid,log={log}"));
    let (content, mount_line) = mounted.ok().split_once('\n').unwrap();
    assert_eq!(content, sum.ok().trim_end());
    let words: Vec<&str> = mount_line.split([' ', ',']).collect();
    for word in ["pstorage://local", &dir, "fuse.pstorage", "ro", "nosuid", "noexec"] {
        assert!(words.contains(&word), "{word} in {mount_line}");
    }
    mount("ro,frozen").refused(&["unknown mount option 'frozen'"]);
}

#[test]
fn what_scripts_read_is_json_and_shells_and_man_get_their_pages() {
    let c = Cluster::new("json");
    c.up_with(&["--mds", "2", "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    fs::write(c.mnt("f"), "x").unwrap();
    assert_eq!(c.json(&["stat"])["cluster"], "local");
    assert_eq!(c.json(&["check"])["damaged"], 0);
    assert_eq!(c.json(&["explain", "/f"])["chunks"][0]["primary"], 1);
    assert_eq!(c.json(&["get-attr", "/f"])["chunk-size"], 64 << 20);
    assert!(c.json(&["get-config"])["mds.lease.timeout"].is_string());
    let events = c.admin(&["--json", "get-event"]);
    for line in events.lines() {
        let event: serde_json::Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        assert!(event["message"].is_string(), "{line}");
    }
    for shell in ["bash", "zsh", "fish"] {
        assert!(run("pstorage", &["completion", shell]).ok().contains("make-cs"), "{shell}");
    }
    let pages = c.dir.path("man");
    run("pstorage", &["man", &pages]).ok();
    for page in ["pstorage.1", "pstorage-make-cs.1", "pstorage-local-up.1"] {
        let text = fs::read_to_string(format!("{pages}/{page}")).unwrap_or_else(|e| panic!("{page}: {e}"));
        assert!(text.contains(".TH"), "{page}");
    }
    // As on the host of the first metadata server.
    let list = c.dir.0.join("etc/clusters/local/bs.list");
    let all = fs::read_to_string(&list).unwrap();
    fs::write(&list, all.lines().next().unwrap()).unwrap();
    let made = c.json(&["make-cs", "-r", &c.dir.path("more"), "--shards", "1", "--capacity", "256M"]);
    assert_eq!((&made["cs"], &made["cluster"]), (&2.into(), &"local".into()), "{made:#}");
    assert_eq!(fs::read_to_string(&list).unwrap(), all, "chunk servers must find the others, too");
}

/// Flips a bit of `block` in the data files of a chunk server.
fn damage(c: &Cluster, cs: &str, block: &[u8]) {
    for shard in ["shard-000", "shard-001"] {
        let path = c.dir.path(&format!("{cs}/{shard}/data"));
        let Ok(mut data) = fs::read(&path) else { continue };
        if let Some(at) = data.chunks(4096).position(|b| b == block) {
            data[at * 4096 + 1000] ^= 4;
            return fs::write(&path, data).unwrap();
        }
    }
    panic!("{cs} does not hold the block");
}

#[test]
fn check_finds_damage_at_the_end_of_the_largest_chunks_and_has_it_repaired() {
    use std::os::unix::fs::FileExt;
    let c = Cluster::new("check");
    c.up();
    c.admin(&["set-attr", "/", "chunk-size=256M"]);
    c.admin(&["set-config", "cs.scrub.period=0"]); // The scrub would repair the damage before we look.
    let (far, block) = (255u64 << 20, pattern(9, 1));
    let file = fs::File::create(c.mnt("f")).unwrap();
    file.write_all_at(&block, far).and_then(|()| file.sync_all()).unwrap();
    drop(file);
    c.check();
    c.down(); // The next start writes the journal back.
    c.up_with(&[]);
    c.wait_healthy();
    c.down();
    damage(&c, "cs2", &block);
    c.up_with(&[]);
    c.try_admin(&["check"]).refused(&[
        "does not match its checksums on CS#2",
        "1 with differing or damaged",
        "check --repair",
    ]);
    c.try_admin(&["check", "--repair"]).refused(&["CS#2 was repaired from the other replicas"]);
    c.wait_healthy();
    c.check();
    let mut got = vec![0; 4096];
    fs::File::open(c.mnt("f")).unwrap().read_exact_at(&mut got, far).unwrap();
    assert!(got == block);

    c.kill("cs3");
    wait_until("the missing server to be named", Duration::from_secs(20), || {
        c.try_admin(&["check"]).text.contains("could not be checked: replicas are down: CS#3")
    });
}

/// During exec a process has its parent's command line or none. Here each service stays in such a state for a while.
#[test]
fn a_service_that_starts_slowly_is_not_taken_for_dead() {
    use std::os::unix::fs::PermissionsExt;
    let (c, bin) = (Cluster::new("slow-start"), crate::common::Dir::on_disk("slow-start-programs"));
    fs::hard_link(programs().join("pstorage"), bin.0.join("pstorage")).unwrap();
    for program in ["pstorage-mdsd", "pstorage-csd", "pstorage-mount"] {
        let real = programs().join(program);
        let script = format!(
            "#!/bin/sh\nWORDS=$(printf \"'%s' \" \"$@\") REAL='{}' exec sh -c 'sleep 0.5; eval exec \\\"$REAL\\\" $WORDS'\n",
            real.display()
        );
        fs::write(bin.0.join(program), script).unwrap();
        fs::set_permissions(bin.0.join(program), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let shape = ["--mds", "1", "--cs", "1", "--capacity", "1G"];
    run_command(Command::new(bin.0.join("pstorage")).args(["local", "up", c.root()]).args(shape)).ok();
    write_synced(&c.mnt("file"), b"it works");
    c.down();
    c.assert_gone();
}
