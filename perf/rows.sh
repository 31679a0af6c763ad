# shellcheck shell=bash
# Sourced by hosting.sh: the rows of "One guest", as options of pcs-bench and of fio. pcs-lab finds a row by the title of its run.
# The rows of a group share a disk, and each group gets a new cluster. perf/variants.sh has the same rows under other conditions.
# shellcheck disable=SC2154 # $rows, $seconds, $work

groups="thin paced narrow wide large"
declare -A rows_of=(
    [thin]="first snapshot"
    [paced]="snapshot_paced"
    [narrow]="read1 read32 write32 write1 write_paced"
    [wide]="wide skewed"
    [large]="large_read large_write"
)
# The disk has data in each of these many pieces of 2 MiB.
pieces=$((${GIB:-100} * 512))
paced_rate=1000
# A chunk server has adapted to a load after this many seconds.
lead_in=${LEAD_IN:-3}

all_rows() { for group in $groups; do echo -n "${rows_of[$group]} "; done; }

# chosen GROUP: its rows that are in $rows.
chosen() {
    local row
    for row in ${rows_of[$1]}; do [[ " $rows " != *" $row "* ]] || echo "$row"; done
}

# fleet_options GROUP JOURNAL_BYTES [OPTION...]: sets $options. The given ones come before the loads of the rows.
fleet_options() {
    local row journal=$2 size=$((pieces * 2))M is_warm=
    case $1 in
        large) options=(--size 512M --data 512M --piece 1M) ;;
        wide) options=(--size "$size" --data $((pieces * 64))K --piece 64K) ;;
        *) options=(--size "$size" --data $((pieces * 4))K --piece 4K) ;;
    esac
    options+=(--guests 1 --no-template --mix read --seconds 0.01 --no-pause "${@:3}")
    for row in $(chosen "$1"); do
        case $row in
            snapshot) add_load "$row" --depths 32 --after-snapshot "$pieces"K ;;
            snapshot_paced) add_load "$row" --depths 32 --after-snapshot "$pieces"K --rate $paced_rate ;;
            read1 | read32) add_load "$row" --mix read --depths "${row#read}" --seconds "$seconds" --no-pause ;;
            write32 | wide) add_laps "$row" ;;
            skewed) add_laps "$row" --skewed ;;
            write1) add_slow_writes "$row" --depths 1 ;;
            write_paced) add_slow_writes "$row" --depths 32 --rate $paced_rate ;;
            large_read | large_write) add_load "$row" --mix "${row#large_}" --block 1M --depths 8 --seconds "$seconds" ;;
        esac
    done
}

# add_load TITLE OPTION...
add_load() { options+=(--then "--title $*"); }

# add_laps TITLE OPTION...: the journal goes round twice. Only the second lap counts, since it owes as much write-back at its start as at its end.
add_laps() {
    local lap=(--mix write --depths 32 --at-least "$journal" --no-pause "${@:2}")
    add_load warm-up "${lap[@]}" --seconds "$lead_in"
    add_load "$1" "${lap[@]}" --seconds "$seconds"
    is_warm=yes
}

# add_slow_writes TITLE OPTION...: a lap of this load would take many minutes, so it follows two at full speed.
add_slow_writes() {
    [ -n "$is_warm" ] || add_laps warm-up
    add_load warm-up --mix write --no-pause --seconds "$lead_in" "${@:2}"
    add_load "$1" --mix write --no-pause --seconds "$seconds" "${@:2}"
}

# write_log ROW FILE STRIDE_KIB [COUNT]: the requests of a row that fio's options can't describe, as a log for it to replay.
write_log() {
    printf 'fio version 2 iolog\n%s add\n%s open\n' "$2" "$2"
    if [[ $1 == snapshot* ]]; then
        seq 0 4 $((pieces - 1)) | shuf | sed 's/$/ 0/'
    else
        awk -v row="$1" -v pieces="$pieces" -v count="${4:-$(((seconds + lead_in) * 200000))}" 'BEGIN {
            while (count--) {
                zone = rand()
                place = row == "wide" ? rand() : zone < 0.5 ? 0.05 * rand() : zone < 0.8 ? 0.05 + 0.15 * rand() : 0.2 + 0.8 * rand()
                print int(place * pieces) % pieces, int(rand() * 16) % 16
            }
        }'
    fi | awk -v file="$2" -v stride="$3" '{ printf "%s write %.0f 4096\n", file, ($1 * stride + $2 * 4) * 1024 }'
}

# fio_options ROW|fill_GROUP STRIDE_KIB: sets $options to those of a row, or to those that fill the disk of a group.
fio_options() {
    local stride=$2 timed=(--runtime="$seconds" --ramp_time="$lead_in")
    local disk=(--bs=4k --size=$((pieces * stride))k) random=(--time_based --norandommap "${timed[@]}")
    local scattered=("${disk[@]}" --blockalign="${stride}k" "${random[@]}")
    case $1 in
        fill_large) options=(--bs=1m --size=512m --rw=write --iodepth=32) ;;
        fill_wide) options=("${disk[@]}" --bs=64k --rw="write:$((stride - 64))k" --io_size=$((pieces * 64))k --iodepth=32) ;;
        fill_*) options=("${disk[@]}" --rw="write:$((stride - 4))k" --io_size=$((pieces * 4))k --iodepth=32) ;;
        snapshot) options=("${disk[@]}" --iodepth=32) ;;
        snapshot_paced) options=("${disk[@]}" --iodepth=32 --rate_iops="$paced_rate") ;;
        read1 | read32) options=("${scattered[@]}" --rw=randread --iodepth="${1#read}") ;;
        write1 | write32) options=("${scattered[@]}" --rw=randwrite --iodepth="${1#write}") ;;
        write_paced) options=("${scattered[@]}" --rw=randwrite --iodepth=32 --rate_iops="$paced_rate") ;;
        wide | skewed) options=("${disk[@]}" --iodepth=32 "${timed[@]}") ;;
        large_read | large_write) options=(--bs=1m --size=512m --rw="rand${1#large_}" --iodepth=8 "${random[@]}") ;;
    esac
}
