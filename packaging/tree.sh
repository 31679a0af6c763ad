# Builds the files of a package in a directory that stands for /. Sourced by deb.sh and rpm.sh, with $here: this
# directory, $out: where packages go without -o, $zsh: where zsh looks for completions. Sets $tree, removed at the end,
# $out, $version and $originals.
top=$(dirname "$here")
built=
fast=
while getopts fo:p: option; do
    case $option in
    f) fast=yes ;;
    o) out=$OPTARG ;;
    p) built=$OPTARG ;;
    *) exit 2 ;;
    esac
done
if [ -z "$built" ]; then
    (cd "$top" && cargo build --release) >&2
    built=$top/target/release
fi
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$top/Cargo.toml")
# Both dpkg and rpm sort 0.7.0~dev before 0.7.0. A hyphen would begin the package's revision.
version=$(printf %s "$version" | tr - '~')
# The packages of Parallels Cloud Storage, which this one stands for: the commands of its guide install it.
originals="pstorage-ctl, pstorage-libs-shared, pstorage-metadata-server, pstorage-chunk-server, pstorage-client"
mkdir -p "$out"
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
umask 022
chmod 755 "$tree"

put() { # MODE FROM TO
    install -D -m "$1" "$2" "$tree/$3"
}

# Programs. Servers are started by their units, not by people.
programs="pstorage-mdsd pstorage-csd pstorage-mount pstorage-volumed pstorage-iscsid pstorage-iscsi pstorage-license pstorage-hwflush-check pcs-bench"
for program in pstorage $programs; do
    put 755 "$built/$program" "usr/bin/$program"
    strip --strip-unneeded "$tree/usr/bin/$program"
done
# mount(8) and umount(8) find them by these names.
put 755 "$here/umount.fuse.pstorage" usr/sbin/umount.fuse.pstorage
ln -s ../bin/pstorage-mount "$tree/usr/sbin/mount.fuse.pstorage"

# Services.
for unit in "$here"/systemd/*.service "$here"/systemd/*.timer; do
    put 644 "$unit" "usr/lib/systemd/system/$(basename "$unit")"
done
put 644 "$here/pstorage.sysusers" usr/lib/sysusers.d/pstorage.conf
# Enabled on every host: it does nothing without a mount in /etc/fstab.
mkdir "$tree/usr/lib/systemd/system/multi-user.target.wants"
ln -s ../pstorage-online.service "$tree/usr/lib/systemd/system/multi-user.target.wants/"
put 644 "$here/systemd/libvirt-guests.conf" usr/lib/systemd/system/libvirt-guests.service.d/pstorage.conf
put 755 "$here/generator" usr/lib/systemd/system-generators/pstorage-generator
put 644 "$here/needrestart.conf" etc/needrestart/conf.d/pstorage.conf
for script in restart-servers first-start read-smart await-mounts package-hook; do
    put 755 "$here/$script" "usr/lib/pstorage/$script"
done
put 644 "$here/udev.rules" usr/lib/udev/rules.d/61-pstorage.rules
put 644 "$here/logrotate" etc/logrotate.d/pstorage
# Contains keys, so only root and the servers may read it.
install -d -m 750 "$tree/etc/pstorage"
install -d -m 755 "$tree/etc/pstorage/clusters" # OpenStack copies into it, and does not create it.

# libvirt runs the hook. Its guests need the rules to reach the hook's sockets.
put 755 "$here/libvirt/hook" etc/libvirt/hooks/qemu.d/pstorage
put 755 "$here/libvirt/guest-has-disks" usr/lib/pstorage/guest-has-disks
put 644 "$here/libvirt/apparmor" etc/apparmor.d/abstractions/libvirt-qemu.d/pstorage
put 644 "$here/libvirt/pstorage.cil" usr/share/selinux/packages/pstorage.cil
put 644 "$here/libvirt/tmpfiles.conf" usr/lib/tmpfiles.d/pstorage.conf

# Pacemaker finds its agents by these names.
put 755 "$here/pacemaker/fence_pstorage" usr/sbin/fence_pstorage
put 755 "$here/pacemaker/attachment" usr/lib/ocf/resource.d/pstorage/attachment

# Manual pages: pstorage writes those of its commands, the other programs' are made from their help.
man=$tree/usr/share/man/man1
mkdir -p "$man"
"$built/pstorage" man "$man"
for program in $programs fence_pstorage; do
    help=$(PATH=$built:$here/pacemaker:$PATH "$program" --help)
    {
        echo ".TH $program 1"
        echo ".SH NAME"
        echo "$program \\- $(echo "$help" | sed 's/\.$//;q')"
        echo ".SH DESCRIPTION"
        echo ".nf"
        echo "$help" | sed 's/\\/\\\\/g; s/-/\\-/g; s/^\([.'"'"']\)/\\\&\1/'
        echo ".fi"
        echo ".SH SEE ALSO"
        echo ".BR pstorage (1)"
    } >"$man/$program.1"
done
gzip -9n "$man"/*

# Completion.
mkdir -p "$tree/usr/share/bash-completion/completions" "$tree/$zsh" \
    "$tree/usr/share/fish/vendor_completions.d"
"$built/pstorage" completion bash >"$tree/usr/share/bash-completion/completions/pstorage"
"$built/pstorage" completion zsh >"$tree/$zsh/_pstorage"
"$built/pstorage" completion fish >"$tree/usr/share/fish/vendor_completions.d/pstorage.fish"

# Documentation.
doc=usr/share/doc/pstorage
put 644 "$here/debian/copyright" "$doc/copyright"
put 644 "$top/LICENSE" "$doc/LICENSE"
put 644 "$top/CHANGELOG.md" "$doc/changelog"
gzip -9n "$tree/$doc/changelog"
(cd "$top/docs" && find . \( -name '*.md' -o -name '*.svg' -o -name '*.png' \) -printf '%P\n') | while read -r page; do
    put 644 "$top/docs/$page" "$doc/$page"
done
put 644 "$here/grafana/pstorage.json" "$doc/grafana/pstorage.json"
put 644 "$here/grafana/pstorage-volume.json" "$doc/grafana/pstorage-volume.json"
put 644 "$top/docs/openapi.json" "$doc/openapi.json"
put 644 "$here/prometheus/pstorage.rules.yml" "$doc/prometheus/pstorage.rules.yml"
for example in "$here"/examples/*; do
    put 644 "$example" "$doc/examples/$(basename "$example")"
done
