#!/usr/bin/env bash
# The data path of a virtual machine against the mount of another build: a table of ratios with floors and aims.
# Usage: perf/goals.sh [DIR on a disk] --baseline DIR_OF_PROGRAMS [options of pcs-lab goals]; as root.
# It runs in its own namespaces, so an interrupted run leaves no process and no mount. All rows take about 20 minutes.
set -euo pipefail
top=$(realpath "$(dirname "$0")/..")

# Whether the profile-guided programs are newer than the sources that Cargo lists for them.
pgo_is_current() {
    local list source
    local -a rule
    for list in "$top"/target/pgo/*/release/pstorage*.d; do
        [ -f "$list" ] || return
        # shellcheck disable=SC2162 # Cargo escapes spaces with backslashes
        read -a rule <"$list"
        for source in "${rule[@]:1}"; do
            [ "$top/target/pgo/bin" -nt "$source" ] || return
        done
    done
}

if [[ $* == *target/pgo/bin* ]] && ! pgo_is_current; then
    echo "goals.sh: target/pgo/bin is missing or older than the source: run packaging/pgo.sh" >&2
    exit 1
fi
(cd "$top" && source perf/build.sh)
# The shell stays as process 1, and reaps the servers.
# shellcheck disable=SC2016 # for the inner shell
exec unshare --net --mount --pid --fork --mount-proc --kill-child \
    bash -c 'ip link set lo up && "$@"; exit $?' goals "${PCS_LAB:-$top/target/release/pcs-lab}" goals "$@"
