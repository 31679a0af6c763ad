# shellcheck shell=bash
# The guests of hosts.sh: boot sectors (guest.s), which cost almost nothing, and Linux (linux-guest.sh).
# shellcheck disable=SC2016 # Commands for the hosts are expanded there.

: "${here:?}" "${dir:?}" "${base:?}" "${mount:?}"

# Guest N runs on host N, and is named "guest" there. See guest.s for what it prints.
console() { tr -d '\r' < "$dir/host$1/root/var/log/${2:-guest}.log"; } # HOST [NAME]
written() { console "$@" 2> /dev/null | grep -c '^W' || true; }

writes() { # HOST NAME RECORDS: waits until the guest has written so many more
    local before until=$((SECONDS + 240))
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

domain() { # NAME ELEMENTS [MIB] [OS]: ELEMENTS are disks, as `volume xml` prints them
    cat << EOF
<domain type='qemu'>
  <name>$1</name>
  $(sed -n '/<metadata>/,/<.metadata>/p' <<< "$2")
  <memory unit='MiB'>${3:-32}</memory>
  <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
  <os><type arch='x86_64' machine='pc'>hvm</type>${4:-}</os>
  <features><acpi/></features>
  <devices>
    $(sed '/<metadata>/,/<.metadata>/d' <<< "$2")
    <serial type='file'><source path='/var/log/$1.log' append='on'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>
EOF
}

# new_guest N RECORDS [daemon]: its disk is a file on the mount, or the daemon's.
new_guest() {
    local n=$1 disk
    new_image "$n" "$mount/guest$n.raw" "$2"
    disk=$(file_disk "$mount/guest$n.raw")
    if [ -n "${3:-}" ]; then
        disk=$(on "$n" "pstorage volume xml $mount/guest$n.raw") || fail "there is no element for the disk"
    fi
    domain guest "$disk" > "$dir/host$n/root/root/guest.xml"
    must "$n" 'virsh define guest.xml && virsh autostart guest && virsh start guest'
}

# Puts Debian's kernel, and an initrd with linux-guest.sh, into $dir/linux. The hosts have no network to fetch them.
make_linux() {
    local kernel order=10 name tree=$base.linux
    if [ ! -d "$tree" ]; then
        rm -rf "$tree.new" && mkdir -p "$tree.new"
        kernel=$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ { print $2 }')
        (cd "$tree.new" && apt-get download -qq busybox-static "$kernel" 2> /dev/null) || skip "apt-get can't get a kernel"
        for name in "$tree.new"/*.deb; do dpkg-deb -x "$name" "$tree.new"; done
        mv "$tree.new" "$tree"
    fi
    mkdir -p "$dir"/linux/root/{bin,modules,proc,sys,dev}
    cp "$tree"/boot/vmlinuz-* "$dir/linux/vmlinuz"
    cp "$(find "$tree" -path '*bin/busybox')" "$dir/linux/root/bin"
    install "$here/tests/hosts/linux-guest.sh" "$dir/linux/root/init"
    for name in button virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk; do
        find "$tree" -name "$name.ko*" -exec cp {} "$dir/linux/root/modules/$order.ko" \;
        order=$((order + 1))
    done
    (cd "$dir/linux/root" && find . | bin/busybox cpio -o -H newc > ../initrd 2> /dev/null)
}

linux_domain() { # NAME ELEMENTS
    domain "$1" "$2" 128 "<kernel>/srv/vmlinuz</kernel><initrd>/srv/initrd</initrd>
      <cmdline>console=ttyS0 loglevel=3 panic=0 no_timer_check mitigations=off cryptomgr.notests</cmdline>"
}

boots() { cat "$dir"/host*/root/var/log/"$1".log | grep -c '^F' || true; } # NAME: on all hosts together

works() { # HOST NAME…: they write there, and have never found other data than they had written
    local name
    for name in "${@:2}"; do
        writes "$1" "$name" 2
        console "$1" "$name" | is_intact || fail "$name has lost records on host$1, or got an error"
    done
}
