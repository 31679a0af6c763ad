# shellcheck shell=bash
# A part of hosts.sh: Linux guests are migrated, paused, saved and upgraded under, by no other command than virsh. The guest
# db has a disk by vhost-user, and one by NBD whose path is too long for a socket. The guest files has one on the mount.
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.

: "${dir:?}" "${mount:?}"
long_path=/db/a-directory-with-a-name-so-long-that-the-path-of-a-socket-has-no-room-for-it/log.raw

refused() { # HOST COMMANDS WORDS
    local said
    if said=$(on "$1" "timeout 60 $2" 2>&1); then fail "host$1: succeeded, and should not: $2"; fi
    [[ $said == *"$3"* ]] || fail "host$1: $2 does not say '$3': $said"
}

attached_on() { on "$1" 'pstorage volume guest-status | grep -c .sock' || true; } # HOST
has_attached() { [ "$(attached_on "$1")" = "$2" ] || fail "host$1 has $(attached_on "$1") attachments, not $2"; } # HOST COUNT
have_booted() { [ "$(boots db) $(boots files)" = "$1" ] || fail "the guests have booted $(boots db) and $(boots files) times, not $1"; }

# As the guide says for images on a mount. Prints the option that virsh migrate needs with them.
share_the_mount() { # HOST
    if on "$1" 'grep -q shared_filesystems /etc/libvirt/qemu.conf'; then
        must "$1" "grep -q ^shared_filesystems /etc/libvirt/qemu.conf || echo 'shared_filesystems = [ \"$mount\" ]' >> /etc/libvirt/qemu.conf"
        must "$1" "grep -q handover /etc/fstab || { sed -i s/timeout=forever/\&,handover=announced/ /etc/fstab && systemctl daemon-reload && systemctl restart $mount; }"
    else
        echo --unsafe
    fi
    must "$1" 'grep -q ^dynamic_ownership /etc/libvirt/qemu.conf || echo dynamic_ownership = 0 >> /etc/libvirt/qemu.conf'
    must "$1" 'systemctl restart libvirtd'
}

migrate_both() { # FROM TO
    must "$1" "timeout 120 virsh migrate --live db qemu+ssh://host$2/system"
    must "$1" "timeout 120 virsh migrate --live $unsafe files qemu+ssh://host$2/system"
}
with_both() { must "$1" "for name in db files; do timeout 120 virsh $2 \$name || exit; done"; } # HOST VERB

define_linux_guests() {
    local n path disks
    for path in /db/disk.raw $long_path /files.raw; do must 1 "pstorage volume create $path 16M --parents"; done
    disks=$(on 1 "pstorage volume xml /db/disk.raw && pstorage volume xml $long_path --nbd --target vdb") || fail "there are no elements"
    linux_domain db "$disks" > "$dir/host1/root/root/db.xml"
    linux_domain files "$(file_disk "$mount/files.raw")" > "$dir/host1/root/root/files.xml"
    for n in 1 2; do unsafe=$(share_the_mount $n); done
    must 1 'for name in db files; do virsh define $name.xml && virsh dumpxml $name > $name.xml || exit; done'
    cp "$dir"/host1/root/root/{db,files}.xml "$dir/host2/root/root"
    must 2 'virsh define db.xml && virsh define files.xml'
    with_both 1 start
    works 1 db files
    refused 2 'virsh start db' 'in use by a guest on host1'
    has_attached 1 2
    has_attached 2 0
    say "libvirt: $(on 1 'virsh version' | awk '/Using library|hypervisor/ { print $(NF - 1), $NF }' | xargs) run the guests, and refuse a second copy"
}

migrations() {
    local job
    migrate_both 1 2
    works 2 db files
    has_attached 1 0
    migrate_both 2 1
    works 1 db files

    with_both 1 suspend
    migrate_both 1 2
    # QEMU 7.2 crashes if it sends on a guest that it has received paused, whatever its storage.
    if on 2 'qemu-system-x86_64 --version | grep -q "version 7"'; then
        with_both 2 resume
        works 2 db files
        with_both 2 suspend
    fi
    migrate_both 2 1
    with_both 1 resume
    works 1 db files

    on 1 'virsh migrate --live --bandwidth 1 db qemu+ssh://host2/system' > /dev/null 2>&1 &
    job=$!
    soon 60 1 'virsh domjobinfo db | grep "Data processed"'
    must 1 'virsh domjobabort db'
    if wait $job; then fail "the migration was not aborted"; fi
    has_attached 2 0
    works 1 db
    must 1 'virsh migrate-setspeed db 10000 && systemctl restart libvirtd'
    works 1 db files
    have_booted '1 1'
    say "libvirt: migrated there and back, also while paused; a migration has failed, and libvirtd was restarted"
}

upgrade_daemon_and_mount() {
    local before said
    before=$(on 1 'pgrep -n pstorage-volume')
    said=$(install_next 1 "PSTORAGE_RESTART='mount volumed'") || fail "$said"
    [ "$(on 1 'pgrep -n pstorage-volume')" != "$before" ] || fail "the daemon was not upgraded: $said"
}

upgrades_under_guests() {
    version=$version+1
    package "$version"
    upgrade_daemon_and_mount
    works 1 db files
    with_both 1 suspend
    upgrade_daemon_and_mount
    with_both 1 resume
    works 1 db files
    have_booted '1 1'
    say "libvirt: upgraded under guests that run, and under paused ones"
}

saves() {
    local name
    with_both 1 managedsave
    has_attached 1 0
    must 3 'pstorage snapshot create /db nightly && pstorage snapshot create /files.raw nightly'
    with_both 1 start
    works 1 db files

    for name in db files; do
        must 1 "virsh save $name $mount/$name.state"
        must 2 "virsh restore $mount/$name.state"
    done
    works 2 db files
    have_booted '1 1'

    with_both 2 managedsave
    for name in db files; do refused 1 "virsh restore $mount/$name.state" 'allow-resume'; done
    with_both 1 start
    works 1 db files
    with_both 1 managedsave
    for name in db files; do refused 2 "virsh start $name" 'allow-resume'; done
    with_both 2 managedsave-remove

    # The disks get the same contents back, which only the administrator knows.
    must 3 'for path in /db /files.raw; do pstorage snapshot create $path saved && pstorage snapshot rollback $path saved || exit; done'
    for name in db files; do refused 1 "virsh start $name" 'has changed since'; done
    must 3 "for path in /db/disk.raw $long_path /files.raw; do pstorage volume allow-resume \$path || exit; done"
    with_both 1 start
    works 1 db files
    have_booted '2 2'
    say "libvirt: saved guests continue after a snapshot and on another host, and on a changed disk only if that is allowed"
}

other_disks() {
    must 1 'pstorage volume create /db/plugged.raw 16M && pstorage volume create /db/by-hand.raw 16M'
    must 1 'pstorage volume xml /db/plugged.raw --target vdc --hotplug db > disk.xml && virsh attach-device db disk.xml'
    must 1 'pstorage volume attach /db/by-hand.raw --vhost-user /run/by-hand.sock --xml --target vdd > disk.xml && virsh attach-device db disk.xml'
    soon 60 1 '[ $(pstorage volume guest-status | grep -cw ok) = 4 ]'
    works 1 db
    must 2 'pstorage volume attach /db/by-hand.raw --vhost-user /run/by-hand.sock --incoming'
    migrate_both 1 2
    works 2 db files
    with_both 2 shutdown
    soon 60 2 '[ -z "$(virsh list --name)" ]'
    has_attached 1 1
    has_attached 2 1
    say "libvirt: a disk that was plugged in migrates too, and one that was attached by hand stays attached"
}

libvirt() {
    local n
    define_linux_guests
    migrations
    upgrades_under_guests
    saves
    other_disks
    for n in 1 2; do must $n 'pstorage volume detach /db/by-hand.raw && virsh undefine db && virsh undefine files'; done
    healthy
    no_failed_units
}
