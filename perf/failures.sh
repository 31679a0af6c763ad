#!/usr/bin/env bash
# What failures cost a guest, on pstorage and on Ceph's RBD with their default timeouts: its longest wait, its p99 and its errors.
#
#   perf/failures.sh [DIR on a disk]
#
# As root, with fio and nft; it takes 9 GB in DIR, and leaves nothing there. It runs in namespaces of its own.
# Each row has a new cluster of three hosts. The guest reads and writes 4 KiB at random, 500 times a second each, at a depth of up to 16.
# On hard disks, which limits of the control group stand for, it does so 5 times a second each.
# SYSTEMS="pstorage ceph" and FAULTS select columns and rows. A fault lasts SECONDS_EACH=60; the image has IMAGE_MIB=1024.
# BIN is where the programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail
cd "$(dirname "$0")/.."
bin=$(realpath -m "${BIN:-target/release}")
ceph=$(realpath -m "${CEPH:-target/ceph}")
systems=${SYSTEMS:-pstorage ceph}
faults=${FAULTS:-none disk_dies disk_hangs disk_is_slow host_vanishes master_vanishes wrong_mtu link_is_cut port_is_lossy rolling_restart rebuild rebuild_on_hard_disks}
seconds=${SECONDS_EACH:-60}
image_mib=${IMAGE_MIB:-1024}
DISK_MIB=${DISK_MIB:-$((3 * image_mib))}
source perf/testbed.sh
source perf/ceph.sh

if [ -z "${work:-}" ]; then
    source perf/build.sh
    [[ $systems != *ceph* ]] || fetch_ceph
    work=$(realpath "$(mktemp -d "${1:-/var/tmp}/failures.XXXXXX")")
    groups=/sys/fs/cgroup
    [ ! -d $groups/blkio ] || groups+=/blkio
    group=$(mktemp -d "$groups/failures.XXXXXX")
    trap 'rm -rf "$work"; rmdir "$group"' EXIT
    work=$work group=$group unshare --net --mount --pid --fork --mount-proc --kill-child "$PWD/perf/failures.sh"
    exit
fi

# Each host has a namespace of its own behind a bridge with jumbo frames, so that a fault of its port hits all its connections.
make_hosts() {
    local number
    mount -t tmpfs none /run
    ip link set lo up
    ip link add switch mtu 9000 up type bridge
    ip address add 10.77.1.10/24 dev switch
    for number in 1 2 3; do
        ip netns add "host$number"
        ip link add "port$number" mtu 9000 master switch up type veth peer name card mtu 9000 netns "host$number"
        on_host "$number" sh -c "ip address add 10.77.1.$number/24 dev card && ip link set card up && ip link set lo up"
    done
    ln -s host1 /run/netns/servers
    export PSTORAGE_LOCAL_SOCKETS=off
}

pid_of() { tr , '\n' <<< "$pids" | sed -n "s/^$1=//p" | tail -1; }

# end SIGNAL NAME
end() {
    kill "-$1" "$(pid_of "$2")"
    wait "$(pid_of "$2")" || true
}

restart() {
    local pid command network
    pid=$(pid_of "$1")
    mapfile -d '' command < "/proc/$pid/cmdline"
    [ "$system" != ceph ] || command=(chroot "$ceph" "${command[@]}")
    network=/run/netns/host$2
    end TERM "$1"
    start "$1" nsenter "--net=$network" "${command[@]}"
    sleep 3
    await "${system}_is_whole"
}

# limit_disk bps|iops RATE [DISK]: limits a disk, by default the third, for the control group; 0 ends that.
limit_disk() {
    local kind device
    device=$(mountpoint --fs-devno "$work/disk${3:-3}")
    for kind in read write; do
        if [ -e "$group/io.max" ]; then
            echo "$device ${kind:0:1}$1=${2/#0/max}" > "$group/io.max"
        else
            echo "$device $2" > "$group/blkio.throttle.${kind}_$1_device"
        fi
    done
}

# limit_all_disks REQUESTS BYTES, each per second
limit_all_disks() {
    local number
    for number in 1 2 3; do
        limit_disk iops "$1" "$number"
        limit_disk bps "$2" "$number"
    done
}

# set_rotational 0|1: both systems choose their settings by it.
set_rotational() {
    local number
    for number in 1 2 3; do echo "$1" > "/sys/dev/block/$(mountpoint --fs-devno "$work/disk$number")/queue/rotational"; done
}

with_limit() {
    limit_disk "$@"
    pid_of "${server}3" > "$group/cgroup.procs"
    sleep "$seconds"
    limit_disk "$1" 0
}

# lose CONDITION [COMMAND...]: this namespace, or that of the command, drops the packets that arrive and meet the condition.
lose() { "${@:2}" nft "table inet loss { chain in { type filter hook input priority 0; $1 drop; }; }"; }

end_losses_later() {
    local number
    sleep "$seconds"
    nft flush ruleset
    for number in 1 2 3; do on_host "$number" nft flush ruleset; done
}

# with_loss HOST CONDITION: the host's port loses these packets, in both directions.
with_loss() {
    local other
    lose "iif card $2" on_host "$1"
    lose "ip saddr 10.77.1.$1 $2"
    for other in 1 2 3; do [ "$other" = "$1" ] || lose "ip saddr 10.77.1.$1 $2" on_host "$other"; done
    end_losses_later
}

# with_cut HOST HOST
with_cut() {
    lose "ip saddr 10.77.1.$1" on_host "$2"
    lose "ip saddr 10.77.1.$2" on_host "$1"
    end_losses_later
}

stat_of() { "$bin/pstorage" --json stat | python3 -c "import json, sys; stat = json.load(sys.stdin); print($1)"; }

pstorage_begin() {
    local number
    start_pstorage "$bin"
    for number in 2 3; do
        on_host "$number" "$bin/pstorage" --etc "$work/etc$number" add-mds -a "10.77.1.$number" -r "$work/etc$number/mds"
        start "mds$number" nsenter "--net=/run/netns/host$number" "$bin/pstorage-mdsd" -r "$work/etc$number/mds" --no-mdns
        await pstorage_is_whole
    done
    server=cs
    monitor=mds
    guest=(fio --ioengine=io_uring --filename="$work/mnt/image" --fallocate=truncate)
    guest_work=$work
}
pstorage_is_whole() {
    [ "$(stat_of 'all(m["available"] and m["voter"] for m in stat["mds"]) and stat["chunks"]["healthy"] == stat["chunks"]["total"]')" = True ]
}
pstorage_master() { stat_of 'next(n for n, m in enumerate(stat["mds"], 1) if m["master"])'; }
pstorage_replace() {
    await "$bin/pstorage" rm-cs -f 3 </dev/null
    start_cs "$bin" 3
}
pstorage_is_rebuilt() { pstorage_is_whole; }

ceph_begin() {
    start_ceph 2 3
    in_ceph rbd create image --size "${image_mib}M"
    server=osd
    monitor=mon
    guest=(chroot "$ceph" fio --ioengine=rbd --pool=rbd --rbdname=image)
    guest_work=/work
}
ceph_is_whole() { [[ $(in_ceph ceph osd stat) == *'3 up'* && $(in_ceph ceph health detail) != *MON_DOWN* ]]; }
ceph_master() { echo 1; } # The monitor of the lowest rank leads.
ceph_replace() {
    await in_ceph ceph osd destroy-actual 3 --yes-i-really-mean-it
    start_osd 3
}
# Without a manager, Ceph does not sum up the states of its placement groups.
ceph_is_rebuilt() {
    local stored
    stored=$(in_ceph ceph tell osd.3 perf dump bluestore stored | tr -dc 0-9)
    [ "${stored:-0}" -ge $((image_mib << 20)) ]
}

strike() {
    local number began
    case $1 in
        none) sleep "$seconds" ;;
        disk_dies) end KILL "${server}3" && sleep "$seconds" ;; # Both servers exit when their disk fails.
        disk_hangs) with_limit bps 2 ;;
        disk_is_slow) with_limit iops 10 ;;
        host_vanishes) with_loss $(($("${system}_master") % 3 + 1)) "" ;;
        master_vanishes) with_loss "$("${system}_master")" "" ;;
        wrong_mtu) with_loss $(($("${system}_master") % 3 + 1)) "meta length > 1500" ;;
        link_is_cut)
            number=$("${system}_master")
            with_cut $((number % 3 + 1)) $(((number + 1) % 3 + 1)) ;;
        port_is_lossy) with_loss $(($("${system}_master") % 3 + 1)) "numgen random mod 100 lt 3" ;;
        rolling_restart)
            for number in 1 2 3; do restart "$monitor${number#1}" "$number"; done
            for number in 1 2 3; do restart "$server$number" "$number"; done ;;
        rebuild | rebuild_on_hard_disks)
            end KILL "${server}3"
            rm -r "$work/disk3/$server"
            "${system}_replace"
            if [ "$1" = rebuild_on_hard_disks ]; then
                limit_all_disks 120 150000000
                for number in 1 2 3; do pid_of "$server$number" > "$group/cgroup.procs"; done
            fi
            began=$(date +%s%3N)
            for _ in 1 2 3 4 5; do await "${system}_is_rebuilt" && break; done
            "${system}_is_rebuilt"
            limit_all_disks 0 0
            rate=$((image_mib * 1000 / ($(date +%s%3N) - began))) ;;
        *) echo "there is no fault $1"; exit 2 ;;
    esac
}

measure() {
    local iops=500 is_rotational=0
    [ "$1" != rebuild_on_hard_disks ] || iops=5 is_rotational=1
    set_rotational $is_rotational
    "${system}_begin"
    guest+=(--name=guest --direct=1 --size="${image_mib}m" --thread)
    "${guest[@]}" --rw=write --bs=1m --iodepth=8 > /dev/null
    "${guest[@]}" --rw=randrw --bs=4k --iodepth=16 --rate_iops="$iops" --time_based --runtime=1h --continue_on_error=io \
        --write_lat_log="$guest_work/guest" --log_unix_epoch=1 \
        --lat_percentiles=1 --unified_rw_reporting=1 --output-format=json > "$work/guest.json" &
    local fio=$!
    sleep 3
    settled_ms=$(($(date +%s%3N) + 10000))
    strike "$1"
    sleep 5 # Requests that have waited for the whole fault must end, or fio would leave them out.
    kill -TERM $fio
    wait $fio || true
    stop_all
} >&2

make_disks
make_hosts
trap 'limit_all_disks 0 0; restore_disks' EXIT
[[ $systems != *ceph* ]] || prepare_ceph
echo "| fault | system | longest wait, ms | after the first 10 s | p99, ms | errors | rebuild, MiB/s |"
echo "|---|---|---|---|---|---|---|"
for fault in $faults; do
    for system in $systems; do
        rate=
        measure "$fault"
        # A line of the log has the end of a request in ms, and its time in ns.
        later=$(awk -F, -v from="$settled_ms" '$1 - $2 / 1e6 >= from && $2 > max { max = $2 } END { if (max) printf "%.0f", max / 1e6 }' "$work/guest_lat.1.log")
        sed -n '/^{/,/^}/p' "$work/guest.json" | python3 -c '
import json, sys
job = json.load(sys.stdin)["jobs"][0]
times = job["mixed"]["lat_ns"]
cells = [*sys.argv[1:3], round(times["max"] / 1e6), sys.argv[4], round(times["percentile"]["99.000000"] / 1e6, 1), job["total_err"], sys.argv[3]]
print("|", " | ".join(map(str, cells)), "|")' "${fault//_/ }" "$system" "$rate" "$later"
    done
done
