#!/usr/bin/env bash
# Where a large cluster would saturate: measures what heartbeats, sessions and requests cost metadata servers, then
# computes clusters of up to 3,000 chunk servers and 1,000 clients from such figures (docs/internals/scaling.md).
# Usage: perf/scale.sh [DIR on a disk] [options of scale-model]; as root.
set -euo pipefail
cd "$(dirname "$0")/.."
source perf/build.sh
program=scale-model source perf/cluster.sh
$bin/pstorage local up "$work/few" --shards 1 --capacity-gb 1 >&2
$bin/pstorage local up "$work/many" --shards 16 --capacity-gb 1 >&2
machine
$bin/pcs-lab idle-costs "$work/few" "$work/many"
$bin/pstorage local down "$work/many" >&2
echo
$bin/pcs-lab mds-rates "$work/few" --files 50000 --rounds 1
echo
$bin/pcs-lab scale-model "$@"
