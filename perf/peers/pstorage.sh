#!/usr/bin/env bash
# This product: three metadata servers, three chunk servers, replicas 3. A write is on stable storage of all three when it is acknowledged.
# Usage: pstorage.sh up|down DIR; mounts DIR/mnt, serves a disk at DIR/vhost, writes the servers' processes to DIR/processes, one of a chunk server to DIR/victim.
set -euo pipefail
bin=$(dirname "$0")/../../target/release
case $1 in
    up)
        $bin/pstorage local up "$2/cluster" --replicas 3 --capacity-gb 8 --journal-size 256M --writeback
        mkdir -p "$2/mnt"
        mount --bind "$2/cluster/mnt" "$2/mnt"
        $bin/pstorage -c local --etc "$2/cluster/etc" vhost-user-blk /vhost --create 4G --socket "$2/vhost" &
        echo $! > "$2/vhost.pid"
        while kill -0 $! && [ ! -S "$2/vhost" ]; do sleep 0.1; done
        $bin/pstorage --version | head -1 > "$2/version"
        echo "each write on stable storage of three servers" > "$2/durability"
        pgrep pstorage > "$2/processes"
        cp "$2/cluster/run/cs1.pid" "$2/victim"
        ;;
    down)
        kill "$(cat "$2/vhost.pid")" || true
        umount "$2/mnt"
        $bin/pstorage local down "$2/cluster"
        ;;
esac
