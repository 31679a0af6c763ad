#!/usr/bin/env bash
# What a 4 KiB read and a durable 4 KiB write cost, by process and by layer, with replicas 3 and 1. Makes clusters of 3
# MDS and 3 CS in a temporary directory, measures, shows traces of single requests, removes everything.
# Usage: perf/budget.sh [DIR on a disk] [options of budget]; as root; needs perf. REPLICAS="3 1" unless set.
# --mount: from the mount to the disk. --flames DIR: flame graphs too.
set -euo pipefail
cd "$(dirname "$0")/.."
# Without frame pointers perf can't tell who calls whom. RUSTFLAGS replaces the flags of .cargo/config.toml, and
# CARGO_BUILD_RUSTFLAGS adds to them.
if [[ " $*" == *" --flames"* ]]; then
    export CARGO_BUILD_RUSTFLAGS="${CARGO_BUILD_RUSTFLAGS:-} -Cforce-frame-pointers=yes"
    [[ ! -v RUSTFLAGS ]] || RUSTFLAGS+=" -Cforce-frame-pointers=yes"
fi
program=budget source perf/cluster.sh
machine
for replicas in ${REPLICAS:-3 1}; do
    cluster=$work/replicas$replicas
    # One shard, as a single thread serves a chunk.
    $bin/pstorage local up "$cluster" --shards 1 --replicas "$replicas" --capacity-gb 2 --journal-size 256M >&2
    echo "Replicas $replicas."
    $bin/pcs-lab budget "$cluster" --samples "$work" "$@"
    head -c 1M /dev/urandom > "$cluster/mnt/traced"
    for way in "" --write; do
        echo
        echo '```'
        # shellcheck disable=SC2086 # an option or none
        $bin/pstorage -c local --etc "$cluster/etc" trace traced --count 100 $way
        echo '```'
    done
    echo
    $bin/pstorage local down "$cluster" >&2
done
