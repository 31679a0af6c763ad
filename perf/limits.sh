#!/usr/bin/env bash
# What this machine allows any storage system at best, measured without ours: the raw disk, FUSE with nothing behind it
# (null-fuse), and a server that only reads blocks and sends them (path-ring). Results: docs/benchmarks.md.
# Usage: perf/limits.sh [DIR on a disk]; ROUNDS (9) of a second each; as root; needs fio.
set -euo pipefail
cd "$(dirname "$0")/.."
program=null-fuse source perf/cluster.sh
trap 'umount "$work/null" 2> /dev/null || true; rm -rf --one-file-system "$work"' EXIT
rounds=${ROUNDS:-9}
mkdir "$work/null"
$bin/pcs-lab null-fuse "$work/null" &
until [ -e "$work/null/data" ]; do kill -0 $!; sleep 0.1; done
dd if=/dev/urandom of="$work/raw" bs=1M count=512 oflag=direct status=none

# Microseconds until COUNT requests of 4 KiB that were submitted together have all ended.
time_us() { # FILE COUNT OPTIONS...
    fio --name=limit --filename="$1" --ioengine=io_uring --direct=1 --bs=4k --time_based --runtime=1 --minimal \
        --iodepth="$2" --iodepth_batch_submit="$2" --iodepth_batch_complete_min="$2" "${@:3}" |
        awk -F';' -v count="$2" '{ print 1e6 * count / ($8 + $49) }'
}
for _ in $(seq "$rounds"); do
    time_us "$work/raw" 1 --rw=randread
    time_us "$work/null/data" 1 --rw=randread
    time_us "$work/raw" 1 --rw=randwrite --sync=dsync
    time_us "$work/raw" 3 --rw=randwrite --sync=dsync
done | paste - - - - > "$work/times"
row() { # TITLE EXPRESSION
    awk "{ print $2 }" "$work/times" | sort -g |
        awk -v title="$1" '{ all[NR] = $1 } END { printf "| %s | %.2f | %.2f-%.2f |\n", title, all[int((NR + 1) / 2)], all[1], all[NR] }'
}
machine
echo "| 4 KiB, depth 1 | median | lowest-highest |"
echo "|---|---|---|"
row "read of the disk, us" '$1'
row "request to an empty FUSE, us" '$2'
row "flushed write, us" '$3'
row "three of them at once, us" '$4'
row "best rate of reads through FUSE : the disk's" '$1 / ($1 + $2)'
row "best time of a write to three replicas through FUSE : the disk's" '($4 + $2) / $3'
echo
$bin/pcs-lab path-compare "$work" --read --servers path-ring,fio --depths 1,32 --file-mb 512 --rounds "$rounds" --seconds 1 \
    --quiet-percent 100 --wait-s 0
