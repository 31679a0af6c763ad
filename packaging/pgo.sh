#!/usr/bin/env bash
# Builds the programs with profile-guided optimisation, and prints their directory (docs/decisions/014-no-lto.md).
# Usage: packaging/pgo.sh; as root, for the training. Needs ip, and the llvm-profdata of rustc's LLVM version.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$PWD/target/pgo
host=$(rustc --print host-tuple)
built=$work/$host/release
# LTO compiles all libraries again for each program, so only those on the path of a virtual disk get it.
with_lto=(pstorage pstorage-csd pstorage-mount)
# Flags in the environment replace those of Cargo's configuration.
configured_flags=$(grep -v '^ *#' .cargo/config.toml | tr '"' '\n' | sed -n '/^-C/p' | xargs)

fail() {
    echo "pgo.sh: $1" >&2
    exit 1
}

# Cargo with these flags for rustc. With a target, build scripts don't get them.
cargo_with() {
    local -a flags
    read -ra flags <<<"${RUSTFLAGS-$configured_flags} -Cembed-bitcode=yes"
    flags+=("$1")
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") \
        cargo "$2" --locked --release --target "$host" --target-dir "$work" "${@:3}" >&2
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
cargo_with "-Cprofile-generate=$work/counts" build
rm -rf "$work/counts"
env -u LLVM_PROFILE_FILE packaging/train.sh "$built" >&2
# Each program has one file: pstorage, the two servers, the mount and pcs-bench.
counts=("$work"/counts/*.profraw)
[ ${#counts[@]} = 5 ] || fail "a program has left no counts in $work/counts"
# A sparse profile omits the functions that never ran. They are then optimised as usual, and not for size.
"$profdata" merge --sparse -o "$work/profile" "$work/counts"

cargo_with "-Cprofile-use=$work/profile" build
for program in "${with_lto[@]}"; do
    # LTO runs at the level of the root package, whose few lines then differ from their profile.
    cargo_with "-Cprofile-use=$work/profile" rustc --bin "$program" -- \
        -Clto=fat -Copt-level=2 -Cllvm-args=-no-pgo-warn-mismatch -Clink-arg=-Wl,-z,keep-text-section-prefix
done
find "$built" -maxdepth 1 -type f -executable -exec install -D -t "$work/bin" {} +
echo "$work/bin"
