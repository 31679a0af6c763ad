#!/usr/bin/env bash
# One disk of a guest on the raw disk, on Ceph's RBD and on pstorage, in turns on the same three disks; or many guests on pstorage.
#
#   perf/hosting.sh [DIR on a disk] disk|fleet
#
# As root, with fio; it takes 18 GB in DIR, and leaves nothing there. It runs in namespaces of its own.
# SYSTEMS="raw ceph mount daemon" selects systems, and BASELINE=DIR adds the same front ends of the programs in DIR, in tables on stderr.
# ROUNDS=3, SECONDS_EACH=8, STEADY_SECONDS=30.
# BIN is where the programs are (target/release, built first unless NO_BUILD is set). PLOTS=DIR gets the plots.
set -euo pipefail
cd "$(dirname "$0")/.."
script=("$PWD/perf/hosting.sh" "$@")
part=${*: -1}
[[ $part == disk || $part == fleet ]] || { echo "usage: perf/hosting.sh [DIR] disk|fleet" >&2; exit 2; }
dir=/var/tmp
[ $# = 1 ] || dir=$1
bin=$(realpath -m "${BIN:-target/release}")
ceph=$(realpath -m "${CEPH:-target/ceph}")
systems=${SYSTEMS:-raw ceph mount daemon}
[[ -z ${BASELINE:-} || $systems != *mount* ]] || systems+=" baseline"
[[ -z ${BASELINE:-} || $systems != *daemon* ]] || systems+=" baseline_daemon"
seconds=${SECONDS_EACH:-8}
source perf/testbed.sh
source perf/ceph.sh

if [ -z "${work:-}" ]; then
    source perf/build.sh
    [[ $part != disk || $systems != *ceph* ]] || fetch_ceph
    work=$(realpath "$(mktemp -d "$dir/hosting.XXXXXX")")
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child "${script[@]}"
    exit
fi

fleet() { "$bin/pcs-bench" fleet "$work/mnt" --pids "$pids" --seconds "$seconds" --json "$@"; }

# with_fleet RESULT OPTION...
with_fleet() {
    local result=$1 disk=(--guests 1 --no-template --mix read --mix write --disks "$(disk_devices)")
    shift
    fleet "${disk[@]}" --size 100G --data 200M --piece 4K --depths 1,32 "$@" > "$result-small.json"
    fleet "${disk[@]}" --size 512M --data 512M --piece 1M --block 1M --depths 8 "$@" > "$result-large.json"
}

# with_fio RESULT STRIDE_KIB SMALL LARGE COMMAND...: the same runs. SMALL and LARGE are the options that name the two disks.
with_fio() {
    local result=$1 stride=$2 small=$3 large=$4 kind depth jobs=() timed=(--time_based --runtime="$seconds" --ramp_time=500ms --norandommap)
    shift 4
    local fio=("$@" --output-format=json --direct=1 --stonewall --fallocate=none --refill_buffers=0)
    for kind in randread randwrite; do
        for depth in 1 32; do jobs+=(--name="$kind" --rw="$kind" --iodepth="$depth" --blockalign="${stride}k" "${timed[@]}"); done
    done
    "${fio[@]}" "$small" --bs=4k --size=$((51200 * stride))k \
        --name=first --rw="write:$((stride - 4))k" --io_size=200m --iodepth=32 "${jobs[@]}" > "$result-small.json"
    "${fio[@]}" "$large" --bs=1m --size=512m --name=first --rw=write --iodepth=32 \
        --name=read --rw=randread --iodepth=8 "${timed[@]}" --name=write --rw=randwrite --iodepth=8 "${timed[@]}" > "$result-large.json"
}

# measure SYSTEM RESULT
measure() {
    case $1 in
        raw)
            # Its blocks are as far apart as those of a chunk server.
            truncate -s 3200M "$work/disk1/small" && truncate -s 512M "$work/disk1/large"
            with_fio "$2" 64 --filename="$work/disk1/small" --filename="$work/disk1/large" fio --ioengine=io_uring ;;
        ceph)
            start_ceph
            in_ceph rbd create small --size 100G && in_ceph rbd create large --size 512M
            with_fio "$2" 2048 --rbdname=small --rbdname=large in_ceph fio --ioengine=rbd --pool=rbd ;;
        mount) start_pstorage "$bin" && with_fleet "$2" ;;
        baseline) start_pstorage "$BASELINE" && with_fleet "$2" ;;
        baseline_daemon) start_pstorage "$BASELINE" && start_daemon "$BASELINE" && with_fleet "$2" --daemon="$work/volumed" ;;
        daemon) start_pstorage "$bin" && start_daemon "$bin" && with_fleet "$2" --daemon="$work/volumed" ;;
    esac
}

# many_guests OPTION...: a table with one new cluster for each load.
many_guests() {
    local load options number=0
    for load in "--depths 1,8" "--rate 100 --noisy" "--rate 100 --snapshots 2"; do
        read -r -a options <<< "$load"
        number=$((number + 1))
        start_pstorage "$bin"
        start_daemon "$bin"
        fleet --daemon="$work/volumed" --disks "$(disk_devices)" --data 64M --guests 16 "${options[@]}" "$@" > "$work/results/$number.json"
        stop_all
    done
    "$bin/pcs-lab" hosting fleet "$work"/results/*.json
}

make_network
make_disks
mkdir "$work/results"
if [ "$part" = fleet ]; then
    printf '### The first seconds\n'
    many_guests
    printf '\n### The steady rate\n'
    seconds=${STEADY_SECONDS:-30} many_guests --aged
    exit
fi
[[ $systems != *ceph* ]] || prepare_ceph
for round in $(seq "${ROUNDS:-3}"); do
    for system in $systems; do
        echo "round $round: $system" >&2
        measure "$system" "$work/results/$system-$round"
        stop_all
    done
done
# shellcheck disable=SC2086 # a list
[ -z "${BASELINE:-}" ] || "$bin/pcs-lab" hosting disk "$work/results" $systems >&2
# shellcheck disable=SC2086 # a list
"$bin/pcs-lab" hosting disk "$work/results" ${systems%% baseline*} ${PLOTS:+--plots "$PLOTS"}
