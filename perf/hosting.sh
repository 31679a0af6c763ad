#!/usr/bin/env bash
# One disk of a guest on the raw disk, on Ceph's RBD and on pstorage, or on several builds of pstorage, in turns on the same three disks;
# or many guests on pstorage.
#
#   perf/hosting.sh [DIR on a disk] disk|fleet
#   perf/hosting.sh [DIR on a disk] compare 'PROGRAMS [options of make-cs]'...
#
# As root, with fio; it takes 18 GB in DIR (fleet: 33 GB), more with larger journals, and leaves nothing there. It runs in namespaces of its own.
# ROWS selects rows of perf/rows.sh, and SYSTEMS="raw ceph mount daemon" the systems of `disk`. `compare` uses WAY=daemon, or the mount.
# JOURNAL=256M, GIB=100, ROUNDS=3 (compare: 2), SECONDS_EACH=8 (compare: 5), STEADY_SECONDS=30. Write-back has ended after a REST=2.5 s.
# BIN has pcs-bench, pcs-lab and the programs of `disk` and `fleet` (target/release, built first unless NO_BUILD is set).
# PLOTS=DIR gets the plots, and KEEP=DIR the reports and the servers' logs. SPARSE=1 starts sooner, and is good for counts, but not for times.
set -euo pipefail
cd "$(dirname "$0")/.."
script=("$PWD/perf/hosting.sh" "$@")
fail() { echo "$*" >&2; exit 2; }
dir=/var/tmp
[[ ${1:-disk} =~ ^(disk|fleet|compare)$ ]] || { dir=$1; shift; }
part=${1:-}
[[ $part =~ ^(disk|fleet)$ && $# = 1 || $part = compare && $# -gt 1 ]] ||
    fail "usage: perf/hosting.sh [DIR] disk | fleet | compare 'PROGRAMS [options of make-cs]'..."
sides=("${@:2}")
bin=$(realpath -m "${BIN:-target/release}")
ceph=$(realpath -m "${CEPH:-target/ceph}")
systems=${SYSTEMS:-raw ceph mount daemon}
seconds=${SECONDS_EACH:-8} rounds=${ROUNDS:-3}
[ "$part" != compare ] || seconds=${SECONDS_EACH:-5} rounds=${ROUNDS:-2}
source perf/testbed.sh
source perf/ceph.sh
source perf/rows.sh
rows=${ROWS:-$(all_rows)}

if [ -z "${work:-}" ]; then
    for row in $rows; do [[ " $(all_rows)" == *" $row "* ]] || fail "there is no row $row, only: $(all_rows)"; done
    source perf/build.sh
    for side in "${sides[@]}"; do [ -x "${side%% *}/pstorage-csd" ] || fail "${side%% *} has no pstorage-csd"; done
    [[ $part != disk || $systems != *ceph* ]] || fetch_ceph
    work=$(realpath "$(mktemp -d "$dir/hosting.XXXXXX")")
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child "${script[@]}"
    exit
fi

# on_pstorage WAY PROGRAMS OPTION...: runs pcs-bench on a new cluster. Its copy has no `pstorage` beside it, and so takes that of the cluster.
on_pstorage() {
    local programs=$2 daemon=()
    start_pstorage "$programs"
    [ "$1" = mount ] || { start_daemon "$programs"; daemon=(--daemon="$work/volumed"); }
    PATH=$programs:$PATH "$work/pcs-bench" fleet "$work/mnt" --json --pids "$pids" --disks "$(disk_devices)" --rest "${REST:-2.5}" "${daemon[@]}" "${@:3}"
}

# with_fio SYSTEM GROUP RESULT: a report for each row. The raw disk has no snapshots, and its blocks are as far apart as those of a chunk server.
with_fio() {
    local row options stride=64 file=$work/disk1/image log=$work/log fio=(fio --ioengine=io_uring --filename="$work/disk1/image")
    if [ "$1" = ceph ]; then
        stride=2048 file=image log=/work/log fio=(in_ceph fio --ioengine=rbd --pool=rbd --rbdname=image)
        start_ceph
        in_ceph rbd create image --size $((pieces * 2 > 512 ? pieces * 2 : 512))M >&2
    else
        truncate -s $((pieces * stride > 512 << 10 ? pieces * stride : 512 << 10))K "$file"
    fi
    fio+=(--output-format=json --direct=1 --fallocate=none --refill_buffers=0)
    fio_options "fill_$2" $stride
    "${fio[@]}" --name=fill "${options[@]}" > "$3-fill.json"
    for row in $(chosen "$2"); do
        [[ $row != first && $1-$row != raw-snapshot* ]] || continue
        fio_options "$row" $stride
        if [[ $row =~ ^(snapshot|wide|skewed) ]]; then
            write_log "$row" "$file" $stride > "$work/log"
            options+=(--rw=randwrite --read_iolog="$log")
        fi
        [[ $row != snapshot* ]] || in_ceph rbd snap create --no-progress image@before >&2
        "${fio[@]}" --name="$row" "${options[@]}" > "$3-$row.json"
    done
}

# measure SYSTEM|NUMBER_OF_A_SIDE GROUP RESULT
measure() {
    local options programs=$bin way=$1 cs_options=()
    case $1 in
        raw | ceph) with_fio "$@"; return ;;
        mount | daemon) ;;
        *)
            read -r -a cs_options <<< "${sides[$1]}"
            programs=$(realpath "${cs_options[0]}") way=${WAY:-daemon} cs_options=("${cs_options[@]:1}") ;;
    esac
    fleet_options "$2" "$(journal_bytes "${cs_options[*]}")"
    on_pstorage "$way" "$programs" "${options[@]}" > "$3.json"
}

# in_turns SYSTEM...: every second round has the reverse order, so that a drift of the machine affects all alike.
in_turns() {
    local round group system order=("$@")
    for round in $(seq "$rounds"); do
        for group in $groups; do
            [ -n "$(chosen "$group")" ] || continue
            for system in "${order[@]}"; do
                echo "$SECONDS s: round $round, $group, $system" >&2
                mkdir -p "$work/results/$system/$round"
                measure "$system" "$group" "$work/results/$system/$round/$group"
                stop_all
            done
        done
        mapfile -t order < <(printf '%s\n' "${order[@]}" | tac)
    done
}

# many_guests first|steady: a table with one new cluster for each load.
many_guests() {
    local load options number=0 before=(--mix read --seconds 0.01) time=$seconds
    if [ "$1" = steady ]; then
        before=(--aged --mix write --depths 8 --seconds "$lead_in" --at-least $(($(journal_bytes "") * 2 / 16)))
        time=${STEADY_SECONDS:-30}
    fi
    for load in "--depths 1,8" "--rate 100 --noisy" "--rate 100 --snapshots 2"; do
        number=$((number + 1))
        options=(--guests 16 --size $((pieces * 2))M --data $((pieces * 64))K --used $((pieces * 64 / 50 / 64 * 64))K)
        on_pstorage daemon "$bin" "${options[@]}" --title warm-up "${before[@]}" --no-pause --then "$load --seconds $time" > "$work/results/$1-$number.json"
        stop_all
    done
    "$bin/pcs-lab" hosting fleet "$work/results/$1"-*.json
}

largest_journal=$(for side in "${sides[@]:-}"; do journal_bytes "$side"; done | sort -n | tail -1)
data_mib=$((pieces * 5744 / 51200 > 2000 ? pieces * 5744 / 51200 : 2000))
[ "$part" != fleet ] || data_mib=$((data_mib + 5000))
DISK_MIB=${DISK_MIB:-$((data_mib + (largest_journal >> 20)))}
make_network
make_disks
mkdir "$work/results"
cp "$bin/pcs-bench" "$work"
[ -z "${KEEP:-}" ] || trap 'mkdir -p "$KEEP" && cp -r "$work"/results "$work"/*.log "$KEEP"' EXIT
case $part in
    fleet)
        printf '### The first seconds\n'
        many_guests first
        printf '\n### The steady rate\n'
        many_guests steady ;;
    disk)
        [[ $systems != *ceph* ]] || prepare_ceph
        # shellcheck disable=SC2086 # a list
        in_turns $systems
        # shellcheck disable=SC2086 # a list
        "$bin/pcs-lab" hosting disk "$work/results" $systems ${PLOTS:+--plots "$PLOTS"} ;;
    compare)
        in_turns "${!sides[@]}"
        "$bin/pcs-lab" hosting compare "$work/results" "${sides[@]}" ;;
esac
