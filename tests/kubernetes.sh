#!/usr/bin/env bash
# The CSI driver under two real kubelets, installed by its Helm chart. tests/kubernetes/story.py says what is checked.
#
#   tests/kubernetes.sh [DIR]     DIR for the cluster, the nodes and their logs (default below /var/tmp)
#
# As root. Everything runs in namespaces of its own, without a route out, and sees the machine's /usr, /sys and sysctls read-only.
# Kubernetes, etcd and Helm come from conda-forge, and containerd from Debian; they are unpacked into TOOLS (target/kubernetes-test).
# BIN is where the programs and pstorage-csi are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=$(realpath -m "${1:-/var/tmp/pstorage-kubernetes.$$}")
# shellcheck source=tests/common.sh
. "$here/tests/common.sh"
bin=$(realpath -m "${BIN:-$here/target/release}")
tools=$(realpath -m "${TOOLS:-$here/target/kubernetes-test}")

if [ -z "${NO_BUILD:-}" ]; then
    cargo build -q --release --manifest-path "$here/Cargo.toml"
    cargo build -q --release --manifest-path "$here/integrations/csi/Cargo.toml" --target-dir "$here/target"
fi
if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    mkdir -p "$tools/debian"
    micromamba create -q -y -c conda-forge -p "$tools/conda" kubernetes-{server,node,client,helm} etcd python=3.12 grpcio > /dev/null
    apt-get -qq update
    (cd "$tools" && apt-get -qq download containerd runc busybox-static && for deb in *.deb; do dpkg-deb -x "$deb" debian; done && rm ./*.deb)
    touch "$tools/complete"
fi

mkdir "$dir"
env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
    bash "$here/tests/kubernetes/site.sh" "$here" "$bin" "$tools" "$dir" || fail "its files stay in $dir"
rm -rf "$dir"
