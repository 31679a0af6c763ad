//! Debian's Linux with open-iscsi, multipathd and the kernel's NBD client, on two gateways and `pstorage nbd`. The guest is
//! emulated, so this shows correctness, not speed. It reaches this host's loopback address as 10.0.2.2.

use crate::common::{Running, free_ports, run_command, wait_until};
use crate::iscsi::Gateway;
use crate::migration::Machine;
use crate::semantics::small;
use pstorage_tests::debian::Debian;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(900);

/// Writes files to both disks and reads them back, until the port `$stop` answers. The sums stay in the guest's memory.
/// There is no udev, so it gives multipathd the records that udev would.
const INIT: &str = r#"#!/bin/busybox sh
export PATH=/tools:/bin
/bin/busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev
for pass in 1 2 3; do for module in /modules/*; do insmod $module 2> /dev/null; done; done
must() { "$@" || { echo "FAILED: $*"; multipathd show paths; poweroff -f; }; }
soon() { for try in $(seq 120); do "$@" > /dev/null 2>&1 && return; sleep 1; done; must "$@"; }
ip link set lo up; must ip link set eth0 up; ip addr add 10.0.2.15/24 dev eth0
iscsid -f &
soon iscsiadm -m discovery -t sendtargets -o nonpersistent -p 10.0.2.2:$port_a
for port in $port_a $port_b; do
    must iscsiadm -m node -T $iqn -p 10.0.2.2:$port -o new
    soon iscsiadm -m node -T $iqn -p 10.0.2.2:$port --login
done
for disk in sda sdb; do
    soon test -b /dev/$disk
    printf 'I:1\nE:ID_SERIAL=%s\nE:ID_WWN=1\n' $(cat /sys/block/$disk/device/wwid) > /run/udev/data/b$(cat /sys/block/$disk/dev)
done
multipathd -d &
paths() { multipathd show paths format '%t %T' | grep -c 'active *ready'; }
both() { [ $(paths) = 2 ]; }
soon both
multipathd show topology
must /tools/nbd-client -nonetlink -N disk 10.0.2.2 $port_nbd /dev/nbd0
mounts() { for disk in dm-0 nbd0; do must mount -t ext4 /dev/$disk /mnt/$disk; done; }
for disk in dm-0 nbd0; do must /tools/mke2fs -q -t ext4 /dev/$disk; done
mounts
head -c 400000 /dev/urandom > /noise
write() { { echo $2; cat /noise; } | tee /mnt/$1/$3 | md5sum | sed "s,-,/mnt/$1/$3," > /sums/$1.$3; }
round=0
until nc 10.0.2.2 $stop -e /bin/true 2> /dev/null; do
    round=$((round + 1)); name=$((round % 50))
    write dm-0 $round $name; write nbd0 $round $name
    sync; echo 3 > /proc/sys/vm/drop_caches
    must md5sum -s -c /sums/dm-0.$name /sums/nbd0.$name
    echo "ROUND with $(paths) paths"
done
for disk in dm-0 nbd0; do must fstrim /mnt/$disk; must umount /mnt/$disk; done
mounts
must md5sum -s -c /sums/*
must umount /mnt/dm-0 /mnt/nbd0
echo VERIFIED
poweroff -f
"#;

/// `$0` has Linux and busybox, `$1` the initiator's programs. The modules' order differs between kernels, so `INIT` loads them
/// several times. The device in multipath.conf is that of the guide.
const PACK: &str = r#"set -e
mkdir -p bin tools modules sums proc sys dev mnt/dm-0 mnt/nbd0 etc/iscsi etc/multipath run/udev/data run/lock/iscsi var/run lib lib64
cp "$0/bin/busybox" bin; cp /etc/mke2fs.conf etc; chmod +x init
cp "$0"/boot/vmlinuz-*-cloud-amd64 ../vmlinuz
for name in iscsid iscsiadm multipathd nbd-client; do cp "$1"/sbin/$name tools || cp "$1"/usr/sbin/$name tools; done
cp /sbin/mke2fs tools; cp -r "$1"/lib/multipath lib || cp -r "$1"/usr/lib/multipath lib
mkdir -p usr; ln -s ../lib usr/lib
LD_LIBRARY_PATH="$1/lib:$1/usr/lib:$1/lib/x86_64-linux-gnu:$1/usr/lib/x86_64-linux-gnu" ldd tools/* lib/multipath/* |
    awk '/=> \//{print $3}' | sort -u | xargs cp -Lf -t lib
cp -L /lib/x86_64-linux-gnu/libgcc_s.so.1 lib; cp -L /lib64/ld-linux-x86-64.so.2 lib64
echo root:x:0:0::/:/bin/sh > etc/passwd
echo InitiatorName=iqn.2026-11.test:Linux > etc/iscsi/initiatorname.iscsi
printf 'node.session.timeo.replacement_timeout = 5\n' > etc/iscsi/iscsid.conf
printf '%s\n' 'defaults {' 'find_multipaths no' 'polling_interval 2' '}' 'devices {' 'device {' 'vendor "PSTORAGE"' 'product ".*"' \
    'path_grouping_policy group_by_prio' 'prio alua' 'failback immediate' 'no_path_retry 30' '}' '}' > etc/multipath.conf
order=10
for name in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci failover net_failover virtio_net nbd \
    crc32c_generic libcrc32c scsi_common scsi_mod crct10dif_common crct10dif_generic crc-t10dif crc64 crc64-rocksoft \
    crc64_rocksoft_generic t10-pi sd_mod scsi_dh_alua scsi_transport_iscsi libiscsi libiscsi_tcp iscsi_tcp dm-mod dm-multipath \
    dm-service-time; do
    find "$0"/lib/modules/*-cloud-amd64 -name $name.ko -exec cp {} modules/$order.ko \;
    order=$((order + 1))
done
find . | bin/busybox cpio -o -H newc > ../initrd"#;

#[test]
#[ignore = "takes minutes: cargo test -p pstorage-tests --test cluster iscsi_guest -- --ignored --nocapture"]
fn a_linux_guest_with_multipath_keeps_its_data_through_killed_gateways() {
    let qemu = Debian::with(&["qemu-system-x86"]).expect("QEMU can be fetched");
    let linux = Debian::with(&["linux-image-cloud-amd64", "busybox-static"]).expect("Linux can be fetched");
    let tools =
        Debian::with(&["open-iscsi", "multipath-tools", "nbd-client"]).expect("the tools can be fetched");
    let c = small("iscsi-guest");
    let root = c.dir.0.join("root");
    fs::create_dir(&root).and_then(|()| fs::write(root.join("init"), INIT)).expect("written");
    run_command(
        Command::new("sh").args(["-c", PACK]).args([linux.path(""), tools.path("")]).current_dir(&root),
    )
    .ok();

    let [port_a, port_b, port_nbd, stop] = [(); 4].map(|()| free_ports());
    let at = |port| format!("127.0.0.1:{port}");
    let (a, b) = (Gateway::start(&c, "a"), Gateway::start(&c, "b"));
    let iqn = a.admin(&["create", "-n", "vm", "-s", "128M", "-a", &at(port_a)]).trim().to_string();
    a.admin(&["start", "--open", "-t", &iqn]);
    b.admin(&["register", "-t", &iqn, "-a", &at(port_b)]);
    b.admin(&["start", "-t", &iqn]);
    let nbd = [
        "-c",
        "local",
        "--etc",
        &c.dir.path("etc"),
        "nbd",
        "/disk",
        "--create",
        "128M",
        "--listen",
        &at(port_nbd),
    ];
    let _nbd = Running::start("pstorage", &nbd);
    wait_until("the NBD server", TIMEOUT, || TcpStream::connect(at(port_nbd)).is_ok());

    let (dir, console) = (c.root(), c.dir.path("console"));
    let options = format!(
        "-m 384 -nic user,model=virtio-net-pci,ipv6=off -global virtio-net-pci.romfile= -no-reboot -serial file:{console} \
         -kernel {dir}/vmlinuz -initrd {dir}/initrd -append 'console=ttyS0 quiet panic=-1 no_timer_check mitigations=off \
         cryptomgr.notests iqn={iqn} port_a={port_a} port_b={port_b} port_nbd={port_nbd} stop={stop}'"
    );
    let _guest = Machine::with_options(&c, &qemu, "guest", &options);
    let count = |text: &str| {
        let said = String::from_utf8_lossy(&fs::read(&console).unwrap_or_default()).into_owned();
        assert!(
            !["FAILED:", "EXT4-fs error", "dev dm-0", "dev nbd0", "panic"]
                .iter()
                .any(|bad| said.contains(bad)),
            "{said}"
        );
        said.matches(text).count()
    };
    let works = |paths: u32, when: &str| {
        let round = format!("ROUND with {paths} paths");
        let before = count(&round);
        wait_until(&format!("the guest works {when}"), TIMEOUT, || count(&round) >= before + 3);
        eprintln!("the guest works {when}");
    };
    works(2, "after its start");
    drop(a);
    works(1, "after the owner was killed");
    let _a = Gateway::start(&c, "a");
    works(2, "after that gateway has returned");
    drop(b);
    works(1, "after the second owner was killed");
    let _stop = TcpListener::bind(at(stop)).expect("the port is free");
    wait_until("the guest has verified its files", TIMEOUT, || count("VERIFIED") > 0);
    c.check();
}
