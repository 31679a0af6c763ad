#!/usr/bin/env bash
# The load from which pgo.sh takes its profile: a local cluster over TCP and over Unix sockets, through vhost-user-blk,
# the mount and the library. Usage: packaging/train.sh PROGRAMS; as root.
set -euo pipefail
programs=$(realpath "${1:?give the directory of the programs}")
if [ -z "${PSTORAGE_TRAIN_DIR:-}" ]; then
    dir=$(mktemp -d /var/tmp/pstorage-train.XXXXXX)
    trap 'rm -rf "$dir"' EXIT
    # In namespaces, so that an interrupted run leaves no process and no mount.
    PSTORAGE_TRAIN_DIR=$dir setpriv --pdeathsig KILL \
        unshare --net --mount --pid --fork --mount-proc --kill-child "$0" "$programs"
    exit
fi
ip link set lo up
dir=$PSTORAGE_TRAIN_DIR/cluster
export PATH=$programs:$PATH PSTORAGE_ETC=$dir/etc
for path in tcp tls local; do
    export PSTORAGE_LOCAL_SOCKETS=off
    options=(--capacity 2G --journal-size 256M)
    [ $path != tcp ] || options+=(--no-encrypt)
    [ $path != local ] || PSTORAGE_LOCAL_SOCKETS=on
    pstorage local up "$dir" "${options[@]}"
    # The server prints a line when it listens.
    exec 3< <(exec pstorage -c local vhost-user-blk /disk --create 256M --socket "$dir/disk.sock")
    server=$!
    read -r <&3
    pcs-bench cluster "vhost-user:$dir/disk.sock" "$dir/mnt" local --seconds 1
    mkdir "$dir/mnt/files"
    seq 2000 | split --lines 1 --suffix-length 3 - "$dir/mnt/files/"
    ls -l "$dir/mnt/files" >/dev/null
    cat "$dir"/mnt/files/* >/dev/null
    rm -r "$dir/mnt/files"
    # A program writes its counts only if it ends cleanly.
    kill "$server"
    wait "$server"
    pstorage local down "$dir"
    rm -r "$dir"
done
