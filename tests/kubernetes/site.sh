#!/usr/bin/env bash
# The first process of the namespaces of tests/kubernetes.sh. It builds a root that shares nothing writable with the machine
# but the test's directory, /site, and runs the story there.
set -euo pipefail
project=$1 programs=$2 tools=$3 dir=$4

bind_read_only() { mkdir -p "$2" && mount --bind "$1" "$2" && mount -o remount,bind,ro "$2"; }

mkdir "$dir/root"
mount -t tmpfs -o mode=755 none "$dir/root"
cd "$dir/root"
mkdir dev etc old proc root run site sys tmp var var/lib var/log
for name in bin sbin lib lib64; do
    if [ -L "/$name" ]; then cp -P "/$name" .; else bind_read_only "/$name" "$name"; fi
done
bind_read_only /usr usr
bind_read_only "$project" project
bind_read_only "$programs" programs
bind_read_only "$tools" "./$tools"
ln -s "$tools" tools
mount --bind "$dir" site
mount -t proc none proc
mount -t sysfs -o ro none sys
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 none sys/fs/cgroup
    mount -o remount,bind,ro sys/fs/cgroup
else
    mount -t tmpfs none sys/fs/cgroup
    findmnt -rn -t cgroup -o TARGET | while read -r point; do bind_read_only "$point" ".$point"; done
fi
bind_read_only proc/sys proc/sys

mount -t tmpfs -o mode=755 none dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse,loop-control} dev
for number in $(seq 0 127); do mknod "dev/loop$number" b 7 "$number"; done
mkdir dev/shm dev/pts
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
touch dev/kmsg

cp -a /etc/{alternatives,ld.so.cache,mke2fs.conf,os-release} etc
echo root:x:0:0::/root:/bin/sh > etc/passwd
echo root:x:0: > etc/group
echo 127.0.0.1 localhost > etc/hosts
touch etc/resolv.conf
ln -s /proc/self/mounts etc/mtab
ln -s /run var/run

hostname site
ip link set lo up
ip link add site type bridge
ip link set site up
for host in 10 1 2; do ip address add "10.77.0.$host/24" dev site; done

pivot_root . old
cd /site
umount --lazy /old
export HOME=/root PATH=/programs:/usr/sbin:/usr/bin:/sbin:/bin:/tools/debian/usr/bin:/tools/debian/usr/sbin:/tools/conda/bin
# Loop devices belong to the whole machine, and outlive the namespaces. Those of the test have a volume's name in their path.
touch volumes
trap 'losetup --noheadings --raw --output NAME,BACK-FILE | grep -F -f volumes | cut -d " " -f 1 | xargs -r losetup --detach || true' EXIT
# This shell stays, and collects orphans.
/tools/conda/bin/python -B -u /project/tests/kubernetes/story.py &
wait $!
