//! Backups and restores after damage, a salvage, a wrong clock and other accidents.

use super::*;
use std::path::PathBuf;

pub(super) fn with_disks(name: &str, disks: &[&str]) -> Cluster {
    let c = small(name);
    shell(&c, "echo a passphrase >key && mkdir mnt/vms").ok();
    disks.iter().for_each(|disk| write_synced(&c.mnt(&format!("vms/{disk}")), &noise(MIB)));
    c
}

fn await_health(c: &Cluster, code: &str, is_raised: bool) {
    wait_until(&format!("{code}: {is_raised}"), TIMEOUT, || {
        c.try_admin(&["health"]).text.contains(code) == is_raised
    });
}

fn largest_pack(c: &Cluster) -> PathBuf {
    let all = fs::read_dir(c.dir.path("r/packs")).unwrap().map(|entry| entry.unwrap().path());
    all.max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

/// Returns the extents that it has read, and those that it has uploaded.
fn night(c: &Cluster) -> [u64; 2] {
    let made = json_of(&backup(c, "create /vms --to r --json 2>warnings"));
    ["read_bytes", "uploaded_bytes"].map(|name| made[name].as_u64().unwrap() / EXTENT)
}

fn assert_restores(c: &Cluster) {
    shell(c, "p backup restore r --to-file last --key-file key && diff -r last mnt/vms && rm -r last").ok();
}

#[test]
fn one_flipped_bit_costs_one_extent_and_its_pack_is_set_aside() {
    let c = with_disks("backups-bit", &["a", "b", "c"]);
    night(&c);
    let pack = largest_pack(&c);
    let at = MIB + 3 * EXTENT / 2;
    write_at(&pack, at, &[read(&pack)[at as usize] ^ 1]);
    let mut left = read(&c.mnt("vms/b"));
    left[EXTENT as usize..][..EXTENT as usize].fill(0);
    for (to, out) in [("--to-file out", "out"), ("--to /out", "mnt/out")] {
        backup(&c, &format!("restore r {to}"))
            .refused(&["out/b: bytes 65536 to 131072 are lost", "is damaged"]);
        shell(
            &c,
            &format!("cmp mnt/vms/a {out}/a && cmp mnt/vms/c {out}/c && ! ls -a {out}/.. | grep restore-"),
        )
        .ok();
        assert!(read(&c.dir.0.join(out).join("b")) == left);
    }
    let mut mark = [0; 12];
    rustix::fs::getxattr(c.mnt("out/b"), "user.restore-lost", &mut mark).unwrap();
    assert_eq!(&mark, b"65536-131072");
    await_health(&c, "FILES_MARKED", true);
    c.try_admin(&["clone", "/out/b", "/spread"]).refused(&["marked as doubtful (salvaged)"]);
    c.admin(&["accept", "/out/b"]);
    await_health(&c, "FILES_MARKED", false);
    backup(&c, "restore r --only b --to-file out/a --force").refused(&["out/a.damaged-"]);
    shell(&c, "cmp mnt/vms/a out/a").ok();

    assert_eq!(night(&c), [48, 48]);
    assert_restores(&c);
    await_health(&c, "DATA_BACKUP_DAMAGED", true);
    assert!(backup(&c, "prune r --keep-last 1").ok().contains("--delete-damaged") && pack.exists());
    await_health(&c, "DATA_BACKUP_DAMAGED", false);
    backup(&c, "prune r --delete-damaged").ok();
    assert!(!pack.exists());

    // As a lifecycle rule does it.
    fs::remove_file(largest_pack(&c)).unwrap();
    backup(&c, "verify r --part 0%").refused(&["is missing"]);
    await_health(&c, "DATA_BACKUP_DAMAGED", true);
}

#[test]
fn no_repository_is_made_by_accident_and_litter_or_a_damaged_header_blocks_nothing() {
    let c = with_disks("backups-places", &["a"]);
    for place in ["s3:backups/pcs1", "s3:/backups", "s3//backups", "root@nas:/backups", "'~/backups'"] {
        backup(&c, &format!("create /vms --to {place}")).refused(&["is no repository"]);
    }
    assert!(backup(&c, "create /vms --to r").ok().contains("Created the repository"));
    backup(&c, "create /vms --to nas/r").refused(&["mounted", "--new-repository"]);
    assert!(!c.dir.0.join("nas").exists());
    backup(&c, "create /vms --to nas/r --new-repository").ok();

    shell(&c, "for d in r r/*/; do mkdir $d/@eaDir; echo x >$d/Thumbs.db; done; echo rot >r/repository").ok();
    assert_restores(&c);
    assert_eq!(night(&c), [0, 0]);
    shell(&c, "echo the next key >new && p backup change-key r --key-file key --new-key-file new").ok();
    backup(&c, "list r").refused(&["wrong key"]);
    shell(&c, "mv new key").ok();
    for words in ["list r", "prune r --keep-last 1", "verify r"] {
        assert!(!backup(&c, words).ok().contains("warning"));
    }
}

#[test]
fn a_bad_disk_is_left_out_and_a_salvaged_base_is_not_trusted() {
    let c = Cluster::new("backups-salvage");
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--capacity", "512M", "--journal-size", "4M"]);
    shell(&c, "echo a passphrase >key && p set-attr / replicas=2:1 && mkdir mnt/vms && touch mnt/vms/hurt")
        .ok();
    c.admin(&["set-attr", "/vms/hurt", "replicas=1"]);
    let before = noise(MIB);
    write_at(&c.mnt("vms/hurt"), 0, &before);
    write_at(&c.mnt("vms/healthy"), 0, &noise(MIB));
    night(&c);
    // Their snapshots will be accepted, and lose their pack.
    backup(&c, "create /vms --to accepted --new-repository").ok();
    shell(&c, "p backup create /vms --to emptied --new-repository --key-file key && rm emptied/packs/*").ok();
    c.kill(&format!("cs{}", c.json(&["explain", "/vms/hurt"])["chunks"][0]["replicas"][0]["cs"]));
    write_at(&c.mnt("vms/healthy"), 0, b"first");
    backup(&c, "create /vms --to emptied --timeout 3")
        .refused(&["/vms/hurt was left out", "left out 1 file"]);
    let salvaged = c.admin(&["salvage", "/vms", "--yes"]);
    assert!(salvaged.contains("are lost"), "{salvaged}");

    let whole = names(&backup(&c, "list r --json")).remove(0);
    for _night in 0..2 {
        backup(&c, "create /vms --to r").refused(&["/vms/hurt was left out", &whole, "pstorage accept"]);
    }
    await_health(&c, "DATA_BACKUP_INCOMPLETE", true);
    assert!(backup(&c, "prune r --keep-last 1").ok().contains(&format!("Kept {whole}")));
    backup(&c, "restore r --to-file out").refused(&["out/hurt was left out"]);
    assert!(read(&c.dir.0.join("out/hurt")) == before);
    shell(&c, "p backup restore r --only healthy --to-file one --key-file key && cmp one mnt/vms/healthy")
        .ok();

    c.admin(&["accept", "/vms"]);
    let is_as_salvaged = |repository: &str| {
        backup(&c, &format!("create /vms --to {repository}")).ok();
        backup(&c, &format!("restore {repository} --only hurt --to-file one --force")).ok();
        shards::is_zero(&read(&c.dir.0.join("one")))
    };
    assert!(is_as_salvaged("r"));
    c.admin(&["accept", "/vms", "--snapshots"]);
    assert!(is_as_salvaged("accepted") && is_as_salvaged("emptied"));
    await_health(&c, "DATA_BACKUP_INCOMPLETE", false);
}

#[test]
fn a_backup_from_the_future_expires_no_other_and_is_not_the_newest() {
    let Ok(debian) = pstorage_tests::debian::Debian::with(&["libfaketime"]).inspect_err(|why| skipped(why))
    else {
        return;
    };
    let library =
        debian.path(&format!("usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH));
    let c = with_disks("backups-future", &["a"]);
    night(&c);
    c.kill("mds1");
    let start_mds = |offset: &str| {
        let mut mds = Command::new(programs().join("pstorage-mdsd"));
        mds.args(["-r", &c.dir.path("mds1"), "--etc", &c.dir.path("etc")]).stderr(Stdio::null());
        mds.env("LD_PRELOAD", &library).envs([("FAKETIME", offset), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        let running = Running(mds.spawn().unwrap());
        wait_until("a master", TIMEOUT, || c.try_admin(&["stat"]).code == 0);
        running
    };
    let ahead = start_mds("+365d");
    backup(&c, "create /vms --to r --max-age 26h").ok();
    backup(&c, "prune r --keep-within 30d").ok();
    drop(ahead);
    let _right = start_mds("+0");
    await_health(&c, "DATA_BACKUP_OVERDUE", true);
    write_at(&c.mnt("vms/a"), 0, b"last");
    assert_eq!(night(&c), [1, 1]);
    backup(&c, "prune r --keep-last 1 --keep-within 30d").ok();
    assert_eq!(names(&backup(&c, "list r --json")).len(), 3);
    assert_restores(&c);
}

#[test]
fn one_machine_of_a_tenant_comes_back_with_its_key_its_limits_and_its_clones() {
    let c = with_disks("backups-tenant", &[]);
    encrypt(&c);
    shell(&c, "mv mnt/t mnt/vms/t && mkdir mnt/vms/t/web && p set-attr /vms/t iops-limit=90000").ok();
    write_synced(&c.mnt("vms/t/web/a"), &noise(4 * MIB + 777));
    shell(&c, "for to in b c d; do p clone /vms/t/web/a /vms/t/web/$to; done").ok();
    write_at(&c.mnt("vms/t/web/b"), MIB, b"changed");
    shell(&c, "cd mnt/vms/t/web && truncate -s 3000001 c && truncate -s 4M d && truncate -s 4195000 d").ok();
    night(&c);
    shell(&c, "cp -r mnt/vms/t/web was && rm -r mnt/vms/t/web && p key rotate t").ok();
    backup(&c, "restore r --only t/web").ok();
    backup(&c, "restore r --only t/web --to /elsewhere").ok();
    wait_until("the mount sees it", TIMEOUT, || c.mnt("vms/t/web").exists());
    shell(&c, "diff -r was mnt/vms/t/web && diff -r was mnt/elsewhere && echo new >mnt/elsewhere/new").ok();
    let new = c.json(&["get-attr", "/elsewhere/new"]);
    assert!(new["encryption-key"] == "t" && new["iops-limit"] == 90_000, "{new}");
    assert!(c.admin(&["get-attr", "/vms/t/web"]).contains("iops-limit=90000 (inherited)"));
    // A first backup reads the extents that files share only once.
    let again = json_of(&backup(&c, "create /elsewhere --to r --json"));
    assert!(again["read_bytes"].as_u64().unwrap() < 5 * MIB, "{again}");
}

#[test]
fn a_repository_and_keys_of_release_0_7_keep_working() {
    let c = with_disks("backups-0-7", &["a"]);
    shell(&c, &format!("tar xzf {}/fixtures/0.7/repository.tar.gz", env!("CARGO_MANIFEST_DIR"))).ok();
    shell(&c, "mkdir -p etc/clusters/local/keys && mv t.key etc/clusters/local/keys").ok();
    backup(&c, "verify r").ok();
    backup(&c, "restore r --to /old").ok();
    backup(&c, "restore r --to-file old").ok();
    shell(&c, "for d in old mnt/old; do (cd $d && sha256sum -c) <sums || exit 1; done").ok();
    night(&c);
    assert_eq!(json_of(&backup(&c, "prune r --keep-last 2 --json"))["deleted"].as_array().unwrap().len(), 1);
    backup(&c, "verify r").ok();
    assert_restores(&c);
}

#[test]
fn a_backup_reads_everything_again_after_a_recovery() {
    let c = with_disks("backups-recovery", &["a"]);
    night(&c);
    assert_eq!(night(&c), [0, 0]);
    c.kill("mds1");
    shell(&c, "p recover-mds -r mds1 --force --no-archive").ok();
    let _mds = Running::start("pstorage-mdsd", &["-r", &c.dir.path("mds1"), "--etc", &c.dir.path("etc")]);
    c.admin(&["recovery", "--finish"]);
    c.admin(&["accept", "/", "--snapshots"]);
    assert_eq!(night(&c), [16, 0]);
}

#[test]
fn a_vanished_backup_is_noticed_and_a_restored_tree_keeps_its_repository() {
    let c = with_disks("backups-vanished", &["a"]);
    night(&c);
    shell(
        &c,
        "mkdir mnt/vms/.restore-0123456789abcdef && cp mnt/vms/a mnt/vms/.restore-0123456789abcdef/tree",
    )
    .ok();
    let made = json_of(&backup(&c, "create /vms --to r --json"));
    assert_eq!(made["files"], 1);
    fs::remove_file(c.dir.path(&format!("r/manifests/{}", made["name"].as_str().unwrap()))).unwrap();
    assert!(backup(&c, "verify r").text.contains("is gone from the repository"));
    await_health(&c, "DATA_BACKUP_DAMAGED", true);

    fs::rename(c.mnt("vms"), c.mnt("old")).unwrap();
    backup(&c, "restore r").ok();
    backup(&c, "create /vms --to unmounted/r").refused(&["--new-repository"]);
}
