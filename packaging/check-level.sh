# Refuses the package while this host takes part in a running cluster that is too old for it. It runs before the package
# is unpacked, so `pstorage` is the installed release. A stopped cluster passes: it needs the new programs for its migration.
# shellcheck shell=sh
oldest_level=9
oldest_release=0.9

# Release 0.1 records no level.
level_in() {
    { echo 1; sed -n 's/.*"feature_level": *\([0-9]*\).*/\1/p; s/^\([0-9][0-9]*\) .*/\1/p'; } | sort -n | tail -n 1
}
# A line for each server that runs here, and for each cluster of this host that answers: the level and the cluster.
running_levels() {
    pstorage --json list-services </dev/null 2>/dev/null |
        awk -F '"' '$2 == "cluster" { name = $4 } $2 == "status" { runs = $4 == "running" } $2 == "path" && runs { print name, $4 }' |
        while read -r cluster dir; do
            # A chunk server copies the level from its shards to control.json only when it starts.
            echo "$(cat "$dir/control.json" "$dir"/shard-*/cluster 2>/dev/null | level_in) $cluster"
        done
    for dir in "${PSTORAGE_ETC:-/etc/pstorage}"/clusters/*/; do
        [ -d "$dir" ] || continue
        cluster=$(basename "$dir")
        status=0
        versions=$(pstorage -c "$cluster" --json upgrade </dev/null 2>/dev/null) || status=$?
        # Release 0.1 lacks that command.
        if [ $status = 0 ] || { [ $status = 2 ] && pstorage -c "$cluster" stat </dev/null >/dev/null 2>&1; }; then
            echo "$(echo "$versions" | level_in) $cluster"
        fi
    done
}

if [ -z "${DPKG_ROOT:-}" ] && command -v pstorage >/dev/null; then
    running_levels | while read -r level cluster; do
        [ "$level" -lt $oldest_level ] || continue
        echo "pstorage: cluster '$cluster' runs at feature level $level, and this release needs $oldest_level. Nothing was changed." \
            "To upgrade without downtime, install release $oldest_release on all hosts, run 'pstorage -c $cluster upgrade --finalize'," \
            "and then install this release. Or stop the whole cluster, install this release, and run" \
            "'pstorage -c $cluster upgrade --offline' on each host." >&2
        exit 1
    done || exit 1
fi
