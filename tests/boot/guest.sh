# shellcheck shell=bash
# Runs at each boot of the machine of tests/boot.sh. The kernel's command line names the STEP.
set -euo pipefail
export PSTORAGE_NAME=pcs1
cd /root

fail() {
    set +e
    echo "FAILED: $*"
    { systemctl --failed; pstorage health; journalctl -b -p warning -n 40; } 2>&1 | cat
    exit 1
}
soon() {
    local until=$((SECONDS + 180))
    until "$@"; do
        [ $SECONDS -lt $until ] || fail "$@"
        sleep 2
    done
}
device() { realpath -e /dev/disk/by-id/ata-*_"$1"; }
failed_units() { systemctl list-units --failed --plain --no-legend | cut -d ' ' -f 1; }
serves() { pstorage list-drives | grep -E "active .* $(device "$1") .* $1 .* ok" | grep -v inactive; }
has_data() { dd if=/mnt/pcs1/data bs=1M iflag=direct status=none | cmp - data; }

all_is_well() {
    local disk
    for disk in hdd1 hdd2 ssd; do soon serves $disk; done
    soon pstorage health
    has_data || fail "the data has changed"
    [ -z "$(failed_units)" ] || fail "units have failed"
}

set_up() {
    dpkg -i pstorage.deb
    pstorage init pcs1 -a 127.0.0.1 --replicas 2:1
    pstorage set-attr / failure-domain=disk
    pstorage add-disk "$(device hdd1)" "$(device hdd2)" --journal "$(device ssd)"
    [ "$(grep -c ^UUID= /etc/fstab)" = 3 ] || fail "$(cat /etc/fstab)"
    device ssd > first-name
    head -c 4M /dev/urandom > data
    dd if=data of=/mnt/pcs1/data bs=1M conv=fsync
    all_is_well
}

other_names() {
    [ "$(device ssd)" != "$(cat first-name)" ] || fail "the SSD has kept its name"
    all_is_well
    [ "$(systemctl show -P NRestarts 'pstorage-cs@*' | xargs)" = '0 0' ] || fail "a server has started before its disks"

    systemctl stop 'pstorage-cs@*' 'pstorage-mds@*'
    systemctl start --all 'pstorage-cs@*' 'pstorage-mds@*' || fail "start --all"
    all_is_well

    systemctl stop /mnt/pcs1
    dpkg -r pstorage
    if pgrep -x pstorage-csd; then fail "a server has outlived the package"; fi
    dpkg -i pstorage.deb
    soon mountpoint /mnt/pcs1
    all_is_well
}

missing_disk() {
    soon serves hdd2
    soon has_data
    [[ $(failed_units) == pstorage-dir@* && $(failed_units | wc -l) == 1 ]] || fail "one directory should have failed"
    { pstorage health || true; } | grep 'serial hdd1' || fail "health does not name the disk"
}

systemctl is-system-running --wait || true
if journalctl -b | grep 'ordering cycle'; then fail "units wait for each other"; fi
# Through a pipe, commands draw no progress bars into the log.
"${STEP:?}" 2>&1 | cat
echo PASSED
