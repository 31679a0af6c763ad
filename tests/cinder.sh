#!/usr/bin/env bash
# The Cinder driver under the real package cinder, against a cluster with a password. Cinder and the compute host have keys
# that are confined to one directory.
#
#   tests/cinder.sh [DIR]     DIR for the cluster (default below /var/tmp)
#
# As root. Installs cinder from PyPI into VENV (target/cinder). BIN is where the programs are (target/release, built first
# unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-/var/tmp/pstorage-cinder.$$}
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
bin=${BIN:-$here/target/release}
venv=${VENV:-$here/target/cinder}

if [ -z "${INSIDE:-}" ]; then
    [ -x "$venv/bin/cinder-volume" ] || { python3 -m venv "$venv" && "$venv/bin/pip" install --quiet 'cinder==29.*'; }
    [ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
    # Its own network, /etc and processes, which all end with it.
    INSIDE=yes unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$dir" || fail "its files stay in $dir"
    rm -rf "$dir"
    exit
fi

export PATH=$bin:$PATH
ip link set lo up
mkdir -p "$dir"/{upper,work}
mount -t overlay -o "lowerdir=/etc,upperdir=$dir/upper,workdir=$dir/work" none /etc
admin() { pstorage -c pcs1 --etc "$dir/admin" "$@"; }
echo a-password-of-the-test > "$dir/password"
admin make-mds -I -a 127.0.0.1 -r "$dir/mds" --password-file "$dir/password" > /dev/null
pstorage-mdsd -r "$dir/mds" --etc "$dir/admin" 2> "$dir/mds.log" &
admin make-cs -r "$dir/cs" -a 127.0.0.1 --shards 1 --capacity 1G > /dev/null
pstorage-csd -r "$dir/cs" --etc "$dir/admin" 2> "$dir/cs.log" &
until admin health > /dev/null; do sleep 0.2; done
admin volume create /other-tenant 1G > /dev/null
admin volume create /openstack/first 1M --parents > /dev/null
admin volume delete /openstack/first > /dev/null
token=$(admin make-token --role client --path /openstack)
for etc in "$dir/cinder" /etc/pstorage; do
    pstorage -c pcs1 --etc "$etc" auth-node -b 127.0.0.1 --token "$token" > /dev/null
done
PYTHONPATH=$here/integrations/cinder "$venv/bin/python" -B "$here/integrations/cinder/tests/drive.py" "$dir"
say "the driver works under cinder $("$venv/bin/pip" show cinder | sed -n 's/^Version: //p')"
