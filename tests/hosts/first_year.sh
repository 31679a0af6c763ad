# shellcheck shell=bash
# Parts of hosts.sh: boots, failures and upgrades under two guests, which must be back without a command.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.
# shellcheck disable=SC2154 # machines.sh sets pids.

: "${here:?}" "${dir:?}" "${mount:?}"

guests() {
    new_guest 1 100 daemon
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
    must 3 'systemctl start plocate-updatedb && plocate -c /etc/fstab && ! plocate guest1.raw'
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

removal() {
    local last=${#pids[@]}
    must "$last" 'apt-get remove -y pstorage'
    must "$last" "! systemctl list-units --plain --no-legend --state=active 'pstorage-*.service' 'pstorage-*.timer' | grep ."
    guests_run 1 2
    say "removal: no unit is left"
}
