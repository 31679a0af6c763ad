# shellcheck shell=bash
# Sourced by hosting.sh: the loads of "Many guests", on one build or on several in turns.
# shellcheck disable=SC2154,SC2034 # It shares its variables with hosting.sh.

loads="first_depths first_noisy first_snapshots steady_depths steady_noisy steady_snapshots"

# many_guests daemon|NUMBER_OF_A_SIDE LOAD: the report of a new cluster.
many_guests() {
    local load before=(--mix read --seconds 0.01) time=$seconds
    choose "$1"
    if [[ $2 == steady* ]]; then
        before=(--aged --mix write --depths 8 --seconds "$lead_in" --at-least $(($(journal_bytes "${cs_options[*]}") * 2 / 16)))
        time=${STEADY_SECONDS:-30}
    fi
    case ${2#*_} in
        depths) load="--depths 1,8" ;;
        noisy) load="--rate 100 --noisy" ;;
        snapshots) load="--rate 100 --snapshots 2" ;;
    esac
    options=(--guests 16 --size $((pieces * 2))M --data $((pieces * 64))K --used $((pieces * 64 / 50 / 64 * 64))K)
    on_pstorage "${options[@]}" --title warm-up "${before[@]}" --no-pause --then "$load --seconds $time"
    stop_all
}

# print_fleet first|steady HEADING
print_fleet() {
    local load reports=()
    for load in $wanted; do
        [[ $load == "$1"* ]] || continue
        reports+=("$work/results/$load.json")
        many_guests daemon "$load" > "${reports[-1]}"
    done
    [ ${#reports[@]} != 0 ] || return 0
    printf '%b\n' "$2"
    "$bin/pcs-lab" hosting fleet "${reports[@]}"
}

compare_fleets() {
    local round load side
    for round in $(seq "$rounds"); do
        for load in $wanted; do
            for side in $(in_order "$round" "${!sides[@]}"); do
                echo "$SECONDS s: round $round, $load, $side" >&2
                many_guests "$side" "$load" > "$work/results/$load-$side-$round.json"
                # shellcheck disable=SC2016 # jq's variables
                record '
                    .fleet[] | select(.title | startswith("first writes") or . == "warm-up" | not)
                    | ([.guests[] | select(.is_noisy | not) | .latency_us.p99] | sort | .[length / 2 | floor]) as $p99
                    | {row: ($load + (.title | sub("^[^;]*"; ""))), figures: {"per second": .ops_per_s, "p99, us": $p99, "CPU us": .cpu_us_per_op.host}}' \
                    --arg load "$load" < "$work/results/$load-$side-$round.json"
            done
        done
    done
}
