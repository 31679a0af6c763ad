#!/usr/bin/env bash
# `cargo xtask host-test`: three hosts with a real systemd get the package, become a cluster, and run guests under libvirt.
# The parts are in tests/hosts/. All of them run on Debian 12, and those of libvirt and Pacemaker then on Debian 13.
#
#   tests/hosts.sh [DIR]     DIR for the hosts, on a file system with direct I/O (default below /var/tmp); kept after a failure
#
# As root. BIN is where the programs are (target/release, built first unless NO_BUILD is set). ROOTS has the Debians that
# the hosts share (target/hosts-roots, made by mmdebstrap the first time). SUITE=bookworm or trixie: only that one, which
# may be in ROOT. PARTS: the functions to run, such as 'cluster libvirt', 'cluster high_availability', 'cluster guests
# second_year' or 'two_sites'. APART=120: seconds between the hosts after the power cut. SHOW=1 shows every command, and HOLD=1 keeps the
# hosts after a failure. Ends with 77 if systemd can't run here, and with 1 after an error or LIMIT seconds for a Debian (3600).
#
# The hosts share this machine's kernel, so a power cut kills their processes, but loses no page cache.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.
set -euo pipefail

if [ -z "${SUITE:-}${ROOT:-}" ]; then
    SUITE=bookworm "$0" "$@"
    [ -n "${PARTS:-}" ] || SUITE=bookworm PARTS=two_sites "$0" "$@"
    SUITE=trixie PARTS=${PARTS:-cluster libvirt high_availability} exec "$0" "$@"
fi
here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-hosts.$$}
bin=${BIN:-$here/target/release}
base=${ROOT:-${ROOTS:-$here/target/hosts-roots}/$SUITE}
packages=e2fsprogs,xfsprogs,plocate,libvirt-daemon-system,libvirt-clients,qemu-system-x86,openssh-server,openssh-client
packages+=,pacemaker,pacemaker-cli-utils,corosync,resource-agents,crmsh,libxml2-utils,corosync-qdevice,corosync-qnetd
mount=/mnt/pcs1
LIMIT=${LIMIT:-3600}
# shellcheck source=tests/machines.sh
. "$here/tests/machines.sh"
# shellcheck source=tests/hosts/guests.sh
. "$here/tests/hosts/guests.sh"
# shellcheck source=tests/hosts/first_year.sh
. "$here/tests/hosts/first_year.sh"
# shellcheck source=tests/hosts/libvirt.sh
. "$here/tests/hosts/libvirt.sh"
# shellcheck source=tests/hosts/pacemaker.sh
. "$here/tests/hosts/pacemaker.sh"
# shellcheck source=tests/hosts/sites.sh
. "$here/tests/hosts/sites.sh"
# shellcheck source=tests/hosts/second_year.sh
. "$here/tests/hosts/second_year.sh"
[ "$(uname -m)" = x86_64 ] || skip "the guest is written for x86"

devices() { :; }

prepare() {
    make_linux
    hash wirefilter vde_switch 2> /dev/null || apt-get install -y -q vde-wirefilter vde-switch > /dev/null 2>&1 ||
        skip "apt-get can't get vde-wirefilter"
    ssh-keygen -q -t ed25519 -N '' -f "$dir/key" 2> /dev/null || skip "there is no ssh-keygen"
}

new_disk() { # HOST NAME SIZE: it outlives the host's system
    local at=$dir/disks$1
    mkdir -p "$at/nodes"
    truncate -s "$3" "$at/$2.img"
    cp -a "$(losetup -f --show "$at/$2.img")" "$at/nodes/$2"
    cp -a "$at/nodes/$2" "$dir/host$1/root/disks"
}

new_host() { # N: with two empty disks
    new_system "$1"
    new_disk "$1" disk 8G
    new_disk "$1" spare 8G
}

new_system() { # N
    local n root=$dir/host$1/root
    fresh "$1"
    # Not in /dev: in a container, systemd skips those lines of /etc/fstab.
    mkdir "$root/disks"
    # What a container can't do.
    printf '%s\n' 'namespaces = []' 'cgroup_controllers = []' 'security_driver = "none"' 'user = "root"' 'group = "root"' \
        >> "$root/etc/libvirt/qemu.conf"
    rm "$root"/etc/systemd/system/multi-user.target.wants/{corosync,pacemaker,logd}.service
    rm -f "$root"/etc/systemd/system/multi-user.target.wants/corosync-q*.service
    cp "$deb" "$root/root/pstorage.deb"
    cp "$dir"/linux/{vmlinuz,initrd} "$root/srv"
    # For migrations. The hosts share a mainboard, by which libvirt would take them for one.
    echo 'host_uuid_source = "machine-id"' >> "$root/etc/libvirt/libvirtd.conf"
    for n in 1 2 3; do [ $n = "$1" ] || echo "$net.10$n host$n"; done >> "$root/etc/hosts"
    install -D -m 600 "$dir/key" "$root/root/.ssh/id_ed25519"
    cp "$dir/key.pub" "$root/root/.ssh/authorized_keys"
    echo "host* $(cat "$root/etc/ssh/ssh_host_ed25519_key.pub")" > "$root/root/.ssh/known_hosts"
}

healthy() { soon 180 1 'pstorage -c pcs1 health'; }
no_failed_units() { local n; for n in "${!pids[@]}"; do must "$n" '! systemctl --failed --no-legend | grep .'; done; }
# The process of each unit.
processes() { on "$1" "systemctl show -p Id,MainPID 'pstorage-*.service' | paste - - - | grep -v MainPID=0 | sort"; }
unit_of() { on "$1" "systemctl list-units --all --plain --no-legend 'pstorage-$2@*' | awk '{ print \$1; exit }'"; } # HOST KIND

cluster() {
    local n token
    for n in 1 2 3; do new_host $n; start $n; done
    booted 1 2 3
    for n in 1 2 3; do must $n 'apt-get install -y ./pstorage.deb'; done
    token=$(on 1 'pstorage init pcs1' | sed -n 's/^ *pstorage join //p') || fail "init has failed"
    for n in 2 3; do must $n "pstorage join $token"; done
    for n in 1 2 3; do must $n 'pstorage add-disk /disks/disk'; done
    healthy
    say "cluster: three hosts in nine commands"
}

run_parts cluster guests quiet failures reboot shutdown blackout dead_disk upgrade stop_guests libvirt high_availability \
    start_guests guide_units second_year removal
