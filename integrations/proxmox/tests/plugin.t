# The plugin against a real cluster 'local', in taint mode; tests/tests/cluster/proxmox.rs runs this.
# Arguments: the directory of our programs, and the cluster's directory.
use strict;
use warnings;

use Test::More;

use PVE::Storage::Custom::PStoragePlugin;

my ($programs, $top) = map { /(.*)/x } @ARGV;
my $plugin = 'PVE::Storage::Custom::PStoragePlugin';
$PVE::Storage::Custom::PStoragePlugin::SEARCH_PATH = "$programs:/usr/sbin:/usr/bin:/sbin:/bin";
local $SIG{__WARN__} = sub { fail("a warning: @_") };

# As Proxmox's values, which come from files and requests.
sub tainted {
    my ($text) = @_;
    return $text . substr($ARGV[0], 0, 0);
}

sub run {
    my @words = @_;
    return PVE::Storage::Custom::PStoragePlugin::run(@words);
}

sub error_of {
    my ($code) = @_;
    return eval { $code->(); 1 } ? 'no error' : $@;
}

sub node {
    my ($name, %more) = @_;
    my %config = ('pstorage-cluster' => 'local', path => "$top/$name", subdir => '/pve/', options => "log=$top/$name.log", %more);
    return $plugin->check_config('pcs1', { map { $_ => tainted($config{$_}) } keys %config }, 1);
}

sub put {
    my ($path, $text) = @_;
    open(my $file, '>', $path) or return 0;
    print {$file} $text;
    return close($file);
}

sub content {
    my ($scfg, @volume) = @_;
    my $path = $plugin->filesystem_path($scfg, @volume);
    open(my $file, '<', $path) or return "$path: $!";
    my $line = readline($file);
    close($file);
    return $line;
}

ok(${^TAINT}, 'taint mode');
is($plugin->api, 15, 'the newest API');
for my $case ([11, 11], [16, 15]) {
    local *PVE::Storage::APIVER = sub { $case->[0] };
    die "no version\n" if !defined(&PVE::Storage::APIVER);
    is($plugin->api, $case->[1], "on a host with API $case->[0]");
}
my $defaults = $plugin->check_config('pcs1', { 'pstorage-cluster' => 'pcs1' }, 1);
is_deeply([@$defaults{qw(path shared)}], ['/mnt/pve/pcs1', 1], 'defaults');
is_deeply($plugin->check_config('pcs1', {}, 0), {}, 'an update adds none');

like(error_of(sub { run('missing', 'program') }), qr/\Acan't[ ]run[ ]missing:.*exec.*No[ ]such[ ]file[ ]or[ ]directory\n\z/x, 'a missing program');
like(error_of(sub { run('missing', 'look at this') }), qr/No[ ]such[ ]file/x, 'whatever its arguments');

# Mounting.
mkdir("$top/mnt/pve") or die "$!\n";
my ($one, $two) = (node('node one'), node('node2'));
is(scalar $plugin->status('pcs1', $one), undef, 'inactive without the mount');
$plugin->activate_storage('pcs1', $_) for $one, $one, $two;
is($plugin->status('pcs1', $one), "status of $top/node one", 'active');
is(run('grep', '-cF', "$top/node", '/proc/self/mounts'), "2\n", 'each node has mounted once');
ok(-d "$top/mnt/pve/images", 'in the subdirectory');
for my $case (
    [node('node2', subdir => '/'),                   qr{pstorage://local/pve[ ]is[ ]mounted}x],
    [node('node3', subdir => '/missing'),            qr{/missing}x],
    [node('node3', 'pstorage-cluster' => '-f; true'), qr/invalid[ ]cluster[ ]name/x],
) {
    like(error_of(sub { $plugin->activate_storage('pcs1', $case->[0]) }), $case->[1], 'a wrong configuration');
}

# Snapshots, seen from both nodes.
my ($disk, $before) = map { tainted($_) } '100/vm-100-disk-0.raw', 'before';
my $path = $plugin->filesystem_path($one, $disk);
mkdir("$top/node one/images/100") or die "$!\n";
ok(put($path, 'first'), 'an image');
$plugin->volume_snapshot($one, 'pcs1', $disk, $before);
ok(put($path, 'second, and larger'), 'it grows');
$plugin->volume_snapshot($two, 'pcs1', $disk, '__base__');
like(error_of(sub { $plugin->volume_snapshot($one, 'pcs1', $disk, $before) }), qr/already/x, 'a name is used once');
like(error_of(sub { $plugin->volume_snapshot($one, 'pcs1', $disk, '../x') }), qr/invalid[ ]snapshot/x, 'a bad name');
is(content($two, $disk, $before), 'first', 'a snapshot has a path');
ok(!put(scalar $plugin->filesystem_path($one, $disk, $before), 'x'), 'which is read-only');
my $info = $plugin->volume_snapshot_info($two, 'pcs1', $disk);
is_deeply({ map { $_ => $info->{$_}{'virtual-size'} } keys %$info }, { before => 5, __base__ => 18 }, 'the list');
cmp_ok(abs($info->{before}{timestamp} - time), '<', 600, 'with times');

my $rollback = sub { $plugin->volume_snapshot_rollback($two, 'pcs1', $disk, @_) };
open(my $guest, '+<', $path) or die "$!\n";
like(error_of(sub { $rollback->($before) }), qr/open/x, 'no rollback under a running guest');
close($guest);
like(error_of(sub { $plugin->volume_rollback_is_possible($two, 'pcs1', $disk, 'none') }), qr/no[ ]snapshot/x, 'nor to nothing');
ok($plugin->volume_rollback_is_possible($two, 'pcs1', $disk, $before), 'but past a later snapshot');
$rollback->($before);
is(content($one, $disk), 'first', 'rolled back');
$rollback->('__base__');
is(content($one, $disk), 'second, and larger', 'and forward');

# Clones.
my $clone = sub { $plugin->clone_image($two, 'pcs1', $_[0], tainted('200'), $_[1]) };
like(error_of(sub { $clone->($disk) }), qr/template[ ]or[ ]a[ ]snapshot/x, 'no clone of an image in use');
is($clone->($disk, $before), '200/vm-200-disk-0.raw', 'a clone of a snapshot');
$plugin->volume_snapshot_delete($one, 'pcs1', $disk, $before);
is_deeply([keys %{ $plugin->volume_snapshot_info($one, 'pcs1', $disk) }], ['__base__'], 'a snapshot is deleted');
is(content($one, '200/vm-200-disk-0.raw'), 'first', 'its clone stays');

my $template = '100/base-100-disk-0.raw';
my $template_path = $plugin->filesystem_path($one, $template);
ok(rename($path, $template_path) && chmod(oct(444), $template_path), 'a template');
is($clone->($template), '200/vm-200-disk-1.raw', 'a linked clone');
my $linked = $plugin->filesystem_path($two, '200/vm-200-disk-1.raw');
is((stat($linked))[2] & oct(777), oct(640), 'is writable');
$plugin->free_image('pcs1', $one, $template, 1, 'raw');
ok(!-e $template_path, 'an image is removed with its snapshots');
is(content($two, '200/vm-200-disk-1.raw'), 'second, and larger', 'its clone stays');
is_deeply($plugin->volume_snapshot_info($one, 'pcs1', $template), {}, 'and it has none');

# Proxmox lists the files of the formats that a plugin names.
is_deeply([sort keys %{ $plugin->plugindata->{format}[0] }], [qw(qcow2 raw subvol)], 'formats');
ok($plugin->plugindata->{content}[0]{import} && node('node2', preallocation => 'off'), 'import and preallocation');

my $qcow2 = '100/base-100-disk-1.qcow2';
ok(put(scalar $plugin->filesystem_path($one, $qcow2), 'QFI'), 'a qcow2 image');
for my $method (qw(snapshot snapshot_rollback snapshot_delete snapshot_info rollback_is_possible)) {
    is($plugin->can("volume_$method")->($plugin, $one, 'pcs1', $qcow2, $before), 'by qemu-img', "its $method");
}
is(content($two, $qcow2, $before), 'QFI', 'its snapshots have its own path');
is($clone->($qcow2), '200/vm-200-disk-0.qcow2', 'its clone');
like(error_of(sub { $clone->($qcow2, $before) }), qr/only[ ]a[ ]template/x, 'no clone of a snapshot inside it');

my $subvolume = tainted('100/subvol-100-disk-2.subvol');
my $root      = $plugin->filesystem_path($one, $subvolume);
my $hostname  = sub { run('cat', $plugin->filesystem_path($two, @_) . '/hostname') };
ok(mkdir($root, oct(755)) && put("$root/hostname", 'first'), 'a subvolume');
$plugin->volume_snapshot($one, 'pcs1', $subvolume, $before);
put("$root/hostname", 'second');
is($hostname->($subvolume, $before), 'first', 'its snapshot has a path');
$plugin->volume_snapshot_rollback($one, 'pcs1', $subvolume, $before);
is($hostname->($subvolume), 'first', 'it is rolled back');
put("$root/hostname", 'template');
my $tree = $plugin->create_base('pcs1', $one, $subvolume);
is($tree, '100/base-100-disk-2.subvol', 'it becomes a template');
is($clone->($tree), '200/subvol-200-disk-0.subvol', 'which is cloned');
$plugin->free_image('pcs1', $one, $tree, 1, 'subvol');
ok(!-e $plugin->filesystem_path($one, $tree), 'and removed with its snapshots');
is($hostname->('200/subvol-200-disk-0.subvol'), 'template', 'its clone stays');
is((stat("$top/node2/images/200/subvol-200-disk-0.subvol"))[2] & oct(777), oct(755), 'with the mode of a root directory');

# What is freed comes back from the trash.
{
    my $restore = sub { PVE::Storage::Custom::PStoragePlugin::pstorage($one, 'trash', 'restore', shift) };
    $restore->(scalar $plugin->filesystem_path($one, $tree));
    is($hostname->($tree), 'template', 'a freed subvolume is restored');
    my $image = '100/vm-100-disk-7.raw';
    my $file  = $plugin->filesystem_path($one, $image);
    put($file, 'x' x 2**20);
    $plugin->free_image('pcs1', $one, $image, 0, 'raw');
    $restore->($file);
    ok(content($two, $image) eq 'x' x 2**20, 'and so is an image');
}

for my $case (
    [1, 'snapshot', $qcow2 =~ s/base/vm/xr], [0, 'snapshot', $subvolume], [0, 'sparseinit', $subvolume],
    [0, 'copy', $subvolume, $before], [1, 'copy', $subvolume], [1, 'copy', $tree], [1, 'clone', $tree],
    [1, 'snapshot', $disk], [0, 'snapshot', '100/vm-100-disk-0.vmdk'], [0, 'replicate', $disk], [1, 'template', $disk],
    [0, 'clone', $disk], [1, 'clone', $disk, $before], [1, 'clone', $template], [1, 'copy', $disk, $before],
    [0, 'clone', $template, undef, 0, { valid_target_formats => ['qcow2'] }],
) {
    my ($expected, $feature, @volume) = @$case;
    is($plugin->volume_has_feature($one, $feature, 'pcs1', @volume), $expected, "$feature of $volume[0]");
}

# Only the target of a migration can open the disk of a running guest.
{
    local $PVE::Storage::Custom::PStoragePlugin::CONFIG_DIR = "$top/pve";
    run('mkdir', '-p', map { "$PVE::Storage::Custom::PStoragePlugin::CONFIG_DIR/nodes/$_/qemu-server" } qw(source target));
    symlink('nodes/target', "$top/pve/local") or die "$!\n";
    my $target = node('target', options => "log=$top/target.log,open_wait=1");
    my $volume = tainted('200/vm-200-disk-0.raw');
    $plugin->activate_storage('pcs1', $target);
    open(my $running, '+<', scalar $plugin->filesystem_path($one, $volume)) or die "$!\n";
    for my $case (
        [0, 'a second machine',     "[old]\nlock: migrate\n", 'activate_volume'],
        [0, 'an abandoned attempt', "lock: migrate\n",        'activate_volume', 'deactivate_volume'],
        [1, 'the target',           "lock: migrate\n",        'activate_volume'],
    ) {
        my ($expected, $name, $lock, @calls) = @$case;
        put("$top/pve/nodes/source/qemu-server/200.conf", "scsi0: pcs1:$volume,size=1M\n$lock") or die "$!\n";
        $plugin->$_('pcs1', $target, $volume) for @calls;
        my ($opens) = PVE::Storage::Custom::PStoragePlugin::try_run('tee', '-a', scalar $plugin->filesystem_path($target, $volume));
        is(0 + $opens, $expected, $name);
    }
    close($running);
    $plugin->deactivate_storage('pcs1', $target);
}

# A mount that is dead, as after the death of its processes, is replaced.
opendir(my $busy, "$top/node2") or die "$!\n";
like(error_of(sub { run('umount', '--force', "$top/node2") }), qr/busy/x, 'the connection is aborted');
ok(PVE::Storage::Custom::PStoragePlugin::is_dead("$top/node2"), 'so the mount is dead');
$plugin->activate_storage('pcs1', $two);
closedir($busy);
is(content($two, '200/vm-200-disk-0.raw'), 'first', 'and mounted again');

$plugin->deactivate_storage('pcs1', $_) for $one, $one, $two;
is(scalar $plugin->status('pcs1', $two), undef, 'unmounted');
like(error_of(sub { $plugin->volume_snapshot($one, 'pcs1', $disk, 'x') }), qr/not[ ]mounted/x, 'and then left alone');

done_testing();
