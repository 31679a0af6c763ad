# shellcheck shell=bash
# Sourced by hosting.sh: the rows as fio sends them, to the other systems, and to pstorage for `counts`.
# shellcheck disable=SC2154,SC2034 # It shares its variables with hosting.sh.

# make_image raw|ceph|pstorage: sets $fio to the command that reaches a new image, $file to the image's name, and $stride to the KiB between its pieces.
# The blocks of the raw disk are as far apart as those of a chunk server. fio has no vhost-user-blk, so it reaches the daemon by NBD.
make_image() {
    local size=$((pieces * 2 > 512 ? pieces * 2 : 512))M
    stride=2048 log=$work/log
    case $1 in
        raw)
            stride=64 file=$work/disk1/image
            fio=(fio --ioengine=io_uring --filename="$file")
            truncate -s $((pieces * stride > 512 << 10 ? pieces * stride : 512 << 10))K "$file" ;;
        ceph)
            file=image log=/work/log fio=(in_ceph fio --ioengine=rbd --pool=rbd --rbdname=image)
            start_ceph
            in_ceph rbd create image --size "$size" >&2 ;;
        pstorage)
            start_cluster
            file=$work/mnt/image
            truncate -s "$size" "$file"
            fio=(fio --ioengine=io_uring --filename="$file")
            if [ "$way" = daemon ]; then
                "$programs/pstorage" volume attach /image --nbd /run/image.sock --daemon "$work/volumed" > /dev/null
                file=image fio=(fio --ioengine=nbd --uri='nbd+unix:///?socket=/run/image.sock' --filename=image)
            fi ;;
    esac
    fio+=(--output-format=json --direct=1 --fallocate=none --refill_buffers=0)
}

# row_options ROW [COUNT of requests]: sets $options for fio.
row_options() {
    fio_options "$1" "$stride"
    if [[ $1 =~ ^(snapshot|wide|skewed) ]]; then
        write_log "$1" "$file" "$stride" "${2:-}" > "$work/log"
        options+=(--rw=randwrite --read_iolog="$log")
    fi
}

# with_fio raw|ceph GROUP RESULT: a report for each row. The raw disk has no snapshots.
with_fio() {
    local row
    make_image "$1"
    fio_options "fill_$2" "$stride"
    "${fio[@]}" --name=fill "${options[@]}" > "$3-fill.json"
    for row in $(chosen "$2"); do
        [[ $row != first && $1-$row != raw-snapshot* ]] || continue
        row_options "$row"
        [[ $row != snapshot* ]] || in_ceph rbd snap create --no-progress image@before >&2
        "${fio[@]}" --name="$row" "${options[@]}" > "$3-$row.json"
    done
}

# cpu_us PID,...: their CPU time so far.
cpu_us() {
    local pid
    for pid in ${1//,/ }; do cat "/proc/$pid/stat"; done | awk '{ ticks += $14 + $15 } END { printf "%.0f\n", ticks * 1e4 }'
}

# count NUMBER_OF_A_SIDE GROUP: what the requests of each row cost, from a rest before them to one after them. fio sends them, since
# the runs of pcs-bench follow each other in one process, and perf can count only for a whole command.
count() {
    local row before sends processes
    choose "$1"
    make_image pstorage
    processes=$(tr , '\n' <<< "$pids" | cut -d = -f 2 | sort -u | paste -s -d ,)
    fio_options "fill_$2" "$stride"
    "${fio[@]}" --name=fill "${options[@]}" > /dev/null
    if [ "$variant" = full ]; then
        seconds=0 lead_in=0 row_options wide $((ageing_kib / 4))
        "${fio[@]}" --name=ageing "${options[@]}" > /dev/null
    fi
    for row in $rows; do
        lead_in=0 row_options "$row"
        await_rest "$rest"
        before="$(disk_writes) $(cpu_us "$processes")"
        perf stat -x , -o "$work/sends" -e sock:sock_send_length --filter 'protocol == 6' -p "$processes" -- \
            "${fio[@]}" --name="$row" "${options[@]}" > "$work/report"
        await_rest "$rest"
        sends=$(awk -F , '/sock_send_length/ { print $1 }' "$work/sends")
        # shellcheck disable=SC2016 # jq's variables
        sed -n '/^{/,$p' "$work/report" | record '
            .jobs[0] | if .error != 0 then error("fio has failed") else .read.total_ios + .write.total_ios end | . as $requests
            | def each($at): ($after[$at] - $before[$at]) / $requests;
              {$row, base: (if $row != $plain then $plain else null end), figures: {"KiB written": each(1), "disk writes": each(0), sends: ($sends / $requests), "CPU us of the cluster": each(2)}}' \
            --arg row "$(name_of "$variant" "$row")" --arg plain "$row" --argjson sends "$sends" \
            --argjson before "[${before// /,}]" --argjson after "[$(disk_writes | tr ' ' ,),$(cpu_us "$processes")]"
    done
}
