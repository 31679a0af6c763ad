# shellcheck shell=bash
# A part of hosts.sh: Linux guests under Pacemaker, set up as in the guide. web1 has its disk from the daemon, and web2 on
# the mount. Both prefer the host with the lowest number.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.

: "${here:?}" "${dir:?}" "${mount:?}"

from_guide() { # WORD [PAGE]: the block of the guide's page that begins with it
    awk -v word="$1" '
        /^```/ { is_shown = 0; is_first = length($0) > 3; next }
        is_first { is_shown = index($0, word) == 1; is_first = 0 }
        is_shown { print; is_found = 1 }
        END { exit !is_found }' "$here/docs/admin-guide/${2:-high-availability}.md"
}

settled() { must "$1" 'crm_resource --wait --timeout 180s'; }
is_host() { echo "pstorage -c pcs1 host status host$1 | grep -x $2"; } # N STATE: the command that checks it
webs_have_booted() { [ "$(boots web1) $(boots web2)" = "$1 $1" ] || fail "$2: the guests have booted $(boots web1) and $(boots web2) times, not $1"; }

IN_CONTAINER='system {\nsched_rr: no\nallow_knet_handle_fallback: yes\n}\n'
# Each host would take the load of the whole machine for its own, and run one action at a time.
fence_device() { from_guide 'primitive fence' | sed '/^property/s/$/ load-threshold=10000%/'; }

start_pacemaker() {
    local n disk root unsafe
    for n in 1 2; do must 1 "pstorage volume create /web$n.raw 16M"; done
    disk=$(on 1 'pstorage volume xml /web1.raw') || fail "there is no element for the disk"
    must 1 corosync-keygen
    for n in 1 2 3; do
        root=$dir/host$n/root
        mkdir "$root/etc/guests"
        linux_domain web1 "$disk" > "$root/etc/guests/web1.xml"
        linux_domain web2 "$(file_disk "$mount/web2.raw")" > "$root/etc/guests/web2.xml"
        [ $n = 1 ] || cp -p "$dir/host1/root/etc/corosync/authkey" "$root/etc/corosync"
        from_guide totem > "$root/etc/corosync/corosync.conf"
        unsafe=$(share_the_mount $n)
        printf %b "$IN_CONTAINER" >> "$root/etc/corosync/corosync.conf"
        must $n "$(guide_line 'now libvirt-guests')"
        must $n 'systemctl enable --now corosync pacemaker && virsh capabilities'
    done
    soon 180 1 'crm_mon -1 | grep "Online: . host1 host2 host3"'
    {
        fence_device
        from_guide 'primitive web1'
        from_guide 'primitive web2' | sed "s/migrate_options=--unsafe/${unsafe:+&}/"
        for n in 1 2; do printf 'location web%s-first web%s 20: host1\nlocation web%s-next web%s 10: host2\n' $n $n $n $n; done
    } > "$dir/host1/root/root/guests.crm"
    must 1 'crm configure load update guests.crm'
    works 1 web1 web2
    settled 1
}

planned_work() {
    must 1 'crm node standby host1'
    works 2 web1 web2
    settled 1
    must 1 'crm node online host1'
    settled 1
    power_off 2
    works 1 web1 web2
    start 2
    booted 2
    soon 180 1 'crm_mon -1 | grep "Online: . host1 host2 host3"'
    healthy
    settled 1
    webs_have_booted 1 "a standby and a reboot"
    say "high availability: a standby and a reboot have migrated the guests"
}

silent_switch() {
    local n
    for n in 1 2 3; do ip link set veth$n nomaster; done
    sleep 15
    for n in 1 2 3; do ip link set veth$n master br0; done
    # Corosync would have given a host up by then.
    sleep 30
    must 1 'crm_resource -r fence -p pcmk_host_list -v "host1 host2 host3 host4"'
    settled 1
    works 1 web1 web2
    for n in 1 2 3; do must 1 "$(is_host $n unfenced)"; done
    webs_have_booted 1 "a silent switch and a new host"
    say "high availability: neither a switch that is silent for 15 s nor a new host in the list has stopped a guest"
}

# failed_over FROM TO SINCE WHAT: both guests write on TO, and have found all that they had written on FROM.
failed_over() {
    local name
    works "$2" web1 web2
    say "high availability: $((SECONDS - $3)) s after host$1 was $4, its guests write on host$2"
    must "$2" "$(is_host "$1" fenced)"
    for name in web1 web2; do
        { console "$1" $name | grep '^W' | tail -n 1; console "$2" $name | grep '^F' | tail -n 1; } | is_intact || fail "$name has lost records"
    done
}

killed_host() {
    local began=$SECONDS
    power_cut 1
    failed_over 1 2 $began killed
    never 2 'pstorage health | grep DISK_NOT_SERVED'
    start 1
    booted 1
    soon 90 1 "$(is_host 1 unfenced)"
    healthy
    settled 2
    works 2 web1 web2
    never 1 'pstorage volume guest-status | grep web1'
    webs_have_booted 2 "the return of host1"
}

cut_off_host() {
    local began
    # No other host takes the file of this writer, so only the fence stops it.
    must 2 "systemd-run -u stray sh -c 'while sleep 0.2; do date >> $mount/stray || touch /root/refused; done'"
    soon 30 2 "test -s $mount/stray"
    began=$SECONDS
    ip link set veth2 nomaster
    failed_over 2 1 $began 'cut off'
    must 1 "cp $mount/stray before"
    ip link set veth2 master br0
    soon 90 2 'test -e refused'
    must 1 "cmp $mount/stray before"
    must 2 'systemctl stop stray'
    soon 120 1 'corosync-quorumtool -l | grep host2'
    must 2 "timeout 240 $(guide_line 'restart corosync pacemaker')"
    soon 180 2 "$(is_host 2 unfenced)"
    soon 120 2 '! pgrep -f "[g]uest=web"'
    settled 1
    works 1 web1 web2
    webs_have_booted 3 "the return of host2"
    healthy
    # Its daemon and its mount serve guests without a restart. The errors in its logs are those of the old copies.
    sed -i '/^E/d' "$dir"/host2/root/var/log/web?.log
    must 1 'crm node standby host1'
    works 2 web1 web2
    webs_have_booted 3 "a standby"
    say "high availability: the old copies have changed nothing and were ended, and the good ones have migrated to their host"
}

# Pacemaker ends on a host that learns of its own fence, and leaves the guests running. Its probes then find two copies.
fenced_host() {
    local began=$SECONDS before
    before=$(boots web1)
    must 1 'crm node online host1'
    settled 1
    must 1 'stonith_admin --fence host2'
    failed_over 2 1 $began fenced
    must 2 '[ $(pgrep -cf "[g]uest=web") = 2 ]'
    soon 30 1 'pstorage health | grep GUEST_WITHOUT_DISK'
    never 1 'pstorage host unfence host2'
    must 2 "timeout 240 $(guide_line 'restart corosync pacemaker')"
    soon 180 2 "$(is_host 2 unfenced)"
    soon 120 2 '! pgrep -f "[g]uest=web"'
    settled 1
    works 1 web1 web2
    webs_have_booted $((before + 1)) "the probes of host2"
    healthy
    say "high availability: the probes of a fenced host have ended its copies, and left the good ones"
}

high_availability() {
    local n
    start_pacemaker
    planned_work
    silent_switch
    killed_host
    cut_off_host
    fenced_host
    must 1 'crm --wait configure property stop-all-resources=true'
    for n in 1 2 3; do must $n 'systemctl disable --now pacemaker corosync && systemctl enable --now libvirt-guests'; done
}
