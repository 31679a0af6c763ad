#!/usr/bin/env bash
# Decision 001: the request path of a chunk server on our runtime and on glommio 0.9, and fio on the raw disk beside
# them, in turns.
# Usage: perf/decision-001.sh [DIR on a file system with O_DIRECT] [options of path-compare]
set -euo pipefail
cd "$(dirname "$0")/.."
source perf/dir.sh
# glommio registers 10 MiB of buffers. It works with a lower limit too, but the comparison must not depend on that.
ulimit -l unlimited 2>/dev/null || echo "memlock stays at $(ulimit -l) KiB: glommio works without registered buffers" >&2
cargo build --release -q -p pcs-lab --features glommio
work=$(mktemp -d "$dir/decision-001.XXXXXX")
trap 'rm -rf "$work"' EXIT
echo "Kernel $(uname -r), $(nproc) cores ($(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1)), $(df --output=fstype "$work" | tail -1), $(date +%F)"
echo
target/release/pcs-lab path-compare "$work" "$@"
