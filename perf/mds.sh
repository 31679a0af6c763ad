#!/usr/bin/env bash
# Rates of the metadata service: three metadata servers and a chunk server on this machine, and the clients beside them; then `ls -lR`.
# Usage: perf/mds.sh [DIR on a disk] [options of mds-rates]; as root.
set -euo pipefail
cd "$(dirname "$0")/.."
program=mds-rates source perf/cluster.sh
$bin/pstorage local up "$work/mds" --mds 3 --cs 1 --shards 1 --replicas 1 --capacity-gb 4 >&2
machine
$bin/pcs-lab mds-rates "$work/mds" "$@"
# A long listing of 100,000 files, through a mount that has not seen them yet.
mnt=$work/mds/mnt
mkdir "$mnt"/{001..100}
for files in "$mnt"/{001..100}; do touch "$files"/{0001..1000}; done
$bin/pstorage local down "$work/mds" >&2
$bin/pstorage local up "$work/mds" >&2
TIMEFORMAT='ls -lR of 100,000 files in 100 directories: %1R s'
{ time ls -lR "$mnt" > /dev/null; } 2>&1
