# The storage type 'pstorage' of Proxmox VE: volumes on a mount of the cluster, with the cluster's snapshots and clones.
# The base class allocates, lists, resizes and renames the files. It also keeps the snapshots of qcow2 images, because
# Proxmox has a running QEMU take them inside the image. Proxmox runs this in taint mode, so each value that reaches a
# command or a path passes through checked().
package PVE::Storage::Custom::PStoragePlugin;

use strict;
use warnings;

use Cwd            qw(abs_path);
use Fcntl          qw(:flock);
use File::Basename qw(dirname);
use File::Path     qw(make_path);
use IPC::Open3     qw(open3);
use JSON::PP       qw(decode_json);
use List::Util     qw(any min);

use base qw(PVE::Storage::Plugin);

our $SEARCH_PATH = '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin';

# The configurations of all nodes' guests, and the link 'local' to this node's.
our $CONFIG_DIR = '/etc/pve';

my $NEWEST_API = 15;

# Requests wait through an outage without a limit: an I/O error would turn the guests' file systems read-only.
# The target of a migration opens disks and the TPM's state for writing while the source still has them. Proxmox's
# QEMU takes no locks, so only an announcement tells it from a second machine.
my $DEFAULT_OPTIONS = 'timeout=forever,connect_timeout=15,handover=announced';

# pvestatd activates all storages in turn, so none may hang.
my $ANSWER_SECONDS = 5;

my %PATTERNS = (
    'cluster name'  => qr/[A-Za-z0-9_][A-Za-z0-9_.-]*/x,
    'guest ID'      => qr/[0-9]+/x,
    'mount options' => qr/[[:print:]]+/x,
    'path'          => qr{/[^\0\n]*}x,
    'snapshot name' => qr/[A-Za-z0-9._:+-]+/x,
);

# For each format, the states of a volume that have each feature.
my %OF_RAW = (
    snapshot   => [qw(current snapshot)],
    clone      => [qw(base snapshot)],
    copy       => [qw(current base snapshot)],
    template   => [qw(current)],
    sparseinit => [qw(current base)],
    rename     => [qw(current)],
);

# Proxmox mounts the snapshot of a subvolume only on ZFS, and needs that for a backup or a full clone of it. Without the
# feature 'snapshot', vzdump suspends the container instead.
my %OF_SUBVOLUME = (%OF_RAW, snapshot => [], copy => [qw(current base)], sparseinit => []);
my %FEATURES     = (raw => \%OF_RAW, qcow2 => { %OF_RAW, clone => [qw(base)] }, subvol => \%OF_SUBVOLUME);

# Only a snapshot of a directory can be cloned, so a subvolume that is a template has this one.
my $TEMPLATE_SNAPSHOT = '__base__';

# Returns the value untainted, or dies.
sub checked {
    my ($kind, $value) = @_;
    my ($clean) = ($value // '') =~ /\A($PATTERNS{$kind})\z/x or die "invalid $kind '" . ($value // '') . "'\n";
    return $clean;
}

# Runs a program without a shell. Returns whether it succeeded, its output and its errors.
sub try_run {
    my @words = @_;
    local @ENV{qw(PATH LC_ALL)} = ($SEARCH_PATH, 'C');
    delete local @ENV{qw(IFS CDPATH ENV BASH_ENV)};

    # Files, not pipes: a daemon that the program starts could keep a pipe open.
    open(my $input,  '<',  '/dev/null') or die "/dev/null: $!\n";
    open(my $output, '+>', undef)       or die "a temporary file: $!\n";
    open(my $errors, '+>', undef)       or die "a temporary file: $!\n";
    my $pid = eval { open3('<&' . fileno($input), '>&' . fileno($output), '>&' . fileno($errors), @words) }
        or die "can't run $words[0]: " . ($@ =~ s/[ ]at[ ]\S+[ ]line[ ]\d+.*//xsr) . "\n";
    my $succeeded = waitpid($pid, 0) == $pid && $? == 0;
    local $/ = undef;
    return ($succeeded, map { seek($_, 0, 0); readline($_) // '' } $output, $errors);
}

sub run {
    my @words = @_;
    my ($succeeded, $output, $errors) = try_run(@words);
    die(($errors =~ s/\s+\z//xr || "$words[0] failed") . "\n") if !$succeeded;
    return $output;
}

# Runs the pstorage command. It takes paths on the mount.
sub pstorage {
    my ($scfg, @words) = @_;
    my $cluster = checked('cluster name', $scfg->{'pstorage-cluster'});
    die "cluster '$cluster' is not mounted at $scfg->{path}\n" if !is_mounted($scfg);
    return decode_json(run('pstorage', '-c', $cluster, '--json', @words));
}

# The mount point as the kernel names it. Its last part is not touched: the mount there may hang.
sub mount_point {
    my ($scfg) = @_;
    my ($parent, $name) = checked('path', $scfg->{path}) =~ m{\A(.*/)([^/]+)/*\z}x or die "invalid path '$scfg->{path}'\n";
    return checked('path', (abs_path($parent) // $parent) =~ s{/*\z}{/$name}xr);
}

# Dies if something else is mounted there: images would seem lost, and new ones would land in the wrong place.
sub is_mounted {
    my ($scfg) = @_;
    my $point = mount_point($scfg);
    open(my $table, '<', '/proc/self/mounts') or die "/proc/self/mounts: $!\n";
    my @mounts = map { [map { s/\\([0-7]{3})/chr(oct($1))/gexr } split(/[ ]/x)] } readline($table);
    close($table);
    my ($found) = grep { $_->[1] eq $point } reverse(@mounts) or return 0;
    my @below  = grep { length && $_ ne '.' } split(m{/}x, $scfg->{subdir} // '');
    my $source = join('/', "pstorage://$scfg->{'pstorage-cluster'}", @below);
    die "$found->[0] is mounted at $point, not $source\n" if $found->[0] ne $source;
    return 1;
}

sub mount_command {
    my ($scfg) = @_;
    my @words = ('pstorage-mount', '-c', checked('cluster name', $scfg->{'pstorage-cluster'}), '-o', $DEFAULT_OPTIONS);
    push(@words, '-o',       checked('mount options', $scfg->{options})) if $scfg->{options};
    push(@words, '--subdir', checked('path',          $scfg->{subdir}))  if $scfg->{subdir};
    push(@words, mount_point($scfg));
    return @words if !-d '/run/systemd/system';

    # In the caller's unit, a restart of pvestatd would end the mount. At a shutdown, this scope stops after the guests,
    # and before the network and this host's servers.
    my @order = ('Before=pve-guests.service pve-ha-lrm.service', 'After=network-online.target remote-fs-pre.target');
    return ('systemd-run', '--scope', '--quiet', '--collect', (map { "--property=$_" } @order), '--', @words);
}

# Whether the mount's process has exited. Dies if the cluster does not answer.
sub is_dead {
    my ($point) = @_;
    my ($answered, undef, $errors) = try_run('timeout', '--signal=KILL', $ANSWER_SECONDS, 'stat', '--file-system', $point);
    return 0 if $answered;
    return 1 if $errors =~ /not[ ]connected/x;
    die "the cluster at $point does not answer: see 'pstorage health'\n";
}

# Claiming more than the host has would keep the plugin from loading.
sub api {
    my $host = PVE::Storage->can('APIVER');
    return $host ? min($host->(), $NEWEST_API) : $NEWEST_API;
}

sub type {
    return 'pstorage';
}

sub plugindata {
    my %content = map { $_ => 1 } qw(images rootdir vztmpl iso backup snippets import);
    return {
        content                => [\%content, { images => 1, rootdir => 1 }],
        format                 => [{ map { $_ => 1 } keys %FEATURES }, 'raw'],
        'sensitive-properties' => {},
    };
}

# All plugins share one namespace of properties, hence the prefix.
sub properties {
    return { 'pstorage-cluster' => { description => 'Name of the pstorage cluster.', type => 'string' } };
}

sub options {
    my @optional = qw(nodes disable shared content content-dirs create-subdirs format options bwlimit prune-backups
        max-protected-backups preallocation);
    return {
        'pstorage-cluster' => { fixed => 1 },
        path               => { fixed => 1 },
        subdir             => { fixed => 1, optional => 1 },
        map { $_ => { optional => 1 } } @optional,
    };
}

sub check_config {
    my ($class, $storeid, $config, $create, @rest) = @_;
    if ($create) {
        $config->{path}   //= "/mnt/pve/$storeid";
        $config->{shared} //= 1;
    }
    return $class->SUPER::check_config($storeid, $config, $create, @rest);
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;
    if (!is_mounted($scfg) || is_dead(mount_point($scfg))) {
        my $parent = dirname(mount_point($scfg));
        make_path($parent);

        # Several daemons activate storages at once.
        open(my $lock, '<', $parent) or die "$parent: $!\n";
        flock($lock, LOCK_EX)        or die "$parent: $!\n";
        my $point = mount_point($scfg);
        run('umount', '--lazy', '--no-canonicalize', $point) if is_mounted($scfg) && is_dead($point);
        if (!is_mounted($scfg)) {
            make_path($point);
            run(mount_command($scfg));
        }
        close($lock);
    }
    return $class->SUPER::activate_storage($storeid, $scfg, $cache);
}

sub deactivate_storage {
    my ($class, $storeid, $scfg) = @_;
    run('umount', '--no-canonicalize', mount_point($scfg)) if is_mounted($scfg);
    return;
}

# Whether the guest of this configuration migrates with the volume. Its snapshots follow in sections of their own.
sub migrates_with {
    my ($config, $volid) = @_;
    open(my $file, '<', $config) or return 0;
    my $current = join('', readline($file)) =~ s/^\[.*//xmsr;
    close($file);
    return $current =~ /^lock:\s*migrate\s*$/xm && $current =~ /[\s=]\Q$volid\E(?:,|$)/xm;
}

# While the target of a migration starts, the guest's configuration still belongs to the source's node.
sub is_migration_target {
    my ($class, $storeid, $volname) = @_;
    my ($vtype, $owner, $format) = ($class->parse_volname($volname))[0, 2, 6];
    return 0 if $vtype ne 'images' || $format eq 'subvol';
    my $here    = abs_path("$CONFIG_DIR/local") // return 0;
    my @configs = grep { index($_, "$here/") != 0 } glob(abs_path($CONFIG_DIR) . '/nodes/*/qemu-server/*.conf');

    # A guest can also use a volume that is named after another one.
    my @of_owner = grep { m{/$owner[.]conf\z}x } @configs;
    return any { migrates_with($_, "$storeid:$volname") } @of_owner, @configs;
}

sub announce {
    my ($class, $storeid, $scfg, $volname, @options) = @_;
    return if !$class->is_migration_target($storeid, $volname);
    pstorage($scfg, 'volume', 'announce', @options, '--', scalar $class->filesystem_path($scfg, $volname));
    return;
}

sub activate_volume {
    my ($class, @arguments) = @_;
    my ($storeid, $scfg, $volname, $snapshot) = @arguments;
    $class->SUPER::activate_volume(@arguments);
    $class->announce($storeid, $scfg, $volname) if !length($snapshot);
    return;
}

# Proxmox calls this on the target of a migration that has failed, perhaps before its QEMU has opened the volume.
sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapshot) = @_;
    $class->announce($storeid, $scfg, $volname, '--cancel') if !length($snapshot);
    return;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    return if !is_mounted($scfg);
    return $class->SUPER::status($storeid, $scfg, $cache);
}

sub format_of {
    my ($class, $volname) = @_;
    return ($class->parse_volname($volname))[6];
}

sub has_internal_snapshots {
    my ($class, $volname) = @_;
    return $class->format_of($volname) eq 'qcow2';
}

# The mount shows the snapshots of DIR/FILE as DIR/.snapshots/FILE@NAME, and those of DIR as DIR/.snapshots/NAME.
sub filesystem_path {
    my ($class, $scfg, $volname, $snapshot) = @_;
    my ($path, @rest) = $class->SUPER::filesystem_path($scfg, $volname);
    $path = checked('path', $path);
    if (length($snapshot) && !$class->has_internal_snapshots($volname)) {
        my $name = checked('snapshot name', $snapshot);
        $path = $class->format_of($volname) eq 'subvol' ? "$path/.snapshots/$name" : $path =~ s{([^/]+)\z}{.snapshots/$1\@$name}xr;
    }
    return wantarray ? ($path, @rest) : $path;
}

# The base class would leave a subvolume its name, and make its top unusable for its clones.
sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    my ($name, $owner, $is_base, $format) = ($class->parse_volname($volname))[1, 2, 5, 6];
    return $class->SUPER::create_base($storeid, $scfg, $volname) if $format ne 'subvol';
    die "'$volname' is a template already\n"                     if $is_base;
    my $template = "$owner/" . $name =~ s/\A(?:subvol-|vm-)?/base-/xr;
    my ($from, $to) = map { scalar $class->filesystem_path($scfg, $_) } $volname, $template;
    die "'$template' exists\n" if -e $to;

    # An attempt that was interrupted may have left the snapshot.
    if ($class->cluster_snapshots($scfg, $volname)->{$TEMPLATE_SNAPSHOT}) {
        $class->change_snapshot($scfg, $volname, $TEMPLATE_SNAPSHOT, 'delete', '-y');
    }
    $class->change_snapshot($scfg, $volname, $TEMPLATE_SNAPSHOT, 'create');
    rename($from, $to) or die "$to: $!\n";
    return $template;
}

# A clone does not depend on its origin, so its name has no base, and the template can be removed before it.
sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapshot) = @_;
    if (!$class->volume_has_feature($scfg, 'clone', $storeid, $volname, $snapshot)) {
        die "only a template or a snapshot can be cloned, and of a qcow2 image only a template\n";
    }
    my $format = $class->format_of($volname);
    my $from   = $class->filesystem_path($scfg, $volname);
    $snapshot = $TEMPLATE_SNAPSHOT if $format eq 'subvol' && !length($snapshot);
    $from .= '@' . checked('snapshot name', $snapshot) if length($snapshot);

    $vmid = checked('guest ID', $vmid);
    my $clone = "$vmid/" . $class->find_free_diskname($storeid, $scfg, $vmid, $format, 1);
    my $to    = $class->filesystem_path($scfg, $clone);
    make_path(dirname($to));
    pstorage($scfg, 'clone', $from, $to);

    # A template's image is read-only, and a clone has its mode.
    $format eq 'subvol' or chmod(oct(640), $to) or die "$to: $!\n";
    return $clone;
}

# Has the trash keep a volume that is about to be removed. It keeps an image that QEMU has written to by itself.
sub keep_in_trash {
    my ($class, $scfg, $volname) = @_;
    my $path = $class->filesystem_path($scfg, $volname);
    my $size = (stat($path))[7] // return;
    if (-d $path) {
        return if exists pstorage($scfg, 'get-attr', '--', $path)->{trash};

        # A cluster that is being upgraded may not know this value.
        eval { pstorage($scfg, 'set-attr', '--', $path, 'trash=auto') } or $@ =~ /trash:[ ]/x or die "$@\n";
    }
    elsif ($size >= 2**20 && $size % 1024 == 0) {
        pstorage($scfg, 'volume', 'create', '--', $path, $size / 1024 . 'K');
    }
    return;
}

# The cluster refuses to remove a file that has snapshots.
sub free_image {
    my ($class, $storeid, $scfg, $volname, @rest) = @_;
    if (($class->parse_volname($volname))[0] eq 'images') {
        $class->keep_in_trash($scfg, $volname);
        $class->change_snapshot($scfg, $volname, $_, 'delete', '-y') for sort keys %{ $class->cluster_snapshots($scfg, $volname) };
    }
    return $class->SUPER::free_image($storeid, $scfg, $volname, @rest);
}

sub cluster_snapshots {
    my ($class, $scfg, $volname) = @_;
    my $path = $class->filesystem_path($scfg, $volname);
    return {} if !-e $path;
    my %info = map { $_->{name} => { id => $_->{id}, timestamp => $_->{created}, 'virtual-size' => $_->{size} } }
        @{ pstorage($scfg, 'snapshot', 'list', '--no-space', $path)->{snapshots} };
    return \%info;
}

sub change_snapshot {
    my ($class, $scfg, $volname, $snapshot, @command) = @_;
    my $path = $class->filesystem_path($scfg, $volname);
    pstorage($scfg, 'snapshot', @command, '--', $path, checked('snapshot name', $snapshot));
    return;
}

sub volume_snapshot {
    my ($class, @arguments) = @_;
    my ($scfg, undef, $volname, $snapshot) = @arguments;
    return $class->SUPER::volume_snapshot(@arguments) if $class->has_internal_snapshots($volname);
    return $class->change_snapshot($scfg, $volname, $snapshot, 'create');
}

sub volume_snapshot_rollback {
    my ($class, @arguments) = @_;
    my ($scfg, undef, $volname, $snapshot) = @arguments;
    return $class->SUPER::volume_snapshot_rollback(@arguments) if $class->has_internal_snapshots($volname);
    return $class->change_snapshot($scfg, $volname, $snapshot, 'rollback', '-y');
}

sub volume_snapshot_delete {
    my ($class, @arguments) = @_;
    my ($scfg, undef, $volname, $snapshot) = @arguments;
    return $class->SUPER::volume_snapshot_delete(@arguments) if $class->has_internal_snapshots($volname);
    return $class->change_snapshot($scfg, $volname, $snapshot, 'delete', '-y');
}

# Proxmox asks this of all disks of a guest before it rolls back the first.
sub volume_rollback_is_possible {
    my ($class, @arguments) = @_;
    my ($scfg, undef, $volname, $snapshot) = @arguments;
    return $class->SUPER::volume_rollback_is_possible(@arguments) if $class->has_internal_snapshots($volname);
    die "can't roll back: '$volname' has no snapshot '$snapshot'\n" if !$class->cluster_snapshots($scfg, $volname)->{$snapshot};
    return 1;
}

sub volume_snapshot_info {
    my ($class, @arguments) = @_;
    my ($scfg, undef, $volname) = @arguments;
    return $class->SUPER::volume_snapshot_info(@arguments) if $class->has_internal_snapshots($volname);
    return $class->cluster_snapshots($scfg, $volname);
}

sub rename_snapshot {
    die "snapshots of pstorage can't be renamed\n";
}

# A container's file system is mounted by the host, whose cache a snapshot does not hold.
sub volume_snapshot_needs_fsfreeze {
    return 1;
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapshot, $running, $options) = @_;
    my ($vtype, $is_base, $format) = ($class->parse_volname($volname))[0, 5, 6];
    return 0 if $vtype ne 'images' || !$FEATURES{$format};
    my $formats = $options && $options->{valid_target_formats};
    return 0 if $feature eq 'clone' && $formats && !grep { $_ eq $format } @$formats;
    my $state = length($snapshot) ? 'snapshot' : $is_base ? 'base' : 'current';
    return scalar grep { $_ eq $state } @{ $FEATURES{$format}{$feature} // [] };
}

# Appliances are imported, and notes and protection of backups are kept, as on a storage of type 'dir'.
sub get_import_metadata {
    my @arguments = @_;
    return PVE::Storage::DirPlugin::get_import_metadata(@arguments);
}

sub get_volume_attribute {
    my @arguments = @_;
    return PVE::Storage::DirPlugin::get_volume_attribute(@arguments);
}

sub update_volume_attribute {
    my @arguments = @_;
    return PVE::Storage::DirPlugin::update_volume_attribute(@arguments);
}

1;
