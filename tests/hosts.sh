#!/usr/bin/env bash
# `cargo xtask host-test`: three hosts with a real systemd get the package, become a cluster, and run two guests under
# libvirt. Then come a reboot, a shutdown of all, a power cut, a dead disk and upgrades. The guests must be back without a
# command, with all that they had written, and never see an error.
#
#   tests/hosts.sh [DIR]     DIR for the hosts, on a file system with direct I/O (default below /var/tmp); kept after a failure
#
# As root. BIN is where the programs are (target/release, built first unless NO_BUILD is set). ROOT is the Debian that
# all hosts share (target/hosts-root, made by mmdebstrap the first time). APART=120: seconds between the hosts after the
# power cut. PARTS: the functions to run. SHOW=1 shows every command, and HOLD=1 keeps the hosts after a failure. Ends with
# 77 if systemd can't run here, and with 1 after an error or LIMIT seconds (1800).
#
# The hosts share this machine's kernel, so a power cut kills their processes, but loses no page cache.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-hosts.$$}
bin=${BIN:-$here/target/release}
base=${ROOT:-$here/target/hosts-root}
packages=e2fsprogs,xfsprogs,plocate,libvirt-daemon-system,libvirt-clients,qemu-system-x86
# shellcheck source=tests/machines.sh
. "$here/tests/machines.sh"
[ "$(uname -m)" = x86_64 ] || skip "the guest is written for x86"

devices() { :; }

new_host() { # N: with two empty disks
    local name root=$dir/host$1/root
    fresh "$1"
    # Not in /dev: in a container, systemd skips those lines of /etc/fstab.
    mkdir "$root/disks"
    for name in disk spare; do
        truncate -s 8G "$dir/host$1/$name.img"
        cp -a "$(losetup -f --show "$dir/host$1/$name.img")" "$root/disks/$name"
    done
    # What a container can't do.
    printf '%s\n' 'namespaces = []' 'cgroup_controllers = []' 'security_driver = "none"' 'user = "root"' 'group = "root"' \
        >> "$root/etc/libvirt/qemu.conf"
    cp "$deb" "$root/root/pstorage.deb"
}

healthy() { soon 180 1 'pstorage -c pcs1 health'; }
no_failed_units() { local n; for n in 1 2 3; do must $n '! systemctl --failed --no-legend | grep .'; done; }
# The process of each unit.
processes() { on "$1" "systemctl show -p Id,MainPID 'pstorage-*.service' | paste - - - | grep -v MainPID=0 | sort"; }
unit_of() { on "$1" "systemctl list-units --all --plain --no-legend 'pstorage-$2@*' | awk '{ print \$1; exit }'"; } # HOST KIND

# ----------------------------------------------------------------------------------------------------------- guests

# Guest N runs on host N. See guest.s for what it prints.
console() { tr -d '\r' < "$dir/host$1/root/var/log/guest.log"; }
written() { console "$1" 2> /dev/null | grep -c '^W' || true; }

# guests_run N…: they write, and have never found less than they had written, or got an error.
guests_run() {
    local n before until
    for n in "$@"; do
        before=$(written "$n") until=$((SECONDS + 120))
        while [ "$(written "$n")" -lt $((before + 3)) ]; do
            [ $SECONDS -lt $until ] ||
                fail "guest $n does not write: $(console "$n" | tail -n 3; on "$n" 'systemctl list-jobs; journalctl -b -n 20' 2>&1)"
            sleep 0.5
        done
        console "$n" | awk '$1 == "E" || $1 == "F" && $2 "" < last { print; bad = 1 } $1 == "W" && length($2) == 4 { last = $2 "" }
            END { exit bad }' || fail "guest $n has lost records, or got an error"
    done
}
shut_down_cleanly() { console "$1" | tail -n 1 | grep -q '^H' || fail "guest $1 was cut off: $(console "$1" | tail -n 3)"; }

# new_guest N RECORDS [FRONTEND]: it needs RECORDS writes to shut down. Its disk is a file on the mount, or the daemon's.
new_guest() {
    local n=$1 root=$dir/host$1/root disk
    as --32 --defsym "SHUTDOWN_RECORDS=$2" -o "$dir/guest.o" "$here/tests/guest.s"
    ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o "$root/root/guest.raw" "$dir/guest.o"
    must "$n" "cp guest.raw $mount/guest$n.raw && truncate -s 256M $mount/guest$n.raw"
    disk="<disk type='file'><driver name='qemu' type='raw' cache='none'/><source file='$mount/guest$n.raw'/><target dev='vda' bus='virtio'/></disk>"
    if [ -n "${3:-}" ]; then
        must "$n" 'systemctl enable --now pstorage-volumed@pcs1'
        disk=$(on "$n" "pstorage volume attach $mount/guest$n.raw $3 /run/disks/guest.sock --xml") || fail "attach has failed"
    fi
    cat > "$root/root/guest.xml" << EOF
<domain type='qemu'>
  <name>guest</name>
  <memory unit='MiB'>32</memory>
  <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    $disk
    <serial type='file'><source path='/var/log/guest.log' append='on'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>
EOF
    must "$n" 'virsh define guest.xml && virsh autostart guest && virsh start guest'
}

# ------------------------------------------------------------------------------------------------------------ parts

mount=/mnt/pcs1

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

guests() {
    new_guest 1 100 --vhost-user
    new_guest 2 1
    guests_run 1 2
    local said
    said=$(on 3 'pstorage -c pcs1 maintenance start -n host1' 2>&1) && fail "maintenance ignores a guest: $said"
    [[ $said == *"/guest1.raw"* ]] || fail "maintenance does not name the disk: $said"
    never 3 'pstorage -c pcs1 maintenance start -n host2'
    must 1 'pstorage -c pcs1 maintenance start -n host3'
    say "guests: two run, and maintenance knows of them"
}

quiet() {
    local n
    no_failed_units
    for n in 1 2 3; do
        must $n "! journalctl -q -p warning -u 'pstorage-*' | grep ."
        must $n "journalctl -q -p info..info -u 'pstorage-cs@*' | grep csd_begins"
        must $n "! grep -rE ' (WARN|ERROR) ' /var/log/pstorage"
        must $n "pstorage -c pcs1 doctor > found; ! grep -E '(WARN|ERR ). (fstab|enabled|updatedb|replicas|service|mount)' found"
        must $n 'grep "OK . fstab" found && grep "OK . enabled" found'
    done
    must 1 "! pstorage -c pcs1 get-event | grep -E ' (WRN|ERR)'"
    must 3 'updatedb && plocate -c /etc/fstab && ! plocate guest1.raw'
    say "quiet: no warning in any log, and updatedb skips the mount"
}

failures() {
    local unit place
    unit=$(unit_of 3 cs)
    place=$(on 3 "systemd-escape --unescape --path --instance '$unit'")
    must 3 "systemctl stop '$unit' && mv '$place/control.json' control.json"
    never 3 "systemctl start '$unit'"
    soon 60 3 "systemctl is-failed '$unit'"
    must 3 "journalctl -q -p err -u '$unit' | grep control.json"
    must 3 "mv control.json '$place' && systemctl reset-failed '$unit' && systemctl start '$unit'"
    soon 10 3 '! systemctl --failed --no-legend | grep .'
    # A disk that can't be mounted.
    must 3 "mkdir /srv/dead && echo 'none /srv/dead nonesuch noauto 0 0' >> /etc/fstab && systemctl daemon-reload"
    never 3 'systemctl start pstorage-cs@srv-dead-cs'
    soon 10 3 'systemctl is-failed pstorage-dir@srv-dead-cs'
    must 3 "sed -i '/srv.dead/d' /etc/fstab && systemctl daemon-reload && systemctl reset-failed"
    healthy
    say "failures: a server that can't start is a failed unit"
}

reboot() {
    power_off 1
    shut_down_cleanly 1
    guests_run 2
    start 1
    booted 1
    guests_run 1 2
    healthy
    say "reboot: one guest shut down and came back, and the other went on"
}

shutdown() {
    local n
    power_off 3 2 1
    for n in 1 2; do shut_down_cleanly $n; done
    for n in 1 2 3; do start $n; done
    booted 1 2 3
    for n in 1 2 3; do must $n '! journalctl -b -1 | grep -iE "pstorage|pcs1|guest" | grep -E "timed out|SIGKILL|t spare"'; done
    guests_run 1 2
    healthy
    say "shutdown: of all hosts at once; the servers stayed until the last guest was off"
}

blackout() {
    local apart=${APART:-120}
    power_cut 1 2 3
    start 1
    sleep "$apart"
    start 2
    sleep "$apart"
    guests_run 1 2
    start 3
    booted 1 2 3
    healthy
    say "power cut: the hosts came $apart s apart, and the guests started with the second"
}

dead_disk() {
    local id place
    id=$(on 3 "pstorage list-services | awk '\$2 == \"CS\" { print \$3 }'")
    place=$(on 3 "pstorage list-services | awk '\$2 == \"CS\" { print \$NF }'")
    must 3 "systemctl stop \"\$(findmnt -no TARGET -T '$place')\""
    # The kernel closes the files of the server's rings a little later.
    soon 30 3 'wipefs -aq /disks/disk'
    never 3 "systemctl start '$(on 3 "systemd-escape --path --template=pstorage-cs@.service '$place'")'"
    soon 30 1 'pstorage -c pcs1 health | grep CS_INACTIVE'
    must 3 "pstorage replace-disk $id /disks/spare"
    healthy
    no_failed_units
    must 1 'pstorage -c pcs1 check'
    guests_run 1 2
    say "dead disk: replaced with one command"
}

install_next() { # N: prints what apt has said
    cp "$dir/pstorage_$version.deb" "$dir/host$1/root/root/next.deb"
    on "$1" "${2:-} apt-get install -y --reinstall ./next.deb" 2>&1
}

upgrade() {
    local n before said jobs=()
    version=$version+1
    package "$version"
    before=$(processes 1)
    must 1 "printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d && cp $mount/.pstorage.info/pid pid"
    said=$(install_next 1) || fail "$said"
    [ "$(processes 1)" = "$before" ] || fail "policy-rc.d is ignored: $said"
    must 1 "rm /usr/sbin/policy-rc.d && cmp $mount/.pstorage.info/pid pid"

    power_off 3
    said=$(install_next 1 PSTORAGE_RESTART_WAIT=2s) || fail "$said"
    [[ $said == *"can't spare"* ]] || fail "it does not say why servers are left: $said"
    [ "$(processes 1 | grep -E '(mds|cs)@')" = "$(grep -E '(mds|cs)@' <<< "$before")" ] || fail "needed servers were restarted: $said"
    guests_run 1 2
    start 3
    booted 3
    healthy

    # On all hosts at once, as configuration management does.
    for n in 1 2 3; do
        processes $n > "$dir/before$n"
        install_next $n PSTORAGE_RESTART_WAIT=5m > "$dir/upgraded$n" &
        jobs+=($!)
    done
    for n in 1 2 3; do
        wait "${jobs[n - 1]}" || fail "$(cat "$dir/upgraded$n")"
        if processes $n | grep -E '(mds|cs)@' | grep -Fxf "$dir/before$n"; then fail "not restarted: $(cat "$dir/upgraded$n")"; fi
    done
    grep -q 'stopping too' "$dir"/upgraded? || fail "the hosts did not wait for each other: $(cat "$dir"/upgraded?)"
    guests_run 1 2
    healthy
    no_failed_units
    say "upgrade: nothing against policy-rc.d or while a host is down; then all hosts at once, which took turns"
}

removal() {
    must 3 'apt-get remove -y pstorage'
    must 3 "! systemctl list-units --plain --no-legend --state=active 'pstorage-*.service' 'pstorage-*.timer' | grep ."
    guests_run 1 2
    say "removal: no unit is left"
}

run_parts cluster guests quiet failures reboot shutdown blackout dead_disk upgrade removal
