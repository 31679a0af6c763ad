//! What an NFS server needs of a mount: directory offsets and file handles that outlive descriptors, processes and mounts.

use crate::common::{run_command, wait_until};
use crate::read_cache::Mount;
use crate::semantics::small;
use crate::takeover::{crash, survives_crashes, upgrade};
use nix::libc::{ESTALE, SYS_name_to_handle_at, SYS_open_by_handle_at};
use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Lists up to `count` entries through a new descriptor, and advances the offset.
fn list(directory: &Path, offset: &mut u64, count: usize) -> Vec<String> {
    let (mut open, mut buffer) = (File::open(directory).expect("opened"), [MaybeUninit::uninit(); 1024]);
    open.seek(SeekFrom::Start(*offset)).expect("sought");
    let (mut entries, mut names) = (rustix::fs::RawDir::new(open, &mut buffer), Vec::new());
    while names.len() < count
        && let Some(entry) = entries.next()
    {
        let entry = entry.expect("listed");
        *offset = entry.next_entry_cookie();
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names
}

fn fill(directory: &Path, names: &[String]) {
    fs::create_dir(directory).expect("created");
    names.iter().for_each(|name| symlink("x", directory.join(name)).expect("created"));
}

#[test]
fn a_listing_continues_on_another_mount_although_the_names_at_its_offset_are_gone() {
    let c = small("nfs-offsets");
    let second = Mount::new(&c, "second", &[]);
    for (directory, prefix) in [("short", "f"), ("long", &*"é".repeat(100))] {
        let names: Vec<String> = (0..60).map(|n| format!("{prefix}{n:03}")).collect();
        let (mounts, mut offset) = ([c.mnt(directory), second.file(directory)], 0);
        fill(&mounts[0], &names);
        assert_eq!(list(&mounts[0], &mut offset, 2), [".", ".."]);
        for (n, part) in names.chunks(12).enumerate() {
            let at = &mounts[n % 2];
            assert_eq!(list(at, &mut offset, 11), part[..11]);
            part[9..].iter().for_each(|name| fs::remove_file(at.join(name)).expect("removed"));
            symlink("x", at.join(format!("a{n}"))).expect("created");
            assert_eq!(list(at, &mut 0, 99).len(), 60 - 2 * n, "another listing");
        }
        assert_eq!(list(&mounts[1], &mut offset, 99), [""; 0]);
    }
}

#[test]
fn a_listing_continues_after_a_takeover_although_all_similar_names_are_gone() {
    let c = small("nfs-takeover");
    let names: Vec<String> =
        (0..9).map(|n| format!("vm-10{}-{}", n / 3, ["conf", "disk-0", "disk-1"][n % 3])).collect();
    let (directory, mut offset) = (c.mnt("d"), 2);
    fill(&directory, &names);
    for (n, guest) in names.chunks(3).enumerate() {
        assert_eq!(list(&directory, &mut offset, 2), guest[..2]);
        guest[1..].iter().for_each(|name| fs::remove_file(directory.join(name)).expect("removed"));
        match n {
            0 => upgrade(&c.mnt("")),
            1 if survives_crashes() => crash(&c.mnt(""), nix::sys::signal::SIGKILL),
            _ => {}
        }
    }
    assert_eq!(list(&directory, &mut offset, 9), [""; 0]);
}

fn perl(script: &str, path: &Path, argument: &str) -> String {
    run_command(Command::new("perl").args(["-e", script]).arg(path).arg(argument)).ok().into()
}

fn handle_of(path: &Path) -> String {
    let script = format!(
        "my ($handle, $mount) = (pack('Lx132', 128), pack('x8'));
         syscall({SYS_name_to_handle_at}, -100, $ARGV[0], $handle, $mount, 0) == 0 or die $!;
         print unpack('H*', $handle)"
    );
    perl(&script, path, "")
}

/// The inode that a handle opens on a mount, or the errno.
fn open_handle(mount: &Path, handle: &str) -> Result<u64, i32> {
    let script = format!(
        "open my $mount, '<', $ARGV[0] or die $!; my $handle = pack('H*', $ARGV[1]);
         my $fd = syscall({SYS_open_by_handle_at}, fileno $mount, $handle, 0);
         print $fd < 0 ? -($! + 0) : (stat qq(/proc/self/fd/$fd))[1];
         opendir my $root, $ARGV[0]; die 'a hidden name is listed' if grep /^\\.\\w/, readdir $root"
    );
    let said = perl(&script, mount, handle);
    said.parse().map_err(|_| -said.parse::<i32>().expect(&said))
}

#[test]
fn each_kind_of_handle_opens_on_a_mount_that_has_never_seen_it() {
    let c = small("nfs-handles");
    fs::create_dir_all(c.mnt("top/d/e/deep")).expect("created");
    ["top/d/e/f", "top/removed"].iter().for_each(|name| fs::write(c.mnt(name), "x").expect("written"));
    for owner in ["/", "/top", "/top/d/e/f"] {
        c.admin(&["snapshot", "create", owner, "s"]);
    }
    // The deepest first, since the kernel keeps what it has passed.
    let paths = [
        "top/d/e/.snapshots/f@s",
        "top/d/e/f",
        "top/d/e/.snapshots",
        "top/.snapshots/s/d/e/f",
        "top/.snapshots/s/d/e",
        ".snapshots/s",
        ".pstorage.info/statistics",
        ".pstorage.info",
        "",
        "top/d/e/deep",
    ];
    let known = paths.map(|path| (path, handle_of(&c.mnt(path)), c.mnt(path).metadata().expect(path).ino()));
    for path in paths {
        assert!(nix::sys::statvfs::statvfs(&c.mnt(path)).expect(path).blocks() > 0, "{path}");
    }
    let (removed, _keeps_it) =
        (handle_of(&c.mnt("top/removed")), File::open(c.mnt("top/removed")).expect("opened"));
    fs::remove_file(c.mnt("top/removed")).expect("removed");

    let second = Mount::new(&c, "second", &[]);
    for (path, handle, inode) in &known {
        if *path == "top/d/e/deep" {
            fs::rename(c.mnt("top/d"), c.mnt("top/moved")).expect("renamed");
        }
        assert_eq!(open_handle(&second.file(""), handle), Ok(*inode), "{path}");
    }
    assert_eq!(open_handle(&second.file(""), &removed), Err(ESTALE));
    assert_eq!(handle_of(&second.file("top/moved/e/f")), known[1].1);
}

#[test]
fn the_times_of_snapshots_tell_that_a_cached_listing_is_outdated() {
    let c = small("nfs-times");
    c.admin(&["snapshot", "create", "/", "stays"]);
    let modified = || c.mnt(".snapshots").metadata().and_then(|found| found.modified()).expect("there");
    for change in ["create", "delete"] {
        let before = modified();
        c.admin(&["snapshot", change, "/", "s"]);
        wait_until(change, Duration::from_secs(20), || modified() > before);
    }
}
