# Sourced by the scripts that measure clusters of their own, with $program, a subcommand of pcs-lab, and without arguments, so that it can
# take DIR from theirs. Builds what they need (unless NO_BUILD is set); makes $work, a temporary directory in DIR; at the end
# stops every cluster in it and removes it.
source perf/dir.sh
source perf/build.sh
bin=${BIN:-target/release}
work=$(mktemp -d "$dir/$program.XXXXXX")
cleanup() {
    for etc in "$work"/*/etc; do
        [ -d "$etc" ] || continue
        $bin/pstorage local down "${etc%/etc}" >/dev/null || true
        # Never remove files through a mount that is still there.
        ! mountpoint -q "${etc%/etc}/mnt" || return
    done
    rm -rf "$work"
}
trap cleanup EXIT

# The machine, for the head of a table.
machine() {
    echo "Kernel $(uname -r), $(nproc) cores ($(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1)), $(df --output=fstype "$work" | tail -1), $(date +%F), commit $(git rev-parse --short HEAD)"
    echo
}
