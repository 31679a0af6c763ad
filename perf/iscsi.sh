#!/usr/bin/env bash
# Compares 4 KiB random requests over iSCSI with the rate of the client library, in turns. Makes a cluster (1 MDS, 1 CS,
# replicas 1) and a gateway in a temporary directory, prints one table, removes all.
# Usage: perf/iscsi.sh [DIR on a disk] [options of iscsi-figures]; as root.
set -euo pipefail
cd "$(dirname "$0")/.."
program=iscsi-figures source perf/cluster.sh
export PSTORAGE_NAME=local PSTORAGE_ETC=$work/cluster/etc PSTORAGE_ISCSI_SOCKET=$work/iscsi.sock
port=$((20000 + RANDOM % 10000))
$bin/pstorage local up "$work/cluster" --mds 1 --cs 1 --shards "${SHARDS:-2}" --replicas "${REPLICAS:-1}" --capacity-gb 4 --journal-size 256M >&2
$bin/pstorage-iscsid 2> "$work/iscsid.log" &
gateway=$!
trap 'kill $gateway; wait $gateway || true; cleanup' EXIT
until $bin/pstorage-iscsi state > /dev/null 2>&1; do sleep 0.1; done
target=$($bin/pstorage-iscsi create -n figures -s 1G -a 127.0.0.1:$port)
$bin/pstorage-iscsi start -t "$target" >&2
machine
$bin/pcs-lab iscsi-figures "$work/cluster" --port $port --target "$target" "$@"
