# Stands in for the base class of Proxmox VE in tests: the methods that the plugin calls, for volumes in a directory.
package PVE::Storage::Plugin;

use strict;
use warnings;

use File::Path qw(make_path remove_tree);
use List::Util qw(first);

sub check_config {
    my ($class, $storeid, $config) = @_;
    exists($class->options->{$_}) or die "unknown option $_\n" for keys %$config;
    return $config;
}

sub activate_storage {
    my ($class, $storeid, $scfg) = @_;
    make_path(($scfg->{path} =~ /(.*)/x)[0] . '/images');
    return;
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapshot) = @_;
    die "volume '$storeid:$volname' does not exist\n" if !-e $class->filesystem_path($scfg, $volname, $snapshot);
    return;
}

sub status {
    my ($class, $storeid, $scfg) = @_;
    return "status of $scfg->{path}";
}

# Type, file name, owner, two fields about a base image, whether it is a template, and format.
sub parse_volname {
    my ($class, $volname) = @_;
    my ($owner, $file, $prefix, $format) = $volname =~ m{\A(\d+)/((vm|base|subvol)-[\w-]+[.](\w+))\z}x or die "no image: $volname\n";
    return ('images', $file, $owner, undef, undef, $prefix eq 'base', $format);
}

sub filesystem_path {
    my ($class, $scfg, $volname) = @_;
    my ($type, $file, $owner) = $class->parse_volname($volname);
    return ("$scfg->{path}/$type/$owner/$file", $owner, $type);
}

sub find_free_diskname {
    my ($class, $storeid, $scfg, $owner, $format) = @_;
    my $prefix = $format eq 'subvol' ? 'subvol' : 'vm';
    return first { !-e "$scfg->{path}/images/$owner/$_" } map { "$prefix-$owner-disk-$_.$format" } 0 .. 9;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    remove_tree(scalar $class->filesystem_path($scfg, $volname)) or die "$volname: $!\n";
    return;
}

# Proxmox keeps these inside a qcow2 image.
sub volume_snapshot             { return 'by qemu-img' }
sub volume_snapshot_rollback    { return 'by qemu-img' }
sub volume_snapshot_delete      { return 'by qemu-img' }
sub volume_snapshot_info        { return 'by qemu-img' }
sub volume_rollback_is_possible { return 'by qemu-img' }

1;
