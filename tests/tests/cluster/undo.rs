//! Each way to destroy a volume is refused while a guest writes to it, and can be undone otherwise. The tests of the CSI
//! driver and of the Proxmox VE plugin do the same through the drivers themselves.

use crate::common::*;
use crate::http_api::Api;
use crate::iscsi::{Gateway, Initiator};
use crate::transfer::{shell, write_at};
use crate::volumed::{self, Daemon, Nbd};
use crate::{keys, nbd, vhost};
use pstorage_tests::debian::Debian;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const INITIATOR: &str = "iqn.2026-11.test:i";

/// The lines are for `sh`: `$V` is the volume, `$D` its directory, and `$T` the target of a LUN. Those in capitals go to the API.
struct Way {
    /// Runs before the volume gets the data that is at stake.
    prepare: &'static str,
    destroy: &'static str,
    undo: &'static str,
}

const RESTORE: &str = "p trash restore $V";
const REPLACE: &str = "p trash restore $V --replace";
const SNAPSHOT: &str = "p snapshot create $V s";
const RESTORE_SNAPSHOT: &str = "p trash restore $V@s && p snapshot rollback -y $V s";
const TRUNCATION: &str = ": >mnt$V";
/// It ends within a block of the data, whose rest is zeroed and then written to.
const SHRINK: &str = "truncate -s 5000 mnt$V && echo more >>mnt$V";

const fn way(prepare: &'static str, destroy: &'static str, undo: &'static str) -> Way {
    Way { prepare, destroy, undo }
}

/// Those that take the other files of the directory come last.
const WAYS: &[Way] = &[
    // Proxmox VE removes its images this way.
    way("", "rm mnt$V", RESTORE),
    way("echo new >mnt$D/new", "mv mnt$D/new mnt$V", REPLACE),
    way("", TRUNCATION, REPLACE),
    way("", SHRINK, REPLACE),
    way("", "truncate -s 1M mnt$V", REPLACE),
    // `/t` has another key.
    way("", "mv mnt$V mnt/t/$(basename $D)", RESTORE),
    way("", "mv mnt$D mnt/t/", "p trash restore $D"),
    // The command of the Cinder driver.
    way("", "p volume delete -p -y $V", RESTORE),
    way(SNAPSHOT, "p volume delete -y $V --with-snapshots", RESTORE),
    way("", "DELETE /volume?path=$V", RESTORE),
    // Cinder and Proxmox VE roll back this way.
    way(SNAPSHOT, "p snapshot rollback -y $V s", REPLACE),
    way(SNAPSHOT, r#"POST /rollbacks {"path": "$V", "name": "s"}"#, REPLACE),
    way("p snapshot create $D s", "p snapshot rollback -y $D s", REPLACE),
    way(
        "mv mnt$V mnt$D.away && p snapshot create $D s && mv mnt$D.away mnt$V",
        "p snapshot rollback -y $D s",
        RESTORE,
    ),
    way("", "p snapshot receive --force $V <stream", REPLACE),
    way("", "rm -r mnt$D", "p trash restore $D"),
];

/// The data at stake is in the snapshot `s` alone.
const WAYS_OF_SNAPSHOTS: &[Way] = &[
    // The command of the Cinder driver and of the Proxmox VE plugin.
    way(SNAPSHOT, "p snapshot delete -y $V s", RESTORE_SNAPSHOT),
    way(SNAPSHOT, "p snapshot delete -y -R $D --match '*'", "p trash restore $V@s --replace"),
    way(
        SNAPSHOT,
        "DELETE /snapshot?path=$V&name=s",
        "p trash restore $V@s --to $D/old && mv mnt$D/old mnt$V",
    ),
    way("p snapshot create $D s", "p snapshot delete -y $D s", RESTORE_SNAPSHOT),
    way(
        SNAPSHOT,
        "p volume delete -y $V --with-snapshots && rmdir mnt$D",
        "p trash restore $D && p trash restore $V@s && p snapshot rollback -y $V s",
    ),
];

const WAYS_OF_LUNS: &[Way] = &[
    way("i snapshot-create -t $T -n s", "i snapshot-switch -y -t $T -n s", REPLACE),
    way("", "i delete -y -t $T", "p trash restore $D"),
    way("", "rm mnt$V", RESTORE),
];

struct Site {
    c: Cluster,
    api: Api,
    token: String,
}

impl Site {
    fn new(name: &str) -> Site {
        let c = volumed::cluster(name, "1");
        keys::encrypt(&c);
        shell(&c, "echo other >mnt/other && p snapshot create /other o && p snapshot send /other o >stream")
            .ok();
        let token = c.admin(&["make-token", "--api", "--role", "admin"]).trim().into();
        Site { api: Api::start(&c, &[]), token, c }
    }

    /// Returns what it has said if it fails.
    fn run(&self, volume: &str, line: &str) -> Result<(), String> {
        let (directory, _) = volume.rsplit_once('/').expect("an absolute path");
        if line.starts_with(char::is_uppercase) {
            let (status, body) = self.api.call(&self.token, &line.replace("$V", volume));
            return if status == 200 { Ok(()) } else { Err(body.to_string()) };
        }
        let iscsi = programs().join("pstorage-iscsi");
        let i = format!("i() {{ '{}' -c local --etc etc --socket gateway \"$@\"; }}", iscsi.display());
        let ended =
            shell(&self.c, &format!("{i}; V={volume} D={directory} T=$(basename {directory}); {line}"));
        if ended.code == 0 { Ok(()) } else { Err(ended.text) }
    }

    fn must(&self, volume: &str, line: &str) {
        self.run(volume, line).unwrap_or_else(|said| panic!("{volume}: {line}: {said}"));
    }

    fn begins_with(&self, volume: &str, data: &[u8]) -> bool {
        fs::read(self.c.mnt(&volume[1..])).is_ok_and(|found| found.starts_with(data))
    }

    fn destroy_and_undo(&self, volume: &str, way: &Way) {
        let (path, data) = (self.c.mnt(&volume[1..]), pattern(2, 400));
        write_at(&path, 0, &pattern(1, 400));
        self.must(volume, way.prepare);
        write_at(&path, 0, &data);
        self.must(volume, way.destroy);
        wait_until(&format!("{} has an effect", way.destroy), TIMEOUT, || !self.begins_with(volume, &data));
        self.must(volume, way.undo);
        wait_until(&format!("{} is undone", way.destroy), TIMEOUT, || self.begins_with(volume, &data));
    }

    fn delete_snapshot_and_undo(&self, volume: &str, way: &Way) {
        let (path, data) = (self.c.mnt(&volume[1..]), pattern(2, 400));
        write_at(&path, 0, &data);
        self.must(volume, way.prepare);
        write_at(&path, 0, &pattern(1, 400));
        self.must(volume, way.destroy);
        assert!(self.trash().contains(&format!("{volume}@s")), "{}", way.destroy);
        self.must(volume, way.undo);
        wait_until(&format!("{} is undone", way.destroy), TIMEOUT, || self.begins_with(volume, &data));
    }

    /// `write` is the guest's, and writes this byte to all of the first block.
    fn refuses_all(&self, volume: &str, is_unlocked_on_mount: bool, mut write: impl FnMut(u8)) {
        let mut last = 1;
        write(last);
        // As POSIX says, programs of one host share a file, unless QEMU has locked it. The trash keeps what one truncates.
        let truncates = |way: &Way| way.destroy == TRUNCATION || way.destroy.starts_with("truncate");
        for way in WAYS.iter().filter(|way| !(is_unlocked_on_mount && truncates(way))) {
            self.must(volume, way.prepare);
            let said = self.run(volume, way.destroy).expect_err(&format!("{volume}: {}", way.destroy));
            let is_for_guest =
                ["busy", "in use", "in_use", "is open", "is locked"].iter().any(|why| said.contains(why));
            assert!(is_for_guest, "{volume}: {}: {said}", way.destroy);
            last += 1;
            write(last);
            // A snapshot would refuse the next removal.
            for (owner, name) in [("$V", "s"), ("$D", "s"), ("$V", "o")] {
                _ = self.run(volume, &format!("p snapshot delete -y {owner} {name}"));
            }
        }
        assert!(self.begins_with(volume, &[last; 4096]), "{volume}");
        assert_eq!(fs::read_dir(self.c.mnt("t")).unwrap().count(), 0, "{volume}: mv has left a copy");
    }

    /// A file that is no volume until something serves it.
    fn plain_image(&self, directory: &str) -> String {
        let volume = format!("/{directory}/disk");
        self.must(&volume, "mkdir mnt$D && truncate -s 2M mnt$V");
        volume
    }

    fn lun(&self, gateway: &Gateway, name: &str, port: u16) -> (String, String) {
        let iqn = gateway.admin(&["create", "-n", name, "-s", "2M", "-a", &format!("127.0.0.1:{port}")]);
        (iqn.trim().into(), format!("/iscsi/{}/lun0", iqn.trim()))
    }

    fn trash(&self) -> Vec<String> {
        let listed = self.c.json(&["trash", "list"]);
        listed["entries"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["path"].as_str().unwrap().into())
            .collect()
    }
}

#[test]
fn each_way_to_destroy_a_volume_is_undone() {
    let site = Site::new("undo");
    for (number, way) in WAYS.iter().enumerate() {
        let volume = format!("/vm{number}/disk");
        site.must(&volume, "mkdir mnt$D && p volume create $V 2M");
        site.destroy_and_undo(&volume, way);
    }
    for (number, way) in WAYS_OF_SNAPSHOTS.iter().enumerate() {
        let volume = format!("/snapshots{number}/disk");
        site.must(&volume, "mkdir mnt$D && p volume create $V 2M");
        site.delete_snapshot_and_undo(&volume, way);
    }
    let gateway = Gateway::start(&site.c, "gateway");
    let of_lun = way("i snapshot-create -t $T -n s", "i snapshot-delete -y -t $T -n s", RESTORE_SNAPSHOT);
    site.delete_snapshot_and_undo(&site.lun(&gateway, "snapshots", free_ports()).1, &of_lun);
    for (number, way) in WAYS_OF_LUNS.iter().enumerate() {
        site.destroy_and_undo(&site.lun(&gateway, &format!("vm{number}"), free_ports()).1, way);
    }
    let origins = [
        "p volume create $D/template 2M && p clone $D/template $V",
        "truncate -s 2M mnt$D/template && p clone $D/template $V",
        "truncate -s 2M mnt$V && p volume info $V | grep -q '^Protected: *no' && p volume resize $V 2M",
        "head -c 2M /dev/urandom >image && p volume import image $V",
        "p volume create $D/a 2M && p snapshot create $D/a s && p snapshot send $D/a s | p snapshot receive $V && \
         p snapshot delete -y $V s",
    ];
    for (number, origin) in origins.iter().enumerate() {
        let volume = format!("/copy{number}/disk");
        site.must(&volume, &format!("mkdir mnt$D && {origin}"));
        site.destroy_and_undo(&volume, &WAYS[0]);
    }
}

#[test]
fn each_way_to_destroy_a_volume_is_refused_under_each_front_end() {
    let site = &Site::new("undo-refused");
    let c = &site.c;
    let (daemon, gateway) = (Daemon::start(c, "daemon"), Gateway::start(c, "gateway"));
    let attach = |directory: &str, option| {
        let (volume, socket) = (site.plain_image(directory), c.dir.path(&format!("{directory}.sock")));
        daemon.ask(&["attach", &volume, option, &socket]).ok();
        (volume, socket)
    };
    std::thread::scope(|guests| {
        guests.spawn(|| {
            site.must("/mounted/disk", "p volume create $V 2M --parents");
            let file = File::options().write(true).open(c.mnt("mounted/disk")).unwrap();
            site.refuses_all("/mounted/disk", true, |byte| file.write_all_at(&[byte; 4096], 0).unwrap());
        });
        guests.spawn(|| {
            let (volume, socket) = (site.plain_image("served"), c.dir.path("served.sock"));
            let _server = nbd::serve(c, &socket, |nbd| nbd.arg(&volume));
            let mut guest = Nbd::connect(socket.as_ref()).unwrap();
            site.refuses_all(&volume, false, |byte| guest.write(0, &[byte; 4096]));
        });
        guests.spawn(|| {
            let volume = site.plain_image("alone");
            let server = vhost::Server::start_for(&volume, c, "alone.sock", &[]);
            let mut guest = server.connect();
            let write = |byte| assert_eq!(vhost::write(&mut guest.queues[0], 0, &[byte; 4096]), 0);
            site.refuses_all(&volume, false, write);
        });
        guests.spawn(|| {
            let (volume, socket) = attach("nbd", "--nbd");
            let mut guest = Nbd::connect(socket.as_ref()).unwrap();
            site.refuses_all(&volume, false, |byte| guest.write(0, &[byte; 4096]));
        });
        guests.spawn(|| {
            let (volume, socket) = attach("vhost", "--vhost-user");
            let mut guest = volumed::connect(socket.as_ref());
            let write = |byte| assert_eq!(vhost::write(&mut guest.queues[0], 0, &[byte; 4096]), 0);
            site.refuses_all(&volume, false, write);
        });
        guests.spawn(|| {
            let port = free_ports();
            let (iqn, volume) = site.lun(&gateway, "vm", port);
            site.must(&volume, &format!("i set -t $T --initiator {INITIATOR} && i start -t $T"));
            let mut guest = Initiator::login(port, INITIATOR, &iqn, None).expect("let in");
            site.refuses_all(&volume, false, |byte| _ = guest.write(0, &[byte; 4096]).unwrap().ok());
        });
    });
}

#[test]
fn an_image_is_a_volume_once_qemu_has_locked_it() {
    let qemu = match Debian::with(&["qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&why),
    };
    let site = Site::new("undo-qemu");
    let volume = site.plain_image("vm");
    let line = format!("exec {} -f raw -t none mnt{volume}", qemu.command("qemu-io"));
    let mut command = Command::new("sh");
    command.args(["-c", &line]).current_dir(&site.c.dir.0).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut guest = Running(command.spawn().unwrap());
    let (mut input, mut output) =
        (guest.0.stdin.take().unwrap(), BufReader::new(guest.0.stdout.take().unwrap()).lines());
    site.refuses_all(&volume, false, |byte| {
        writeln!(input, "write -P {byte} 0 4k").unwrap();
        assert!(output.any(|line| line.unwrap().contains("wrote 4096/4096")));
    });
    // Others may grow the image, and QEMU itself may shrink it.
    site.must(&volume, "truncate -s +2M mnt$V");
    writeln!(input, "truncate 3M\nlength").unwrap();
    // qemu-io takes a second line from its buffer only when its input is readable again.
    drop(input);
    assert!(output.any(|line| line.unwrap().contains("3 MiB")));
    assert!(guest.0.wait().unwrap().success());
    site.destroy_and_undo(&volume, &WAYS[0]);

    let volume = site.plain_image("overwritten");
    let create = format!("{} create -q -f qcow2 mnt$V 1G", qemu.command("qemu-img"));
    site.destroy_and_undo(&volume, &way("", create.leak(), REPLACE));

    let volume = site.plain_image("resized");
    let resize = format!("{} resize -q -f raw --shrink mnt$V 1M", qemu.command("qemu-img"));
    site.destroy_and_undo(&volume, &way("", resize.leak(), REPLACE));
}

#[test]
fn qemu_img_does_not_copy_a_disk_that_a_front_end_writes_to() {
    let qemu = match Debian::with(&["qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&why),
    };
    let site = Site::new("undo-copy");
    let (daemon, gateway) = (Daemon::start(&site.c, "daemon"), Gateway::start(&site.c, "gateway"));
    let convert = |source: &str| format!("{} convert -f raw {source} copy", qemu.command("qemu-img"));

    let (attached, socket) = (site.plain_image("attached"), site.c.dir.path("attached.sock"));
    daemon.ask(&["attach", &attached, "--nbd", &socket]).ok();
    let mut guest = Nbd::connect(socket.as_ref()).unwrap();
    guest.write(0, &[1; 4096]);
    let (served, socket) = (site.plain_image("served"), site.c.dir.path("served.sock"));
    let _server = nbd::serve(&site.c, &socket, |nbd| nbd.arg(&served));
    let (_, lun) = site.lun(&gateway, "vm", free_ports());
    site.must(&lun, &format!("i set -t $T --initiator {INITIATOR} && i start -t $T"));

    for volume in [&attached, &served, &lun] {
        let said = site.run(volume, &convert("mnt$V")).expect_err(volume);
        assert!(said.contains("\"write\" lock"), "{volume}: {said}");
        site.must(volume, &convert("-U mnt$V"));
        site.must(volume, &format!("{SNAPSHOT} && {}", convert("mnt$D/.snapshots/$(basename $V)@s")));
    }
    drop(guest);
    daemon.ask(&["detach", &attached]).ok();
    site.must(&attached, &convert("mnt$V"));
}

#[test]
fn other_files_are_not_kept_and_a_volume_can_be_erased() {
    let site = Site::new("undo-erase");
    let c = &site.c;
    let chunks = || c.json(&["stat"])["fs"]["chunks"].as_u64().unwrap();
    let before = chunks();
    write_synced(&c.mnt("plain.raw"), &pattern(1, 512));
    write_synced(&c.mnt("plain.raw"), &pattern(2, 512));
    let open = File::options().write(true).open(c.mnt("plain.raw")).unwrap();
    fs::remove_file(c.mnt("plain.raw")).unwrap();
    drop(open);
    for line in [
        "p volume delete $V --erase",
        "DELETE /volume?path=$V&erase=true",
        "p snapshot create $V s && p snapshot delete $V s --erase && p volume delete $V --erase",
        "p snapshot create $V s && p volume delete $V --with-snapshots --erase",
        "p set-attr $D trash=off && p snapshot create $V s && p volume delete $V --with-snapshots",
    ] {
        site.must("/vm/disk", "p volume create $V 2M --parents");
        wait_until("the mount shows it", TIMEOUT, || {
            File::options()
                .write(true)
                .open(c.mnt("vm/disk"))
                .and_then(|file| file.write_all_at(&[1], 0))
                .is_ok()
        });
        site.must("/vm/disk", line);
        assert_eq!(site.trash(), [""; 0], "{line}");
    }
    wait_until("their space is free", TIMEOUT, || chunks() == before);

    // It only looks like a volume, but is deleted as one.
    write_synced(&c.mnt("looks"), &pattern(1, 256));
    let said = c.admin(&["volume", "delete", "/looks"]);
    assert!(said.contains("The trash keeps it until") && said.contains("trash restore /looks"), "{said}");
    let entry = &c.json(&["trash", "list"])["entries"][0];
    assert_eq!(entry["expires_ms"].as_u64().unwrap() - entry["removed_ms"].as_u64().unwrap(), 86_400_000);
}

#[test]
fn kept_volumes_give_way_to_a_quota_and_to_a_full_cluster() {
    let c = Cluster::new("undo-space");
    c.up_with(&[
        "--mds",
        "1",
        "--cs",
        "1",
        "--shards",
        "1",
        "--replicas",
        "1",
        "--capacity",
        "256M",
        "--journal-size",
        "4M",
    ]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    shell(&c, "mkdir mnt/t && p set-attr /t quota=2M").ok();
    let fill_and_delete = |path: &str, mib: usize, seed| {
        c.admin(&["volume", "create", path, &format!("{mib}M")]);
        write_at(&c.mnt(&path[1..]), 0, &pattern(seed, mib * 256));
        c.admin(&["volume", "delete", path]);
    };
    let kept = |path| c.json(&["trash", "list", path])["files"].as_u64().unwrap();
    (0..4).for_each(|seed| fill_and_delete(&format!("/t/{seed}"), 2, seed));
    wait_until("the oldest are displaced", TIMEOUT, || kept("/t") == 2);
    c.admin(&["trash", "restore", "/t/2"]);
    c.try_admin(&["trash", "restore", "/t/3"]).refused(&["quota"]);

    (0..3).for_each(|seed| fill_and_delete(&format!("/large{seed}"), 100, seed));
    assert_eq!((kept("/large0"), kept("/large2")), (0, 1));
}
