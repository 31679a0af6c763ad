# shellcheck shell=bash
# Machines in namespaces, joined by a bridge, each with its own systemd as process 1 and the package at hand.
# Sourced by systemd.sh and hosts.sh, which end with run_parts. boot.sh only takes its Debian from here.
# shellcheck disable=SC2016 # Commands for the machines are expanded there.

: "${here:?the top of the checkout}" "${dir:?for the machines}" "${bin:?the programs}"
: "${base:?the Debian that all machines share}" "${packages:?which it has, with commas}"
cgroups=${CGROUPS:-}
# Names and addresses of the guide's examples, so that these can be run unchanged.
net=10.30.100

say() { echo "$(basename "$0" .sh): $(date +%T) $*"; }
# HOLD=1: keep everything after an error, to examine it from outside (nsenter -t PID -a).
fail() { say "FAILED: $*" >&2; [ -z "${HOLD:-}" ] || sleep infinity; exit 1; }
# shellcheck source=tests/skip.sh
. "$here/tests/skip.sh"

# ---------------------------------------------------------------------------------------------------------- outside

make_base() {
    if ! tr , '\n' <<< "systemd,$packages" | xargs dpkg-query --admindir="$base/var/lib/dpkg" -s > /dev/null 2>&1; then
        command -v mmdebstrap > /dev/null || { apt-get update -q && apt-get install -y -q mmdebstrap; } > /dev/null 2>&1 || skip "there is no mmdebstrap, and apt-get can't get it"
        say "making a Debian in $base"
        rm -rf "$base" && mkdir -p "$(dirname "$base")"
        timeout 900 mmdebstrap --quiet --mode=root --variant=minbase \
            --include="systemd,systemd-sysv,dbus,fuse3,iproute2,procps,$packages" \
            "${SUITE:-bookworm}" "$base.new" > /dev/null || { rm -rf "$base.new"; skip "mmdebstrap can't make a Debian here"; }
        mv "$base.new" "$base"
    fi
}

outside() {
    [ -z "$(ls -A "$dir" 2> /dev/null)" ] || fail "$dir is not empty, and would be removed at the end"
    [ "$(id -u)" = 0 ] || skip "needs root, for namespaces"
    [ -e /dev/fuse ] || skip "there is no /dev/fuse"
    command -v ip > /dev/null || skip "there is no ip (iproute2), for networks of the machines"
    # The cgroup tree of version 2, wherever it is mounted. systemd needs no controllers in it.
    local v2; v2=$(awk '$3 == "cgroup2" {print $2; exit}' /proc/mounts)
    [ -n "$v2" ] || skip "no cgroup2 is mounted"
    cgroups=$v2/pstorage-systemd.$$
    make_base
    [ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"

    mkdir -p "$dir" "$cgroups"
    trap finish EXIT
    trap 'exit 130' INT TERM
    # What the script needs from the network.
    [ "$(type -t prepare)" != function ] || prepare
    # Everything that is started or mounted is in namespaces, and ends with their first process.
    CGROUPS=$cgroups INSIDE=yes unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$dir" &
    inside=$!
    (sleep "${LIMIT:-1800}" && say "FAILED: it takes too long" && kill -9 $inside) &
    limit=$!
    disown $limit
    wait $inside
}

finish() {
    local status=$?
    # End the sleep of the time limit first, or it would remain.
    [ -z "${limit:-}" ] || kill "$(pgrep -P "$limit")" "$limit" 2> /dev/null || true
    [ -z "${inside:-}" ] || { kill -9 "$inside" && wait "$inside"; } 2> /dev/null || true
    for _ in $(seq 50); do
        find "$cgroups" -depth -type d -exec rmdir {} + 2> /dev/null && break
        sleep 0.1
    done
    # Loop devices belong to no namespace.
    losetup -ln -O NAME,BACK-FILE | awk -v below="$(realpath "$dir")/" 'index($2, below) == 1 { print $1 }' | xargs -r losetup -d
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the machines' files and journals stay in $dir" >&2; fi
    exit "$status"
}

# --------------------------------------------------------------------------------------------------------- machines

# What systemd expects from a container manager (systemd.io/CONTAINER_INTERFACE): read-only /proc/sys and /sys, its part
# of the cgroup tree, a small /dev, a /run. $1: the root directory, mounted already. $2: more devices.
boot='
cd "$1"
mount -t proc proc proc && mount --bind proc/sys proc/sys && mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys && mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev && mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
mount -t tmpfs tmpfs dev/shm && mount -t tmpfs -o mode=755 tmpfs run
# The journal distinguishes boots by it.
cat proc/sys/kernel/random/uuid >run/boot_id && mount --bind run/boot_id proc/sys/kernel/random/boot_id
for node in null zero full random urandom tty fuse $2; do
    touch dev/$node && mount --bind /dev/$node dev/$node
done
for link in ptmx:pts/ptmx fd:/proc/self/fd stdin:fd/0 stdout:fd/1 stderr:fd/2; do ln -s ${link#*:} dev/${link%%:*}; done
hostname $(cat etc/hostname)
mkdir run/old && pivot_root . run/old && cd / && umount -l run/old && rmdir run/old
# As on a real host. In a container systemd leaves that out, and the namespaces of services would keep unmounted disks busy.
mount --make-rshared /
exec env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin /sbin/init </dev/null >/dev/null 2>&1'

# fresh N: an empty machine. host N: the shared Debian below its own layer; /pstorage and /srv on the real disk.
fresh() {
    local at=$dir/host$1
    ! mountpoint -q "$at/root" || umount -R "$at/root"
    rm -rf --one-file-system "$at" && mkdir -p "$at"/{upper,work,root,pstorage,srv}
    mount -t overlay overlay -o "lowerdir=$base,upperdir=$at/upper,workdir=$at/work" "$at/root"
    mkdir -p "$at/root/pstorage"
    local name
    for name in pstorage srv; do mount --bind "$at/$name" "$at/root/$name"; done
    echo "host$1" > "$at/root/etc/hostname"
    printf '127.0.0.1 localhost\n%s.1 install.example\n%s.10%s host%s\n' $net $net "$1" "$1" > "$at/root/etc/hosts"
    : > "$at/root/etc/machine-id"
}

# start N: its process 1, and its network. It gets the devices that the script's `devices N` names.
start() {
    local pid
    [ -e "/run/netns/host$1" ] || {
        ip netns add "host$1"
        ip link add "veth$1" type veth peer name eth0 netns "host$1"
        ip link set "veth$1" master br0 up
        ip -n "host$1" link set lo up
        ip -n "host$1" address add "$net.10$1/24" dev eth0
        ip -n "host$1" link set eth0 up
    }
    mkdir -p "$cgroups/host$1"
    # The cgroup first: a cgroup namespace begins at the cgroup of its first process.
    sh -c 'echo $$ > "$1/cgroup.procs"; exec nsenter --net="$2" unshare --mount --uts --ipc --pid --cgroup --fork sh -euc "$3" boot "$4" "$5"' \
        sh "$cgroups/host$1" "/run/netns/host$1" "$boot" "$dir/host$1/root" "$(devices "$1")" 2> "$dir/host$1/boot.log" &
    for _ in $(seq 100); do
        pid=$(pgrep -P $! || true)
        [ -z "$pid" ] || [ "$(cat "/proc/$pid/comm")" != systemd ] || break
        sleep 0.1
    done
    if [ "$(cat "/proc/${pid:-none}/comm" 2> /dev/null)" != systemd ]; then
        [ ${#pids[@]} -gt 0 ] || skip "systemd does not start in namespaces of this machine: $(cat "$dir/host$1/boot.log")"
        fail "systemd does not start again: $(cat "$dir/host$1/boot.log")"
    fi
    pids[$1]=$pid
}
declare -A pids

# on N COMMANDS: as root, in a shell there.
on() {
    [ -z "${SHOW:-}" ] || echo "host$1# $2" >&2
    nsenter -t "${pids[$1]}" -m -u -i -n -p -C -- \
        env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 sh -c "cd; $2" < /dev/null
}

# must N COMMANDS: fails with their output if they fail. never N COMMANDS: fails if they succeed.
must() { local said; said=$(on "$1" "$2" 2>&1) || fail "host$1: $2: $said"; }
never() { local said; if said=$(on "$1" "$2" 2>&1); then fail "host$1: succeeded, and should not: $2: $said"; fi; }

# soon SECONDS N COMMANDS: repeats them until they succeed.
soon() {
    local said until=$((SECONDS + $1))
    until said=$(on "$2" "$3" 2>&1); do
        [ $SECONDS -lt $until ] || fail "host$2: not within $1 s: $3: $said"
        sleep 0.5
    done
}

# booted N…: waits until systemd has finished booting, and fails if a unit has failed.
booted() {
    local n state
    for n in "$@"; do
        soon 30 "$n" '[ -S /run/systemd/private ] && systemctl list-jobs >/dev/null'
        state=$(on "$n" 'timeout 120 systemctl is-system-running --wait' || true)
        [ "$state" = running ] || fail "host$n is $state: $(on "$n" 'systemctl --failed --no-legend; systemctl list-jobs; journalctl -b -p warning -n 30' 2>&1)"
    done
}

gone() {
    for _ in $(seq 900); do
        kill -0 "${pids[$1]}" 2> /dev/null || return 0
        sleep 0.1
    done
    fail "host$1 does not end: $(on "$1" 'systemctl list-jobs' 2>&1)"
}
# Shuts a machine down, as its power button does; or cuts its power.
power_off() { local n; for n in "$@"; do on "$n" 'systemctl --no-block poweroff' > /dev/null 2>&1 || true; done; for n in "$@"; do gone "$n"; done; }
power_cut() { local n; for n in "$@"; do kill -9 "${pids[$n]}"; done; for n in "$@"; do gone "$n"; done; }

# package VERSION: builds the package with this version.
package() {
    local tree; tree=$(mktemp -d "$dir/package.XXX")
    dpkg-deb -R "$deb" "$tree"
    sed -i "s/^Version: .*/Version: $1/" "$tree/DEBIAN/control"
    dpkg-deb --root-owner-group -Znone --build "$tree" "$dir/pstorage_$1.deb" > /dev/null
    rm -rf "$tree"
}

# ------------------------------------------------------------------------------------------------------------ inside

inside() { # PART...
    mount --make-rprivate /
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add br0 type bridge
    ip address add "$net.1/24" dev br0
    ip link set br0 up
    deb=$("$here/packaging/deb.sh" -f -o "$dir" -p "$bin" 2> /dev/null)
    # shellcheck disable=SC2034 # For the parts.
    version=$(dpkg-deb -f "$deb" Version)
    local part
    for part in ${PARTS:-$*}; do "$part"; done
    say "all is well"
}

run_parts() { if [ -n "${INSIDE:-}" ]; then inside "$@"; else outside; fi; }
