# shellcheck shell=bash
# A part of hosts.sh, with a cluster of its own: host1 and host2 are two rooms 5 ms apart, and host3 is their witness at 50 ms,
# each way. Pacemaker runs the guest webN on host N. The storage prefers host2, where Corosync alone would choose host1.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.

: "${dir:?}" "${IN_CONTAINER:?}"

# Each host gets a bridge of its own. Isolated ports pass nothing to each other, so the three lines form no loop.
lay_lines() {
    local n line from to delay
    for n in 1 2 3; do
        ip link add "room$n" up type bridge
        ip link set "veth$n" master "room$n"
    done
    for line in '1 2 5' '1 3 50' '2 3 50'; do
        read -r from to delay <<< "$line"
        for n in "$from$to" "$to$from"; do
            ip tuntap add "line$n" mode tap
            ip link set "line$n" master "room${n:0:1}" up
            bridge link set dev "line$n" isolated on
        done
        vde_switch --daemon --hub --tap "line$from$to" --sock "/run/line$from$to" < /dev/null
        sleep infinity | wirefilter -v "/run/line$from$to:tap://line$to$from" -d "$delay" > /dev/null 2>&1 &
    done
}
cut_line() { ip link set "line$1" nomaster; }
repair_line() { ip link set "line$1" master "room${1:0:1}" && bridge link set dev "line$1" isolated on; }

two_rooms() {
    local n token
    for n in 1 2 3; do new_host $n; start $n; done
    lay_lines
    booted 1 2 3
    for n in 1 2 3; do must $n 'apt-get install -y ./pstorage.deb'; done
    token=$(on 2 'pstorage init pcs1 --sites --room west --replicas 2:1' | grep -om1 'pstj1-[^ ]*') || fail "init has failed"
    must 1 "pstorage join $token --room east"
    must 3 "pstorage join $token --witness"
    for n in 1 2; do must $n 'pstorage add-disk /disks/disk'; done
    healthy
}

pacemaker_with_witness() {
    local n root disks=()
    for n in 1 2; do
        must 1 "pstorage volume create /web$n.raw 16M"
        disks[n]=$(on 1 "pstorage volume xml /web$n.raw") || fail "there is no element for the disk"
    done
    must 1 corosync-keygen
    cp -p "$dir/host1/root/etc/corosync/authkey" "$dir/host2/root/etc/corosync"
    must 3 'systemctl enable --now corosync-qnetd'
    must 1 "$(from_guide corosync-qdevice-net-certutil two-sites)"
    for n in 1 2; do
        root=$dir/host$n/root
        mkdir "$root/etc/guests"
        linux_domain web1 "${disks[1]}" > "$root/etc/guests/web1.xml"
        linux_domain web2 "${disks[2]}" > "$root/etc/guests/web2.xml"
        {
            from_guide totem | sed '/^quorum/,/^}/d' | sed -z 's/ *node {\n *name: host3[^}]*}\n//'
            from_guide quorum two-sites
            printf %b "$IN_CONTAINER"
        } > "$root/etc/corosync/corosync.conf"
        must $n "$(guide_line 'now libvirt-guests')"
        must $n "systemctl enable --now corosync pacemaker && $(guide_line 'now corosync-qdevice') && virsh capabilities"
    done
    both_online
    {
        fence_device
        for n in 1 2; do
            from_guide 'primitive web1' | sed "s/web1/web$n/g"
            echo "location web$n-first web$n 200: host$n"
        done
    } > "$dir/host1/root/root/guests.crm"
    must 1 'crm configure load update guests.crm'
    at_home
}

both_online() { soon 240 1 'crm_mon -1 | grep "Online: . host1 host2" && corosync-quorumtool | grep "Total votes: *3"'; }
at_home() { works 1 web1; works 2 web2; settled 1; }

# goes_on WHAT COMMANDS N…: after the commands, the guest webN writes on host N. A guest sleeps a second between its records.
goes_on() {
    local n began=${EPOCHREALTIME/./}
    eval "$2"
    for n in "${@:3}"; do works "$n" "web$n"; done
    say "two sites: $1; two more records of web${*:3} after $(((${EPOCHREALTIME/./} - began) / 1000)) ms"
}

# has_won ROOM HOST LOSER: both quorums agree, and the loser's guest has restarted with all its records.
has_won() {
    works "$2" "web$3"
    must "$2" "$(is_host "$3" fenced)"
    must "$2" "corosync-quorumtool | grep 'Quorate: *Yes' && pstorage host status --room $1 | grep -x won"
    { console "$3" "web$3" | grep '^W' | tail -n 1; console "$2" "web$3" | grep '^F' | tail -n 1; } | is_intact ||
        fail "web$3 has lost records"
    soon 30 "$2" 'pstorage health | grep SITE_DOWN'
    say "two sites: $1 has won in both quorums, and runs both guests"
}

two_sites() {
    local n
    two_rooms
    pacemaker_with_witness
    for n in 1 2; do
        goes_on "host$n is cut from the witness" "cut_line ${n}3" 1 2
        sleep 10
        repair_line ${n}3
        healthy
    done
    goes_on "the witness is lost" 'cut_line 13; cut_line 23' 1 2
    soon 30 1 'pstorage health | grep WITNESS_DOWN'
    repair_line 13
    repair_line 23
    healthy
    both_online
    webs_have_booted 1 "the failures of the witness"

    goes_on "the link between the rooms is cut" 'cut_line 12' 2
    has_won west 2 1
    never 1 "corosync-quorumtool | grep 'Quorate: *Yes'"
    never 1 'pstorage host status --room'
    repair_line 12
    soon 120 2 'corosync-quorumtool -l | grep host1'
    must 1 "timeout 240 $(guide_line 'restart corosync pacemaker')"
    both_online
    # The errors in the log are those of the old copy.
    soon 180 1 "$(is_host 1 unfenced)"
    sed -i '/^E/d' "$dir"/host1/root/var/log/web1.log
    healthy
    at_home

    goes_on "the preferred room is lost" 'power_cut 2' 1
    has_won east 1 2
    never 1 'pstorage get-event | grep -i slow'
}
