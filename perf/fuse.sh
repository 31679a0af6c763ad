#!/usr/bin/env bash
# Compares the mount with null-fuse (FUSE with nothing behind it), relay-fuse (a bare server behind it) and the raw disk, by fio in
# turns. Makes a cluster of one MDS and one CS (replicas 1, read cache in memory) in a temporary directory, prints one table, removes all.
# Usage: perf/fuse.sh [DIR on a disk] [options of fuse-figures]; as root; needs fio.
set -euo pipefail
cd "$(dirname "$0")/.."
program=fuse-figures source perf/cluster.sh
cache=$(mktemp -d /dev/shm/fuse-figures.XXXXXX)
trap 'umount "$work/null" "$work/relay" 2> /dev/null || true; rm -rf "$cache"; cleanup' EXIT
mkdir "$work/raw" "$work/null" "$work/relay"
# Reads from memory end at once, like those of a disk that reports all its requests together.
export PSTORAGE_READ_ROUNDS=off
$bin/pstorage local up "$work/cluster" --mds 1 --cs 1 --shards "${SHARDS:-2}" --replicas 1 --capacity-gb 4 --journal-size 256M >&2
$bin/pstorage local down "$work/cluster" >&2
$bin/pstorage -c local --etc "$work/cluster/etc" configure-cs -r "$work/cluster/cs1" --cache "$cache" --cache-size 256M >&2
$bin/pstorage local up "$work/cluster" >&2
head -c 64M /dev/urandom > "$cache/relayed"
$bin/pcs-lab relay-fuse "$work/relay" "$cache/relayed" &
$bin/pcs-lab null-fuse "$work/null" &
until [ -e "$work/null/data" ] && [ -e "$work/relay/data" ]; do sleep 0.1; done
machine
$bin/pcs-lab fuse-figures "$work/cluster" --raw "$work/raw" --null "$work/null" --null-pid $! --relay "$work/relay" "$@"
