#!/usr/bin/env bash
# The data path of a virtual machine against the mount of another build: a table of ratios with floors and aims.
# Usage: perf/goals.sh [DIR on a disk] --baseline DIR_OF_PROGRAMS [options of pcs-lab goals]; as root.
# It runs in its own namespaces, so an interrupted run leaves no process and no mount. All rows take about 20 minutes.
set -euo pipefail
top=$(realpath "$(dirname "$0")/..")
[ -n "${NO_BUILD:-}" ] || (cd "$top" && cargo build --release -q -p pstorage -p pcs-lab)
# The shell stays as process 1, and reaps the servers.
# shellcheck disable=SC2016 # for the inner shell
exec unshare --net --mount --pid --fork --mount-proc --kill-child \
    bash -c 'ip link set lo up && "$@"; exit $?' goals "${PCS_LAB:-$top/target/release/pcs-lab}" goals "$@"
