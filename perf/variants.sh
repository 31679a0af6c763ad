# shellcheck shell=bash
# Sourced by hosting.sh after rows.sh: the rows VARIANT_ROW, such as twelve_write32, which docs/measuring.md describes.
# testbed.sh makes the clusters of twelve, local and tls.
# shellcheck disable=SC2154,SC2034 # It shares its variables with hosting.sh.

variants="plain twelve local tls full aged later"
# What the disks of the groups thin, narrow and wide take on a server: an extent of 64 KiB for each piece.
stored_kib=$((pieces * 64))
# The small writes that scatter the free space of a full server. The default is three times that space.
ageing_kib=$((${AGEING_MIB:-$((stored_kib >> 10))} << 10))

# rows_in VARIANT
rows_in() {
    case $1 in
        full) echo first snapshot wide ;;
        aged | later) echo large_read ;;
        *) all_rows ;;
    esac
}

# name_of VARIANT ROW
name_of() { if [ "$1" = plain ]; then echo "$2"; else echo "$1_$2"; fi; }

# wanted VARIANT: its rows that $wanted names, by their own name or by that of the variant.
wanted() {
    local row
    for row in $(rows_in "$1"); do
        [[ " $wanted " != *" $1 "* && " $wanted " != *" $(name_of "$1" "$row") "* ]] || echo -n "$row "
    done
}

check_names() {
    local name row variant names=" $variants "
    for variant in $variants; do
        for row in $(rows_in "$variant"); do names+="$(name_of "$variant" "$row") "; done
    done
    for name in $wanted; do [[ $names == *" $name "* ]] || fail "there is no row $name, only:$names"; done
}

# The clusters that the rows need, as lines of VARIANT GROUP ROW... Each row on full disks has other data beside it.
clusters() {
    local variant group rows row
    for group in $groups; do
        for variant in $variants; do
            rows=$(wanted "$variant")
            if [ "$variant" = full ]; then
                for row in $(chosen "$group"); do echo "full $group $row"; done
            elif [ -n "$(chosen "$group")" ]; then
                echo "$variant $group $(chosen "$group" | xargs)"
            fi
        done
    done
}

full_capacity() { echo "$((stored_kib * 4 / 3 >> 10))M"; }

# full_options GROUP JOURNAL_BYTES: like fleet_options. The data of wide overwrites fills the servers to 75 % by itself.
# First writes take space, so there are only a quarter of them, with as many to a chunk as on the plain cluster.
full_options() {
    local size=$((pieces * 2))M
    case $rows in
        wide) fleet_options "$@" --then "--title warm-up --mix write --depths 32 --seconds 0.01 --at-least ${ageing_kib}K --no-pause" ;;
        first) pieces=$((pieces / 4)) fleet_options "$@" ;;
        snapshot)
            options=(--size "$size" --data "$pieces"K --piece 4K --guests 1 --no-template --mix read --seconds 0.01 --no-pause)
            add_load snapshot --depths 32 --after-snapshot "$pieces"K ;;
    esac
}

# Other guests' data, so much that the servers are 75 % full when half of the first writes are done.
add_ballast() {
    local eighths=7 fio=(fio --name=ballast --filename="$work/mnt/ballast" --ioengine=io_uring --direct=1 --fallocate=none --output=/dev/null)
    [ "$rows" != wide ] || return 0
    [ "$rows" != snapshot ] || eighths=5
    fio+=(--size="$((stored_kib * eighths / 8 >> 10))m")
    "${fio[@]}" --rw=write --bs=1m --iodepth=8
    "${fio[@]}" --rw=randwrite --bs=4k --iodepth=32 --norandommap --io_size="${ageing_kib}k"
    await_rest "$rest"
}

# read_aged RESULT FIO...: one pass over a disk of which a tenth was overwritten. fio does it, since pcs-bench would read some places twice.
read_aged() {
    local passes=1 fio=("${@:2}" --size="$((stored_kib >> 10))m")
    [ "$variant" != later ] || passes=3
    "${fio[@]}" --name=fill --rw=write --bs=1m --iodepth=8 > /dev/null
    "${fio[@]}" --name=overwrite --rw=randwrite --bs=4k --iodepth=32 --io_size="$((stored_kib / 10))k" > /dev/null
    for _ in $(seq "$passes"); do
        await_rest "$rest"
        "${fio[@]}" --name=large_read --rw=read --bs=1m --iodepth=8 > "$1.json"
    done
}
