#!/usr/bin/env bash
# The time and the CPU time of each feature that moves data, on one build or on several in turns. docs/measuring.md has the rows and the method.
#
#   perf/features.sh [DIR on a disk] [compare PROGRAMS...]
#
# As root, with fio, jq, git, rsync, and qemu-img with its iSCSI driver (qemu-block-extra).
# It takes 2 GB of memory and 12 GB in DIR, and leaves nothing there. It runs in namespaces of its own.
# PARTS selects parts, each of which gets a new cluster. ROUNDS=3, and a rate is taken over SECONDS_EACH=5.
# The image has IMAGE_MIB=512, and TREE is a tar archive of small files (default: this checkout). KEEP=DIR gets the figures and the servers' logs.
# Without `compare`, BIN is where the programs are (target/release, built first unless NO_BUILD is set).
# shellcheck disable=SC2016 # The commands of `timed` and the programs of jq have variables of their own.
set -euo pipefail
cd "$(dirname "$0")/.."
script=("$PWD/perf/features.sh" "$@")
fail() { echo "$*" >&2; exit 2; }
dir=/var/tmp
[ "${1:-compare}" = compare ] || { dir=$1; shift; }
[[ $# = 0 || $1 = compare && $# -gt 1 ]] || fail "usage: perf/features.sh [DIR] [compare PROGRAMS...]"
sides=("${@:2}")
[ $# != 0 ] || sides=("${BIN:-target/release}")
all_parts="copies images backups mirror clones iscsi mount tls nbd key coding files thin"
parts=${PARTS:-$all_parts}
seconds=${SECONDS_EACH:-5} image_mib=${IMAGE_MIB:-512}
source perf/testbed.sh
source perf/turns.sh

if [ -z "${work:-}" ]; then
    for part in $parts; do [[ " $all_parts " == *" $part "* ]] || fail "there is no part $part, only: $all_parts"; done
    for tool in fio jq git rsync qemu-img; do hash "$tool" || fail "install $tool"; done
    source perf/build.sh
    for side in "${sides[@]}"; do [ -x "$side/pstorage-csd" ] || fail "$side has no pstorage-csd"; done
    work=$(realpath "$(mktemp -d "$dir/features.XXXXXX")")
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child "${script[@]}"
    exit
fi

# The CPU time of the whole machine so far, in microseconds.
busy_us() { awk '/^cpu / { printf "%.0f\n", ($2 + $3 + $4 + $7 + $8) * 1e4 }' /proc/stat; }

# timed ROW COMMAND [BASE_ROW]: the command runs in $work/scratch, which is in memory.
timed() {
    local began cpu
    await_rest "${REST:-1}"
    cpu=$(busy_us) began=${EPOCHREALTIME/[.,]/}
    (cd "$work/scratch" && bash -e -o pipefail -c "$2") &> "$work/said" || fail "$1 has failed: $(tail "$work/said")"
    record '{$row, $base, figures: {seconds: ($us / 1e6), "CPU seconds": ($cpu / 1e6)}}' -n --arg row "$1" --arg base "${3:-}" \
        --argjson us $((${EPOCHREALTIME/[.,]/} - began)) --argjson cpu $(($(busy_us) - cpu))
}

# rate ROW BASE_ROW OPTION_OF_FIO...
rate() {
    local cpu
    await_rest "${REST:-1}"
    cpu=$(busy_us)
    fio --name=rate --size="${image_mib}m" --time_based --runtime="$seconds" --norandommap --fallocate=none --output-format=json "${@:3}" > "$work/said"
    cpu=$(($(busy_us) - cpu))
    sed -n '/^{/,$p' "$work/said" | record '.jobs[0]
        | {$row, $base, figures: {"per second": (.read.iops + .write.iops), "CPU us": ($cpu / (.read.total_ios + .write.total_ios))}}' \
        --arg row "$1" --arg base "$2" --argjson cpu "$cpu"
}

# reads TITLE BASE_TITLE OPTION_OF_FIO..., and the same for writes.
reads() {
    rate "$1: 4 KiB reads" "$2: 4 KiB reads" --rw=randread --bs=4k --iodepth=32 "${@:3}"
    rate "$1: 1 MiB reads" "$2: 1 MiB reads" --rw=read --bs=1m --iodepth=8 "${@:3}"
}
requests() {
    reads "$@"
    rate "$1: 1 MiB writes" "$2: 1 MiB writes" --rw=write --bs=1m --iodepth=8 "${@:3}"
    rate "$1: 4 KiB writes" "$2: 4 KiB writes" --rw=randwrite --bs=4k --iodepth=32 "${@:3}"
}

# fill PATH [OPTION_OF_FIO...]: writes a disk in the cluster, and sets $disk to the options with which fio reaches it on the mount.
fill() {
    disk=(--filename="$mnt$1" --direct=1 --ioengine=io_uring)
    fio --name=fill "${disk[@]}" --size="${image_mib}m" --fallocate=none --rw=write --bs=1m --iodepth=8 --refill_buffers --output=/dev/null "${@:2}"
}

part_copies() {
    timed "cp to the mount, and sync" 'cp "$image" "$mnt/a" && sync "$mnt/a"'
    dd if="$mnt/a" iflag=nocache count=0 status=none
    timed "cat from the mount" 'cat "$mnt/a" > /dev/null'
    timed "cp within the mount, and sync" 'cp "$mnt/a" "$mnt/b" && sync "$mnt/b"'
    timed "check" 'pstorage check'
}

part_images() {
    qemu-img convert -f raw -O qcow2 "$image" "$work/scratch/image.qcow2"
    timed "qemu-img convert to the mount, and sync" 'qemu-img convert -O raw image.qcow2 "$mnt/a" && sync "$mnt/a"'
    timed "volume import, qcow2" 'pstorage volume import --format qcow2 image.qcow2 /b'
    timed "volume import, raw" 'pstorage volume import "$image" /c'
    timed "volume export" 'pstorage volume export /c exported'
}

part_backups() {
    fill /a
    (umask 077 && head -c 32 /dev/urandom > "$work/scratch/key")
    pstorage snapshot create /a s > /dev/null
    timed "snapshot send" 'pstorage snapshot send /a s > stream'
    timed "snapshot receive" 'pstorage snapshot receive /b < stream'
    timed "backup create" 'pstorage backup create /a --to repository --key-file key' "snapshot send"
    timed "backup restore" 'pstorage backup restore repository --to /c --key-file key' "snapshot receive"
    timed "backup verify" 'pstorage backup verify repository --key-file key'
}

# The second site has one server, in memory.
part_mirror() {
    local site=$work/scratch/site
    mkdir "$mnt/shop"
    fill /shop/a
    env -u PSTORAGE_NAME -u PSTORAGE_ETC pstorage local up "$site" --mds 1 --cs 1 --shards 1 --replicas 1 --capacity "$((image_mib * 2 + 256))M" > /dev/null
    cp -r "$site/etc/clusters/local" "$work/etc/clusters"
    pstorage -c local set-config net.encrypt=off > /dev/null
    timed "mirror run, the first round" 'pstorage mirror run /shop --to local --once'
    env -u PSTORAGE_NAME -u PSTORAGE_ETC pstorage local down "$site" > /dev/null
}

part_clones() {
    fill /a
    pstorage key create k > /dev/null
    timed "clone --key" 'pstorage clone --key k /a /b'
    timed "20 times volume create" 'for n in {1..20}; do pstorage volume create "/v$n" 1G; done'
    timed "20 times clone" 'for n in {1..20}; do pstorage clone /a "/c$n"; done'
    timed "20 times snapshot create" 'for n in {1..20}; do pstorage snapshot create /a "s$n"; done'
}

part_iscsi() {
    local target initiator=iqn.2026-11.com.example:bench
    start iscsid pstorage-iscsid -c bench
    await test -S /run/pstorage-iscsi-bench.sock
    target=$(pstorage-iscsi -c bench create -n a -s "${image_mib}M" -a 10.77.1.10)
    pstorage-iscsi -c bench set -t a --initiator $initiator > /dev/null
    pstorage-iscsi -c bench start -t a &> /dev/null
    export lun="driver=iscsi,transport=tcp,portal=10.77.1.10,target=$target,lun=0,initiator-name=$initiator"
    timed "qemu-img convert to iSCSI" 'qemu-img convert -n -W -f raw "$image" --target-image-opts "$lun"'
    timed "qemu-img convert from iSCSI" 'qemu-img convert --image-opts "$lun" -O raw copy'
}

part_mount() {
    fill /a
    requests mount "" "${disk[@]}"
    rate "mount: 512 B writes" "" --rw=randwrite --bs=512 --iodepth=32 "${disk[@]}"
    rate "mount: 4 KiB writes at any sector" "" --rw=randwrite --bs=4k --blockalign=512 --iodepth=32 "${disk[@]}"
    rate "mount: buffered 4 KiB writes in order" "" --rw=write --bs=4k --filename="$mnt/log" --ioengine=psync
}

part_tls() {
    fill /a
    requests TLS mount "${disk[@]}"
}

part_nbd() {
    fill /a
    start_daemon "$programs"
    pstorage volume attach /a --nbd /run/a.sock --daemon "$work/volumed" > /dev/null
    requests NBD mount --ioengine=nbd --uri='nbd+unix:///?socket=/run/a.sock'
}

part_key() {
    pstorage key create k > /dev/null
    mkdir "$mnt/tenant"
    pstorage set-attr /tenant encryption-key=k > /dev/null
    fill /tenant/a
    requests "tenant's key" mount "${disk[@]}"
}

# Half of each 4 KiB is zeros.
part_coding() {
    local kind
    for kind in replicated coded compressed; do
        fill "/$kind" --buffer_compress_percentage=50 --buffer_compress_chunk=4k
        [ $kind != compressed ] || pstorage set-attr "/$kind" compression=lz4 > /dev/null
        if [ $kind = replicated ]; then
            reads $kind "" "${disk[@]}"
        else
            timed "encode, $kind" "pstorage set-attr /$kind encoding=2+1 && pstorage encode --wait /$kind"
            reads $kind replicated "${disk[@]}"
        fi
    done
}

# on_tree TITLE DIRECTORY BASE_TITLE
on_tree() {
    export place=$2
    mkdir "$place"
    timed "$1: tar x, and sync" 'tar xf "$tree" -C "$place" && sync -f "$place"' "$3: tar x, and sync"
    timed "$1: git add and commit" 'cd "$place" && git init -q && git add . && git -c user.name=a -c user.email=a@example.org -c gc.auto=0 commit -qm a' \
        "$3: git add and commit"
    timed "$1: rsync to a new directory" 'rsync -a --exclude .git "$place/" "$place.2"' "$3: rsync to a new directory"
    timed "$1: rm -r" 'rm -r "$place" "$place.2"' "$3: rm -r"
}

part_files() {
    mkdir -p "$work/writeback"
    start writeback pstorage-mount -c bench -f -o writeback "$work/writeback"
    await test -e "$work/writeback/.pstorage.info/pid"
    on_tree "local disk" "$work/disk1/tree" ""
    on_tree mount "$mnt/a" "local disk"
    on_tree writeback "$work/writeback/b" "local disk"
}

part_thin() {
    truncate -s "${image_mib}M" "$mnt/a"
    dd if="$image" of="$mnt/a" bs=4k count=1 conv=notrunc,fsync status=none
    record '{row: "a thin file just after a write of 4 KiB", figures: {"KiB by du": $kib}}' -n --argjson kib "$(du -k "$mnt/a" | cut -f 1)"
    timed "a write of 4 KiB to a thin file, and cp" 'dd if="$image" of="$mnt/a" bs=4k count=1 conv=notrunc,fsync && cp "$mnt/a" copy'
}

finish() {
    restore_disks
    [ -z "${KEEP:-}" ] || { mkdir -p "$KEEP" && cp -r "$work"/results "$work"/*.log "$KEEP"; }
}

DISK_MIB=${DISK_MIB:-$((image_mib * 5 + 1000 + ($(journal_bytes "") >> 20)))}
INODES=${INODES:-50000}
trap finish EXIT
make_network
make_disks
mkdir "$work/results"
export mnt=$work/mnt image=$work/image tree=$work/tree.tar
head -c "${image_mib}M" /dev/urandom > "$image"
if [ -n "${TREE:-}" ]; then cp "$TREE" "$tree"; else git ls-files -z | tar --null -T - -cf "$tree"; fi
cs_options=() other_programs=$PATH
for round in $(seq "${ROUNDS:-3}"); do
    for part in $parts; do
        for side in $(in_order "$round" "${!sides[@]}"); do
            echo "$SECONDS s: round $round, $part, $side" >&2
            programs=$(realpath "${sides[side]}") variant=plain
            PATH=$programs:$other_programs
            [ "$part" != tls ] || variant=tls
            start_pstorage "$programs"
            mkdir "$work/scratch"
            "part_$part"
            stop_all
            rm -rf "$work/scratch"
        done
    done
done
print_medians all "${sides[@]}"
