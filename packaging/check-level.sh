# Refuses the package while this host takes part in a running cluster that is too old for it. It runs before the package
# is unpacked, so `pstorage` is the installed release. A stopped cluster passes: it needs the new programs for its migration.
# shellcheck shell=sh
oldest_level=9
oldest_release=0.9

# Whether the highest level in this text is too low. Release 0.1 records none.
is_old() {
    level=$({ echo 1; sed -n 's/.*"feature_level": *\([0-9]*\).*/\1/p; s/^\([0-9][0-9]*\) .*/\1/p'; } | sort -n | tail -n 1)
    [ "$level" -lt $oldest_level ]
}
# The clusters of the old servers that run on this host.
of_old_servers() {
    pstorage --json list-services </dev/null 2>/dev/null |
        awk -F '"' '$2 == "cluster" { name = $4 } $2 == "status" { runs = $4 == "running" } $2 == "path" && runs { print name, $4 }' |
        while read -r cluster dir; do
            # A chunk server copies the level from its shards to control.json only when it starts.
            if cat "$dir/control.json" "$dir"/shard-*/cluster 2>/dev/null | is_old; then echo "$cluster"; fi
        done
}
has_old_master() { # CLUSTER
    if versions=$(pstorage -c "$1" --json upgrade 2>/dev/null); then
        echo "$versions" | is_old
    else
        # Release 0.1 lacks that command, and the role client may not run it. The audit log has come with level 9.
        pstorage -c "$1" get-attr -p / >/dev/null 2>&1 &&
            pstorage -c "$1" get-event --path /.none 2>&1 | grep -q 'needs feature level\|unexpected argument'
    fi
}
old_clusters() {
    of_old_servers
    for dir in "${PSTORAGE_ETC:-/etc/pstorage}"/clusters/*/; do
        if [ -d "$dir" ] && has_old_master "$(basename "$dir")" </dev/null; then basename "$dir"; fi
    done
}

if [ -z "${DPKG_ROOT:-}" ] && command -v pstorage >/dev/null; then
    cluster=$(old_clusters | sed -n 1p)
    if [ -n "$cluster" ]; then
        echo "pstorage: cluster '$cluster' runs below feature level $oldest_level, which this release needs. Nothing was changed." \
            "To upgrade without downtime, install release $oldest_release on all hosts, run 'pstorage -c $cluster upgrade --finalize'," \
            "and then install this release. Or stop the whole cluster, install this release, and run" \
            "'pstorage -c $cluster upgrade --offline' on each host." >&2
        exit 1
    fi
fi
