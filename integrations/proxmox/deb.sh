#!/bin/sh
# Builds the Debian package of the Proxmox VE plugin, and prints its name: integrations/proxmox/deb.sh [-o DIR]
set -eu
here=$(cd "$(dirname "$0")" && pwd)
top=$here/../..
out=$top/target/debian
while getopts o: option; do
    case $option in
    o) out=$OPTARG ;;
    *) exit 2 ;;
    esac
done
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$top/Cargo.toml")
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
umask 022
chmod 755 "$tree"

plugin=PVE/Storage/Custom/PStoragePlugin.pm
install -D -m 644 "$here/$plugin" "$tree/usr/share/perl5/$plugin"
install -D -m 644 "$top/packaging/debian/copyright" "$tree/usr/share/doc/pstorage-proxmox/copyright"
mkdir "$tree/DEBIAN"
# Proxmox's daemons load plugins when they start. Its own package reloads them on this trigger.
echo 'activate-noawait pve-api-updates' >"$tree/DEBIAN/triggers"
cat >"$tree/DEBIAN/control" <<END
Package: pstorage-proxmox
Version: $version
Architecture: all
Maintainer: the authors of pstorage <pstorage@localhost>
Installed-Size: $(du -sk --exclude=DEBIAN "$tree" | cut -f1)
Depends: pstorage (>= $version), libpve-storage-perl (>= 8), perl
Section: admin
Priority: optional
Description: pstorage as a storage type of Proxmox VE
 Keeps the disks of guests as raw images in a pstorage cluster, with snapshots,
 linked clones and live migration.
END
mkdir -p "$out"
package=$(cd "$out" && pwd)/pstorage-proxmox_${version}_all.deb
dpkg-deb --root-owner-group --build "$tree" "$package" >&2
echo "$package"
