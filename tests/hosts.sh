#!/usr/bin/env bash
# `cargo xtask host-test`: three hosts with a real systemd get the package, become a cluster, and run two guests under
# libvirt. Then come a reboot, a shutdown of all, a power cut, a dead disk and upgrades. The guests must be back without a
# command, with all that they had written, and never see an error. Then Pacemaker restarts guests elsewhere, after one host
# is killed and another is cut off; PARTS='cluster high_availability' runs only that. The second year has failing SSDs, and
# hosts that are installed anew, renumbered and removed: PARTS='cluster guests second_year'.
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
packages+=,pacemaker,pacemaker-cli-utils,corosync,resource-agents,crmsh,libxml2-utils
# shellcheck source=tests/machines.sh
. "$here/tests/machines.sh"
[ "$(uname -m)" = x86_64 ] || skip "the guest is written for x86"

devices() { :; }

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
    local root=$dir/host$1/root
    fresh "$1"
    # Not in /dev: in a container, systemd skips those lines of /etc/fstab.
    mkdir "$root/disks"
    # What a container can't do.
    printf '%s\n' 'namespaces = []' 'cgroup_controllers = []' 'security_driver = "none"' 'user = "root"' 'group = "root"' \
        >> "$root/etc/libvirt/qemu.conf"
    rm "$root"/etc/systemd/system/multi-user.target.wants/{corosync,pacemaker,logd}.service
    cp "$deb" "$root/root/pstorage.deb"
}

healthy() { soon 180 1 'pstorage -c pcs1 health'; }
no_failed_units() { local n; for n in "${!pids[@]}"; do must "$n" '! systemctl --failed --no-legend | grep .'; done; }
# The process of each unit.
processes() { on "$1" "systemctl show -p Id,MainPID 'pstorage-*.service' | paste - - - | grep -v MainPID=0 | sort"; }
unit_of() { on "$1" "systemctl list-units --all --plain --no-legend 'pstorage-$2@*' | awk '{ print \$1; exit }'"; } # HOST KIND

# ----------------------------------------------------------------------------------------------------------- guests

# Guest N runs on host N, and is named "guest" there. See guest.s for what it prints.
console() { tr -d '\r' < "$dir/host$1/root/var/log/${2:-guest}.log"; } # HOST [NAME]
written() { console "$@" 2> /dev/null | grep -c '^W' || true; }

writes() { # HOST NAME RECORDS: waits until the guest has written so many more
    local before until=$((SECONDS + 120))
    before=$(written "$1" "$2")
    while [ "$(written "$1" "$2")" -lt $((before + $3)) ]; do
        [ $SECONDS -lt $until ] ||
            fail "$2 does not write on host$1: $(console "$1" "$2" | tail -n 3; on "$1" 'systemctl list-jobs; journalctl -b -n 20' 2>&1)"
        sleep 0.25
    done
}

# Reads a console. Its guest has never found less than it had written, or got an error.
is_intact() {
    awk '$1 == "E" || $1 == "F" && $2 "" < last { print; bad = 1 } $1 == "W" && length($2) == 4 { last = $2 "" } END { exit bad }'
}

guests_run() { # N…
    local n
    for n in "$@"; do
        writes "$n" guest 3
        console "$n" | is_intact || fail "guest $n has lost records, or got an error"
    done
}
shut_down_cleanly() { console "$1" | tail -n 1 | grep -q '^H' || fail "guest $1 was cut off: $(console "$1" | tail -n 3)"; }

new_image() { # HOST FILE RECORDS: its guest needs RECORDS writes to shut down
    as --32 --defsym "SHUTDOWN_RECORDS=$3" -o "$dir/guest.o" "$here/tests/guest.s"
    ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o "$dir/host$1/root/root/guest.raw" "$dir/guest.o"
    must "$1" "cp guest.raw $2 && truncate -s 256M $2"
}

file_disk() { echo "<disk type='file'><driver name='qemu' type='raw' cache='none'/><source file='$1'/><target dev='vda' bus='virtio'/></disk>"; }

domain() { # NAME DISK
    cat << EOF
<domain type='qemu'>
  <name>$1</name>
  <memory unit='MiB'>32</memory>
  <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    $2
    <serial type='file'><source path='/var/log/$1.log' append='on'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>
EOF
}

# new_guest N RECORDS [FRONTEND]: its disk is a file on the mount, or the daemon's.
new_guest() {
    local n=$1 disk
    new_image "$n" "$mount/guest$n.raw" "$2"
    disk=$(file_disk "$mount/guest$n.raw")
    if [ -n "${3:-}" ]; then
        disk=$(on "$n" "pstorage volume attach $mount/guest$n.raw $3 /run/disks/guest.sock --xml") || fail "attach has failed"
    fi
    domain guest "$disk" > "$dir/host$n/root/root/guest.xml"
    must "$n" 'virsh define guest.xml && virsh autostart guest && virsh start guest'
}

# -------------------------------------------------------------------------------------------------------- Pacemaker

from_guide() { # WORD: the block of the guide's page that begins with it
    sed -n "/^$1/,/^\`\`\`/p" "$here/docs/admin-guide/high-availability.md" | grep -v '^```'
}

# The guest web1 has its disk from the daemon, and web2 on the mount. Both prefer the host with the lowest number.
start_pacemaker() {
    local n disk root
    for n in 1 2; do new_image 1 "$mount/web$n.raw" 1; done
    for n in 1 2 3; do must $n 'systemctl enable --now pstorage-volumed@pcs1'; done
    disk=$(on 1 'pstorage -c pcs1 volume attach /web1.raw --vhost-user /run/web1.sock --xml') || fail "attach has failed"
    must 1 'pstorage -c pcs1 volume detach /web1.raw && corosync-keygen'
    for n in 1 2 3; do
        root=$dir/host$n/root
        mkdir "$root/etc/guests"
        domain web1 "$disk" > "$root/etc/guests/web1.xml"
        domain web2 "$(file_disk $mount/web2.raw)" > "$root/etc/guests/web2.xml"
        [ $n = 1 ] || cp -p "$dir/host1/root/etc/corosync/authkey" "$root/etc/corosync"
        from_guide totem > "$root/etc/corosync/corosync.conf"
        must $n 'echo dynamic_ownership = 0 >> /etc/libvirt/qemu.conf && systemctl restart libvirtd'
        # What a container can't do.
        printf 'system {\nsched_rr: no\nallow_knet_handle_fallback: yes\n}\n' >> "$root/etc/corosync/corosync.conf"
        must $n 'systemctl enable --now corosync pacemaker && virsh capabilities'
    done
    soon 90 1 'crm_mon -1 | grep "Online: . host1 host2 host3"'
    {
        # Each host would take the load of the whole machine for its own, and run one action at a time.
        from_guide 'primitive fence' | sed '/^property/s/$/ load-threshold=10000%/'
        from_guide 'primitive web1-disk'
        from_guide 'primitive web2'
        for n in 1 2; do printf 'location web%s-first web%s 20: host1\nlocation web%s-next web%s 10: host2\n' $n $n $n $n; done
    } > "$dir/host1/root/root/guests.crm"
    must 1 'crm configure load update guests.crm'
    for n in 1 2; do writes 1 web$n 3; done
    settled 1
}

settled() { must "$1" 'crm_resource --wait --timeout 120s'; }
is_host() { echo "pstorage -c pcs1 host status host$1 | grep -x $2"; } # N STATE: the command that checks it

# failed_over FROM TO SINCE WHAT: both guests write on TO, and have found all that they had written on FROM.
failed_over() {
    local name
    for name in web1 web2; do writes "$2" $name 1; done
    say "high availability: $((SECONDS - $3)) s after host$1 was $4, its guests write on host$2"
    must "$2" "$(is_host "$1" fenced)"
    for name in web1 web2; do
        { console "$1" $name | grep '^W'; console "$2" $name; } | is_intact || fail "$name has lost records, or got an error"
    done
}

killed_host() {
    local began=$SECONDS name
    power_cut 1
    failed_over 1 2 $began killed
    rm "$dir"/host1/root/var/log/web?.log
    start 1
    booted 1
    must 1 "$(is_host 1 unfenced)"
    healthy
    settled 2
    for name in web1 web2; do
        [ "$(console 2 $name | grep -c '^F')" = 1 ] || fail "the return of host1 has restarted $name"
        writes 2 $name 1
    done
}

cut_off_host() {
    local began name
    # No other host takes the file of this writer, so only the fence stops it.
    must 2 "systemd-run -u stray sh -c 'while sleep 0.2; do date >> $mount/stray || touch /root/refused; done'"
    soon 30 2 "test -s $mount/stray"
    began=$SECONDS
    ip link set veth2 nomaster
    failed_over 2 1 $began 'cut off'
    # Both copies of a guest write the same records, so a late write shows only where they were wiped.
    must 1 'crm --wait resource stop web1 web2'
    for name in web1 web2; do must 1 "dd if=/dev/zero of=$mount/$name.raw bs=4M seek=4096 count=2 oflag=seek_bytes conv=notrunc,fsync"; done
    local contents="head -c 8M $mount/web1.raw $mount/web2.raw $mount/stray"
    must 1 "$contents > before"
    soon 90 2 '! pgrep -f "[g]uest=web"'
    ip link set veth2 master br0
    soon 90 2 'test -e refused'
    soon 90 1 'corosync-quorumtool -l | grep host2'
    must 2 "systemctl stop stray && $(is_host 2 fenced)"
    must 2 'timeout 120 systemctl restart corosync pacemaker'
    soon 90 2 "$(is_host 2 unfenced)"
    healthy
    must 1 "$contents | cmp - before"
    # Its daemon and its mount serve new guests without a restart.
    must 1 'crm node standby host1 && crm resource start web1 web2'
    for name in web1 web2; do writes 2 $name 3; done
    say "high availability: the old copies have changed nothing, and their host runs guests again"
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

# Renews the grant of host 1 to stop its servers.
keep_turn_until_others_wait() {
    local n until=$((SECONDS + 180))
    for n in 2 3; do
        until grep -qs 'host1 are stopping too' "$dir/upgraded$n"; do
            [ $SECONDS -lt $until ] || fail "host$n does not wait for host1: $(cat "$dir/upgraded$n")"
            must 1 'pstorage may-stop --wait 10s'
            sleep 1
        done
    done
    if grep restarting "$dir"/upgraded[23]; then fail "a server has restarted during the turn of host1"; fi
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

    # On all hosts at once, as configuration management does. Their restarts could miss each other by chance, so host 1
    # takes the first turn and begins when the others wait for it.
    must 1 'pstorage may-stop --wait 1m'
    for n in 3 2 1; do
        [ $n != 1 ] || keep_turn_until_others_wait
        processes $n > "$dir/before$n"
        install_next $n PSTORAGE_RESTART_WAIT=5m > "$dir/upgraded$n" &
        jobs[n]=$!
    done
    for n in 1 2 3; do
        wait "${jobs[n]}" || fail "$(cat "$dir/upgraded$n")"
        if processes $n | grep -E '(mds|cs)@' | grep -Fxf "$dir/before$n"; then fail "not restarted: $(cat "$dir/upgraded$n")"; fi
    done
    guests_run 1 2
    healthy
    no_failed_units
    say "upgrade: nothing against policy-rc.d or while a host is down; then all hosts at once, which took turns"
}

high_availability() {
    local n
    start_pacemaker
    killed_host
    cut_off_host
    must 1 'crm --wait configure property stop-all-resources=true'
    for n in 1 2 3; do must $n 'systemctl disable --now pacemaker corosync'; done
}

# Pacemaker does not know these two, which would lose their disks to its fences.
stop_guests() { local n; for n in 1 2; do must $n 'virsh autostart --disable guest && virsh destroy guest'; done; }
start_guests() { local n; for n in 1 2; do must $n 'virsh start guest'; done; }

guide_line() { # PATTERN: the guide's line of systemctl that matches
    grep -rohE "systemctl [^\`#]*" "$here/docs/admin-guide" --include='*.md' | grep -E -- "$1" | sort -u | grep . ||
        fail "the guide has no line like '$1'"
}

# The guests wait while all servers are stopped.
guide_units() {
    local n line pattern
    for pattern in "stop 'pstorage-mds@" "stop 'pstorage-cs@" "start .*'pstorage-cs@"; do
        line=$(guide_line "$pattern")
        for n in 1 2 3; do must $n "$line"; done
    done
    healthy
    no_failed_units
    for pattern in 'now pstorage-'{volumed,backup,dashboard,api,iscsi}@pcs1 'template=pstorage-mds@' 'enable pstorage-mdsd' 'daemon-reload$'; do
        line=$(guide_line "$pattern")
        must 3 "set -e; $line"
    done
    must 1 'systemctl reload pstorage-volumed@pcs1'
    guests_run 1 2
    must 1 'systemctl restart pstorage-volumed@pcs1'
    guests_run 1 2
    must 3 'for name in dashboard api iscsi; do systemctl is-active pstorage-$name@pcs1 && systemctl disable --now pstorage-$name@pcs1 || exit; done'
    healthy
    no_failed_units
    say "the guide's systemctl lines: all servers stopped and started, and no unit has failed"
}

servers_of() { on "$1" "pstorage list-services | awk '\$2 == \"CS\" { print \$3 }' | xargs"; } # HOST
journals_on() { on "$1" "ls \$(findmnt -nfo TARGET /disks/$2) | grep -c 'shard-000.*journal$'"; } # HOST DISK
guest_starts() { local n; for n in 1 2; do console $n | grep -c '^F'; done; }

survived() { # WHAT
    healthy
    no_failed_units
    guests_run 1 2
    say "$1"
}

# Afterwards all replicas of host3 depend on one SSD.
removed_disk() {
    local name old
    old=$(servers_of 3)
    for name in hdd1 hdd2; do new_disk 3 $name 4G; done
    for name in ssd1 ssd2 ssd3; do new_disk 3 $name 600M; done
    must 3 'pstorage add-disk /disks/hdd1 /disks/hdd2 --journal /disks/ssd1'
    must 3 "pstorage remove-disk $old"
    survived "removed disk: drained with one command"
}

failing_ssd() {
    local before
    before=$(servers_of 3)
    must 3 'pstorage replace-ssd /disks/ssd1 /disks/ssd2 && ! grep ssd1 /etc/fstab /proc/mounts'
    [ "$(servers_of 3) $(journals_on 3 ssd2)" = "$before 2" ] || fail "the journals have not moved"
    survived "failing SSD: both journals moved with one command"
}

dead_ssd() {
    local before
    before=$(servers_of 3)
    # From now on the mounted device has no data, and takes none. A write between the two steps makes the file grow again.
    while [ -s "$dir/disks3/ssd2.img" ]; do
        truncate -s 0 "$dir/disks3/ssd2.img"
        losetup -c "$(losetup -nO NAME -j "$dir/disks3/ssd2.img")"
    done
    soon 90 1 'pstorage stat | grep -E " [12] inactive"'
    must 3 "pstorage replace-ssd ${before%% *} /disks/ssd3 && ! grep ssd2 /etc/fstab /proc/mounts"
    [ "$(journals_on 3 ssd3)" = 2 ] || fail "the servers were not created anew"
    survived "dead SSD: both servers replaced with one command"
}

join_line() { echo "pstorage join $(on 1 'pstorage make-token --role admin --join')"; }

install_system() { # N
    start "$1"
    booted "$1"
    must "$1" 'apt-get install -y ./pstorage.deb'
}

reinstalled_host() {
    local before
    before=$(servers_of 3)
    power_cut 3
    new_system 3
    cp -a "$dir"/disks3/nodes/* "$dir/host3/root/disks"
    install_system 3
    must 3 'cd /disks && mv hdd1 swapped && mv ssd3 hdd1 && mv swapped ssd3'
    must 3 "$(join_line) --device-dir /disks"
    [ "$(servers_of 3)" = "$before" ] || fail "host3 had the chunk servers $before, and has $(servers_of 3)"
    healthy
    power_off 3
    start 3
    booted 3
    survived "reinstalled host: its servers are back with one command, and after a reboot"
}

new_address() {
    ip -n host2 address del "$net.102/24" dev eth0
    ip -n host2 address add "$net.112/24" dev eth0
    must 2 "pstorage host set-address $net.112"
    must 1 "pstorage --json stat > stat && grep -F $net.112:2510 stat && ! grep -F $net.102: stat"
    survived "new address: one command, under a guest of that host"
}

removed_host() {
    never 1 'pstorage host remove host3'
    new_host 4
    install_system 4
    must 4 "$(join_line) && pstorage add-disk /disks/disk"
    never 4 'pstorage host remove host2'
    must 4 'pstorage host remove host3'
    must 1 "pstorage stat | grep 'MDS nodes: 3 of 3' && ! pstorage list-nodes | grep host3 | grep -v revoked"
    must 3 'pstorage host remove host3'
    power_off 3
    start 3
    booted 3
    must 3 '! pgrep pstorage'
    survived "removed host: another took its place with one command, and it boots without the cluster"
}

second_year() {
    local starts part
    starts=$(guest_starts)
    for part in removed_disk failing_ssd dead_ssd reinstalled_host new_address removed_host; do $part; done
    [ "$(guest_starts)" = "$starts" ] || fail "a guest has restarted"
    must 1 'pstorage check'
}

removal() {
    local last=${#pids[@]}
    must "$last" 'apt-get remove -y pstorage'
    must "$last" "! systemctl list-units --plain --no-legend --state=active 'pstorage-*.service' 'pstorage-*.timer' | grep ."
    guests_run 1 2
    say "removal: no unit is left"
}

run_parts cluster guests quiet failures reboot shutdown blackout dead_disk upgrade stop_guests high_availability start_guests \
    guide_units second_year removal
