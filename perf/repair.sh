#!/usr/bin/env bash
# Repair of lost chunk servers: its rate, and how it slows clients down. Makes a cluster of 1 MDS and 5 CS
# (replicas 3) in a temporary directory, measures, removes it. Takes about 16 GB.
# Usage: perf/repair.sh [DIR on a disk] [options of repair-figures]; as root.
set -euo pipefail
cd "$(dirname "$0")/.."
program=repair-figures source perf/cluster.sh
mkdir "$work/raw"
$bin/pstorage local up "$work/cluster" --mds 1 --cs 5 --shards 1 --replicas 3 --capacity-gb 8 --journal-size 256M >&2
machine
$bin/pcs-lab repair-figures "$work/cluster" --raw "$work/raw" "$@"
