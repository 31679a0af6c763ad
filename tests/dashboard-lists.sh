#!/usr/bin/env bash
# The dashboard's pages of volumes, drives, mirrors and targets in a real browser, with 2,000 volumes of which some have markup
# in their names. tests/browser/lists.mjs does the clicking.
#
#   tests/dashboard-lists.sh [DIR [PICTURE]]     DIR for the cluster (default below /var/tmp), PICTURE of the volumes (default in DIR)
#
# As root, with Node.js. Installs chromium with apt-get, and playwright-core with npm below target/. BIN is where the programs
# are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-lists.$$}
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
bin=${BIN:-$here/target/release}
port=${PORT:-19532}
export PSTORAGE_NAME=local PSTORAGE_ETC=$dir/etc NODE_PATH=$here/target/playwright/node_modules

finish() {
    local status=$?
    for process in $(jobs -pr); do kill "$process" || true; done
    "$bin/pstorage" local down "$dir" > /dev/null 2>&1 || true
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the cluster's files stay in $dir" >&2; fi
    exit "$status"
}

iscsi() {
    "$bin/pstorage-iscsi" -c local --socket "$dir/iscsi.sock" "$@" > /dev/null
}

command -v npm > /dev/null || skip "Node.js is not installed"
needs chromium fonts-dejavu-core
[ -d "$NODE_PATH/playwright-core" ] || npm install --silent --prefix "$here/target/playwright" playwright-core@1
[ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
mkdir -p "$dir"
trap finish EXIT
"$bin/pstorage" local up "$dir" --mds 1 --cs 2 --shards 1 --replicas 2:1 --capacity 2G > /dev/null

cat > "$dir/names" << 'END'
/vms/<img src=x onerror=alert(1)>
/vms/<script>alert(2)</script>
/vms/"><svg onload=alert(3)>
/vms/&amp; &lt;b&gt; ' + 100% #?&find=
/vms/${alert(4)} {{5}} 日本語
END
while read -r name; do "$bin/pstorage" volume create "$name" 20G --parents > /dev/null; done < "$dir/names"
"$bin/pstorage" volume create /vms/largest 1T > /dev/null
dd if=/dev/urandom of="$dir/mnt/vms/largest" bs=1M count=1 conv=fsync,notrunc status=none
"$bin/pstorage" volume create '/<b>mirrored/disk' 1G --parents > /dev/null
"$bin/pstorage" mirror run '/<b>mirrored' --to local --to-path '/<i>copy' --once > /dev/null
"$bin/pstorage-iscsid" -c local --socket "$dir/iscsi.sock" 2> "$dir/iscsid.log" &
echo $! > "$dir/run/iscsid.pid"
for _ in $(seq 100); do iscsi state 2> /dev/null && break; sleep 0.2; done
iscsi create -n web1 -s 1G -a "127.0.0.1:$((port + 1))"
iscsi start --open -t web1
"$bin/pstorage" volume create /vms/spare 10G > /dev/null
# With the ten above, 2,000.
for n in $(seq 10); do "$bin/pstorage" volume create "/vms/web1/disk$n.raw" 10G --parents > /dev/null; done
"$bin/pstorage" snapshot create /vms/web1 template > /dev/null
for n in $(seq 2 199); do "$bin/pstorage" clone /vms/web1@template "/vms/web$n" > /dev/null; done

"$bin/pstorage" dashboard --listen "127.0.0.1:$port" > "$dir/dashboard.log" &
for _ in $(seq 100); do [ -s "$dir/dashboard.log" ] || sleep 0.2; done
node "$here/tests/browser/lists.mjs" "http://127.0.0.1:$port/" "$(command -v chromium)" "$dir" "${2:-$dir/volumes.png}" ||
    fail "see above"
say "the lists show 2,000 volumes, the drives, the mirrors and the target, and every name as text"
