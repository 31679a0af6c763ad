//! Debian's QEMU and Linux on `pstorage vhost-user-blk`, and on the mount. The guest is emulated, so this shows correctness, not speed.

use crate::common::{Cluster, halt, run_command, wait_until};
use crate::migration::Machine;
use crate::read_cache::Mount;
use crate::vhost::Server;
use pstorage_tests::debian::Debian;
use serde_json::json;
use std::fs;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(900);

/// Writes files and reads them back, on both processors, until the disk grows. The sums stay in the guest's memory.
const INIT: &str = r#"#!/bin/busybox sh
export PATH=/bin
/bin/busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev
for pass in 1 2; do for module in /modules/*; do insmod $module 2> /dev/null; done; done
must() { "$@" || { echo "FAILED: $*"; poweroff -f; }; }
disk=/sys/block/vda; size=$(cat $disk/size)
echo "DISK $(cat $disk/serial), $(cat $disk/queue/write_cache), $(ls $disk/mq | wc -l) queues"
must /e2fs/mke2fs -q -t ext4 /dev/vda
must mount -t ext4 /dev/vda /mnt
head -c 400000 /dev/urandom > /noise
write() { { echo $2; cat /noise; } | tee /mnt/$1 | md5sum | sed "s,-,/mnt/$1," > /sums/$1; }
round=0
while [ $(cat $disk/size) = $size ]; do
    round=$((round + 1)); name=$((round % 50))
    write a$name $round & write b$name $round; wait
    sync; echo 3 > /proc/sys/vm/drop_caches
    must md5sum -s -c /sums/a$name /sums/b$name
    echo "ROUND $round"
done
must fstrim /mnt
must umount /mnt
must mount -t ext4 /dev/vda /mnt
must md5sum -s -c /sums/*
must umount /mnt
echo "VERIFIED $(cat $disk/size) sectors"
poweroff -f
"#;

/// Packs busybox, mke2fs and the virtio modules. Their order differs between kernels, so `INIT` loads them twice.
const PACK: &str = r#"set -e
mkdir -p bin e2fs modules sums proc sys dev mnt etc
cp "$0/bin/busybox" bin; cp /sbin/mke2fs e2fs; cp /etc/mke2fs.conf etc; chmod +x init
cp -L --parents $(ldd /sbin/mke2fs | grep -o '/[^ ]*') .
cp "$0"/boot/vmlinuz-*-cloud-amd64 ../vmlinuz
order=10
for name in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk; do
    find "$0"/lib/modules/*-cloud-amd64 -name $name.ko -exec cp {} modules/$order.ko \;
    order=$((order + 1))
done
find . | bin/busybox cpio -o -H newc > ../initrd"#;

struct Guest {
    machine: Machine,
    console: String,
}

impl Guest {
    fn start(c: &Cluster, qemu: &Debian, name: &str, server: &Server, more: &str) -> Guest {
        let socket = server.socket.display();
        let disk =
            format!("-chardev socket,id=c,path={socket},reconnect=1 -device vhost-user-blk-pci,chardev=c");
        Guest::with_disk(c, qemu, name, &format!("{disk} {more}"))
    }

    fn with_disk(c: &Cluster, qemu: &Debian, name: &str, disk: &str) -> Guest {
        let (dir, console) = (c.root(), c.dir.path(&format!("{name}.console")));
        let options = format!(
            "-m 192 -smp 2 -nic none -no-reboot -serial file:{console} -kernel {dir}/vmlinuz -initrd {dir}/initrd \
             -append 'console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests' \
             -object memory-backend-memfd,id=m,size=192M,share=on -machine q35,memory-backend=m {disk}"
        );
        Guest { machine: Machine::with_options(c, qemu, name, &options), console }
    }

    fn said(&self) -> String {
        let said = String::from_utf8_lossy(&fs::read(&self.console).unwrap_or_default()).into_owned();
        assert!(
            !["FAILED", "I/O error", "EXT4-fs error", "panic"].iter().any(|bad| said.contains(bad)),
            "{said}"
        );
        said
    }

    fn works(&self, when: &str) {
        let rounds = || self.said().matches("ROUND").count();
        let before = rounds();
        wait_until(&format!("the guest works {when}"), TIMEOUT, || rounds() >= before + 3);
        eprintln!("the guest works {when}");
    }
}

/// A cluster with the kernel and initrd of the guests in its directory, and QEMU.
fn prepare(name: &str) -> (Cluster, Debian) {
    let qemu = Debian::with(&["qemu-system-x86"]).expect("QEMU can be fetched");
    let linux = Debian::with(&["linux-image-cloud-amd64", "busybox-static"]).expect("Linux can be fetched");
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--replicas", "3:2", "--capacity", "1G"]);
    let root = c.dir.0.join("root");
    fs::create_dir(&root).and_then(|()| fs::write(root.join("init"), INIT)).expect("written");
    run_command(Command::new("sh").args(["-c", PACK]).arg(linux.path("")).current_dir(&root)).ok();
    (c, qemu)
}

#[test]
#[ignore = "takes minutes: cargo test -p pstorage-tests --test cluster vhost_guest -- --ignored --nocapture"]
fn a_linux_guest_keeps_its_file_system_through_kills_and_a_live_migration() {
    let (c, qemu) = prepare("vhost-guest");
    let server = Server::start(&c, "source", &["--create", "256M", "--timeout", "900"]);
    let mut source = Guest::start(&c, &qemu, "source", &server, "");
    source.works("after its start");
    assert!(source.said().contains(", write through, 2 queues"), "{}", source.said());

    // With the chunk servers halted, the guest's next requests are in flight when the server is killed.
    let chunk_servers = ["cs1", "cs2", "cs3"];
    chunk_servers.iter().for_each(|name| _ = halt(c.pid(name)));
    std::thread::sleep(Duration::from_secs(3));
    drop(server);
    chunk_servers.iter().for_each(|name| c.signal(name, "-CONT"));
    let server = Server::start(&c, "source", &["--timeout", "900"]);
    source.works("after the server was killed");

    server.terminate();
    let _server = Server::start(&c, "source", &["--timeout", "900"]);
    source.works("after the server was restarted");

    c.wait_healthy();
    c.kill("cs1");
    source.works("after a chunk server was killed");

    let (server, uri) =
        (Server::start(&c, "target", &["--timeout", "900"]), format!("unix:{}", c.dir.path("moving")));
    let target = Guest::start(&c, &qemu, "target", &server, &format!("-incoming {uri}"));
    source.machine.ask(json!({ "execute": "migrate", "arguments": { "uri": uri } }));
    wait_until("the machine has moved", TIMEOUT, || {
        let state = source.machine.ask(json!({ "execute": "query-migrate" }));
        assert_ne!(state["status"], "failed", "{state}");
        state["status"] == "completed"
    });
    target.works("after the migration");

    c.admin(&["vhost-user-blk", "/disk", "--socket", &c.dir.path("target"), "--resize", "512M"]);
    wait_until("the guest has verified its files", TIMEOUT, || {
        target.said().contains("VERIFIED 1048576 sectors")
    });
    server.terminate();
    run_command(Command::new("/sbin/e2fsck").arg("-fn").arg(c.mnt("disk"))).ok();
    c.up();
    c.wait_healthy();
    c.check();
}

#[test]
#[ignore = "takes minutes: cargo test -p pstorage-tests --test cluster vhost_guest -- --ignored --nocapture"]
fn linux_guests_live_through_two_minutes_without_any_server() {
    let (c, qemu) = prepare("guest-outage");
    // With small chunks the guests keep needing new ones.
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let mount = Mount::new(&c, "guests", &["-o", "timeout=forever"]);
    fs::File::create(mount.file("image")).and_then(|image| image.set_len(256 << 20)).expect("created");
    let drive = format!("-drive id=d,file={},format=raw,if=virtio,cache=none", mount.file("image").display());
    let server = Server::start(&c, "socket", &["--create", "256M", "--timeout", "forever"]);
    let mut guests =
        [Guest::with_disk(&c, &qemu, "on-mount", &drive), Guest::start(&c, &qemu, "on-vhost", &server, "")];
    guests.iter().for_each(|guest| guest.works("after its start"));

    c.kill_all(&["mds1", "cs1", "cs2", "cs3"]);
    std::thread::sleep(Duration::from_secs(120));
    c.up();
    guests.iter().for_each(|guest| guest.works("after the outage"));

    guests[0]
        .machine
        .ask(json!({ "execute": "block_resize", "arguments": { "device": "d", "size": 512 << 20 } }));
    c.admin(&["vhost-user-blk", "/disk", "--socket", &c.dir.path("socket"), "--resize", "512M"]);
    wait_until("the guests have verified their files", TIMEOUT, || {
        guests.iter().all(|guest| guest.said().contains("VERIFIED 1048576 sectors"))
    });
    drop(guests);
    server.terminate();
    for image in ["image", "disk"] {
        run_command(Command::new("/sbin/e2fsck").arg("-fn").arg(mount.file(image))).ok();
    }
    c.wait_healthy();
    c.check();
}
