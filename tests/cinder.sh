#!/usr/bin/env bash
# The Cinder driver under Cinder's API, scheduler, volume and backup services, with Glance, Nova's libvirt driver and QEMU,
# against a cluster with a password. integrations/cinder/tests/story.py says what is checked.
#
#   tests/cinder.sh [DIR [COMMAND...]]     DIR for the cluster and the logs (default below /var/tmp). COMMAND, such as bash,
#                                          runs there in place of the checks, and can use the client cinder
#
# As root, with qemu-img, qemu-io and qemu-storage-daemon. Installs OpenStack from PyPI into VENV (target/cinder). BIN is where
# the programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=$(realpath -m "${1:-/var/tmp/pstorage-cinder.$$}")
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
bin=$(realpath -m "${BIN:-$here/target/release}")
venv=$(realpath -m "${VENV:-$here/target/cinder}")
tests=$here/integrations/cinder/tests

if [ -z "${INSIDE:-}" ]; then
    command -v qemu-storage-daemon > /dev/null || fail "install qemu-utils and qemu-system-common"
    if [ ! -x "$venv/bin/nova-compute" ]; then
        python3 -m venv "$venv"
        "$venv/bin/pip" install --quiet --no-compile 'cinder==29.*' 'glance==33.*' 'nova==34.*' waitress
    fi
    [ -n "${NO_BUILD:-}" ] || cargo build -q --release --manifest-path "$here/Cargo.toml"
    # Its own network, /etc and processes, which all end with it.
    INSIDE=yes unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$dir" "${@:2}" || fail "its files stay in $dir"
    rm -rf "$dir"
    exit
fi

export PATH=$dir/bin:$bin:$venv/bin:$PATH PYTHONPATH=$here/integrations/cinder PYTHONPYCACHEPREFIX=$venv/cache no_proxy=127.0.0.1
ip link set lo up
mkdir -p "$dir"/{upper,work,bin,etc,cinder,glance,nova,mnt,log}
cd "$dir"
mount --bind log /var/log
mount -t overlay -o "lowerdir=/etc,upperdir=$dir/upper,workdir=$dir/work" none /etc
admin() { pstorage -c pcs1 --etc "$dir/admin" "$@"; }
echo a-password-of-the-test > "$dir/password"
admin make-mds -I -a 127.0.0.1 -r "$dir/mds" --password-file "$dir/password" > /dev/null
pstorage-mdsd -r "$dir/mds" --etc "$dir/admin" 2> "$dir/mds.log" &
until admin stat &> /dev/null; do kill -0 $!; sleep 0.2; done
for cs in cs1 cs2; do
    admin make-cs -r "$dir/$cs" -a 127.0.0.1 --shards 1 --capacity 4G > /dev/null
    pstorage-csd -r "$dir/$cs" --etc "$dir/admin" 2> "$dir/$cs.log" &
done
admin set-attr / replicas=1 failure-domain=disk --yes > /dev/null
until admin health > /dev/null; do sleep 0.2; done
admin volume create /other-tenant 1G > /dev/null
pstorage-mount -c pcs1 --etc "$dir/admin" "$dir/mnt"
mkdir mnt/openstack
authenticate() { pstorage -c pcs1 --etc "$1" auth-node -b 127.0.0.1 --token "$(admin make-token --role client "${@:2}")" > /dev/null; }
authenticate /etc/pstorage --path /openstack
authenticate "$dir/cinder/confined" --path /openstack
authenticate "$dir/cinder/pstorage"

# The services start their privileged helpers by sudo, and are root already.
printf '#!/bin/sh\nexec "$@"\n' > bin/sudo
chmod +x bin/sudo
for file in "$tests"/etc/*; do
    sed "s|@DIR@|$dir|; s|@VENV@|$venv|" "$file" > "etc/${file##*/}"
done
await() { # NAME PID PORT
    until (: < "/dev/tcp/127.0.0.1/$3") 2> /dev/null; do
        kill -0 "$2" 2> /dev/null || fail "$1 has exited: $(tail "$1.log")"
        sleep 0.5
    done
}
{
    cinder-manage --config-file etc/cinder.conf db sync
    python "$tests/services.py" --config-file "$dir/etc/cinder.conf"
} &> cinder.log &
cinder=$!
cp "$venv/etc/glance/glance-api-paste.ini" etc
{
    glance-manage --config-file etc/glance-api.conf db sync
    OS_GLANCE_CONFIG_DIR=$dir/etc waitress-serve --listen 127.0.0.1:9292 glance.wsgi.api:application
} &> glance.log &
await glance $! 9292
await cinder $cinder 8776

if [ $# -gt 1 ]; then
    export OS_AUTH_TYPE=noauth OS_USER_ID=admin OS_PROJECT_ID=00000000000000000000000000000000 CINDER_ENDPOINT=http://127.0.0.1:8776/v3
    "${@:2}"
    exit
fi
python "$tests/story.py"
say "the driver works under cinder $(pip show cinder | sed -n 's/^Version: //p')"
