#!/usr/bin/env bash
# The package on an emulated Debian with its own kernel, udev and smartctl, which machines in namespaces lack. It boots three
# times: to set a cluster up, with its disks in another order, and with one disk missing. tests/boot/guest.sh runs inside.
#
#   tests/boot.sh [DIR]     DIR for the disks and the console's logs (default below /var/tmp); kept after a failure
#
# As root. The machine has no network device. BIN is where the programs are (target/release, built first unless NO_BUILD is
# set), ROOT the Debian (target/boot-root, made by mmdebstrap the first time), LIMIT the seconds for each boot (1200).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-boot.$$}
bin=${BIN:-$here/target/release}
base=${ROOT:-$here/target/boot-root}
packages=udev,kmod,linux-image-cloud-amd64,zstd,xfsprogs,smartmontools
# shellcheck source=tests/machines.sh
. "$here/tests/machines.sh"
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"

make_disks() {
    local root=$dir/root
    cp -a "$base" "$root"
    mv "$("$here/packaging/deb.sh" -f -o "$dir" -p "$bin" 2> /dev/null)" "$root/root/pstorage.deb"
    cp "$here/tests/boot/guest.sh" "$root/root"
    echo host1 > "$root/etc/hostname"
    echo '/dev/vda / ext4 defaults 0 0' > "$root/etc/fstab"
    cat > "$root/etc/systemd/system/test.service" << 'END'
[Unit]
SuccessAction=poweroff
FailureAction=poweroff-immediate
[Service]
PassEnvironment=STEP
ExecStart=/bin/bash /root/guest.sh
StandardOutput=tty
TTYPath=/dev/ttyS1
END
    mke2fs -q -t ext4 -d "$root" "$dir/root.img" 6G > /dev/null
    rm -rf "$root"
    truncate -s 2G "$dir"/{hdd1,hdd2}.img
    truncate -s 1G "$dir/ssd.img"
}

boot_with() { # STEP DISK...: QEMU's IDE disks have SMART
    local step=$1 disk rpm disks=() slot=0
    shift
    for disk in "$@"; do
        if [ "$disk" = ssd ]; then rpm=1; else rpm=7200; fi
        disks+=(-drive "file=$dir/$disk.img,format=raw,cache=unsafe,if=none,id=$disk"
            -device "ide-hd,drive=$disk,serial=$disk,rotation_rate=$rpm,bus=ide.$((slot / 2)),unit=$((slot % 2))")
        slot=$((slot + 1))
    done
    timeout "${LIMIT:-1200}" qemu-system-x86_64 -accel tcg -cpu max -m 3G -nodefaults -display none -no-reboot \
        -kernel "$base/vmlinuz" -initrd "$base/initrd.img" -serial "file:$dir/$step.console" -serial "file:$dir/$step.log" \
        -append "root=/dev/vda rw console=ttyS0 panic=-1 mitigations=off systemd.wants=test.service STEP=$step" \
        -drive "file=$dir/root.img,format=raw,cache=unsafe,if=virtio" "${disks[@]}" || fail "$step does not end: see $dir"
    grep -q '^PASSED' "$dir/$step.log" || fail "$step, in $dir: $(cat "$dir/$step.log")"
    say "$step: passed"
}

[ "$(id -u)" = 0 ] || skip "needs root, to make a Debian"
needs qemu-system-x86 e2fsprogs
make_base
[ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
mkdir -p "$dir"
make_disks
boot_with set_up hdd1 hdd2 ssd
boot_with other_names ssd hdd1 hdd2
boot_with missing_disk hdd2 ssd
rm -rf "$dir"
