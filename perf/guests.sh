#!/usr/bin/env bash
# A cluster of real processes with 20,000 clones of a template, 3,000 of them attached by stand-ins. One of its three chunk servers is down,
# and `top`, the dashboard, a scraper and a paging panel are at work. Then each guest gets a schedule, while one verifies its writes.
# It fails after an election, an error of that guest, or a failed request of the dashboard, the scraper or the panel.
#
#   [GUESTS=20000] [ATTACHED=15 % of them] [SECONDS_EACH=60] [KEEP=DIR for the logs] perf/guests.sh [DIR on a disk]
#
# As root, with curl and jq; it runs in namespaces of its own. BIN has the programs and pcs-lab (target/release, built first unless NO_BUILD is set).
set -euo pipefail
cd "$(dirname "$0")/.."
bin=$(realpath -m "${BIN:-target/release}")
if [ -z "${work:-}" ]; then
    source perf/dir.sh
    source perf/build.sh
    work=$(realpath "$(mktemp -d "$dir/guests.XXXXXX")")
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child "$PWD/perf/guests.sh"
    exit
fi
source perf/testbed.sh
guests=${GUESTS:-20000}
attached=${ATTACHED:-$((guests * 15 / 100))}
cluster=$work/cluster
export PSTORAGE_NAME=local PSTORAGE_ETC=$cluster/etc
[ -z "${KEEP:-}" ] || trap 'mkdir -p "$KEEP" && find "$work" -name mnt -prune -o -name "*.log" -exec cp --backup=numbered {} "$KEEP" \;' EXIT

has_ended() { [ ! -e "/proc/$1/exe" ]; }

# with_metrics NUMBER: starts a metadata server again, since `local up` gives it no metrics.
with_metrics() {
    local pid
    pid=$(cat "$cluster/run/mds$1.pid")
    kill "$pid"
    await has_ended "$pid"
    start "mds$1" "$bin/pstorage-mdsd" -r "$cluster/mds$1" --no-mdns --log - --metrics "127.0.0.1:960$1"
    await curl -sf "http://127.0.0.1:960$1/healthz"
}

# get URL [OPTION...]
get() { curl -sSf --max-time 60 --get "${@:2}" "http://127.0.0.1:$1" 2>> "$work/failed.log"; }

scrape() { for number in 1 2 3; do get "960$number/metrics" | grep -E '^pstorage_(longest_turn_seconds|mds_raft_term)'; done; }

term() { scrape | awk '/raft_term/ && $NF > most { most = $NF } END { print most + 0 }'; }

browse() { for list in status servers volumes; do get "9530/api/$list" > /dev/null; done; }

page_through() {
    local after=()
    local next
    while next=$(get '9531/api/v1/volumes?limit=100' -H "Authorization: Bearer $token" "${after[@]}" | jq -er .next); do
        after=(--data-urlencode "after=$next")
    done
}

repeat() { while sleep 1; do "$@" || true; done; }

ip link set lo up
"$bin/pstorage" local up "$cluster" --no-encrypt --shards 1 --capacity 4G >&2
for number in 1 2 3; do with_metrics "$number"; done
token=$("$bin/pstorage" make-token --api --role client --expires 1d)
coproc lab { "$bin/pcs-lab" guests --etc "$cluster/etc" --guests "$guests" --attached "$attached" --seconds "${SECONDS_EACH:-60}"; }
lab_pid=$!
exec {from_lab}<&"${lab[0]}"
read -r _ <&"$from_lab"
echo "$SECONDS s: the guests are there" >&2

start dashboard "$bin/pstorage" dashboard
start api "$bin/pstorage" api
await curl -sf http://127.0.0.1:9530/
await curl -sf http://127.0.0.1:9531/api/v1/openapi.json
first_term=$(term)
first_lines=$(for number in 1 2 3; do wc -l < "$work/mds$number.log"; done)
kill -KILL "$(cat "$cluster/run/cs3.pid")"
sleep infinity | TERM=xterm script -qec "stty rows 50 cols 160; '$bin/pstorage' top" /dev/null > /dev/null &
top_pid=$!
for watcher in scrape browse page_through; do start "$watcher" repeat "$watcher"; done

echo "| $guests guests, $attached attached, a server down | |"
echo "|---|---|"
echo >&"${lab[1]}"
cat <&"$from_lab"
status=0
wait "$lab_pid" || status=1
! has_ended "$top_pid" || echo "top has ended" >> "$work/failed.log"
elections=$(($(term) - first_term))
scrape >> "$work/scrape.log"
number=0
for lines in $first_lines; do tail -n "+$((lines + 1))" "$work/mds$((++number)).log"; done > "$work/measured.log"
echo "| elections | $elections |"
echo "| failed requests of the dashboard, the scraper and the panel | $(wc -l < "$work/failed.log") |"
awk '/longest_turn/ && $NF > most { most = $NF } END { printf "| the longest turn of a metadata server | %.0f ms |\n", most * 1000 }' "$work/scrape.log"
echo "| their long turns | $(grep -c long_turn "$work/measured.log") |"
sed -nE '/long_turn/ s/.*cpu_ms[=": ]+([0-9]+).*doing[=": ]+([^"]*).*/\1 \2/p' "$work/measured.log" | sort -rn |
    sed -nE '1,3 s/([0-9]+) (.*)/| CPU time of a long turn: \2 | \1 ms |/p'
sort "$work/failed.log" | uniq -c >&2
[[ $status = 0 && $elections = 0 && ! -s $work/failed.log ]]
