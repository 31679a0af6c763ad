#!/usr/bin/env bash
# Zero-copy sends on a network card. An emulated guest on virtio-net is first a client, and then a chunk server. Its kernel must report
# nine tenths of the bytes of 1 MiB requests as not copied, and all data must verify through lost packets and killed peers.
#
#   tests/zero-copy.sh [DIR]     DIR keeps the packages and the logs, and needs direct I/O (default target/zero-copy)
#
# The rest of the cluster runs behind a tap, in namespaces of this script. As root. Installs QEMU with apt-get, unless it is there or QEMU
# names it. BIN is where the programs are (target/release, built first unless NO_BUILD is set). SUITE is the Debian whose kernel the guest
# runs: bookworm-backports (Linux 6.12), or bookworm (6.1). PARTS: as_client, as_server or both.
# shellcheck disable=SC2016 # Commands for the guest are expanded there.
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=$(realpath -m "${1:-$here/target/zero-copy}")
bin=$(realpath -m "${BIN:-$here/target/release}")
suite=${SUITE:-bookworm-backports}
qemu=${QEMU:-qemu-system-x86_64}
# In the order of loading. A kernel has some of them built in.
modules=(virtio virtio_ring virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk failover net_failover virtio_net sch_netem fuse)
mib=24
# shellcheck source=tests/skip.sh
. "$here/tests/skip.sh"
[ "$(id -u)" = 0 ] || skip "needs root"
[ "$(uname -m)" = x86_64 ] || skip "the guest is x86"

fetch_kernel() (
    mkdir -p "$dir/$suite/lists/partial"
    cd "$dir/$suite"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $suite main" > suite.list
    options=(-o "Dir::Etc::sourcelist=$PWD/suite.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$PWD/lists"
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
    apt-get "${options[@]}" -qq update
    apt-get "${options[@]}" -qq download "$(apt-cache "${options[@]}" depends linux-image-cloud-amd64 | awk '/Depends/ { print $2 }')"
    apt-get download -qq busybox-static
    for package in ./*.deb; do dpkg-deb -x "$package" .; done
    rm ./*.deb
    touch complete
)

# As the first process of a namespace, the script takes all its processes and mounts with it when it ends.
if [ -z "${ZERO_COPY_IS_INSIDE:-}" ]; then
    [ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build --release)
    command -v "$qemu" > /dev/null || apt-get install -qqy --no-install-recommends qemu-system-x86
    [ -e "$dir/$suite/complete" ] || fetch_kernel
    ZERO_COPY_IS_INSIDE=1 exec timeout -s KILL 3000 unshare --net --pid --mount-proc --kill-child "$0" "$dir"
fi

work=$dir/zero-copy-run
rm -rf "$work"
mkdir -p "$work/mnt"
cd "$work"
export PATH=$bin:$PATH PSTORAGE_NAME=test PSTORAGE_ETC=$work/etc
cs_options=(--shards 1 --capacity 2G --journal-size 16M)
declare -A pid

fail() { echo "FAILED: $*; the logs are in $work" >&2; exit 1; }
await() {
    local until=$((SECONDS + 300))
    until "$@"; do
        [ $SECONDS -lt $until ] || fail "waiting for $*"
        sleep 0.2
    done
}

# ------------------------------------------------------------------------------------------------------------- host

start() { # NAME COMMAND...
    "${@:2}" &>> "$1.log" &
    pid[$1]=$!
    disown
}
start_cs() { for name; do start "$name" pstorage-csd -r "$work/$name" --etc "$work/etc-$name"; done; }
crash() { for name; do kill -KILL "${pid[$name]}"; done; }
stat_has() { pstorage --json stat | python3 -c "import json, sys; globals().update(json.load(sys.stdin)); sys.exit(not ($1))"; }
active() { stat_has "sum(server['status'] == 'active' for server in cs) == $1"; }
healthy() { active "$1" && stat_has "chunks['healthy'] == chunks['total']"; }
put() { dd if="guest/$1" of="mnt/$2" bs=1M oflag=direct conv=notrunc status=none; } # DATA FILE
holds() { dd if="mnt/$2" bs=1M iflag=direct status=none | cmp - "guest/$1" || fail "$2 is not $1"; }

make_cluster() {
    ip link set lo up
    ip tuntap add tap0 mode tap vnet_hdr
    ip address add 10.77.2.1/24 dev tap0
    ip link set tap0 up
    pstorage make-mds -I --open --no-encrypt -a 10.77.2.1 -r "$work/mds"
    start mds pstorage-mdsd -r "$work/mds" --no-mdns
    await pstorage stat
    for name in cs1 cs2; do
        mkdir "etc-$name"
        cp -r etc/clusters "etc-$name"
        pstorage --etc "$work/etc-$name" make-cs -r "$work/$name" -a 10.77.2.1 "${cs_options[@]}"
    done
    start_cs cs1 cs2
    await active 2
    pstorage set-config mds.alloc.free_space_margin=64
    pstorage set-attr / replicas=2:1 failure-domain=disk chunk-size=4M --yes
    start mount pstorage-mount -c test -f "$work/mnt" -l "$work/mount.log"
    await test -e mnt/.pstorage.info/pid
} > setup.log

# ------------------------------------------------------------------------------------------------------------ guest

boot() {
    mkdir -p guest/{bin,programs,modules,proc,sys,dev,run,etc/pstorage,tmp,data,mnt,lib,lib64}
    for name in "${modules[@]}"; do find "$dir/$suite" -name "$name.ko*" -exec xz -dcf {} + > "guest/modules/$name.ko"; done
    for name in pstorage pstorage-{csd,mount}; do strip -o "guest/programs/$name" "$bin/$name"; done
    cp "$(command -v tc)" guest/programs
    ldd guest/programs/* | awk '/=>/ { print $3 }' | sort -u | xargs cp -L -t guest/lib
    find "$dir/$suite" -path '*bin/busybox' -exec cp {} guest/bin \;
    cp -L /lib64/ld-linux-x86-64.so.2 guest/lib64
    cp -a etc/clusters guest/etc/pstorage
    echo root:x:0:0::/:/bin/sh > guest/etc/passwd
    for name in a b; do head -c "${mib}M" /dev/urandom > "guest/$name"; done
    cat > guest/init << 'END'
#!/bin/busybox sh
export PATH=/bin:/programs PSTORAGE_NAME=test
busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev; hostname guest; ip link set lo up
put() { dd if=/$1 of=/mnt/$2 bs=1M oflag=direct conv=notrunc; }
start_cs() { pstorage-csd -r /data/cs --metrics 10.77.2.2:9526 --metrics-open & cs=$!; }
exec 3<> /dev/ttyS1; stty raw -echo <&3; echo ready >&3
while read -r line <&3; do eval "$line"; echo $? >&3; done
END
    chmod +x guest/init
    (cd guest && find . | bin/busybox cpio -o -H newc > ../initrd)
    truncate -s 3G disk
    mkfs.ext4 -q disk
    mkfifo line.in line.out
    exec 3<> line.in 4<> line.out
    # QEMU 7.2 spoils the flags in CMPXCHG16B, which crashes the kernel.
    start qemu "$qemu" -accel tcg -cpu Westmere,-cx16 -m 1200 -nodefaults -display none -no-reboot -serial file:guest.log -serial pipe:line \
        -netdev tap,id=net,ifname=tap0,script=no,downscript=no,vnet_hdr=on -device virtio-net-pci,netdev=net,romfile= \
        -drive file=disk,format=raw,if=virtio,cache=unsafe -kernel "$dir/$suite"/boot/vmlinuz* -initrd initrd \
        -append 'console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests'
    await has_answer
    read -r _ <&4
    guest "for name in ${modules[*]};" 'do [ ! -s /modules/$name.ko ] || insmod /modules/$name.ko; done'
    guest 'ip address add 10.77.2.2/24 dev eth0 && ip link set eth0 up && mount -t ext4 -o noinit_itable /dev/vda /data'
}

has_answer() {
    kill -0 "${pid[qemu]}" || fail "the guest has ended"
    read -r -t 0 <&4
}
guest() { # COMMAND...: it must succeed
    local status
    echo "$*" >&3
    await has_answer "to: $*"
    read -r status <&4
    [ "$status" = 0 ] || fail "in the guest: $*"
}

metric() { # PATTERN: of the guest's process at $port
    guest/bin/busybox wget -q -Y off -O - "http://10.77.2.2:$port/metrics" 2> /dev/null | awk "/^pstorage_$1/"' { print $2 }'
}
sent() { await metric "net_sent_bytes.*$1"; }
has_lent() { [ "$(sent zero_copy)" -ge "$1" ]; }
mark() {
    zero_copy=$(sent zero_copy)
    copied=$(sent copied)
}
is_under_way() { has_lent $((zero_copy + (2 << 20))); }

# judge WHAT: since the mark, the guest has sent a file, and nine tenths of all bytes without a copy.
judge() {
    await has_lent $((zero_copy + (mib << 20) * 9 / 10))
    local lent=$(($(sent zero_copy) - zero_copy))
    local all=$((lent + $(sent copied) - copied))
    local figures
    figures="$1: $lent of $all bytes were not copied (sends copied/refused/over the limit: $(await metric net_zero_copy | paste -s -d /))"
    [ $((lent * 10)) -ge $((all * 9)) ] || fail "$figures"
    echo "ok: $figures"
    mark
}

# TCP sends a lost packet again from the lent memory, long after the send has completed.
lose_packets() { guest '/programs/tc qdisc add dev eth0 root netem loss 3%'; }
stop_losing() { guest '/programs/tc -s qdisc show dev eth0 | grep "dropped [1-9]" && /programs/tc qdisc del dev eth0 root'; }

# ------------------------------------------------------------------------------------------------------------ parts

as_client() {
    port=9527
    guest "pstorage-mount -c test /mnt -l /tmp/mount.log -o metrics=10.77.2.2:$port,metrics_open"
    mark
    guest put a one
    holds a one
    judge "a client's writes"
    lose_packets
    guest put b one
    holds b one
    judge "the same with lost packets"
    for victim in cs1 cs2; do
        guest '(while put b one && put a one || exit; [ ! -e /tmp/stop ]; do :; done) & writer=$!'
        await is_under_way
        crash $victim
        guest 'touch /tmp/stop && wait $writer && rm /tmp/stop'
        holds a one
        judge "the same while $victim is killed"
        start_cs $victim
        await healthy 2
    done
    stop_losing
    guest 'umount /mnt && cat /tmp/mount.log'
    rm mnt/one
}

rewrite() { # DATA DATA: writes both in turns, until stop_rewriting
    rm -f stop
    (until put "$1" two && put "$2" two || exit; [ -e stop ]; do :; done) &
    writer=$!
    await is_under_way
}
stop_rewriting() {
    touch stop
    wait "$writer" || fail "a write has failed"
}

as_server() {
    port=9526
    # As the only server, the guest becomes the primary and gets the reads.
    crash cs1 cs2
    await active 0
    guest "pstorage make-cs -r /data/cs -a 10.77.2.2 ${cs_options[*]} && start_cs"
    await active 1
    put a two
    local in_place
    in_place=$(await metric 'net_received_payload_bytes.*in_place')
    [ "$in_place" -ge $(((mib << 20) * 9 / 10)) ] || fail "only $in_place bytes were received in place"
    mark
    holds a two
    judge "answers to reads"
    lose_packets
    # Several at a time, so that a buffer that was freed too early would be used again.
    dd if=mnt/two bs=8M iflag=direct status=none | cmp - guest/a || fail "two is not a"
    judge "the same with lost packets"
    start_cs cs1 cs2
    pstorage set-attr /two replicas=3:1 --yes >> setup.log
    await healthy 3
    judge "a rebuild with lost packets"
    [ "$(await metric 'net_zero_copy.*over_limit')" = 0 ] || fail "a busy connection gets its notifications late"
    rewrite a b
    crash cs1
    stop_rewriting
    holds b two
    judge "forwards with lost packets, while cs1 is killed"
    start_cs cs1
    await healthy 3
    mark
    rewrite b a
    guest 'kill -KILL $cs'
    stop_rewriting
    holds a two
    guest start_cs
    await healthy 3
    stop_losing
    pstorage check > check.txt || fail "the replicas differ"
    guest 'cat /data/cs/logs/*'
    echo "ok: the sender is killed"
}

make_cluster
boot
for part in ${PARTS:-as_client as_server}; do $part; done
# A request with a wrong byte is repeated, so the data alone would not show it.
! grep -i -E 'checksum|bad frame|panicked' ./*.log ./*/logs/* || fail "something arrived damaged"
echo "PASSED on Linux $(basename "$dir/$suite"/boot/vmlinuz* | cut -d - -f 2-)"
