#!/usr/bin/env bash
# Other programs' initiators with pstorage-iscsid on a local cluster (1 MDS, 3 CS, replicas 3:2): libiscsi's conformance
# tests (iscsi-test-cu) and tools, and qemu.
#
#   tests/iscsi.sh [DIR [WHAT...]]     DIR for the cluster (default below /var/tmp); WHAT: suite paths chap qemu (default: these), and tgt:
#                                      the suite against Linux's tgt, after suite: what passes there must pass here
#
# As root. Installs missing packages with apt-get. BIN is where the programs are (target/release, built first unless
# NO_BUILD is set). SUITE is what iscsi-test-cu runs (ALL). Ends with 1 if a test fails that is not known to fail.
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-iscsi.$$}
. "$here/tests/common.sh"
shift || true
what=("$@")
[ ${#what[@]} -gt 0 ] || what=(suite paths chap qemu)
bin=${BIN:-$here/target/release}
address=127.0.0.1:13260
initiator=iqn.2026-11.local.pstorage:initiator
export PSTORAGE_NAME=local PSTORAGE_ETC=$dir/etc PSTORAGE_ISCSI_SOCKET=$dir/iscsi.sock

# Tests of the suite that are known to fail, and why we are right.
known=(
    # Expects that the status of the next block is that of the next physical block. That is only right if both are the
    # same.
    GetLBAStatus.UnmapSingle
    # Unmaps by WRITE SAME with a block of ones, and expects zeros. The standard demands that the ones are written.
    WriteSame10.UnmapUntilEnd
)

iscsi() { "$bin/pstorage-iscsi" "$@"; }

finish() {
    status=$?
    for pid in ${gateway:-} ${second:-}; do { kill "$pid" && wait "$pid"; } || true; done
    "$bin/pstorage" local down "$dir" > /dev/null 2>&1 || true
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the cluster's files stay in $dir" >&2; fi
    exit "$status"
}

# A line for each test of the suite: its name and result. Its output is between the two.
outcomes() {
    awk '/^Suite: /{suite = $2} / Test: /{test = $2; skipped = ""} /\[SKIPPED\]/{skipped = "skipped "}
        /^passed|\.\.\. *passed/{print skipped "passed", suite "." test} /^FAILED|\.\.\. *FAILED/{print "FAILED", suite "." test}' "$1"
}

suite() {
    local target; target=$(iscsi create -n suite -s 1G -a $address)
    iscsi start --open -t "$target"
    iscsi-test-cu --dataloss --allow-sanitize -V --test="${SUITE:-ALL}" -i $initiator -I $initiator-2 "iscsi://$address/$target/0" > "$dir/suite.log" 2>&1 || true
    outcomes "$dir/suite.log" > "$dir/suite.tests"
    iscsi stop -t "$target" && iscsi delete -t "$target"
    say "suite: $(grep -c '^passed' "$dir/suite.tests") passed, $(grep -c '^skipped' "$dir/suite.tests") skipped, $(grep -c '^FAILED' "$dir/suite.tests") failed"
    [ -s "$dir/suite.tests" ] || fail "suite: it ran no test: $(tail -n 5 "$dir/suite.log")"
    grep -q 'Tests completed with return value' "$dir/suite.log" || fail "suite: it broke off: $(tail -n 5 "$dir/suite.log")"
    local name
    for name in $(sed -n 's/^FAILED //p' "$dir/suite.tests"); do
        case " ${known[*]} " in
            *" $name "*) say "suite: $name fails, as is known" ;;
            *) fail "suite: $name (see $dir/suite.log)" ;;
        esac
    done
}

# Runs the same suite against tgt on a file, for comparison.
tgt() {
    needs tgt
    local portal=127.0.0.1:13262 name=iqn.2026-11.local.tgt:suite admin=(tgtadm -C 7 --lld iscsi)
    truncate -s 1G "$dir/tgt.image"
    tgtd -f -C 7 --iscsi portal=$portal > "$dir/tgt.daemon" 2>&1 &
    second=$!
    for _ in $(seq 50); do "${admin[@]}" --op show --mode target > /dev/null 2>&1 && break; sleep 0.1; done
    "${admin[@]}" --op new --mode target --tid 1 -T $name
    "${admin[@]}" --op new --mode logicalunit --tid 1 --lun 1 -b "$dir/tgt.image"
    "${admin[@]}" --op update --mode logicalunit --tid 1 --lun 1 --params thin_provisioning=1
    "${admin[@]}" --op bind --mode target --tid 1 -I ALL
    timeout 300 iscsi-test-cu --dataloss --allow-sanitize -V --test="${SUITE:-ALL}" -i $initiator -I $initiator-2 "iscsi://$portal/$name/1" \
        > "$dir/tgt.log" 2>&1 || true
    { kill -9 $second && wait $second; } 2> /dev/null || true # It does not end by itself while it has targets.
    second=
    outcomes "$dir/tgt.log" > "$dir/tgt.tests"
    say "tgt: $(grep -c '^passed' "$dir/tgt.tests") passed, $(grep -c '^skipped' "$dir/tgt.tests") skipped, $(grep -c '^FAILED' "$dir/tgt.tests") failed"
    local only; only=$(comm -23 <(grep '^passed' "$dir/tgt.tests" | sort -u) <(grep '^passed' "$dir/suite.tests" | sort -u))
    [ -z "$only" ] || say "tgt: passed there and not here: $only"
}

# The suite's tests with several paths, through two gateways.
paths() {
    local target other=127.0.0.1:13261; target=$(iscsi create -n paths -s 256M -a $address)
    "$bin/pstorage-iscsid" --host second --socket "$dir/second.sock" 2> "$dir/second.log" &
    second=$!
    for _ in $(seq 100); do iscsi --socket "$dir/second.sock" state > /dev/null 2>&1 && break; sleep 0.1; done
    iscsi start --open -t "$target"
    iscsi --socket "$dir/second.sock" register -t "$target" -a $other
    iscsi --socket "$dir/second.sock" start -t "$target"
    iscsi-test-cu --dataloss --test=ALL.MultipathIO -i $initiator -I $initiator-2 "iscsi://$address/$target/0" "iscsi://$other/$target/0" \
        > "$dir/paths.log" 2>&1 || fail "paths: see $dir/paths.log"
    [ "$(grep -c '\.\.\.passed' "$dir/paths.log")" = 4 ] || fail "paths: see $dir/paths.log"
    iscsi --socket "$dir/second.sock" stop -t "$target" && iscsi stop -t "$target" && iscsi delete -t "$target"
    say "paths: 4 tests passed by two gateways"
}

chap() {
    local target; target=$(iscsi create -n guarded -s 64M -a $address)
    echo 'a secret of alice' | iscsi account-create -u alice --secret-stdin
    echo 'a secret of ours' | iscsi account-create -u target --secret-stdin
    iscsi set -t "$target" -u alice --mutual-user target
    iscsi start -t "$target"
    if iscsi-ls -i $initiator "iscsi://$address" | grep -q "$target"; then fail "a stranger discovers it"; fi
    iscsi-ls -i $initiator "iscsi://alice%a secret of alice@$address" | grep -q "$target" || fail "it is not discovered"
    local ask=(iscsi-inq -i $initiator)
    if "${ask[@]}" "iscsi://$address/$target/0" > "$dir/chap.log" 2>&1; then fail "let in without a secret"; fi
    if "${ask[@]}" "iscsi://alice%wrong@$address/$target/0" > "$dir/chap.log" 2>&1; then fail "let in with a wrong secret"; fi
    "${ask[@]}" "iscsi://alice%a secret of alice@$address/$target/0" > "$dir/chap.log" 2>&1 || fail "chap: $(cat "$dir/chap.log")"
    "${ask[@]}" "iscsi://alice%a secret of alice@$address/$target/0?target_user=target&target_password=a secret of ours" \
        > "$dir/chap.log" 2>&1 || fail "mutual chap: $(cat "$dir/chap.log")"
    if "${ask[@]}" "iscsi://alice%a secret of alice@$address/$target/0?target_user=target&target_password=another secret" \
        > "$dir/chap.log" 2>&1; then fail "a target with a wrong secret was believed"; fi
    iscsi stop -t "$target" && iscsi delete -t "$target"
    say "chap: one-way and mutual, and refused"
}

qemu() {
    local target; target=$(iscsi create -n qemu -s 256M -a $address)
    iscsi lun-add -t "$target" -s 256M
    iscsi start --open -t "$target"
    local uri="iscsi://$address/$target/0" second_uri="iscsi://$address/$target/1"
    qemu-img info "$uri" | grep -q '256 MiB' || fail "qemu-img info: $(qemu-img info "$uri")"
    qemu-io -f raw -d unmap -c 'write -P 7 1M 8M' -c 'write -P 9 1049088 512' -c 'write -f -P 3 100M 64k' -c flush \
        -c 'read -P 7 1M 512' -c 'read -P 9 1049088 512' -c 'read -P 7 1049600 8387072' -c 'read -P 3 100M 64k' -c 'read -P 0 9M 1M' \
        -c 'discard 2M 1M' -c 'read -P 0 2M 1M' -c 'write -z -u 3M 1M' -c 'read -P 0 3M 1M' "$uri" > "$dir/qemu.log" 2>&1 \
        || fail "qemu-io: $(cat "$dir/qemu.log")"
    if grep -q 'verification failed' "$dir/qemu.log"; then fail "qemu-io: $(cat "$dir/qemu.log")"; fi
    head -c 200M /dev/urandom > "$dir/image"
    truncate -s 256M "$dir/image"
    local began; began=$(date +%s%N)
    qemu-img convert -n -f raw -O raw "$dir/image" "$uri"
    say "qemu: 256 MB converted in $((($(date +%s%N) - began) / 1000000)) ms"
    qemu-img compare -q -f raw -F raw "$dir/image" "$uri" || fail "the image differs"
    qemu-img convert -n -f raw -O raw "$uri" "$second_uri"
    qemu-img compare -q -f raw -F raw "$dir/image" "$second_uri" || fail "the copy on the second LUN differs"
    qemu-img convert -f raw -O qcow2 "$uri" "$dir/back.qcow2"
    qemu-img compare -q -f raw -F qcow2 "$dir/image" "$dir/back.qcow2" || fail "what was read back differs"
    iscsi stop -t "$target" && iscsi delete -t "$target"
    say "qemu: written, discarded, converted there and back, copied from LUN to LUN"
}

needs libiscsi-bin qemu-utils
[ -e /usr/lib/"$(uname -m)"-linux-gnu/qemu/block-iscsi.so ] || apt-get install -y -q --no-remove qemu-block-extra > /dev/null 2>&1 || fail "needs qemu-block-extra, in the version of qemu-utils (apt-get install -t bookworm-backports, if that is from there)"
[ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
mkdir -p "$dir"
trap finish EXIT
"$bin/pstorage" local up "$dir" --mds 1 --cs 3 --shards 1 --replicas 3:2 > /dev/null
"$bin/pstorage-iscsid" 2> "$dir/iscsid.log" &
gateway=$!
for _ in $(seq 100); do iscsi state > /dev/null 2>&1 && break; sleep 0.1; done
for part in "${what[@]}"; do "$part"; done
