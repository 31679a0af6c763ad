#!/usr/bin/env bash
# What simulated chunk servers cost a real master: its share of a core when idle, with one heartbeat for each server and
# for each shard, and the instructions to place a chunk (callgrind, without the kernel).
# Usage: [SERVERS="300 3000"] [SHARDS=4] [PORT=2610] [BIN=DIR of the programs] perf/master-scale.sh [DIR on a disk]
set -euo pipefail
cd "$(dirname "$0")/.."
program=master-scale source perf/cluster.sh
address=127.0.0.1:${PORT:-2610}
chunks=500
# Real servers are on other hosts.
export PSTORAGE_LOCAL_SOCKETS=off

# idle SERVERS [OPTION]
idle() (
    home=$(mktemp -d "$work/mds.XXXXXX")
    "$bin/pstorage" -c scale --etc "$home/settings" make-mds -I --open --no-encrypt -a "$address" -r "$home/mds" >&2
    "$bin/pstorage-mdsd" -r "$home/mds" --etc "$home/settings" --no-mdns >&2 &
    master=$!
    trap 'kill $master; wait' EXIT
    "$bin/pstorage" -c scale --etc "$home/settings" list-nodes &> /dev/null || true # Waits for the election.
    "$bin/pcs-lab" master-scale --shards "${SHARDS:-4}" --servers "$@" idle "$address" $master
)

# Placement does not look at shards, and one for each server starts sooner.
instructions() {
    valgrind -q --tool=callgrind --toggle-collect='*counted_event*' --callgrind-out-file="$work/counts" \
        "$bin/pcs-lab" master-scale --shards 1 --servers "$1" place --chunks $chunks >&2 || return
    awk -v chunks=$chunks '/^totals:/ { printf "%d", $2 / chunks }' "$work/counts"
}

machine
echo "| servers of ${SHARDS:-4} shards | idle, % of a core | instructions to place a chunk |"
echo "|---|---|---|"
for servers in ${SERVERS:-300 3000}; do
    shared=$(idle "$servers")
    placing=$(instructions "$servers")
    echo "| $servers | $shared | $placing |"
done
