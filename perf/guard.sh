#!/usr/bin/env bash
# Did a change make it slower? Builds a commit and this tree, measures both in turns on new clusters, prints
# each ratio with its confidence interval, and fails if one is worse by more than 5 % with certainty. One figure in
# twenty is outside its interval by chance: if one is "a little worse", measure again with more rounds.
# Usage: perf/guard.sh [COMMIT, default: HEAD^] [DIR on a disk] [options of guard]; as root. BASE_PROGRAMS=DIR if built.
set -euo pipefail
cd "$(dirname "$0")/.."
commit=HEAD^
[[ ${1:--} == -* ]] || { commit=$1; shift; }
source perf/dir.sh
commit=$(git rev-parse --verify "$commit^{commit}")
programs="pstorage pstorage-mdsd pstorage-csd pstorage-mount pcs-bench"
base=${BASE_PROGRAMS:-$PWD/target/guard/$commit}

if [ ! -x "$base/pcs-bench" ]; then
    tree=$(mktemp -d)
    trap 'git worktree remove --force "$tree"' EXIT
    git worktree add -q --detach "$tree" "$commit"
    # Not in target/, where cargo would take these newer crates for those of this tree.
    (cd "$tree" && cargo build --release -q --target-dir "$OLDPWD/target/guard/build")
    mkdir -p "$base"
    for program in $programs; do cp "target/guard/build/release/$program" "$base/"; done
    git worktree remove --force "$tree"
    trap - EXIT
fi
source perf/build.sh
work=$(mktemp -d "$dir/guard.XXXXXX")
cleanup() {
    # Ctrl-C ends guard before it has stopped them.
    for side in base head; do target/release/pstorage local down "$work/$side" > /dev/null 2>&1 || true; done
    # Never remove files through a mount that is still there.
    ! grep -q " $work/" /proc/mounts && rm -rf "$work"
}
trap cleanup EXIT
echo "Kernel $(uname -r), $(nproc) cores, $(date +%F); base $(git rev-parse --short "$commit"), head $(git describe --always --dirty)"
echo
target/release/pcs-lab guard "$base" target/release --work "$work" "$@"
