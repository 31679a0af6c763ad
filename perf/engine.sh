#!/usr/bin/env bash
# One chunk server against its disk: makes a cluster of one MDS and one CS (replicas 1, journal and data on the same
# disk) in a temporary directory, measures fio on a raw file and client threads in turns, prints the ratios, removes all.
# fio runs one job, so the server gets one shard and one client unless SHARDS says otherwise. The depth grows with it.
# Usage: perf/engine.sh [DIR on a disk] [options of engine-figures]; as root; needs fio.
set -euo pipefail
cd "$(dirname "$0")/.."
program=engine-figures source perf/cluster.sh
mkdir "$work/raw"
# Journals of the size that the guide recommends (ssd.md).
$bin/pstorage local up "$work/cluster" --mds 1 --cs 1 --shards "${SHARDS:-1}" --replicas 1 --capacity-gb 8 --journal-size 512M >&2
# Shards get chunks by the hash of their number: with few chunks some would be idle.
[ -z "${SHARDS:-}" ] || $bin/pstorage -c local --etc "$work/cluster/etc" set-attr / chunk-size=1M >&2
machine
$bin/pcs-lab engine-figures "$work/cluster" --raw "$work/raw" --clients "${SHARDS:-1}" "$@"
