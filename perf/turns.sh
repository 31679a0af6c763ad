# shellcheck shell=bash
# Sourced: several builds take turns, and their figures become tables.
# shellcheck disable=SC2154 # $work, $side and $round

# in_order ROUND ITEM...: every second round has the reverse order, so that a drift of the machine affects all alike.
in_order() {
    if (($1 % 2)); then printf '%s\n' "${@:2}"; else printf '%s\n' "${@:2}" | tac; fi
}

# record PROGRAM [OPTION...]: notes what this program of jq gives, for the build with the number $side in $round.
# That is {row, figures: {HEADING: NUMBER}}, with the `base` if the row is to be compared with another.
record() {
    jq -c "${@:2}" "$1 | .side = $side | .round = $round" >> "$work/results/records.json"
}

# print_medians all|ratios SIDE...: a table for each heading, with the median of the rounds, and that of their ratios to the first side.
# A row whose base was measured gets a further line for its ratio to that. `ratios` prints only those.
print_medians() {
    jq -rs --arg lines "$1" '
        def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
        def short: if . >= 100 then round elif . >= 10 then (. * 10 | round) / 10 elif . >= 1 then (. * 100 | round) / 100 else (. * 1000 | round) / 1000 end;
        def distinct: reduce .[] as $one ([]; if index([$one]) then . else . + [$one] end);
        def over($others): . as $one | $others[] | select(.round == $one.round and .value > 0) | $one.value / .value;
        def line: "| \(join(" | ")) |";
        $ARGS.positional as $sides
        | [.[] | . as $record | .figures | to_entries[] | $record + .] as $all
        | [$all[] | . as $one | over($all | map(select([.row, .side, .key] == [$one.base, $one.side, $one.key]))) as $ratio
           | .value = $ratio | .row += " / " + .base] as $ratios
        | if $lines == "all" then $all + $ratios else $ratios end
        | (map(.key) | distinct[]) as $heading | map(select(.key == $heading))
        | ([$heading] + $sides | line), "|---|" + "---|" * ($sides | length),
          ((map(.row) | distinct[]) as $row | map(select(.row == $row)) | map(select(.side == 0)) as $first
           | [$row, (range($sides | length) as $side | map(select(.side == $side)) | [.[] | over($first)] as $gains
              | if . == [] then "-" else "\(map(.value) | median | short)" + if $side > 0 and $gains != [] then ": x \($gains | median | short)" else "" end end)]
           | line), ""' "$work/results/records.json" --args "${@:2}"
}
