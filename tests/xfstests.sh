#!/usr/bin/env bash
# fsstress and the generic tests of xfstests on mounts of local clusters of release builds.
#
#   tests/xfstests.sh [DIR [WHAT...]]     DIR for all that is made (default below /var/tmp; in memory, /dev/shm, it takes less long);
#                                         WHAT: stress, a group of xfstests (quick, auto, ...; auto takes many hours) or a test
#                                         (generic/001); default: stress quick
#
# As root. Prints a line for each test that does not pass, and ends with 1 if one failed that docs/testing.md does not
# list. Installs missing packages with apt-get. XFSTESTS (needed): the directory of an xfstests that is built already;
# LIMIT_S (300): time limit of a test; STRESS_S (600): time for fsstress; BIN: where the programs are (target/release,
# built first unless NO_BUILD is set).
#
# Everything runs in its own network and mount namespaces. It covers files of this machine with the users that the tests need and
# the helper of mount(8). Nothing is left behind. Each test also has its own process namespace, which ends with it.
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-xfstests.$$}
. "$here/tests/common.sh"
shift || true
what=("$@")
[ ${#what[@]} -gt 0 ] || what=(stress quick)
bin=${BIN:-$here/target/release}
limit=${LIMIT_S:-300}
tests=$dir/xfstests
[ -n "${XFSTESTS:-}" ] || skip "XFSTESTS is not set"
[ -x "$XFSTESTS/ltp/fsstress" ] || fail "XFSTESTS must be the directory of a built xfstests"
port=$((20000 + $$ % 2500 * 4))
servers=()
# xfstests knows the two mounts by the names of two clusters.
export PSTORAGE_ETC=$dir/etc TEST_DEV=pstorage://test SCRATCH_DEV=pstorage://scratch TEST_DIR=$dir/mnt/test SCRATCH_MNT=$dir/mnt/scratch
export FSTYP=fuse FUSE_SUBTYP=.pstorage HOST_OPTIONS=$dir/local.config RESULT_BASE=$dir/results MOUNT_OPTIONS=-odefaults TEST_FS_MOUNT_OPTS=-odefaults

finish() {
    status=$?
    umount -l "$TEST_DIR" "$SCRATCH_MNT" 2> /dev/null || true
    [ ${#servers[@]} = 0 ] || kill "${servers[@]}" 2> /dev/null || true
    [ ! -d "$dir/local" ] || "$bin/pstorage" local down "$dir/local" > /dev/null 2>&1 || true
    wait
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the files stay in $dir" >&2; fi
    exit "$status"
}

# Copies xfstests into DIR, as the tests write there.
copy_tests() {
    cp -a "$XFSTESTS" "$tests"
    # df must report our mounts as FSTYP.
    sed -i 's|fuse.ceph-fuse/ceph-fuse/|fuse.pstorage/fuse/|' "$tests/common/rc"
    # The probe for sparse files asks du at once, which counts a new chunk as full for up to a minute.
    sed -i '/^_require_sparse_files()/{n;s/$/ return/}' "$tests/common/rc"
}

# Covers files of this machine: users for the tests, the helper of mount(8), /var/log for the mounts' logs, and /tmp,
# where tests name files after their process.
cover() {
    mount --make-rprivate /
    mount -t tmpfs tmpfs /tmp
    mkdir -p "$dir/log"
    mount --bind "$dir/log" /var/log
    mkdir -p "$dir/cover/upper" "$dir/cover/work"
    for file in passwd shadow group; do cp -p "/etc/$file" "$dir/cover/$file"; done
    local id=9000
    for user in fsgqa 123456-fsgqa fsgqa2; do
        id=$((id + 1))
        echo "$user:x:$id:$id::/tmp:/bin/bash" >> "$dir/cover/passwd"
        echo "$user:*:20000::::::" >> "$dir/cover/shadow"
        echo "$user:x:$id:" >> "$dir/cover/group"
    done
    for file in passwd shadow group; do mount --bind "$dir/cover/$file" "/etc/$file"; done
    mount -t overlay overlay -o "lowerdir=/usr/sbin,upperdir=$dir/cover/upper,workdir=$dir/cover/work" /usr/sbin
    ln -sf "$bin/pstorage-mount" /usr/sbin/mount.fuse.pstorage
}

# Makes a cluster with this name, of one metadata server and one chunk server.
make_cluster() { # NAME PORT
    local of=$dir/clusters/$1
    mkdir -p "$of"
    "$bin/pstorage" -c "$1" make-mds -I -a "127.0.0.1:$2" -r "$of/mds" > /dev/null
    # The first start writes the whole journal.
    sed -i 's/"journal_bytes": [0-9]*/"journal_bytes": 67108864/' "$of/mds/control.json"
    "$bin/pstorage-mdsd" -r "$of/mds" > "$of/mds.out" 2>&1 &
    servers+=($!)
    "$bin/pstorage" -c "$1" make-cs -r "$of/cs" -a 127.0.0.1 --shards 1 --journal-size 64M --capacity 10G > /dev/null
    "$bin/pstorage-csd" -r "$of/cs" > "$of/cs.out" 2>&1 &
    servers+=($!)
}

# Runs fsstress on three replicas.
stress() {
    local at=$dir/local/mnt/work
    mkdir -p "$dir/local"
    # It writes until there is no room left, which must not be all memory.
    "$bin/pstorage" local up "$dir/local" --mds 3 --cs 3 --shards 1 --capacity 4G > /dev/null
    mkdir "$at"
    "$tests/ltp/fsstress" -d "$at" -p 8 --duration="${STRESS_S:-600}" -s 1 > "$dir/fsstress" 2>&1 || fail "fsstress: $(tail -n 5 "$dir/fsstress")"
    local names; names=$(find "$at" | wc -l)
    # Read only the beginning of each file: holes make some of them large.
    find "$at" -type f -exec head -qc 1M {} + > /dev/null || fail "fsstress left files that can't be read"
    "$bin/pstorage" -c local --etc "$dir/local/etc" check > "$dir/check" || fail "replicas differ: $(cat "$dir/check")"
    rm -rf "$at"
    "$bin/pstorage" local down "$dir/local" > /dev/null
    say "fsstress: ${STRESS_S:-600} s by 8 processes; $names names were left, read and removed; replicas are equal"
}

# Runs one test in its own namespaces. Prints its result unless it passed.
one() { # generic/NNN
    local out=$dir/out/${1/\//-} result
    # Unmount what a process of the last test's namespace has left.
    umount -l "$TEST_DIR" "$SCRATCH_MNT" 2> /dev/null || true
    {
        (cd "$tests" && timeout -k 5 "$limit" unshare --pid --fork --kill-child --mount-proc bash -c './check "$1"; umount "$TEST_DIR" "$SCRATCH_MNT"' - "$1") \
            < /dev/null > "$out" 2>&1 || true
    } 2> /dev/null # Bash reports there that it was killed.
    if grep -q '^Passed all 1 tests' "$out"; then
        result=pass
        grep -q "^Not run: $1" "$out" && result="not run: $(sed -n "s|^$1.*\[not run\] *||p" "$out")"
    elif grep -q "^Failures: $1" "$out"; then
        result="FAIL: $(sed -n "s|^$1 *||p" "$out" | head -n 1)"
    else
        result="FAIL: no end within $limit s, or none at all"
    fi
    echo "$1 $result" >> "$dir/list"
    [ "$result" = pass ] || echo "$1 $result"
}

generic() { # GROUP
    [ -s "$tests/tests/generic/group.list" ] || fail "xfstests has no list of groups"
    for number in $(awk -v group="$1" '/^[0-9]/ { for (i = 2; i <= NF; i++) if ($i == group) print $1 }' "$tests/tests/generic/group.list"); do
        one "generic/$number"
    done
}

known() { sed -n '/^## xfstests/,/^## [^x]/p' "$here/docs/testing.md" | grep -o 'generic/[0-9]*' | sort -u; }

if [ -z "${XFSTESTS_INSIDE:-}" ]; then
    needs acl attr bc gawk iproute2 perl psmisc quota uuid-runtime xfsprogs
    [ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build -q --release)
    XFSTESTS_INSIDE=1 exec unshare --mount --net "$0" "$dir" "${what[@]}"
fi
trap finish EXIT
trap 'exit 1' INT TERM
mkdir -p "$dir/out" "$TEST_DIR" "$SCRATCH_MNT" "$RESULT_BASE"
: > "$dir/list"
: > "$HOST_OPTIONS"
ip link set lo up
copy_tests
cover
for each in "${what[@]}"; do
    case $each in
        stress) stress ;;
        *)
            [ -d "$dir/clusters" ] || { make_cluster test "$port"; make_cluster scratch $((port + 2)); }
            if [[ $each == generic/* ]]; then one "$each"; else generic "$each"; fi
            ;;
    esac
done
failed=$(awk '$2 == "FAIL:" { print $1 }' "$dir/list" | sort -u)
say "$(grep -c ' pass$' "$dir/list" || true) passed, $(grep -c ' not run: ' "$dir/list" || true) not run, $(wc -w <<< "$failed") failed"
new=$(comm -23 <(echo "$failed") <(known) | grep . || true)
[ -z "$new" ] || fail "not listed in docs/testing.md: $(tr '\n' ' ' <<< "$new")"
