#!/usr/bin/env bash
# One disk of a guest on the raw disk, on Ceph's RBD and on pstorage, or on several builds of pstorage, in turns on the same three disks;
# or many guests on pstorage. docs/measuring.md has the rows and the method.
#
#   perf/hosting.sh [DIR on a disk] disk|fleet
#   perf/hosting.sh [DIR on a disk] compare|counts|fleet 'PROGRAMS [options of make-cs]'...
#
# As root, with fio and jq (counts: and perf); it takes 18 GB in DIR (fleet: 33 GB), more with larger journals, and leaves nothing there.
# It runs in namespaces of its own. ROWS selects rows of perf/rows.sh and perf/variants.sh, or loads of `fleet`.
# SYSTEMS="raw ceph mount daemon" selects the systems of `disk`. `compare` and `counts` use WAY=daemon, or the mount.
# JOURNAL=256M, GIB=100, ROUNDS=3 (with builds: 2), SECONDS_EACH=8 (compare: 5), STEADY_SECONDS=30, LEAD_IN=3, AGEING_MIB=32 for each GiB.
# Write-back has ended after a REST=2.5 s (counts: 7).
# BIN has pcs-bench, pcs-lab and the programs of `disk` and `fleet` (target/release, built first unless NO_BUILD is set).
# PLOTS=DIR gets the plots, and KEEP=DIR the reports and the servers' logs. SPARSE=1 starts sooner, and is good for counts, but not for times.
set -euo pipefail
cd "$(dirname "$0")/.."
script=("$PWD/perf/hosting.sh" "$@")
fail() { echo "$*" >&2; exit 2; }
dir=/var/tmp
[[ ${1:-disk} =~ ^(disk|fleet|compare|counts)$ ]] || { dir=$1; shift; }
part=${1:-}
[[ $part = disk && $# = 1 || $part = fleet || $part =~ ^(compare|counts)$ && $# -gt 1 ]] ||
    fail "usage: perf/hosting.sh [DIR] disk | fleet | compare|counts|fleet 'PROGRAMS [options of make-cs]'..."
sides=("${@:2}")
bin=$(realpath -m "${BIN:-target/release}")
ceph=$(realpath -m "${CEPH:-target/ceph}")
systems=${SYSTEMS:-raw ceph mount daemon}
seconds=${SECONDS_EACH:-8} rounds=${ROUNDS:-3} rest=${REST:-2.5}
[ $# = 1 ] || rounds=${ROUNDS:-2}
[ "$part" != compare ] || seconds=${SECONDS_EACH:-5}
source perf/testbed.sh
source perf/ceph.sh
source perf/turns.sh
source perf/rows.sh
source perf/variants.sh
source perf/fio.sh
source perf/fleet.sh
case $part in
    fleet) wanted=${ROWS:-$loads} ;;
    counts) wanted=${ROWS:-full_wide write32 twelve_write32} rest=${REST:-7} ;;
    *) wanted=${ROWS:-plain} ;;
esac

if [ -z "${work:-}" ]; then
    if [ "$part" = fleet ]; then
        for load in $wanted; do [[ " $loads " == *" $load "* ]] || fail "there is no load $load, only: $loads"; done
    else
        check_names
    fi
    [[ $part != counts || ! $(clusters) =~ thin|paced\ snapshot|aged|later ]] || fail "counts has no first writes and no aged disks: use compare"
    source perf/build.sh
    for side in "${sides[@]}"; do [ -x "${side%% *}/pstorage-csd" ] || fail "${side%% *} has no pstorage-csd"; done
    [[ $part != disk || $systems != *ceph* ]] || fetch_ceph
    work=$(realpath "$(mktemp -d "$dir/hosting.XXXXXX")")
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child "${script[@]}"
    exit
fi

# choose mount|daemon|NUMBER_OF_A_SIDE: sets $programs, $way and $cs_options.
choose() {
    programs=$bin way=$1 cs_options=()
    if [[ $1 == [0-9]* ]]; then
        read -r -a cs_options <<< "${sides[$1]}"
        programs=$(realpath "${cs_options[0]}") way=${WAY:-daemon} cs_options=("${cs_options[@]:1}")
    fi
    [ "$variant" != full ] || cs_options+=(--capacity "$(full_capacity)")
}

start_cluster() {
    start_pstorage "$programs"
    [ "$way" = mount ] || start_daemon "$programs"
    [ "$variant" != full ] || add_ballast
}

# on_pstorage OPTION...: runs pcs-bench on a new cluster. Its copy has no `pstorage` beside it, and so takes that of the cluster.
on_pstorage() {
    local daemon=()
    start_cluster
    [ "$way" = mount ] || daemon=(--daemon="$work/volumed")
    PATH=$programs:$PATH "$work/pcs-bench" fleet "$work/mnt" --json --pids "$pids" --disks "$(disk_devices)" --rest "$rest" "${daemon[@]}" "$@"
}

# measure SYSTEM|NUMBER_OF_A_SIDE GROUP RESULT. pcs-lab takes the first run in a report thin.json for the row of first writes.
measure() {
    local result=$3
    if [[ $1 =~ raw|ceph ]]; then
        [ "$variant" != plain ] || with_fio "$@"
        return
    fi
    choose "$1"
    case $variant in
        aged | later) make_image pstorage; read_aged "$result" "${fio[@]}"; return ;;
        full) full_options "$2" "$(journal_bytes "${cs_options[*]}")" ;;
        *) fleet_options "$2" "$(journal_bytes "${cs_options[*]}")" ;;
    esac
    [ "$variant-$rows" != full-snapshot ] || result=${3%/*}/snapshot
    on_pstorage "${options[@]}" > "$result.json"
    # shellcheck disable=SC2016 # jq's variables
    [ "$part" != compare ] || record '
        .fleet | if $is_thin then .[0].title = "first" else . end | .[] | select(.title | IN($rows | splits(" ")))
        | {row: ($prefix + .title), base: (if $prefix > "" then .title else null end), figures: {"per second": .ops_per_s, "CPU us": .cpu_us_per_op.host}}' \
        --arg rows "$rows" --arg prefix "$(name_of "$variant" "")" --argjson is_thin "$([ "$2" = thin ] && echo true || echo false)" < "$result.json"
}

# in_turns measure|count SYSTEM...
in_turns() {
    local round cluster all variant group rows side
    mapfile -t all < <(clusters)
    for round in $(seq "$rounds"); do
        for cluster in "${all[@]}"; do
            read -r variant group rows <<< "$cluster"
            for side in $(in_order "$round" "${@:2}"); do
                echo "$SECONDS s: round $round, $(name_of "$variant" "$group"), $side" >&2
                mkdir -p "$work/results/$variant/$side/$round"
                "$1" "$side" "$group" "$work/results/$variant/$side/$round/$group"
                stop_all
            done
        done
    done
}

# print_tables disk|compare ARGUMENT...: those of pcs-lab, for each variant.
print_tables() {
    local variant plots
    for variant in $variants; do
        [ -d "$work/results/$variant" ] || continue
        plots=()
        [[ $1-$variant != disk-plain || -z ${PLOTS:-} ]] || plots=(--plots "$PLOTS")
        [ "$variant" = plain ] || printf '\n### %s\n' "$variant"
        "$bin/pcs-lab" hosting "$1" "$work/results/$variant" "${@:2}" "${plots[@]}"
    done
}

finish() {
    restore_disks
    [ -z "${KEEP:-}" ] || { mkdir -p "$KEEP" && cp -r "$work"/results "$work"/*.log "$KEEP"; }
}

largest_journal=$(for side in "${sides[@]:-}"; do journal_bytes "$side"; done | sort -n | tail -1)
data_mib=$((pieces * 5744 / 51200 > 2000 ? pieces * 5744 / 51200 : 2000))
[ "$part" != fleet ] || data_mib=$((data_mib + 5000))
DISK_MIB=${DISK_MIB:-$((data_mib + (largest_journal >> 20)))}
trap finish EXIT
make_network
make_disks
mkdir "$work/results"
touch "$work/results/records.json"
cp "$bin/pcs-bench" "$work"
case $part-${#sides[@]} in
    fleet-0)
        print_fleet first '### The first seconds'
        print_fleet steady '\n### The steady rate' ;;
    fleet-*)
        compare_fleets
        print_medians all "${sides[@]}" ;;
    disk-*)
        [[ $systems != *ceph* ]] || prepare_ceph
        # shellcheck disable=SC2086 # a list
        in_turns measure $systems
        # shellcheck disable=SC2086 # a list
        print_tables disk $systems ;;
    compare-*)
        in_turns measure "${!sides[@]}"
        print_tables compare "${sides[@]}"
        ratios=$(print_medians ratios "${sides[@]}")
        [ -z "$ratios" ] || printf '### Ratios to the plain rows\n%s\n' "$ratios" ;;
    counts-*)
        mountpoint -q /sys/kernel/tracing || mount -t tracefs none /sys/kernel/tracing
        in_turns count "${!sides[@]}"
        print_medians all "${sides[@]}" ;;
esac
