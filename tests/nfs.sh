#!/usr/bin/env bash
# Exports a mount through the kernel's NFS server, and uses it over NFS 3 and 4.2 while the mount is upgraded and made anew.
#
#   tests/nfs.sh [DIR]     DIR keeps the packages and the guest's log (default target/nfs)
#
# Cluster, server and client run in one emulated guest with Debian's kernel, which has no network device, so the host needs no nfsd.
# As root. Installs QEMU with apt-get if it is missing. BIN is where the programs are (target/release, built first unless NO_BUILD is set).
set -euo pipefail

here=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:-$here/target/nfs}
bin=$(realpath -m "${BIN:-$here/target/release}")
[ -n "${NO_BUILD:-}" ] || (cd "$here" && cargo build --release)
command -v qemu-system-x86_64 > /dev/null || apt-get install -qqy --no-install-recommends qemu-system-x86
mkdir -p "$dir"
cd "$dir"

if [ ! -e debian/complete ]; then
    apt-get download -qq busybox-static nfs-common nfs-kernel-server rpcbind libtirpc3 libtirpc-common libwrap0 netbase \
        "$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ { print $2 }')"
    for package in *.deb; do dpkg-deb -x "$package" debian; done
    touch debian/complete
fi

rm -rf guest
mkdir -p guest/{bin,modules,proc,sys,dev,run,etc,tmp,data,pcs,nfs,lib,lib64,var/lib/nfs/v4recovery}
ln -s /run guest/var/run
order=10
for name in brd fuse sunrpc grace lockd nfs_acl auth_rpcgss nfsd netfs fscache dns_resolver nfs nfsv3 nfsv4; do
    find debian -name "$name.ko*" -exec cp {} "guest/modules/$((order++)).ko" \;
done
for name in pstorage pstorage-{csd,mdsd,mount}; do strip -o "guest/bin/$name" "$bin/$name"; done
for name in exportfs rpc.nfsd rpc.mountd rpcbind mount.nfs; do find debian -path "*bin/$name" -exec cp {} guest/bin \;; done
cp /sbin/mke2fs /usr/bin/perl guest/bin
LD_LIBRARY_PATH=debian/usr/lib/x86_64-linux-gnu:debian/lib/x86_64-linux-gnu ldd guest/bin/* | awk '/=>/ { print $3 }' | sort -u | xargs cp -L -t guest/lib
find debian -path '*bin/busybox' -exec cp {} guest/bin \;
cp -L /lib64/ld-linux-x86-64.so.2 guest/lib64
cp /etc/mke2fs.conf debian/etc/{netconfig,protocols,services,rpc} guest/etc
printf '%s\n' root:x:0:0::/:/bin/sh _rpc:x:1:1::/:/bin/sh > guest/etc/passwd
echo 127.0.0.1 localhost guest > guest/etc/hosts
echo '/pcs 127.0.0.1(rw,sync,no_subtree_check,no_root_squash,fsid=101)' > guest/etc/exports
touch guest/var/lib/nfs/{etab,rmtab}

cat > guest/bin/server << 'END'
#!/bin/sh -e
case $1 in
    start) pstorage-mount -l /tmp/mount.log /pcs; exportfs -r; rpc.nfsd --grace-time 10 --lease-time 10 4 ;;
    # The kernel closes the files of its threads a moment later.
    remount) rpc.nfsd 0; exportfs -ua; exportfs -f; sleep 3; umount /pcs; server start ;;
esac
END

cat > guest/client.pl << 'END'
sub run { system(@_) == 0 or die "failed: @_" }
my ($top, $other_host) = ("/nfs/$ARGV[0]", "/data/c/mnt/$ARGV[0]");
run "mkdir -p $top/spool $top/d/e && cp /bin/busybox $top/d/e/f && ln $top/d/e/f $top/link && cmp /bin/busybox $other_host/link";
run "pstorage snapshot create /$ARGV[0]/d $_" for qw(s gone);
my @names = map { sprintf '%0200d', $_ } 1 .. 200;
symlink 'x', "$other_host/spool/$_" or die $! for @names;

my %held;
for ('d/e', 'd/.snapshots', 'd/.snapshots/s/e', '../.pstorage.info') { opendir $held{$_}, "$top/$_" or die "$_: $!" }
open my $file, '+>', "$top/file-in-use" or die $!;

# The buffer is small, and the client's cache is dropped, so that each part comes from the server.
open my $spool, '<', "$top/spool" or die $!;
my ($getdents64, $buffer, @listed) = (217, "\0" x 8192);
my @events = ("ls $other_host/spool /pcs/$ARGV[0]/spool > /dev/null", 'pstorage-mount --upgrade /pcs', "mv $other_host/d $other_host/moved", 'server remount');
while (my $bytes = syscall $getdents64, fileno $spool, $buffer, length $buffer) {
    die "listing: $!" if $bytes < 0;
    for (my $at = 0; $at < $bytes; $at += unpack "x$at x16 S", $buffer) { push @listed, unpack "x$at x19 Z*", $buffer }
    unlink "$top/spool/$_" or die $! for @listed[-3 .. -1];
    run shift @events if @events;
    run 'echo 1 > /proc/sys/vm/drop_caches';
}
"@listed" eq ". .. @names" && !@events or die 'listed: ', join ' ', map { $_ + 0 } @listed;

sub listing { my $directory = $held{$_[0]}; rewinddir $directory; join ' ', readdir $directory }
my %expected = ('d/e' => qr/ f$/, 'd/.snapshots' => qr/ gone s$/, 'd/.snapshots/s/e' => qr/ f$/, '../.pstorage.info' => qr/ statistics/);
listing($_) =~ $expected{$_} or die "the handle of $_: $!" for reverse sort keys %held;
run "pstorage snapshot delete /$ARGV[0]/moved gone; sleep 3";
listing('d/.snapshots') eq '. .. s' or die 'a deleted snapshot is listed';
run "cmp /bin/busybox $top/moved/.snapshots/s/e/f";
if ($ARGV[0] >= 4) {
    flock $file, 2 or die "lock: $!";
    my ($F_SETLK, $read_lock) = (6, "\0" x 32);
    open my $there, '<', "$other_host/file-in-use" or die $!;
    fcntl $there, $F_SETLK, $read_lock and die 'another host ignores the lock';
}
print $file 'written';
close $file or die $!;
run "grep -q written $other_host/file-in-use";
END

cat > guest/init << 'END'
#!/bin/busybox sh
export PATH=/bin PSTORAGE_NAME=local PSTORAGE_ETC=/data/c/etc
# NFS 4 reaches an export from the root, and the initial file system has no file handles.
if [ ! -e /switched ]; then
    busybox mkdir /switched; busybox mount -t tmpfs none /switched; busybox touch /switched/switched
    for name in /*; do [ $name = /switched ] || busybox cp -a $name /switched; done
    exec busybox switch_root /switched /init
fi
busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev; hostname guest; ip link set lo up
must() { "$@" || { echo "FAILED: $*"; tail /tmp/mount.log; poweroff -f; }; }
must insmod /modules/10.ko rd_nr=1 rd_size=900000; rm /modules/10.ko
for module in /modules/*; do must insmod $module; done
must /bin/mke2fs -q -t ext4 /dev/ram0; must mount /dev/ram0 /data; must mount -t nfsd none /proc/fs/nfsd
must pstorage local up /data/c --mds 1 --cs 1 --shards 1 --capacity 600M --journal-size 16M
must sysctl -w fs.leases-enable=0
must rpcbind; must rpc.mountd; must server start
for options in 3,nolock 4.2; do
    must mount.nfs 127.0.0.1:/pcs /nfs -o vers=$options,actimeo=1
    must perl /client.pl ${options%,*} < /dev/null
    must umount /nfs
    echo "ok: NFS $options on Linux $(uname -r)"
done
echo PASSED; poweroff -f
END
chmod +x guest/init guest/bin/server
(cd guest && find . | bin/busybox cpio -o -H newc > ../initrd)

# The guest's clock counts instructions, so a slow host causes no timeouts in it.
timeout 3000 qemu-system-x86_64 -accel tcg -cpu Nehalem -icount shift=1,sleep=off -m 1500 -nodefaults -nic none -display none -no-reboot \
    -serial file:log -kernel debian/boot/vmlinuz* -initrd initrd -append 'console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests'
cat log
grep -q PASSED log
