# shellcheck shell=bash
# Sourced after testbed.sh: Ceph's RBD on the same disks and network, from the packages of Debian sid, which are unpacked into $ceph.
# shellcheck disable=SC2154 # $work and $ceph

# It needs the machine's own network.
fetch_ceph() {
    [ ! -e "$ceph/complete" ] || return 0
    rm -rf "$ceph"
    mkdir -p "$ceph"/apt/{lists,archives}/partial "$ceph"/usr/{bin,sbin,lib,lib64} "$ceph"/{work,run}
    ln -s usr/{bin,sbin,lib,lib64} "$ceph"
    echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian sid main' > "$ceph/apt/sid.list"
    local deb sid=(-qq -o "Dir::Etc::sourcelist=$ceph/apt/sid.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$ceph/apt/lists"
        -o Dir::State::status=/dev/null -o "Dir::Cache=$ceph/apt")
    apt-get "${sid[@]}" update
    apt-get "${sid[@]}" install --yes --download-only --no-install-recommends ceph-osd ceph-mon ceph-common fio bash coreutils base-files
    for deb in "$ceph"/apt/archives/*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$ceph"; done
    rm -r "$ceph/apt"
    touch "$ceph/complete"
} >&2

prepare_ceph() {
    local name
    for name in dev proc sys; do mount --rbind "/$name" "$ceph/$name"; done
    mount --rbind "$work" "$ceph/work"
    export CEPH_CONF=/work/etc/ceph.conf
}

in_ceph() { chroot "$ceph" "$@"; }

# start_osd NUMBER: a new OSD.
start_osd() {
    local number=$1 uuid launch=(nsenter "--net=/run/netns/host$1" chroot "$ceph")
    uuid=$(cat /proc/sys/kernel/random/uuid)
    mkdir "$work/disk$number/osd"
    in_ceph ceph osd new "$uuid" "$number"
    "${launch[@]}" ceph-osd -i "$number" --mkfs --osd-uuid "$uuid" 2>> "$work/osd$number.log"
    start "osd$number" "${launch[@]}" ceph-osd -f -i "$number" --public-addr "10.77.1.$number"
}

# start_ceph [HOST...]: monitors on the first host and on these, three OSDs, and a pool `rbd` of size 3.
# All else has Ceph's defaults, except that clients have no cache.
# shellcheck disable=SC2120
start_ceph() {
    local number fsid monitors=()
    fsid=$(cat /proc/sys/kernel/random/uuid)
    mkdir -p "$work/etc/run"
    cat > "$work/etc/ceph.conf" << END
[global]
fsid = $fsid
mon host = $(printf 'v2:10.77.1.%s:3300 ' 1 "$@")
public network = 10.77.1.0/24
auth cluster required = none
auth service required = none
auth client required = none
# An OSD is marked down only on reports from two hosts.
crush location = root=default host=host\$id
osd class dir = $(cd "$ceph" && echo usr/lib/*/rados-classes | sed 's,^,/,')
run dir = /work/etc/run
log file = /work/etc/\$name.log
mon data = /work/etc/\$name
mon data avail warn = 1
mon data avail crit = 1
osd data = /work/disk\$id/osd
bluestore block size = $((${DISK_MIB:-6000} * 4 / 5 << 20))
rbd cache = false
END
    for number in 1 "$@"; do monitors+=(--addv "m$number" "[v2:10.77.1.$number:3300]"); done
    in_ceph monmaptool --create --fsid "$fsid" "${monitors[@]}" /work/etc/monmap
    for number in 1 "$@"; do
        on_host "$number" chroot "$ceph" ceph-mon --mkfs -i "m$number" --monmap /work/etc/monmap
        start "mon${number#1}" nsenter "--net=/run/netns/host$number" chroot "$ceph" ceph-mon -f -i "m$number"
    done
    for number in 1 2 3; do start_osd "$number"; done
    in_ceph ceph osd pool create rbd 64
    await sh -c "chroot '$ceph' ceph osd stat | grep -q '3 up'"
    in_ceph rbd pool init rbd
} >&2
