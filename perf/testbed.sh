# shellcheck shell=bash
# Sourced, in mount, network and process namespaces of the script's own, with $work: three disks, a network, and a cluster on them.
# shellcheck disable=SC2154 # $work and $cs_options

# The next cluster differs from the plain one if this is twelve, local or tls: see docs/measuring.md.
variant=plain

# Each stands for an SSD with power-loss protection: it gets no flushes, and its file is written out unless SPARSE is set. DISK_MIB is the size of one,
# and INODES its number of files, if a chunk server's few are not enough.
# All else that is in $work from here on is in memory: one flush by a metadata server would stop the disk below all three.
# The script must call restore_disks when it exits.
make_disks() {
    local number device images=$work writers=() extent=(count=$((${DISK_MIB:-6000} / 4)))
    [ -z "${SPARSE:-}" ] || extent=(count=0 seek=$((${DISK_MIB:-6000} / 4)))
    work+=/memory
    mkdir "$work"
    mount -t tmpfs none "$work"
    for number in 1 2 3; do
        dd if=/dev/zero of="$images/disk$number.img" bs=4M "${extent[@]}" oflag=direct status=none &
        writers+=($!)
    done
    for number in 1 2 3; do
        wait "${writers[number - 1]}"
        mkfs.ext4 -q -T largefile4 ${INODES:+-N "$INODES"} -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 -J size=64 "$images/disk$number.img"
        mkdir "$work/disk$number"
        # The device goes with its last mount, and so with the namespace.
        mount -o loop,noatime "$images/disk$number.img" "$work/disk$number"
        device=$(findmnt --noheadings --output SOURCE "$work/disk$number")
        losetup --direct-io=on "$device"
        tune "/sys/block/${device#/dev/}/queue/write_cache" "write through"
        tune "/sys/block/${device#/dev/}/queue/rotational" 0
    done
    # Otherwise the next flush by any program would have to write these files, and would stop a run for seconds.
    sync "$images"/disk?.img
}

# A loop device keeps its settings for its next user, who would get no flushes.
declare -A untuned=()
tune() {
    untuned[$1]=$(< "$1")
    echo "$2" > "$1"
}

restore_disks() {
    local setting
    for setting in "${!untuned[@]}"; do echo "${untuned[$setting]}" > "$setting"; done
}

disk_devices() {
    local number
    for number in 1 2 3; do findmnt --noheadings --output SOURCE "$work/disk$number"; done | paste -s -d ,
}

# The write requests of the three disks so far, and their KiB.
disk_writes() {
    local device
    for device in $(disk_devices | tr , ' '); do cat "/sys/block/${device#/dev/}/stat"; done |
        awk '{ requests += $5; kib += $7 / 2 } END { printf "%.0f %.0f\n", requests, kib }'
}

# await_rest SECONDS: until the disks have written next to nothing for that long. An idle server or file system has a few requests.
await_rest() {
    local before after
    read -r after _ < <(disk_writes)
    for _ in $(seq 60); do
        sleep "$1"
        before=$after
        read -r after _ < <(disk_writes)
        ((after - before > 48)) || return 0
    done
    echo "the disks do not come to rest" >&2
    return 1
}

# The servers are behind a veth pair, as 10.77.1.1 to 10.77.1.3. On the client's own addresses they would get its small reads one at a time.
make_network() {
    local number
    mount -t tmpfs none /run
    ip netns add servers
    ip link add client type veth peer name servers netns servers
    ip address add 10.77.1.10/24 dev client
    for number in 1 2 3; do ip -netns servers address add "10.77.1.$number/24" dev servers; done
    for number in 1 2 3; do ln -s servers "/run/netns/host$number"; done
    for name in lo client; do ip link set "$name" up; done
    for name in lo servers; do ip -netns servers link set "$name" up; done
    export PSTORAGE_LOCAL_SOCKETS=off
}

on_servers() { nsenter --net=/run/netns/servers "$@"; }

# on_host NUMBER COMMAND...
on_host() { nsenter "--net=/run/netns/host$1" "${@:2}"; }

# start NAME COMMAND...: runs a process until stop_all, and adds it to $pids for pcs-bench.
start() {
    local name=$1
    shift
    "$@" &>> "$work/$name.log" &
    pids=${pids:+$pids,}$name=$!
}

stop_all() {
    local process
    for process in $(tr , '\n' <<< "${pids:-}" | tac); do
        kill "${process#*=}" 2> /dev/null || true
        wait "${process#*=}" 2> /dev/null || true
    done
    pids=
    rm -rf "${work:?}"/{etc*,mds,volumed} "$work"/disk[123]/*
}

await() {
    for _ in $(seq 600); do "$@" &> /dev/null && return; sleep 0.2; done
    echo "waited in vain for: $*" >&2
    return 1
}

# journal_bytes OPTIONS_OF_MAKE_CS: the size of a journal, which is JOURNAL unless they have a --journal-size.
journal_bytes() {
    local size=${JOURNAL:-256M}
    [[ ! $1 =~ --journal-size[=\ ]+([^ ]+) ]] || size=${BASH_REMATCH[1]}
    [[ $size != *[0-9] ]] || size+=M
    numfmt --from=iec "$size"
}

servers_per_host() { if [ "$variant" = twelve ]; then echo 4; else echo 1; fi; }

# start_cs PROGRAMS NUMBER: a new chunk server. The array $cs_options may have more options for make-cs.
# The servers of a host share its disk and the size of its journal.
start_cs() {
    local bin=$1 host=$((($2 - 1) % 3 + 1)) options
    local root=$work/disk$host/cs network=/run/netns/host$host address=10.77.1.$host
    [ "$2" = "$host" ] || root+=$2
    # A Unix socket reaches only its own network namespace, so the guest still needs TCP for the other two.
    [ "$variant-$host" != local-1 ] || network=/proc/$$/ns/net address=10.77.1.10
    read -r -a options < <(sed -E 's/--journal-size[= ]+[^ ]+//' <<< "${cs_options[*]}")
    options+=(--journal-size "$(($(journal_bytes "${cs_options[*]}") / $(servers_per_host) >> 20))M")
    [[ ${options[*]} == *--shards* ]] || options+=(--shards 1)
    nsenter "--net=$network" "$bin/pstorage" --etc "$work/etc$host" make-cs -r "$root" -a "$address" "${options[@]}" > /dev/null
    start "cs$2" nsenter "--net=$network" "$bin/pstorage-csd" -r "$root" --etc "$work/etc$host"
}

# start_client NAME COMMAND...
start_client() {
    if [ "$variant" = local ]; then PSTORAGE_LOCAL_SOCKETS=on start "$@"; else start "$@"; fi
}

# start_pstorage PROGRAMS: three hosts with chunk servers, three replicas, and a mount at $work/mnt.
start_pstorage() {
    local bin=$1 number servers=$((3 * $(servers_per_host)))
    export PSTORAGE_NAME=bench PSTORAGE_ETC=$work/etc
    # The other systems run without TLS too. Older builds, which are compared with, have neither option nor need it.
    local plain=()
    [[ $("$bin/pstorage" make-mds --help) != *--no-encrypt* ]] || plain=(--open --no-encrypt)
    on_servers "$bin/pstorage" make-mds -I "${plain[@]}" -a 10.77.1.1 -r "$work/mds" > /dev/null
    start mds nsenter --net=/run/netns/servers "$bin/pstorage-mdsd" -r "$work/mds" --no-mdns
    await "$bin/pstorage" stat
    # All builds know this way to TLS, and admission stays open, so only the encryption differs.
    [ "$variant" != tls ] || "$bin/pstorage" set-config net.encrypt=on
    for number in 1 2 3; do
        mkdir "$work/etc$number"
        cp -r "$work/etc/clusters" "$work/etc$number"
    done
    for number in $(seq "$servers"); do start_cs "$bin" "$number"; done
    [ "$variant" != local ] || cp "$work/etc1/host_id" "$work/etc"
    await sh -c "[ \$('$bin/pstorage' --json stat | grep -c '\"active\"') = $servers ]"
    "$bin/pstorage" set-attr / replicas=3:2
    "$bin/pstorage" set-config cs.scrub.period=0
    "$bin/pstorage" set-config mds.alloc.free_space_margin=64 # The disks are small.
    # Servers that share a file system can't tell how full they are.
    [ "$variant" != twelve ] || "$bin/pstorage" set-config mds.balance.margin=0
    mkdir -p "$work/mnt"
    start_client mount "$bin/pstorage-mount" -c bench -f "$work/mnt"
    await test -e "$work/mnt/.pstorage.info/pid"
    pids=$pids,mount1=$(cat "$work/mnt/.pstorage.info/pid")
} >&2

# start_daemon PROGRAMS
start_daemon() {
    start_client volumed "$1/pstorage-volumed" -r "$work/volumed" --threads "${THREADS:-1}"
    await "$1/pstorage" volume detach /none --daemon "$work/volumed"
    pids=$pids,volumed1=$(tr -d ' ' < "/proc/${pids##*=}/task/${pids##*=}/children")
}
