#!/usr/bin/env bash
# ext4 on a ublk device of pstorage-volumed, while the daemon is killed, upgraded and restarted; a migration; then the CSI driver's test of ublk.
#
#   tests/ublk.sh [DIR]     DIR keeps the packages and the guest's log (default target/ublk)
#
# Cluster and daemon run in an emulated guest without a network device, on the kernel of bookworm-backports. As root. Installs
# QEMU with apt-get, unless it is there or QEMU names it.
# BIN is where the programs are (target/release, built first unless NO_BUILD is set). UPGRADES (100) meet a partition scan.
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=$(realpath -m "${1:-$here/target/ublk}")
bin=$(realpath -m "${BIN:-$here/target/release}")
[ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build --release)
csi=(--quiet --locked --manifest-path "$here/integrations/csi/Cargo.toml" --target-dir "${CSI_TARGET:-$here/target}")
[ -n "${NO_BUILD:-}" ] || cargo build --release "${csi[@]}"
csi_test=$(cargo test --no-run --test driver --message-format json "${csi[@]}" | grep -o '"executable":"[^"]*/driver-[^"]*' | cut -d '"' -f 4)
qemu=${QEMU:-qemu-system-x86_64}
command -v "$qemu" > /dev/null || apt-get install -qqy --no-install-recommends qemu-system-x86
mkdir -p "$dir/lists/partial"
cd "$dir"

if [ ! -e debian/complete ]; then
    echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian bookworm-backports main' > backports.list
    backports=(-o "Dir::Etc::sourcelist=$dir/backports.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$dir/lists"
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
    apt-get "${backports[@]}" -qq update
    apt-get "${backports[@]}" -qq download "$(apt-cache "${backports[@]}" depends linux-image-amd64 | awk '/Depends/ { print $2 }')"
    apt-get download -qq busybox-static
    mkdir -p debian
    dpkg-deb -x busybox-static*.deb debian
    dpkg-deb --fsys-tarfile linux-image*.deb | tar x -C debian --wildcards './boot/vmlinuz*' '*/brd.ko*' '*/ublk_drv.ko*' '*/crc16.ko*' \
        '*/crc32c_generic.ko*' '*/mbcache.ko*' '*/jbd2.ko*' '*/ext4.ko*' '*/loop.ko*'
    rm ./*.deb
    touch debian/complete
fi

rm -rf guest
mkdir -p guest/{bin,modules,proc,sys,dev,run,etc,tmp,data,mnt,lib,lib64,programs,tools,var}
for name in brd crc16 crc32c_generic mbcache jbd2 ext4 loop ublk_drv; do
    xz -dc "$(find debian -name "$name.ko.xz")" > "guest/modules/$name.ko"
done
for name in pstorage pstorage-{csd,mdsd,mount,volumed,csi}; do strip -o "guest/programs/$name" "$bin/$name"; done
strip -o guest/programs/csi-test "$csi_test"
cp /sbin/mke2fs /sbin/e2fsck guest/bin
cp /sbin/{mkfs.ext4,e2fsck,resize2fs,blkid,losetup} /bin/{mount,umount} guest/tools
ldd guest/{bin,programs,tools}/* | awk '/=>/ { print $3 }' | sort -u | xargs cp -L -t guest/lib
find debian -path '*bin/busybox' -exec cp {} guest/bin \;
cp -L /lib64/ld-linux-x86-64.so.2 guest/lib64
cp /etc/mke2fs.conf guest/etc
echo root:x:0:0::/:/bin/sh > guest/etc/passwd

cat > guest/init << 'END'
#!/bin/busybox sh
export PATH=/bin:/programs PSTORAGE_NAME=local PSTORAGE_ETC=/data/c/etc
busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev; hostname guest; ip link set lo up
exec < /dev/null # On the console, commands would ask before they revoke or delete.
stacks() { for task in /proc/[0-9]*/task/*; do grep -qs '^State:.D' $task/status && cat $task/comm $task/stack; done; }
fail() { echo "FAILED: $*"; tail -n 30 /tmp/log; stacks; poweroff -nf; } # A sync would wait for a device that hangs.
must() { "$@" || fail "$@"; }
refused() { local why=$1; shift; "$@" 2>&1 | tee /tmp/said | grep -q "$why" || fail "$* was not refused with '$why': $(cat /tmp/said)"; }
await() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; fail "waiting for $*"; }
start() { pstorage-volumed --threads 2 2>> /tmp/log & supervisor=$!; }
serving() { cat /proc/$supervisor/task/$supervisor/children; }
rounds() { [ "$(wc -l < /tmp/rounds)" -ge "$1" ]; }
works() { await rounds $(($(wc -l < /tmp/rounds) + 3)); must test ! -e /tmp/bad; echo "ok: $1"; }
(sleep 900; fail "the guest hangs") &

must insmod /modules/brd.ko rd_nr=1 rd_size=900000
for name in crc16 crc32c_generic mbcache jbd2 ext4 loop; do must insmod /modules/$name.ko; done
must /bin/mke2fs -q -t ext4 /dev/ram0; must mount /dev/ram0 /data
must pstorage local up /data/c --mds 1 --cs 1 --shards 1 --capacity 600M --journal-size 16M
# A takeover that waited for a lease would time out.
must pstorage set-config mds.lease.timeout=120000
cs=$(cat /data/c/run/cs1.pid)
must truncate -s 64M /data/c/mnt/a
start; await test -S /var/lib/pstorage/volumed/local/control
refused 'modprobe ublk_drv' pstorage volume attach /a --ublk
must insmod /modules/ublk_drv.ko
must pstorage volume attach /a --ublk; must pstorage volume attach /a --ublk --xml
disk=$(ls /var/lib/pstorage/volumed/local/devices/* | grep -v generation)
must test "$(cat /sys/block/ublkb0/queue/write_cache) $(blockdev --getsize64 $disk)" = 'write through 67108864'
must /bin/mke2fs -q -t ext4 $disk; must mount $disk /mnt
refused 'in use' pstorage volume detach /a

head -c 300000 /dev/urandom > /tmp/noise; touch /tmp/rounds; mkdir /tmp/sums
(
    n=0
    while [ ! -e /tmp/stop ]; do
        n=$((n + 1)); name=$((n % 20))
        { echo $n; cat /tmp/noise; } | tee /mnt/$name | md5sum | sed "s,-,/mnt/$name," > /tmp/sums/$name
        sync /mnt/$name && echo 1 > /proc/sys/vm/drop_caches && md5sum -s -c /tmp/sums/$name || touch /tmp/bad
        echo $n >> /tmp/rounds
    done
) &
load=$!
works 'a file system'
# With the chunk server halted, requests are in flight.
kill -STOP $cs; sleep 0.5; kill -KILL $(serving); kill -CONT $cs; works 'the serving process was killed'
must pstorage-volumed --upgrade; works 'an upgrade'
kill -STOP $cs; sleep 0.5; kill -KILL $supervisor; kill -CONT $cs; sleep 1; start; works 'both processes were killed'
kill $supervisor; must wait $supervisor; sleep 1; start; works 'a restart'

# The daemon is replaced while an attach waits: for the chunk server, and then within the kernel's partition scan.
# The disk has a chain of 20 extended partition tables, a page apart, which a limit makes slow to read.
must truncate -s 8M /data/c/mnt/p
poke() { printf "$2" | dd of=/data/c/mnt/p bs=1 seek="$1" conv=notrunc 2> /dev/null; }
poke 450 '\5\0\0\0\10\0\0\0\0\20'; poke 510 '\125\252'
for n in $(seq 20); do
    poke $((n * 4096 + 450)) '\203\0\0\0\1\0\0\0\1'; poke $((n * 4096 + 510)) '\125\252'
    poke $((n * 4096 + 466)) "\\5\\0\\0\\0\\$(printf %o $((n * 8)))\\0\\0\\0\\10"
done
must sync /data/c/mnt/p
kill -STOP $cs; pstorage volume attach /p --ublk & attach=$!
await grep -q '"/p"' /var/lib/pstorage/volumed/local/attachments.json; sleep 2
old=$(($(serving))); kill -KILL $old; await test ! -e /proc/$old; kill -CONT $cs
must wait $attach; works 'a kill during an attach'
must pstorage volume detach /p
# The old process removes the device while it exits, which is a race.
for _ in $(seq $UPGRADES); do
    must pstorage set-attr /p iops-limit=1 iops-burst=1
    pstorage volume attach /p --ublk & attach=$!
    await test -e /sys/block/ublkb1
    old=$(($(serving))); must pstorage-volumed --upgrade; await test ! -e /proc/$old
    dmesg -c > /tmp/said; must grep -q 'error, dev ublkb1' /tmp/said; must pstorage set-attr /p iops-limit=1000
    must wait $attach; must test -b /dev/ublkb1p24; must pstorage volume detach /p
done
works 'upgrades during a partition scan'

touch /tmp/stop; wait $load
must fstrim /mnt; must umount /mnt; must mount $disk /mnt; must md5sum -s -c /tmp/sums/*; must umount /mnt
must pstorage explain /a

must pstorage snapshot create /a@s; must pstorage volume attach /a@s --ublk
must test "$(blockdev --getro /dev/ublkb1)" = 1; must cmp /dev/ublkb1 $disk
must pstorage volume detach /a@s

# A device that nobody uses goes with its daemon, and comes back, as after a reboot.
kill $supervisor; must wait $supervisor; must test ! -e /dev/ublkb0 -a ! -L $disk
must /bin/e2fsck -fn /data/c/mnt/a
start; await test -b $disk; must cmp $disk /data/c/mnt/a
echo 'ok: a stop and a start'

# A migration to a second daemon: the target reads at once, and its first write takes the disk.
must truncate -s 8M /data/c/mnt/m
pstorage-volumed --threads 2 -r /run/target 2>> /tmp/log & second=$!
await test -S /run/target/control
target() { pstorage volume "$@" --daemon /run/target; }
put() { echo "$2" | dd of="$1" bs=4096 conv=sync oflag=direct 2> /dev/null; }
has() { [ "$(dd if="$1" bs=4096 count=1 iflag=direct 2> /dev/null | head -n 1)" = "$2" ]; }
must pstorage volume attach /m --ublk; must put /dev/ublkb1 source
refused 'open for writing' target attach /m --ublk
must target attach /m --ublk --incoming; must has /dev/ublkb2 source
must target detach /m; must put /dev/ublkb1 source
must target attach /m --ublk --incoming; must put /dev/ublkb1 again; must has /dev/ublkb2 again
must put /dev/ublkb2 target; put /dev/ublkb1 stale && fail 'the source has written after the target'
kill -KILL $(cat /proc/$second/task/$second/children); must has /dev/ublkb2 target; must put /dev/ublkb2 later
# Back again, without a write.
must pstorage snapshot create /m@s; must pstorage volume attach /m --ublk --incoming; must target detach /m
refused '(client ' pstorage snapshot rollback -y /m s; must has /dev/ublkb1 later
await sh -c 'pstorage --json volume list /m | grep -q owned'
must pstorage volume detach /m
echo 'ok: two migrations'

# A host that returns takes nothing of a disk that another one has had.
must target attach /m --ublk; kill $second; must wait $second
must pstorage volume attach /m --ublk; must pstorage volume detach /m
pstorage-volumed --threads 2 -r /run/target 2>> /tmp/log & second=$!
await sh -c '! grep -q /m /run/target/attachments.json'; must test ! -e /dev/ublkb1
kill $second; must wait $second; must has /data/c/mnt/m later
echo 'ok: a returning host'

# A device whose disk was taken from it must not continue.
kill -KILL $supervisor; sleep 1; must pstorage set-config mds.lease.timeout=2000; must pstorage revoke /a; : > /tmp/log; start
await grep -q ublk_device_fenced /tmp/log
refused 'rror' dd if=/dev/zero of=$disk bs=4096 count=1 oflag=direct
must pstorage volume detach /a; must test ! -e /dev/ublkb0 -a ! -e /dev/ublkc0
must /bin/e2fsck -fn /data/c/mnt/a

kill $supervisor; must wait $supervisor; must pstorage local down /data/c; rm -r /data/c /var/lib/pstorage; mkdir /var/tmp; must mount --bind /data /var/tmp
PSTORAGE_TEST_PROGRAMS=/programs PSTORAGE_TEST_TOOLS=/tools csi-test --ignored --nocapture ublk:: 2>&1 | tee /tmp/log
grep -q ' 1 passed' /tmp/log && ! grep SKIPPED /tmp/log || fail "the CSI driver's test"
echo 'ok: the CSI driver'
echo "PASSED on Linux $(uname -r)"; poweroff -f
END
chmod +x guest/init
(cd guest && find . | bin/busybox cpio -o -H newc > ../initrd)

# The guest's clock counts instructions, so a slow host causes no timeouts in it.
timeout 3000 "$qemu" -accel tcg -cpu Nehalem -smp 2 -icount shift=1,sleep=off -m 1500 -nodefaults -nic none -display none \
    -no-reboot -serial file:log -kernel debian/boot/vmlinuz* -initrd initrd \
    -append "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests UPGRADES=${UPGRADES:-100}"
cat log
grep -q PASSED log
