//! `volume import` and `volume export` with real files, devices and QEMU's tools, and disks that end within a block.

use crate::common::{Cluster, Ended, Running, pattern, processes_naming, programs, skipped, wait_until};
use crate::transfer::{shell, small, write_at};
use crate::vhost;
use pstorage_tests::debian::{Debian, wait_for_process};
use rustix::fs::SeekFrom;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use wire::mds_api::LeaseMode;

const TIMEOUT: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;
/// A multiple of 512, but not of 4096.
const ODD: u64 = 1_000_000_000;

/// A cluster whose commands find QEMU's tools.
struct Bench {
    c: Cluster,
}

impl Bench {
    /// `None` if the test is skipped.
    fn with(name: &str, packages: &[&str], tools: &[&str]) -> Option<Bench> {
        let qemu =
            Debian::with(packages).map_err(|why| skipped(&format!("QEMU can't be fetched: {why}"))).ok()?;
        let b = Bench { c: small(name) };
        fs::create_dir(b.path("bin")).unwrap();
        for tool in tools {
            let script = b.path("bin").join(tool);
            fs::write(&script, format!("#!/bin/sh\nexec {} \"$@\"\n", qemu.command(tool))).unwrap();
            fs::set_permissions(script, PermissionsExt::from_mode(0o755)).unwrap();
        }
        Some(b)
    }

    fn new(name: &str) -> Option<Bench> {
        Bench::with(name, &["qemu-utils"], &["qemu-img", "qemu-io", "qemu-nbd"])
    }

    fn path(&self, name: &str) -> PathBuf {
        self.c.dir.0.join(name)
    }

    fn sh(&self, line: &str) -> Ended {
        shell(&self.c, &format!("set -e; PATH=$PWD/bin:$PATH; {line}"))
    }

    fn volume(&self, words: &str) -> Ended {
        self.sh(&format!("p volume {words}"))
    }

    fn json(&self, words: &str) -> Value {
        serde_json::from_str(self.sh(&format!("p --json volume {words} 2>warnings || cat warnings")).ok())
            .expect(words)
    }

    fn start(&self, line: &str) -> Running {
        let pstorage = format!("'{}' -c local --etc etc ", programs().join("pstorage").display());
        let line = line.strip_prefix("p ").map_or(line.into(), |words| pstorage + words);
        let mut command = Command::new("sh");
        command.args(["-c", &format!("PATH=$PWD/bin:$PATH; exec {line}")]).current_dir(&self.c.dir.0);
        Running(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    /// Starts a server that listens at `socket`.
    fn serve(&self, line: &str, socket: &str) -> Running {
        let server = self.start(line);
        wait_for_process(server.0.id(), "the socket", TIMEOUT, || self.path(socket).exists());
        server
    }

    /// Starts a slow copy, and returns when its checkpoint has passed `done`.
    fn begin(&self, words: &str, done: &mut u64, checkpoint: impl Fn() -> Option<Vec<u8>>) -> Running {
        let running = self.start(&format!("p volume {words} --limit 512K"));
        let before = *done;
        wait_for_process(running.0.id(), "a checkpoint", TIMEOUT, || {
            let found = checkpoint().and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
            *done = found.map_or(0, |found| found["done_bytes"].as_u64().unwrap());
            *done > before
        });
        running
    }

    fn begin_import(&self, source: &str, name: &str, done: &mut u64) -> Running {
        let client = self.client();
        self.begin(&format!("import {source} /{name}"), done, || {
            let file = client.stat(&format!("/.import-{name}/checkpoint")).ok()?.file;
            match client
                .mds_message(wire::mds_api::MdsRequest::GetXattr { file, name: "user.checkpoint".into() })
            {
                Ok(wire::mds_api::MdsReply::Xattr { value }) => Some(value),
                _ => None,
            }
        })
    }

    fn client(&self) -> client::Cluster {
        client::Cluster::connect(client::setup::load(&self.path("etc"), "local").unwrap()).unwrap()
    }

    fn names(&self) -> Vec<String> {
        self.client().list("/").unwrap().into_iter().map(|entry| entry.name).collect()
    }

    /// The volume has the file's size and bytes, and takes no space for its zeros.
    fn assert_holds(&self, volume: &str, file: &str) {
        let wanted = contents(&self.path(file));
        assert!(contents(&self.c.mnt(volume)) == wanted, "{volume} is not equal to {file}");
        let used = self.client().open(volume, LeaseMode::Read).unwrap().usage().unwrap().data_bytes;
        assert_eq!(used, wanted.1.len() as u64 * 4096, "{volume} is not as thin as {file}");
    }

    /// A sparse file with so many MiB of data spread over it, and one sector at its very end. Each has zeros that take space.
    fn make_disk(&self, name: &str, size: u64, mebibytes: u64) {
        for nth in 0..mebibytes {
            let mut data = pattern(nth, 256);
            data[8192..16384].fill(0);
            write_at(&self.path(name), size / mebibytes / MIB * MIB * nth, &data);
        }
        write_at(&self.path(name), size - 512, &[7; 512]);
    }
}

/// The size of a file, and its blocks that are not zeros.
fn contents(path: &Path) -> (u64, BTreeMap<u64, Vec<u8>>) {
    let file = File::open(path).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
    let size = file.metadata().unwrap().len();
    let mut blocks = BTreeMap::new();
    let mut at = 0;
    while let Ok(start) = rustix::fs::seek(&file, SeekFrom::Data(at)) {
        at = rustix::fs::seek(&file, SeekFrom::Hole(start)).unwrap();
        let mut data = vec![0; (at - start) as usize];
        file.read_exact_at(&mut data, start).unwrap();
        let found = (start / 4096..).zip(data.chunks(4096)).filter(|(_, block)| !shards::is_zero(block));
        blocks.extend(found.map(|(number, block)| (number, block.to_vec())));
    }
    (size, blocks)
}

#[test]
fn an_import_of_16_terabytes_that_is_killed_three_times_ends_identical_and_as_thin() {
    let Some(b) = Bench::new("import-kills") else { return };
    b.make_disk("disk.raw", 16_000 * ODD + 512, 24);
    b.sh("qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2").ok();
    let source = "disk.qcow2 --format qcow2";
    let mut done = 0;
    for kill in 0..3 {
        let running = b.begin_import(source, "vm.raw", &mut done);
        if kill == 0 {
            b.volume(&format!("import {source} /vm.raw")).refused(&["another import"]);
        }
        drop(running);
        assert_eq!(b.names(), [".import-vm.raw"]);
        wait_until("qemu-nbd has ended too", TIMEOUT, || {
            processes_naming(&b.c.dir.path("disk.qcow2")).is_empty()
        });
    }
    assert_eq!(b.json("list")["volumes"], Value::Array(Vec::new()));
    let report = b.json(&format!("import {source} /vm.raw"));
    assert!(report["resumed_at_bytes"].as_u64() >= Some(done) && report["changed_bytes"] == 0, "{report}");
    assert!(report["written_bytes"].as_u64() < Some(23 * MIB), "{report}");
    assert_eq!(b.names(), ["vm.raw"]);
    b.assert_holds("vm.raw", "disk.raw");
    b.volume(&format!("import {source} /vm.raw")).refused(&["/vm.raw exists"]);

    let mut done = 0;
    for _ in 0..3 {
        let checkpoint = || fs::read(b.path("out.qcow2.partial/out.qcow2.checkpoint")).ok();
        drop(b.begin("export /vm.raw out.qcow2 -f qcow2", &mut done, checkpoint));
        assert!(!b.path("out.qcow2").exists());
        wait_until("qemu-nbd has ended too", TIMEOUT, || {
            processes_naming(&b.c.dir.path("out.qcow2")).is_empty()
        });
    }
    assert!(b.json("export /vm.raw out.qcow2 -f qcow2")["resumed_at_bytes"].as_u64() >= Some(done));
    b.sh("qemu-img compare -f qcow2 -F qcow2 disk.qcow2 out.qcow2; test ! -e out.qcow2.partial").ok();
}

#[test]
fn a_source_that_has_changed_is_noticed() {
    let Some(b) = Bench::new("import-changes") else { return };
    b.make_disk("disk.raw", ODD, 24);
    let disk = b.path("disk.raw");

    // A server has no times that would tell, and this import is even told not to compare.
    let _server = b.serve("qemu-nbd -t -r -f raw -k $PWD/sock disk.raw", "sock");
    let uri = "'nbd+unix:///?socket=sock'";
    drop(b.begin_import(uri, "vm.raw", &mut 0));
    write_at(&disk, 1, b"new");
    write_at(&disk, 4096, &[0; 4096]);
    write_at(&disk, 8192, b"was zeros");
    let report = b.json(&format!("import {uri} /vm.raw --no-compare"));
    assert_eq!(report["changed_bytes"], 3 * 4096);
    b.assert_holds("vm.raw", "disk.raw");
    b.volume("import disk.raw /vm.raw --compare-only").ok();
    write_at(&disk, 900 * MIB + 1, b"x");
    b.volume("import disk.raw /vm.raw --compare-only").refused(&["differ", &(900 * MIB).to_string()]);

    // A change during the import. It is stopped meanwhile, so that it can't end first.
    b.make_disk("small.raw", 8 * MIB, 3);
    let mut running = b.begin_import("small.raw", "small.raw", &mut 0);
    running.signal("-STOP");
    write_at(&b.path("small.raw"), 0, b"changed");
    running.signal("-CONT");
    assert_eq!(running.0.wait().unwrap().code(), Some(1));
    assert_eq!(b.names(), [".import-small.raw", "vm.raw"]);

    // Another size.
    write_at(&b.path("small.raw"), 9 * MIB - 1, b"x");
    assert!(b.volume("import small.raw /small.raw").ok().contains("begins anew"));
    b.assert_holds("small.raw", "small.raw");

    drop(b.begin_import("disk.raw", "other.raw", &mut 0));
    for was_there in [true, false] {
        assert_eq!(b.json("import disk.raw /other.raw --discard")["discarded"], was_there);
    }
    drop(b.begin("export /vm.raw out", &mut 0, || fs::read(b.path("out.partial/out.checkpoint")).ok()));
    for was_there in [true, false] {
        assert_eq!(b.json("export /vm.raw out --discard")["discarded"], was_there);
        assert!(!b.path("out.partial").exists());
    }
    b.volume(&format!("export /vm.raw {uri} --discard")).refused(&["written in place"]);
    assert_eq!(b.names(), ["small.raw", "vm.raw"]);
}

#[test]
fn no_format_is_guessed_and_no_named_file_is_read_unless_allowed() {
    let Some(b) = Bench::new("import-formats") else { return };
    b.make_disk("disk.raw", 8 * MIB + 512, 2);
    b.sh("mkdir in; cd in; cp ../disk.raw base.raw
        convert() { qemu-img convert -f raw base.raw \"$@\"; }
        convert -c -O qcow2 packed.qcow2
        convert -O qcow2 -o data_file=data.raw data.qcow2
        convert -O vmdk sparse.vmdk
        convert -O vmdk -o subformat=streamOptimized stream.vmdk
        convert -O vmdk -o subformat=monolithicFlat flat.vmdk
        convert -O vmdk -o subformat=twoGbMaxExtentSparse split.vmdk
        qemu-img create -q -f qcow2 -b base.raw -F raw middle.qcow2
        qemu-img create -q -f qcow2 -b middle.qcow2 -F qcow2 top.qcow2
        qemu-img create -q -f vmdk -b flat.vmdk -F vmdk child.vmdk
        qemu-img create -q -f qcow2 -b ../disk.raw -F raw outside.qcow2
        ln -s ../disk.raw link.raw; qemu-img create -q -f qcow2 -b link.raw -F raw link.qcow2
        qemu-img create -q -f qcow2 -u -b loop.qcow2 -F qcow2 pool.qcow2 8M; mv pool.qcow2 loop.qcow2
        sed s,flat-flat.vmdk,../disk.raw, flat.vmdk >outside.vmdk
        head -c 1M base.raw >short.raw; sed s,flat-flat.vmdk,short.raw, flat.vmdk >short.vmdk
        convert -O qcow2 -o data_file=half.raw half.qcow2; truncate -s 4M half.raw
        sed 's/^# Extent.*//' flat.vmdk >twice.vmdk; qemu-img create -q -f qcow2 -b twice.vmdk -F vmdk twice.qcow2
        convert -O qcow2 cut.qcow2; truncate -s 1M cut.qcow2")
        .ok();
    let import = |image: &str, more: &str| {
        b.volume(&format!("import in/{image} /{image}.raw -f {} {more}", image.split_once('.').unwrap().1))
    };
    b.volume("import in/top.qcow2 /a").refused(&["looks like a qcow2", "--format raw"]);
    b.volume("import in/flat.vmdk /a").refused(&["looks like a VMDK"]);
    b.volume("import disk.raw /a -f qcow2").refused(&["not a qcow2"]);
    b.volume("import in /a").refused(&["neither a regular file"]);
    b.volume("import disk.raw /no/a").refused(&["/no", "--parents"]);
    for image in ["outside.qcow2", "link.qcow2", "outside.vmdk"] {
        import(image, "--follow in").refused(&["disk.raw", "no regular file below"]);
    }
    import("loop.qcow2", "--follow in").refused(&["loop"]);
    import("short.vmdk", "--follow in").refused(&["short.raw is cut off"]);
    import("half.qcow2", "--follow in").refused(&["half.raw is cut off"]);
    import("cut.qcow2", "").refused(&["cut off"]);
    for image in ["twice.vmdk", "twice.qcow2"] {
        import(image, "--follow in").refused(&["twice.vmdk", "QEMU finds"]);
    }
    let naming = ["top.qcow2", "data.qcow2", "flat.vmdk", "split.vmdk", "child.vmdk"];
    for image in naming {
        import(image, "").refused(&[image, "--follow DIR"]);
    }
    assert!(b.names().is_empty());

    for image in naming.into_iter().chain(["packed.qcow2", "sparse.vmdk", "stream.vmdk"]) {
        import(image, if naming.contains(&image) { "--follow in" } else { "" }).ok();
        b.assert_holds(&format!("{image}.raw"), "disk.raw");
    }
    // A guest can write any header into its raw disk. This one is also too small to count as a volume by its size.
    b.volume("import in/outside.qcow2 /a/b/guest -f raw --parents").ok();
    b.assert_holds("a/b/guest", "in/outside.qcow2");
    assert_eq!(b.json("list /a")["volumes"][0]["path"], "/a/b/guest");

    let _guest = b.serve("qemu-nbd -t -f raw -k $PWD/sock disk.raw", "sock");
    b.sh("qemu-img info 'nbd+unix:///?socket=sock'").ok();
    b.volume("import disk.raw /busy").refused(&["disk.raw is in use"]);
    let _guest = b.serve("qemu-nbd -t -f qcow2 -k $PWD/top-sock in/top.qcow2", "top-sock");
    b.sh("qemu-img info 'nbd+unix:///?socket=top-sock'").ok();
    let refusal = b.volume("import in/top.qcow2 /busy -f qcow2 --follow in");
    refusal.refused(&["lock"]);
    assert!(!refusal.text.contains("json:"), "{}", refusal.text);
}

#[test]
fn an_image_that_ends_within_its_last_cluster_is_refused_only_if_data_is_missing() {
    let Some(b) = Bench::new("import-cut") else { return };
    // QEMU's last cluster is whole, and with -c it compresses to half.
    let data: Vec<u8> = (0..MIB as usize / 4).flat_map(|nth| [0, 0, (nth >> 8) as u8, nth as u8]).collect();
    write_at(&b.path("disk.raw"), MIB, &data);
    for (nth, (format, options, file)) in [
        ("qcow2", "", "image"),
        ("qcow2", "-c", "image"),
        ("qcow2", "-o compat=0.10,cluster_size=4096", "image"),
        ("qcow2", "-o extended_l2=on", "image"),
        ("vmdk", "", "image"),
        ("vmdk", "-o subformat=twoGbMaxExtentSparse", "image-s001"),
    ]
    .into_iter()
    .enumerate()
    {
        b.sh(&format!("qemu-img convert -f raw -O {format} {options} disk.raw image")).ok();
        b.volume(&format!("import image /{nth} -f {format} --follow .")).ok();
        b.assert_holds(&nth.to_string(), "disk.raw");
        b.sh(&format!("truncate -s -600 {file}")).ok();
        b.volume(&format!("import image /cut -f {format} --follow .")).refused(&[file, "is cut off"]);
    }
    // These end with a table, with the last sector of the disk, and with a subcluster.
    b.sh("qemu-img create -q -f qcow2 empty 1G
        qemu-img create -q -f qcow2 -o preallocation=metadata allocated 1049088
        qemu-img create -q -f qcow2 -o extended_l2=on part 1G; qemu-io -f qcow2 -c 'write 0 4k' part
        for image in empty allocated part; do p volume import $image /$image -f qcow2; done")
        .ok();
}

#[test]
fn an_image_is_not_passed_off_as_a_raw_disk_nor_a_raw_disk_as_an_image() {
    let Some(b) = Bench::new("import-nested") else { return };
    b.make_disk("disk.raw", 8 * MIB, 1);
    b.sh("qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2").ok();
    let _server = b.serve("qemu-nbd -t -r -f raw -k $PWD/sock disk.qcow2", "sock");
    let uri = "'nbd+unix:///?socket=sock'";
    b.volume(&format!("import {uri} /vm.raw")).refused(&["looks like a qcow2", "--format raw"]);
    b.volume("import disk.qcow2 /vm.qcow2 -f qcow2").refused(&["not named like a raw disk"]);
    b.volume("import disk.raw /vm.vmdk").refused(&["not named like a raw disk"]);
    assert!(b.names().is_empty());

    b.volume("import disk.qcow2 /vm.qcow2 -f raw").ok();
    b.sh("p snapshot create /vm.qcow2 s").ok();
    for words in ["/vm.qcow2 out.qcow2 -f qcow2", "/vm.qcow2@s out.vmdk -f vmdk", "/vm.qcow2 out.raw"] {
        b.volume(&format!("export {words}")).refused(&["qcow2 image already", "--format raw"]);
    }
    b.sh("p volume export /vm.qcow2 out.qcow2 -f raw; cmp disk.qcow2 out.qcow2").ok();

    // Its guest may have written the header.
    b.volume(&format!("import {uri} /vm.raw -f raw")).ok();
    assert!(b.volume("export /vm.raw guest.qcow2 -f qcow2").ok().contains("exported as a raw disk"));
    b.sh("qemu-img compare -f raw -F qcow2 disk.qcow2 guest.qcow2").ok();
}

#[test]
fn an_export_outlasts_snapshots_but_not_a_writer_that_comes_while_it_is_stopped() {
    let Some(b) = Bench::new("import-writer") else { return };
    b.make_disk("disk.raw", 8 * MIB, 3);
    b.sh("p volume import disk.raw /d/vm.raw --parents; p snapshot create /d old").ok();
    let begin = |volume: &str, out: &str| {
        let checkpoint = || fs::read(b.path(&format!("{out}.partial/{out}.checkpoint"))).ok();
        b.begin(&format!("export {volume} {out} --no-compare"), &mut 0, checkpoint)
    };
    let exports =
        [("/d/vm.raw", "live"), ("/d@old/vm.raw", "old")].map(|(volume, out)| (begin(volume, out), out));
    b.sh("p snapshot create /d new; p snapshot delete /d old --yes").ok();
    for (mut running, out) in exports {
        assert!(running.0.wait().unwrap().success(), "{out}");
        assert!(contents(&b.path(out)) == contents(&b.path("disk.raw")), "{out}");
    }

    let mut running = begin("/d/vm.raw", "torn");
    running.signal("-STOP");
    let volume = b.c.mnt("d/vm.raw");
    wait_until("the export's lease has ended", TIMEOUT, || File::options().write(true).open(&volume).is_ok());
    for file in [&volume, &b.path("disk.raw")] {
        write_at(file, 0, b"first");
        write_at(file, 8 * MIB - 4, b"last");
    }
    running.signal("-CONT");
    assert_eq!(running.0.wait().unwrap().code(), Some(1));
    assert!(!b.path("torn").exists());
    b.volume("export /d/vm.raw torn").ok();
    assert!(contents(&b.path("torn")) == contents(&b.path("disk.raw")));
}

#[test]
fn a_refused_import_leaves_nothing_or_says_what_is_left() {
    let Some(b) = Bench::new("import-leftovers") else { return };
    b.make_disk("disk.raw", 8 * MIB, 3);
    b.sh("mkdir mnt/q; p set-attr /q quota=1M").ok();
    b.volume("import disk.raw /q/vm.raw").refused(&["quota"]);
    assert!(b.client().list("/q").unwrap().is_empty());

    drop(b.begin_import("disk.raw", "vm.raw", &mut 0));
    b.volume("create /vm.raw 1M").ok();
    b.volume("import disk.raw /vm.raw").refused(&["/vm.raw exists", "/.import-vm.raw", "--discard"]);

    // As a rollback to a snapshot from the time of an import brings it back.
    b.sh("mkdir mnt/.import-other").ok();
    b.volume("import disk.raw /other").refused(&["remove '.import-other'"]);
    b.sh("rmdir mnt/.import-other; p volume import disk.raw /other").ok();
}

/// A loop device that is removed with this.
struct Device(String);

impl Drop for Device {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["-d", &self.0]).status();
    }
}

#[test]
fn an_encrypted_volume_goes_out_to_each_kind_of_target() {
    let Some(b) = Bench::new("import-targets") else { return };
    let size = 8 * MIB + 512;
    b.make_disk("disk.raw", size, 2);
    b.sh("mkdir mnt/safe; p key create tenant; p set-attr /safe encryption-key=tenant").ok();
    b.volume("import disk.raw mnt/safe/vm.raw").ok();
    let wanted = contents(&b.path("disk.raw"));
    assert!(contents(&b.c.mnt("safe/vm.raw")) == wanted);
    assert_ne!(b.client().stat("/safe/vm.raw").unwrap().mode & wire::mds_api::mode_bits::ENCRYPTED, 0);

    b.sh("p snapshot create /safe/vm.raw s").ok();
    let guest = File::options().write(true).open(b.c.mnt("safe/vm.raw")).unwrap();
    guest.write_all_at(b"later", 0).and_then(|()| guest.sync_all()).unwrap();
    b.volume("export /safe/vm.raw out.raw").refused(&["in use", "@NAME"]);
    let export = |words: &str| b.volume(&format!("export /safe/vm.raw@s {words}"));
    export("out.raw").ok();
    assert!(contents(&b.path("out.raw")) == wanted);
    let out = b.path("out.raw").metadata().unwrap();
    assert!(out.blocks() * 512 < 3 * MIB && out.mode() & 0o777 == 0o600);
    export("out.raw").refused(&["exists", "--force"]);
    export("out.raw --force").ok();
    export("out.vmdk").refused(&["--format"]);
    export("out.vmdk -f vmdk").ok();
    b.sh("qemu-img compare -f raw -F vmdk disk.raw out.vmdk").ok();
    export("out.vmdk -f vmdk --compare-only").ok();

    // What a target has held must not show through the volume's holes.
    let fill = |name: &str, bytes: u64| fs::write(b.path(name), vec![9; bytes as usize]).unwrap();
    fill("served.raw", size);
    let _server = b.serve("qemu-nbd -t -f raw -k $PWD/sock served.raw", "sock");
    export("'nbd+unix:///?socket=sock'").refused(&["--force"]);
    export("'nbd+unix:///other?socket=sock' --force").refused(&["refuses the export"]);
    export("'nbd+unix:///?socket=sock' --compare-only").refused(&["differ"]);
    export("'nbd+unix:///?socket=sock' --force").ok();
    assert!(contents(&b.path("served.raw")) == wanted);
    assert_eq!(b.json("export /safe/vm.raw@s 'nbd+unix:///?socket=sock' --force")["written_bytes"], 0);

    fill("device.raw", size);
    let attached = b.sh("losetup -f --show device.raw");
    if attached.code != 0 {
        return skipped(&format!("no loop device: {}", attached.text));
    }
    let device = Device(attached.text.trim().into());
    export(&device.0).refused(&["--force"]);
    export(&format!("{} --force", device.0)).ok();
    assert!(contents(&b.path("device.raw")) == wanted);
    b.volume(&format!("import {} /back.raw", device.0)).ok();
    b.assert_holds("back.raw", "disk.raw");
    b.volume("create /large.raw 9M").ok();
    b.volume(&format!("export /large.raw {} --force", device.0)).refused(&[&size.to_string()]);
}

#[test]
fn a_disk_that_ends_within_a_block_keeps_its_size_and_last_sector_in_each_front_end() {
    let tools = ["qemu-img", "qemu-io", "qemu-system-x86_64"];
    let Some(b) = Bench::with("import-odd", &["qemu-system-x86", "qemu-utils"], &tools) else { return };
    let start_guest = |image: &str| {
        b.sh(&format!(
            "echo quit | qemu-system-x86_64 -S -nodefaults -display none -monitor stdio -bios bios \
             -drive 'file={image},format=raw,cache=none,discard=unmap,if=none,id=d' -device virtio-blk-pci,drive=d"
        ))
        .ok();
    };
    fs::write(b.path("bios"), [0; 65536]).unwrap();
    for size in [MIB + 512, ODD, 256 * MIB + 3584] {
        let last = size - 512;
        let use_end = |image: &str, old: u8, new: u8| {
            b.sh(&format!(
                "qemu-io -f raw -t none -d unmap '{image}' -c 'read -P {old} {last} 512' -c 'write -z -u {last} 512' \
                 -c 'read -P 0 {last} 512' -c 'write -P {new} {last} 512'"
            ))
            .ok();
        };
        b.make_disk("disk.raw", size, 1);
        b.sh("qemu-img convert -W -t none -f raw -O raw disk.raw mnt/disk").ok();
        assert!(contents(&b.c.mnt("disk")) == contents(&b.path("disk.raw")), "{size}");
        start_guest("mnt/disk");
        use_end("mnt/disk", 7, 8);
        let mut direct = File::options();
        let direct =
            direct.read(true).write(true).custom_flags(libc::O_DIRECT).open(b.c.mnt("disk")).unwrap();
        let mut bytes = [0; 4];
        direct.write_all_at(b"odd", 5).and_then(|()| direct.read_exact_at(&mut bytes[1..], 5)).unwrap();
        assert_eq!(&bytes[1..], b"odd", "unaligned direct I/O works");
        drop(direct);

        let mut nbd = b.serve("p nbd /disk --socket sock", "sock");
        start_guest("nbd+unix:///?socket=sock");
        use_end("nbd+unix:///?socket=sock", 8, 9);
        nbd.signal("-TERM");
        nbd.0.wait().unwrap();

        let server = vhost::Server::start(&b.c, "vhost", &[]);
        let mut driver = server.connect();
        let queue = &mut driver.queues[0];
        assert_eq!(vhost::read(queue, last, 512), [9; 512]);
        assert_eq!(vhost::write(queue, last, &[10; 512]), ::vhost::blk::S_OK);
        assert_eq!(vhost::write(queue, size, &[10; 512]), ::vhost::blk::S_IOERR);
        drop(driver);
        server.terminate();

        use_end("mnt/disk", 10, 11);
        assert_eq!(b.c.mnt("disk").metadata().unwrap().len(), size);
        b.sh("rm disk.raw mnt/disk").ok();
    }
}
