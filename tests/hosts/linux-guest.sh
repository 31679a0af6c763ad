#!/bin/busybox sh
# shellcheck shell=dash
# Process 1 of the Linux guests of hosts.sh. It writes numbered records round a ring on each of its disks, and after each
# one compares the whole ring with a copy in its memory. It reports as guest.s does, and E also means other data.
SLOTS=64
export PATH=/bin
/bin/busybox mount -t proc none /proc
/bin/busybox --install -s /bin
mount -t sysfs none /sys
mount -t devtmpfs none /dev
# Their order differs between kernels.
for module in /modules/* /modules/*; do insmod "$module" 2> /dev/null; done

report() { printf '%s %04X\n' "$1" "$2"; }
ring() { dd if="/dev/$1" bs=$((SLOTS * 4096)) count=1 iflag=direct status=none; }

# A power cut may have come between two disks.
number=65535
for disk in /dev/vd?; do
    ring "${disk#/dev/}" > /found || report E 0
    last=$(tr -d '\0' < /found | sort -n | awk '$1 != last + 1 && NR > 1 { bad = 1 } { last = $1 } END { print bad ? -1 : last + 0 }')
    [ "$last" -ge 0 ] || report E 0
    [ "$last" -ge "$number" ] || number=$last
done
report F "$number"

while read -r presses _ < /sys/firmware/acpi/interrupts/ff_pwr_btn && [ "$presses" = 0 ]; do
    number=$((number + 1))
    # Another copy of this guest writes other bytes.
    read -r noise < /proc/sys/kernel/random/uuid
    echo "$number $noise" > /record
    outcome=W
    # Disks may be plugged in.
    for disk in /dev/vd?; do
        disk=${disk#/dev/}
        [ -e "/copy-$disk" ] || ring "$disk" > "/copy-$disk"
        dd if=/record of="/copy-$disk" bs=4096 seek=$((number % SLOTS)) conv=sync,notrunc status=none
        dd if=/record of="/dev/$disk" bs=4096 seek=$((number % SLOTS)) conv=sync,notrunc,fsync status=none || outcome=E
        ring "$disk" | cmp -s - "/copy-$disk" || outcome=E
    done
    report $outcome "$number"
    sleep 1
done
report H "$number"
poweroff -f
