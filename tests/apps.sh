#!/usr/bin/env bash
# Applications on the mount of a local cluster of release builds (3 MDS, 3 CS, replicas 3:2): a tree of files, git,
# SQLite, PostgreSQL, VM images, fio, fsx. Some of them are killed with -9, and so is a chunk server: committed data must
# survive.
#
#   tests/apps.sh [DIR [WHAT...]]     DIR for the cluster (default below /var/tmp); WHAT: tree git sqlite speed postgres images fio fsx (default: these),
#                                     and kernel: Linux's sources, which take long and 20 GB
#
# As root. Installs missing packages with apt-get. Ends with 1 at the first error. FSX_OPERATIONS (100000) is for each
# of fsx's two runs, FSX_RUN (5000) how many of them a mount makes before it is the other's turn; BIN is where the
# programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-apps.$$}
. "$here/tests/common.sh"
shift || true
what=("$@")
[ ${#what[@]} -gt 0 ] || what=(tree git sqlite speed postgres images fio fsx)
capacity=()
# Each small file takes 64 KiB on each of the three servers.
[[ " ${what[*]} " != *" kernel "* ]] || capacity=(--capacity 16G)
bin=${BIN:-$here/target/release}
mnt=$dir/mnt

pstorage() { "$bin/pstorage" "$@"; }
admin() { pstorage -c local --etc "$dir/etc" "$@"; }
up() { pstorage local up "$dir" --mds 3 --cs 3 --shards 1 "${capacity[@]}" > /dev/null; }
process() { cat "$dir/run/$1.pid"; }
# Waits until the cluster has mended itself, and compares all replicas.
healthy() {
    local until=$((SECONDS + 120))
    # All servers run, and no replica has to catch up.
    until admin stat | awk '/^Cluster/ { cluster = $NF } /^Chunks:/ { chunks = $2 } END { exit !(cluster == "healthy" && chunks == "[OK]") }'; do
        [ $SECONDS -lt $until ] || fail "the cluster does not get healthy: $(admin stat)"
        sleep 0.5
    done
    admin check > "$dir/check" 2>&1 || fail "replicas differ: $(cat "$dir/check")"
}
wait_for() { # WHAT COMMAND...: until the command succeeds
    local until=$((SECONDS + 120))
    until "${@:2}"; do
        [ $SECONDS -lt $until ] || fail "waited two minutes for $1"
        sleep 0.1
    done
}
# Runs a command, and prints how many milliseconds it took.
ms() { # COMMAND...
    local began; began=$(date +%s%N)
    "$@" > /dev/null || return
    echo $((($(date +%s%N) - began) / 1000000))
}
# Kills a chunk server after some seconds and restarts it some seconds later, in the background.
disturb() { # CS SECONDS
    (sleep "$2"; kill -9 "$(process "$1")"; sleep 3; up) &
    disturber=$!
}

finish() {
    status=$?
    # Or it would start a server after the others were stopped.
    [ -z "${disturber:-}" ] || wait "$disturber" 2> /dev/null || true
    umount -l "$dir/second" 2> /dev/null || true
    pstorage local down "$dir" > /dev/null 2>&1 || true
    if [ "$status" = 0 ]; then rm -rf "$dir"; else say "the cluster's files stay in $dir" >&2; fi
    exit "$status"
}

# 10,000 names of /usr/share: files, directories and links.
tree() {
    find /usr/share -mindepth 1 -printf '%P\0' | sed -zn 1,10000p \
        | tar -C /usr/share --null --no-recursion --hard-dereference -T - -cf "$dir/tree.tar"
    mkdir "$mnt/tree"
    local took; took=$(ms tar -C "$mnt/tree" -xf "$dir/tree.tar")
    say "tree: $(find "$mnt/tree" -type f | wc -l) files, $(du -sm --apparent-size "$mnt/tree" | cut -f1) MB in $took ms"
    tar -C "$mnt/tree" -df "$dir/tree.tar" || fail "tar finds differences"
    cp -a "$mnt/tree" "$mnt/copy"
    diff -r --no-dereference "$mnt/tree" "$mnt/copy" || fail "a copy within the mount differs"
    rm -rf "$mnt/tree" "$mnt/copy" "$dir/tree.tar"
}

# Some 80,000 files, compared with a copy on the disk below.
kernel() {
    needs xz-utils
    (cd "$dir" && apt-get update -q && apt-get download -q linux-source-6.1) > "$dir/apt" 2>&1 || fail "apt-get: $(tail -n 3 "$dir/apt")"
    dpkg-deb -x "$dir"/linux-source-6.1_*.deb "$dir/kernel"
    mkdir "$mnt/kernel"
    local archive=$dir/kernel/usr/src/linux-source-6.1.tar.xz on_disk on_mount
    on_disk=$(ms tar -C "$dir/kernel" -xf "$archive")
    on_mount=$(ms tar -C "$mnt/kernel" -xf "$archive")
    say "kernel: $(find "$mnt/kernel" -type f | wc -l) files in $on_mount ms, on the disk below in $on_disk ms"
    diff -r --no-dereference "$dir/kernel/linux-source-6.1" "$mnt/kernel/linux-source-6.1" > "$dir/diff" \
        || fail "kernel: $(head "$dir/diff")"
    rm -rf "$mnt/kernel" "$dir/kernel" "$dir"/linux-source-6.1_*.deb
}

git_() {
    needs git
    git clone -q --no-local "$here" "$mnt/clone"
    git -C "$mnt/clone" fsck --full --strict > "$dir/fsck" 2>&1 || fail "git fsck: $(cat "$dir/fsck")"
    git -C "$mnt/clone" checkout -q -b work
    for n in 1 2 3 4 5; do
        echo "$n" > "$mnt/clone/file-$n"
        git -C "$mnt/clone" add . && git -C "$mnt/clone" -c user.name=a -c user.email=a@b commit -q -m "$n"
    done
    git -C "$mnt/clone" gc -q --prune=now
    git -C "$mnt/clone" fsck --full > "$dir/fsck" 2>&1 || fail "git fsck after gc: $(cat "$dir/fsck")"
    [ -z "$(git -C "$mnt/clone" status --porcelain)" ] || fail "git status shows changes"
    say "git: $(git -C "$mnt/clone" rev-list --count HEAD) commits cloned, five made, repacked, checked"
    rm -rf "$mnt/clone"
}

# Everything that was committed when sqlite3 was killed must be there, with both kinds of journal.
sqlite() {
    needs sqlite3
    for mode in DELETE WAL; do
        local db=$mnt/$mode.db
        sqlite3 "$db" "PRAGMA journal_mode=$mode; CREATE TABLE t (n INTEGER PRIMARY KEY, text BLOB);" > /dev/null
        local rounds=0 committed=0
        disturb cs1 2
        while [ $rounds -lt 6 ]; do
            rounds=$((rounds + 1))
            : > "$dir/committed"
            (for n in $(seq 100000); do
                echo "BEGIN; INSERT INTO t (text) VALUES (randomblob(2000)); INSERT INTO t (text) VALUES (randomblob(20)); COMMIT; SELECT max(n) FROM t;"
            done) | sqlite3 -cmd "PRAGMA synchronous=FULL" "$db" > "$dir/committed" 2> /dev/null &
            local writer=$!
            wait_for "a commit of sqlite ($mode)" test -s "$dir/committed"
            sleep 1.5
            pkill -9 -P $$ -x sqlite3 || kill -9 $writer || true
            { wait $writer || true; } 2> /dev/null
            committed=$(tail -n 1 "$dir/committed")
            [ "$(sqlite3 "$db" 'PRAGMA integrity_check')" = ok ] || fail "sqlite ($mode): integrity check"
            local found; found=$(sqlite3 "$db" 'SELECT max(n) FROM t')
            [ "$found" -ge "$committed" ] || fail "sqlite ($mode): $committed was committed, $found is there"
            [ $((found % 2)) = 0 ] || fail "sqlite ($mode): half a transaction"
        done
        wait "$disturber"
        say "sqlite: $mode: $found rows, killed $rounds times, a chunk server once"
    done
    healthy
}

# The same statements on the mount and on the disk below: many rows at once, and 300 transactions of one row.
speed() {
    needs sqlite3
    {
        echo "CREATE TABLE t (n INTEGER PRIMARY KEY, text);
            WITH RECURSIVE rows (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM rows WHERE n < 20000)
                INSERT INTO t SELECT n, hex(randomblob(50)) FROM rows;
            CREATE INDEX by_text ON t (text);
            UPDATE t SET text = hex(randomblob(100)) WHERE n % 3 = 0;
            DELETE FROM t WHERE n % 5 = 0;"
        printf "INSERT INTO t (text) VALUES ('%s');\n" {1..300}
        echo "VACUUM;"
    } > "$dir/speed.sql"
    local on_disk on_mount
    on_disk=$(ms sqlite3 -bail "$dir/speed.db" < "$dir/speed.sql")
    on_mount=$(ms sqlite3 -bail "$mnt/speed.db" < "$dir/speed.sql")
    [ "$(sqlite3 "$mnt/speed.db" 'PRAGMA integrity_check')" = ok ] || fail "speed: integrity check"
    say "speed: SQLite takes $on_mount ms, on the disk below $on_disk ms"
    rm "$dir/speed.db" "$mnt/speed.db"
}

# pgbench's balances must agree with its history whenever the server is killed. (-n keeps pgbench from emptying the
# history.)
postgres() {
    needs postgresql-15
    local pg=/usr/lib/postgresql/15/bin db=$mnt/pgdata port=54399 user=postgres
    mkdir "$db" && chown $user "$db" && chmod 700 "$db"
    as() { setpriv --reuid=$user --regid=$user --clear-groups -- env -C / HOME=/tmp "$@"; }
    start() { as "$pg/pg_ctl" -D "$db" -w -t 120 -l "$db/log" -o "-p $port -k /tmp -h ''" start > /dev/null || fail "postgres: $(tail "$db/log")"; }
    query() { as psql -h /tmp -p $port -At -c "$1" postgres; }
    transactions() { query 'SELECT count(*) FROM pgbench_history'; }
    has_more_than() { [ "$(transactions)" -gt "$1" ]; }
    as "$pg/initdb" -D "$db" --data-checksums -A trust > /dev/null
    start
    as "$pg/pgbench" -h /tmp -p $port -q -i -s 5 postgres > "$dir/pgbench" 2>&1 || fail "pgbench -i: $(cat "$dir/pgbench")"
    for round in 1 2 3; do
        local earlier; earlier=$(transactions)
        as "$pg/pgbench" -h /tmp -p $port -n -c 4 -j 2 -T 150 postgres > "$dir/pgbench" 2>&1 &
        local bench=$!
        wait_for "a commit of pgbench" has_more_than "$earlier"
        [ $round != 2 ] || disturb cs2 3
        sleep 10
        kill -9 "$(head -n 1 "$db/postmaster.pid")"
        wait $bench || true
        # Its children end when they notice that it is gone.
        while pgrep -u $user -f "$db|postgres: " > /dev/null; do sleep 0.2; done
        # The killed server looks alive if nobody reaps it, so remove its pid file.
        rm -f "$db/postmaster.pid" "/tmp/.s.PGSQL.$port.lock"
        start
        local sums; sums=$(query "SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(bbalance) FROM pgbench_branches),
            (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT coalesce(sum(delta), 0) FROM pgbench_history)")
        [ "$(tr '|' '\n' <<< "$sums" | sort -u | wc -l)" = 1 ] || fail "postgres: balances $sums"
        [ $round != 2 ] || wait "$disturber"
    done
    query 'CREATE EXTENSION amcheck' > /dev/null
    as "$pg/pg_amcheck" -h /tmp -p $port --all --heapallindexed > "$dir/amcheck" 2>&1 || fail "pg_amcheck: $(cat "$dir/amcheck")"
    as "$pg/pgbench" -h /tmp -p $port -n -c 4 -j 2 -T 15 postgres > "$dir/pgbench" 2>&1
    say "postgres: $(transactions) transactions, killed 3 times, a chunk server once; $(grep '^tps' "$dir/pgbench")"
    as "$pg/pg_ctl" -D "$db" -m fast stop > /dev/null
    as "$pg/pg_checksums" --check -D "$db" > "$dir/checksums" || fail "pg_checksums: $(cat "$dir/checksums")"
    rm -rf "$db"
    healthy
}

images() {
    needs qemu-utils
    local raw=$mnt/disk.raw qcow=$mnt/disk.qcow2
    qemu-img create -q -f raw "$raw" 2G
    qemu-io -f raw -c 'write -P 17 0 64M' -c 'write -P 18 1G 32M' -c 'flush' "$raw" > /dev/null
    qemu-img convert -f raw -O qcow2 "$raw" "$qcow"
    qemu-img check -q "$qcow" || fail "qemu-img check"
    qemu-img compare -q -f raw -F qcow2 "$raw" "$qcow" || fail "qemu-img compare"
    qemu-io -f qcow2 -c 'write -P 19 512M 16M' -c 'discard 0 16M' -c 'read -P 19 512M 16M' -c 'read -P 18 1G 32M' "$qcow" > "$dir/qemu-io"
    ! grep -q 'Pattern verification failed' "$dir/qemu-io" || fail "qemu-io reads something else"
    qemu-img snapshot -c one "$qcow" && qemu-img check -q "$qcow" || fail "qemu-img check after a snapshot"
    say "images: raw and qcow2 made, converted, compared, checked; $(du -m "$raw" | cut -f1) MB of 2048 on disk"
    rm "$raw" "$qcow"
}

# Four jobs write a file each, read it back and check every block. With small and with large writes, and again while a
# chunk server is killed.
fio() {
    needs fio
    local how disturbed
    for how in "randwrite --bs=4k --iodepth=16" "write --bs=1M --iodepth=4"; do
        for disturbed in "" ", a chunk server killed"; do
            [ -z "$disturbed" ] || disturb cs2 2
            command fio --name=fio --directory="$mnt" --numjobs=4 --group_reporting --size=256M --rw=$how --ioengine=libaio --direct=1 \
                --verify=crc32c --verify_fatal=1 --verify_state_save=0 --end_fsync=1 > "$dir/fio" 2>&1 || fail "fio: $(cat "$dir/fio")"
            [ -z "$disturbed" ] || wait "$disturber"
            say "fio: $how$disturbed:$(grep '^ *write:' "$dir/fio")"
            healthy
            rm "$mnt"/fio.*
        done
    done
}

# Operations per process: fsx leaks memory maps, and the kernel allows 65,530 per process.
FSX_RUN=${FSX_RUN:-5000}
run_fsx() { # SEED FILE
    command fsx -q -f "$dir/fsx.toml" -N $FSX_RUN -S "$1" -P "$dir" "$2" > "$dir/fsx.log" 2>&1 || fail "fsx: $(tail -n 40 "$dir/fsx.log")"
}

# Runs fsx on this mount, and then on two mounts in turn. Each turn is on a plain and an encrypted file.
fsx() {
    type -P fsx > /dev/null || PATH=$PATH:$HOME/.cargo/bin # The program, not this function.
    type -P fsx > /dev/null || cargo install -q fsx
    local rounds=$(((${FSX_OPERATIONS:-100000} + FSX_RUN - 1) / FSX_RUN)) second=$dir/second round=0
    cat > "$dir/fsx.toml" << 'EOF'
[opsize]
max = 65536
[weights]
close_open = 1
read = 10
write = 10
mapread = 10
mapwrite = 10
truncate = 5
fsync = 1
fdatasync = 1
invalidate = 1
punch_hole = 3
copy_file_range = 2
EOF
    while [ $round -lt $rounds ]; do
        round=$((round + 1))
        run_fsx $round "$mnt/fsx"
    done
    say "fsx: $((round * FSX_RUN)) operations on one mount"
    mkdir -p "$second"
    "$bin/pstorage-mount" -c local --etc "$dir/etc" -l "$dir/logs/second.log" "$second"
    mkdir -p "$mnt/encrypted"
    admin key create fsx > /dev/null
    admin set-attr /encrypted encryption-key=fsx
    # After each run of fsx the other mount must read the same bytes, and then takes its turn.
    round=0
    while [ $round -lt $rounds ]; do
        round=$((round + 1))
        local here=$mnt there=$second
        [ $((round % 2)) = 0 ] || { here=$second; there=$mnt; }
        local file sums
        for file in turns encrypted/turns; do
            run_fsx $round "$here/$file"
            sums=$(sha256sum < "$here/$file")
            [ "$(sha256sum < "$there/$file")" = "$sums" ] || fail "two mounts see different bytes"
        done
    done
    umount "$second"
    say "fsx: as many on two mounts that took turns"
    rm -rf "$mnt/fsx" "$mnt/turns" "$mnt/encrypted"
}

[ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build -q --release)
trap finish EXIT
trap 'exit 1' INT TERM
mkdir -p "$dir"
up
for one in "${what[@]}"; do
    case $one in
        git) git_ ;;
        tree | kernel | sqlite | speed | postgres | images | fio | fsx) $one ;;
        *) fail "what is '$one'?" ;;
    esac
done
healthy
say "replicas are equal; all is well"
