#!/usr/bin/env bash
# What small requests cost one replica's disk when they are scattered over a large image: the counters of a loop device,
# until write-back has ended. The image has one block in each 2 MiB, so 100 GiB take about 7 GB in DIR.
# Usage: [GIB=100] [PASSES=20] [BIN=DIR of the programs] perf/store-counts.sh [DIR on a disk]; as root, with fio.
# PASSES: overwrites of each block, on average. Too few hide work that the store puts off, and with a small image several
# writes share the cost of a map page.
set -euo pipefail
cd "$(dirname "$0")/.."
program=store-counts source perf/cluster.sh
gib=${GIB:-100}
blocks=$((gib * 512))
cs=$work/disk/cs image=$work/c/mnt/image
server='' device=''

pstorage() { "$bin/pstorage" -c local --etc "$work/c/etc" "$@"; }
stop() { [ -z "$server" ] || { kill "$server"; wait "$server" || true; }; server=''; }
active() { pstorage --json stat | grep -c '"active"' || true; }
await_servers() {
    for _ in $(seq 600); do [ "$(active)" != "$1" ] || return 0; sleep 0.5; done
    echo "the number of active chunk servers does not become $1" >&2
    return 1
}
start() {
    await_servers 0
    "$bin/pstorage-csd" -r "$cs" --etc "$work/c/etc" --log "$work/csd.log" &
    server=$!
    await_servers 1
}
finish() {
    stop
    [ -z "$device" ] || { umount "$work/disk" || true; echo "write back" > "/sys/block/${device#/dev/}/queue/write_cache"; losetup -d "$device"; }
    cleanup
}
trap finish EXIT

# Requests and sectors read, then written.
counters() { awk '{ print $1, $3, $5, $7 }' "/sys/block/${device#/dev/}/stat"; }
# Until the disk has been idle for longer than the store and ext4 put off their writes.
settle() {
    local before=''
    until [ "$before" = "$(counters)" ]; do before=$(counters); sleep 7; done
}
# load OPTION...: 4 KiB requests at depth 32.
load() {
    fio --name=load --filename="$image" --size="${gib}g" --fallocate=none --direct=1 --bs=4k --ioengine=libaio \
        --iodepth=32 --output=/dev/null "$@"
}
# scattered KIND COUNT, and once KIND: requests to the image's blocks at random, and to each one once in a random order.
scattered() { load --rw="rand$1" --blockalign=2m --norandommap --io_size=$(($2 * 4))k; }
once() {
    { echo "fio version 2 iolog"; echo "$image add"; echo "$image open"
      shuf -i 0-$((blocks - 1)) | awk -v file="$image" -v kind="$1" '{ printf "%s %s %.0f 4096\n", file, kind, $1 * 2097152 }'
    } > "$work/order"
    load --read_iolog="$work/order"
}
# row TITLE COUNT COMMAND...
row() {
    local title=$1 count=$2 before
    shift 2
    settle
    before=$(counters)
    "$@"
    settle
    echo "$before $(counters)" | awk -v title="$title" -v n="$count" '{
        printf "| %s | %.2f | %.2f | %.2f | %.2f |\n", title, ($7 - $3) / n, ($8 - $4) / 8 / n, ($5 - $1) / n, ($6 - $2) / 8 / n }'
}

# An SSD with power-loss protection: it gets no flushes, which the kernel would count as writes. The store sizes its
# caches by the disk, so that is as large as the image.
truncate -s "$((gib + 2))G" "$work/disk.img"
mkfs.ext4 -q -T largefile4 -E lazy_itable_init=0,lazy_journal_init=0 -J size=64 "$work/disk.img"
device=$(losetup --find --show --direct-io=on "$work/disk.img")
echo "write through" > "/sys/block/${device#/dev/}/queue/write_cache"
mkdir "$work/disk" "$work/ssd"
mount "$device" "$work/disk"

"$bin/pstorage" local up "$work/c" --mds 1 --cs 1 --shards 1 --replicas 1 --capacity 256M --journal-size 4M >&2
pstorage rm-cs -f 1 </dev/null >&2
pstorage set-config cs.scrub.period=0 >&2
pstorage make-cs -r "$cs" -a 127.0.0.1 --shards 1 >&2
start
truncate -s "${gib}G" "$image"
load --rw=write:2044k --io_size=$((blocks * 4))k

machine
echo "| for each 4 KiB request, over $gib GiB | write requests | blocks written | read requests | blocks read |"
echo "|---|---|---|---|---|"
count=$((blocks * ${PASSES:-20}))
row "overwrite" $count scattered write $count

# A copy on write moves only the blocks that hold data, so these extents are filled first. It takes no further space.
load --rw=write:1984k --bs=64k --io_size=$((blocks * 64))k
pstorage snapshot create /image before >&2
row "first write after a snapshot" $blocks once write

stop
pstorage configure-cs -r "$cs" --journal "$work/ssd" >&2
start
# The store may prepare what it keeps on the SSD while it runs, and must still have that after a restart.
scattered write $blocks
settle
stop
start
row "cold read, with the journal on another disk" $blocks once read
