#!/usr/bin/env bash
# The first process of a node's namespaces: node.sh NAME ADDRESS. Its own directories are in /site/NAME. It starts containerd
# with the images, and the kubelet. Neither may change a cgroup or a sysctl of the machine.
set -euo pipefail
name=$1 address=$2
own=/site/$name

hostname "$name"
mkdir -p "$own"/{run,var/lib,var/log}
cp -a /etc "$own"
for path in /etc /run /var/lib /var/log; do mount --bind "$own$path" "$path"; done
od -An -N16 -tx1 /dev/urandom | tr -d ' ' > /etc/machine-id
mount -t proc none /proc
mount --bind -o ro /proc/sys /proc/sys
# The kubelet insists on these values.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1; do
    echo "${setting#*=}" > "/run/${setting//\//-}"
    mount --bind "/run/${setting//\//-}" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

mkdir -p /etc/containerd /etc/cni/net.d
# All pods use the node's network, so no plugin ever runs.
echo '{"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "loopback"}]}' > /etc/cni/net.d/none.conflist
cat > /etc/runc << 'END'
#!/bin/sh
exec /tools/debian/usr/sbin/runc --rootless=true "$@"
END
chmod +x /etc/runc
cat > /etc/containerd/config.toml << 'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
sandbox_image = "localhost/busybox:test"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options.BinaryName = "/etc/runc"
END
containerd &> /var/log/containerd.log &
until ctr version &> /dev/null; do sleep 0.2; done
ctr --namespace k8s.io images import /site/images.tar > /dev/null

cat > /etc/kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $address
healthzPort: 0
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
oomScoreAdj: 0
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
failSwapOn: false
failCgroupV1: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/kubelet/volume-plugins
nodeLeaseDurationSeconds: 12
END
kubelet --config /etc/kubelet.yaml --kubeconfig "/site/$name.kubeconfig" --node-ip "$address" &> /var/log/kubelet.log &
echo $! > /run/kubelet.pid
wait
