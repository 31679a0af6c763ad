#!/usr/bin/env bash
# Runs pjdfstest (its C version), which tests POSIX rules for files, on the mount of a local cluster of release builds.
#
#   tests/pjdfstest.sh [DIR [SUITE]]     DIR for all that is made (default below /var/tmp); SUITE: the directory of a built
#                                        pjdfstest (default: $PJDFSTEST)
#
# As root. Prints the tests that fail, and ends with 1 if there is one. Installs missing packages with
# apt-get. BIN is where the programs of pstorage are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-pjdfstest.$$}
. "$here/tests/common.sh"
suite=${2:-${PJDFSTEST:-}}
[ -n "$suite" ] || skip "PJDFSTEST is not set"
suite=$(cd "$suite" && pwd)
bin=${BIN:-$here/target/release}

finish() {
    status=$?
    "$bin/pstorage" local down "$dir/cluster" > /dev/null 2>&1 || true
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the files stay in $dir" >&2; fi
    exit "$status"
}

[ -x "$suite/pjdfstest" ] || fail "there is no built pjdfstest in $suite"
needs openssl perl
[ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build -q --release)
trap finish EXIT
trap 'exit 1' INT TERM
mkdir -p "$dir"
"$bin/pstorage" local up "$dir/cluster" --mds 3 --cs 3 --shards 1 > /dev/null
mkdir "$dir/cluster/mnt/work"
(cd "$dir/cluster/mnt/work" && prove -r "$suite/tests") > "$dir/prove" 2>&1 || true
grep -q '^Files=[1-9]' "$dir/prove" || fail "prove: $(tail -n 5 "$dir/prove")"
# The summary also names files in which tests passed that were expected to fail.
failed=$(awk '/\(Wstat:/ { file = $1 } /^  (Failed|Parse|Non-zero)/ { print file }' "$dir/prove" | sed 's|.*/tests/||; s|\.t$||' | sort -u)
say "$(sed -n 's/^Files=\([0-9]*\), Tests=\([0-9]*\),.*/\1 files with \2 tests/p' "$dir/prove"), $(wc -w <<< "$failed") failed: ${failed//$'\n'/ }"
[ -z "$failed" ] || fail "see $dir/prove"
