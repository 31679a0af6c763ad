# shellcheck shell=bash
# Parts of hosts.sh: failing SSDs, and hosts that are installed anew, renumbered and removed.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.

: "${dir:?}" "${net:?}"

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
