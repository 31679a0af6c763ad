#!/usr/bin/env bash
# What a Debian disk with seven nightly snapshots takes over 30 short days, replicated, coded and compressed (perf/space.py),
# and the rates of small requests to a coded disk.
#
#   perf/space.sh [DIR] [OPTION...]
#
# As root, with fio; it takes 5 GB in DIR, and leaves nothing there. The clusters run in a network namespace of their own.
# IMAGE is a raw disk image. Without it, mmdebstrap makes a minimal Debian 12 on ext4. --help lists the options.
# BIN is where the programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail
cd "$(dirname "$0")/.."
source perf/dir.sh
source perf/build.sh
work=$(mktemp -d "$dir/space.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

image=${IMAGE:-$work/debian.raw}
if [ -z "${IMAGE:-}" ]; then
    mmdebstrap --quiet --variant=minbase bookworm "$work/debian" >&2
    mkfs.ext4 -q -d "$work/debian" "$image" 1G >&2
fi
unshare --net --mount sh -c 'ip link set lo up && exec "$@"' sh \
    python3 -B perf/space.py "${BIN:-target/release}" "$image" "$work" "$@"
