#!/usr/bin/env bash
# Compares this product with its peers: starts each on this machine with three replicas, measures the same work on all
# of them and on the raw disk in turns, kills a server of each, prints a page, removes everything. Installs missing
# packages with apt-get. Runs in its own namespaces (network, mounts, processes), which end what peers leave running.
# Usage: perf/compare.sh [DIR on a disk] [options of compare]; as root. PEERS="glusterfs ceph" for these only.
# All systems use TCP; PSTORAGE_LOCAL_SOCKETS=on lets this product use Unix sockets. --fio 'NAME=OPTIONS' adds a system that
# runs outside. BASELINE=DIR, the programs of release 0.1, adds the table of goals (perf/goals.sh).
# With all peers it takes about an hour.
set -euo pipefail
[ -z "${BASELINE:-}" ] || BASELINE=$(realpath "$BASELINE")
cd "$(dirname "$0")/.."
export PSTORAGE_LOCAL_SOCKETS=${PSTORAGE_LOCAL_SOCKETS:-off}
# shellcheck disable=SC2086 # a list
all="pstorage $(printf '%s\n' ${PEERS:-$(basename -s .sh perf/peers/*.sh)} | grep -vx pstorage || true)"
if [ -z "${COMPARE_INSIDE:-}" ]; then
    source perf/build.sh
    packages="fio iproute2"
    for peer in $all; do packages+=" $(sed -n 's/^# Packages: //p' "perf/peers/$peer.sh")"; done
    # It wants an empty directory for the files of tests; here there are none.
    # shellcheck disable=SC2086 # a list
    (dir=/nonexistent && . tests/common.sh && needs $packages)
    # Descriptor 8 is the way back into this network, for --fio.
    COMPARE_INSIDE=1 unshare --net --mount --pid --fork --mount-proc --kill-child perf/compare.sh "$@" 8< /proc/self/ns/net
    [ -n "${BASELINE:-}" ] || exit 0
    source perf/dir.sh
    echo
    NO_BUILD=1 exec perf/goals.sh "$dir" --baseline "$BASELINE"
fi
source perf/dir.sh
work=$(mktemp -d "$dir/compare.XXXXXX")
peers=()
cleanup() {
    for peer in "${peers[@]}"; do bash "perf/peers/$peer.sh" down "$work/$peer" > /dev/null 2>&1 || true; done
    # Never remove files through a mount that is still there.
    ! grep -q " $work/" /proc/mounts || { echo "compare: mounts in $work are still there: remove it by hand" >&2; return; }
    rm -rf "$work"
}
trap cleanup EXIT
# Peers refuse the usual loopback addresses.
ip link set lo up
for host in 1 2 3; do ip address add "10.77.1.$host/24" dev lo; done

mkdir "$work/raw"
systems=(--system "raw disk=$work/raw")
for peer in $all; do
    mkdir "$work/$peer"
    peers+=("$peer")
    if bash "perf/peers/$peer.sh" up "$work/$peer" > "$work/$peer/log" 2>&1; then
        systems+=(--system "$peer=$work/$peer/mnt")
    else
        echo "compare: $peer did not start, left out: $(tail -n 1 "$work/$peer/log")" >&2
    fi
done
[ ! -S "$work/pstorage/vhost" ] || systems+=(--vhost-user "$work/pstorage/vhost")
target/release/pcs-lab compare "${systems[@]}" --fio-network "/proc/$$/fd/8" "$@"
