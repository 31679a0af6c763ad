#!/usr/bin/env bash
# A cluster of three hosts is watched by the real Prometheus, with the guide's configuration and the packaged rules, and by the
# dashboard in Chromium. tests/browser/monitoring.mjs asks both. It runs the queries of Grafana's dashboards, but not Grafana.
#
#   tests/monitoring.sh [DIR [PICTURES]]     DIR for the cluster (default below /var/tmp), PICTURES for screenshots (default DIR)
#
# As root, with Node.js; it makes a network namespace. Installs chromium with apt-get, and unpacks Debian's prometheus and
# playwright-core below target/. BIN is where the programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-monitoring.$$}
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
pictures=$(realpath -m "${2:-$dir}")
bin=${BIN:-$here/target/release}
prometheus=$here/target/prometheus
export PATH=$bin:$prometheus/usr/bin:$PATH PSTORAGE_NAME=pcs1 NODE_PATH=$here/target/playwright/node_modules

if [ -z "${MONITORING_IS_INSIDE:-}" ]; then
    command -v npm > /dev/null || skip "Node.js is not installed"
    needs chromium fonts-dejavu-core iproute2 qemu-utils
    [ -d "$NODE_PATH/playwright-core" ] || npm install --silent --prefix "$here/target/playwright" playwright-core@1
    # Installing the package would start its service.
    [ -x "$prometheus/usr/bin/prometheus" ] ||
        (mkdir -p "$prometheus" && cd "$prometheus" && apt-get -qq download prometheus && dpkg -x ./*.deb . && rm ./*.deb)
    [ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
    # All processes and mounts end with these namespaces.
    MONITORING_IS_INSIDE=1 timeout -s KILL 900 unshare --net --uts --pid --mount-proc --kill-child "$0" "$dir" "$pictures" ||
        fail "the logs are in $dir"
    rm -rf "$dir"
    exit
fi

on() { # HOST COMMAND...
    # shellcheck disable=SC2016 # The inner shell expands them.
    PSTORAGE_ETC=$dir/etc$1 unshare --uts sh -c 'hostname "$0" && exec "$@"' "host$1" "${@:2}"
}
start() { # NAME HOST COMMAND...
    on "${@:2}" &> "$dir/$1.log" &
}
await() {
    local until=$((SECONDS + 120))
    until "$@" &> "$dir/await.log"; do
        [ $SECONDS -lt $until ] || fail "waiting for $*: $(cat "$dir/await.log")"
        sleep 0.5
    done
}

mkdir -p "$dir/mnt" "$pictures"
hostname host1
export PSTORAGE_ETC=$dir/etc1
ip link set lo up
(umask 077; echo 'open sesame' > "$dir/password")
for n in 1 2 3; do
    ip=10.30.100.10$n
    ip address add "$ip/32" dev lo
    mkdir -p "$dir/etc$n/clusters/pcs1"
    echo 10.30.100.101 > "$dir/etc$n/clusters/pcs1/bs.list"
    if [ $n = 1 ]; then
        on $n pstorage make-mds -I -a "$ip" -r "$dir/mds$n" --password-file "$dir/password"
    else
        await on $n pstorage auth-node --password-file "$dir/password"
        on $n pstorage add-mds -a "$ip" -r "$dir/mds$n"
    fi
    start mds$n $n pstorage-mdsd -r "$dir/mds$n" --no-mdns --log -
    await pstorage stat
    on $n pstorage make-cs -r "$dir/cs$n" -a "$ip" --shards 1 --capacity 4G --journal-size 16M
    start cs$n $n pstorage-csd -r "$dir/cs$n" --log -
done &> "$dir/setup.log"
pstorage set-attr / replicas=3:2 > /dev/null
start mount 1 pstorage-mount -c pcs1 -f "$dir/mnt"
start volumed 1 pstorage-volumed -r "$dir/volumed"
await test -e "$dir/mnt/.pstorage.info/pid"
on_mount="/vms/bob's \"disk\" (1).raw"
{
    pstorage volume create /vms/web1/disk.raw 1G --parents
    pstorage snapshot create /vms/web1/disk.raw installed
    pstorage snapshot create /vms/web1 nightly
    pstorage backup create /vms/web1 --to "$dir/repository" --key-file "$dir/password"
    pstorage set-attr /vms/web1/disk.raw iops-limit=500
    pstorage volume create /vms/old.raw 1G
    pstorage volume delete /vms/old.raw
    pstorage volume attach /vms/web1/disk.raw --nbd "$dir/disk.sock" --daemon "$dir/volumed"
    pstorage volume create "$on_mount" 1G
} &>> "$dir/setup.log"

guest() { # QEMU-IO-OPTIONS...: a few requests a second, for ever
    while sleep 0.3; do echo 'write 0 64k'; echo 'read 1M 4k'; done | qemu-io -f raw -t none "$@" &> /dev/null &
}
guest "nbd+unix:///?socket=$dir/disk.sock"
guest "$dir/mnt$on_mount"

pstorage set-config net.metrics.port=9600 > /dev/null
# shellcheck disable=SC2016 # The backquotes are those of Markdown.
sed -n '/^```yaml/,/^```$/{/```/d; s/15s/2s/; p}' "$here/docs/admin-guide/metrics.md" |
    sed "s|/usr/share/doc/pstorage|$here/packaging|" > "$dir/prometheus.yml"
start prometheus 1 prometheus --config.file "$dir/prometheus.yml" --storage.tsdb.path "$dir/tsdb" --web.listen-address 127.0.0.1:9090
start dashboard 1 pstorage dashboard --backups "$dir/repository" --backup-key-file "$dir/password"
await test -s "$dir/dashboard.log"
node "$here/tests/browser/monitoring.mjs" "$(command -v chromium)" "$here/packaging/grafana" "$pictures"
say "Prometheus finds all eight programs and answers Grafana's queries; the dashboard is green, also on a phone"
