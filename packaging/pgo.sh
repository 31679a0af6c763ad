#!/usr/bin/env bash
# Builds the programs with profile-guided optimisation, and prints their directory (docs/decisions/014-release-build.md).
# Usage: packaging/pgo.sh; as root, for the training. Needs ip, and the llvm-profdata of rustc's LLVM version.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$PWD/target/pgo
host=$(rustc --print host-tuple)
built=$work/$host/release

fail() {
    echo "pgo.sh: $1" >&2
    exit 1
}

# The release build with these further flags for rustc. With a target, build scripts don't get them.
build_with() {
    local -a flags
    read -ra flags <<<"${RUSTFLAGS:-}"
    flags+=("$@")
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") \
        cargo build --locked --release --target "$host" --target-dir "$work" >&2
}

[ $# = 0 ] || fail "there are no options"
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=
for candidate in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata; do
    [[ $("$candidate" --version 2>&1) != *"LLVM version $llvm."* ]] || profdata=$candidate
done
[ -n "$profdata" ] || fail "llvm-profdata $llvm is missing: run 'rustup component add llvm-tools', or install llvm-$llvm"
unshare --net --pid --fork --mount-proc ip link set lo up || fail "the training needs root and iproute2"
[ -c /dev/fuse ] || fail "the training needs /dev/fuse"

rm -rf "${work:?}/bin"
build_with "-Cprofile-generate=$work/counts"
rm -rf "$work/counts"
env -u LLVM_PROFILE_FILE packaging/train.sh "$built" >&2
# Each program has one file: pstorage, the two servers, the mount and pcs-bench.
counts=("$work"/counts/*.profraw)
[ ${#counts[@]} = 5 ] || fail "a program has left no counts in $work/counts"
# A sparse profile omits the functions that never ran. They are then optimised as usual, and not for size.
"$profdata" merge --sparse -o "$work/profile" "$work/counts"

# The linker keeps the hot functions together.
build_with "-Cprofile-use=$work/profile" -Clink-arg=-Wl,-z,keep-text-section-prefix
find "$built" -maxdepth 1 -type f -executable -exec install -D -t "$work/bin" {} +
echo "$work/bin"
