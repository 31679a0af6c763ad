#!/usr/bin/env bash
# How much a second core gains for reads from the read cache (in memory: /dev/shm), with server and clients on one core
# and on two. Usage: perf/engine-cores.sh [DIR on a disk] [options of engine-cores]; as root.
set -euo pipefail
cd "$(dirname "$0")/.."
program=engine-cores source perf/cluster.sh
cache=$(mktemp -d /dev/shm/engine-cores.XXXXXX)
trap 'cleanup; rm -rf "$cache"' EXIT
# Reads from memory end at once, like those of a disk that reports all its requests together.
export PSTORAGE_READ_ROUNDS=off
$bin/pstorage local up "$work/cluster" --mds 1 --cs 1 --shards 2 --replicas 1 --capacity-gb 4 >&2
$bin/pstorage local down "$work/cluster" >&2
$bin/pstorage -c local --etc "$work/cluster/etc" configure-cs -r "$work/cluster/cs1" --cache "$cache" --cache-size 512M >&2
$bin/pstorage local up "$work/cluster" >&2
$bin/pcs-lab engine-cores "$work/cluster" "$@"
$bin/pstorage -c local --etc "$work/cluster/etc" stat | grep -A3 -i cache || true
