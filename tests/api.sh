#!/usr/bin/env bash
# Runs schemathesis against the HTTP API of a local cluster on loopback: with an administrator's token, and with a tenant's,
# after which everything outside the tenant's directory must be as it was.
#
#   tests/api.sh [DIR]     DIR for the cluster (default below /var/tmp)
#
# As root. Installs schemathesis from PyPI below target/. BIN is where the programs are (target/release, built first unless
# NO_BUILD is set), EXAMPLES how many requests it makes up for each operation (100), SEED their seed (random).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-api.$$}
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
bin=${BIN:-$here/target/release}
venv=$here/target/schemathesis
url=http://127.0.0.1:${PORT:-19531}/api/v1
export PSTORAGE_NAME=local PSTORAGE_ETC=$dir/etc

finish() {
    local status=$?
    [ -z "${api:-}" ] || kill "$api" || true
    "$bin/pstorage" local down "$dir" > /dev/null 2>&1 || true
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the cluster's files stay in $dir" >&2; fi
    exit "$status"
}

outside() {
    "$bin/pstorage" --json get-attr /other
    "$bin/pstorage" --json snapshot list /other/disk --no-space
    find "$dir/mnt" -path "$dir/mnt/tenant" -prune -o -printf '%p %s %C@\n' | sort
}

check() { # OPTIONS OF MAKE-TOKEN...
    local token
    token=$("$bin/pstorage" make-token --api "$@")
    (cd "$dir" && NO_PROXY=127.0.0.1 "$venv/bin/schemathesis" --config-file "$here/tests/schemathesis.toml" run "$url/openapi.json" \
        --url "$url" --header "Authorization: Bearer $token" --max-examples "${EXAMPLES:-100}" ${SEED:+--seed "$SEED"}) ||
        fail "schemathesis has found the above with a token of $*"
}

[ -x "$venv/bin/schemathesis" ] || { python3 -m venv "$venv" && "$venv/bin/pip" install --quiet 'schemathesis>=4,<5'; }
[ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
mkdir -p "$dir"
trap finish EXIT
"$bin/pstorage" local up "$dir" --mds 1 --cs 1 --shards 1 --capacity 1G > /dev/null
# The examples of the document name these.
for root in '' /tenant; do
    "$bin/pstorage" volume create "$root/vms/web1.raw" 1G --parents > /dev/null
    "$bin/pstorage" snapshot create "$root/vms/web1.raw" nightly > /dev/null
done
"$bin/pstorage" volume create /other/disk 1G --parents > /dev/null
"$bin/pstorage" api --listen "127.0.0.1:${PORT:-19531}" > "$dir/api.out" 2> "$dir/api.log" &
api=$!
until [ -s "$dir/api.out" ]; do
    kill -0 "$api" || fail "the API does not start: $(cat "$dir/api.log")"
    sleep 0.1
done

# The mount shows the attributes of its root from a cache for a moment.
sleep 3
before=$(outside)
check --role client --path /tenant
diff <(echo "$before") <(outside) || fail "a tenant's token has changed something outside its directory"
check --role admin
! grep panicked "$dir/api.log" || fail "the server has panicked"
say "schemathesis has found nothing, and $(grep -c ': 20[01] ' "$dir/api.log") of its changes were carried out"
