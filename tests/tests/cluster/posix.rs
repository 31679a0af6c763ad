//! What containers and backups need of the mount: hard links, names as bytes, ACLs, unnamed files, whiteouts, `chattr`.

use crate::common::{Cluster, read, run_command, wait_until};
use crate::read_cache::Mount;
use crate::semantics::{figure, small, small_with_writeback};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use pstorage_tests::debian::{Debian, with_mirror};
use rustix::fs::{self as sys, AtFlags, CWD, IFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const ACCESS: &str = "system.posix_acl_access";
const DEFAULT: &str = "system.posix_acl_default";
/// Other hosts see attributes within a second.
const SOON: Duration = Duration::from_secs(20);

fn stat(path: impl AsRef<Path>) -> fs::Metadata {
    fs::symlink_metadata(&path).unwrap_or_else(|e| panic!("{}: {e}", path.as_ref().display()))
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| Errno::from_io_error(&error))
}

fn names_in(directory: &Path) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(directory).expect("listed");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("read").file_name().into_encoded_bytes()).collect();
    names.sort();
    names
}

fn shell(directory: &Path, script: &str) -> String {
    run_command(Command::new("sh").args(["-ec", script]).current_dir(directory)).ok().into()
}

#[test]
fn hard_links_are_counted_on_all_hosts_and_the_last_one_keeps_the_data() {
    let c = small_with_writeback("links");
    let other = Mount::new(&c, "other", &[]);
    // In a row, so that the directory is delegated when the links are made and removed.
    fs::create_dir(c.mnt("d")).expect("made");
    (0..30).for_each(|n| fs::write(c.mnt(&format!("d/{n}")), n.to_string()).expect("written"));
    fs::hard_link(c.mnt("d/29"), c.mnt("second")).expect("linked");
    fs::hard_link(c.mnt("second"), c.mnt("d/third")).expect("linked");
    let inode = stat(c.mnt("d/29")).ino();
    for path in [c.mnt("d/29"), c.mnt("d/third"), other.file("second")] {
        assert_eq!((stat(&path).ino(), stat(&path).nlink()), (inode, 3), "{path:?}");
    }
    assert_eq!(errno(fs::hard_link(other.file("second"), other.file("d/0"))), Some(Errno::EXIST));
    assert_eq!(errno(fs::hard_link(c.mnt("d"), c.mnt("e"))), Some(Errno::PERM));
    std::thread::sleep(Duration::from_millis(1100)); // The other host has looked into the directory.
    (0..30).for_each(|n| fs::remove_file(c.mnt(&format!("d/{n}"))).expect("removed"));
    assert_eq!(stat(c.mnt("second")).nlink(), 2);

    // The other host has both names in its cache, and loses one.
    assert_eq!(read(&other.file("d/third")), b"29");
    fs::write(c.mnt("new"), "new")
        .and_then(|()| fs::rename(c.mnt("new"), c.mnt("second")))
        .expect("replaced");
    fs::write(other.file("d/third"), "changed").expect("written");
    assert_eq!((read(&c.mnt("d/third")), read(&other.file("second"))), (b"changed".into(), b"new".into()));
    wait_until("one link", SOON, || stat(other.file("d/third")).nlink() == 1);

    // The same if it has cached the name that the file had before it was linked.
    fs::hard_link(c.mnt("d/third"), c.mnt("fourth"))
        .and_then(|()| fs::remove_file(c.mnt("d/third")))
        .expect("moved");
    fs::write(other.file("fourth"), "again").expect("written");

    // Opening a file costs the same however many names it has.
    (0..50).for_each(|n| fs::hard_link(c.mnt("second"), c.mnt(&format!("d/link{n}"))).expect("linked"));
    let before = figure(&c, "mds_requests");
    assert_eq!(read(&c.mnt("d/link7")), b"new");
    assert!(figure(&c, "mds_requests") < before + 30);
    symlink("target", c.mnt("soft"))
        .and_then(|()| fs::hard_link(c.mnt("soft"), c.mnt("hard")))
        .expect("linked");
    assert_eq!(fs::read_link(other.file("hard")).expect("a symbolic link"), Path::new("target"));
}

#[test]
fn names_and_link_targets_are_bytes_and_the_entry_of_the_parent_has_its_number() {
    let c = small("bytes");
    let other = Mount::new(&c, "other", &[]);
    let mut names: Vec<Vec<u8>> = (0x80..0xa0).map(|byte| vec![b'a', byte]).collect();
    names.extend([b"caf\xe9".into(), "café".into(), b"caf\\xe9".into(), vec![0xff; 255]]);
    let at = |top: &Path, name: &[u8]| top.join(OsStr::from_bytes(name));
    let (here, there) = (at(&c.mnt(""), b"\xd6\xd0"), at(&other.file(""), b"\xd6\xd0"));
    fs::create_dir(&here).expect("made");
    names.iter().for_each(|name| fs::write(at(&here, name), name).expect("written"));
    names.sort();
    assert_eq!(names_in(&there), names);
    assert!(names.iter().all(|name| read(&at(&there, name)) == *name));
    assert_eq!(errno(fs::write(at(&here, &[0xff; 256]), "")), Some(Errno::NAMETOOLONG));
    assert_eq!(errno(fs::metadata(at(&here, b"n\xe9ant"))), Some(Errno::NOENT));
    fs::rename(at(&there, b"caf\xe9"), at(&there, b"\xe9")).expect("renamed");
    for target in [&b"\xe9"[..], &[0xfe; 4095]] {
        symlink(OsStr::from_bytes(target), here.join(target.len().to_string())).expect("made");
        let link = there.join(target.len().to_string());
        assert_eq!(fs::read_link(&link).expect("read").as_os_str().as_bytes(), target);
        assert_eq!(stat(&link).len(), target.len() as u64);
    }
    assert_eq!(read(&here.join("1")), b"caf\xe9");

    fs::create_dir(here.join("below")).expect("made");
    for (directory, parent) in [(there.join("below"), &there), (other.file(""), &other.file(""))] {
        let mut entries = sys::Dir::new(File::open(directory).expect("opened")).expect("read").flatten();
        assert_eq!(
            entries.find(|entry| entry.file_name() == c"..").expect("listed").ino(),
            stat(parent).ino()
        );
    }
}

/// With permissions for the owner, user 33, the owning group, the mask and others.
fn acl(permissions: [u8; 5]) -> Vec<u8> {
    let entry = |(tag, allowed): (u8, u8)| {
        [tag, 0, allowed, 0].into_iter().chain(if tag == 2 { 33 } else { u32::MAX }.to_le_bytes())
    };
    [2, 0, 0, 0]
        .into_iter()
        .chain([1, 2, 4, 0x10, 0x20].into_iter().zip(permissions).flat_map(entry))
        .collect()
}

fn acl_of(path: &Path, name: &str) -> Result<Vec<u8>, Errno> {
    let mut value = [0; 64];
    sys::getxattr(path, name, &mut value).map(|len| value[..len].into())
}

/// Runs something on a thread whose file system ids are those of another user.
fn as_user<T: Send>(user: u32, group: u32, run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setfsgid(Gid::from_raw(group));
            setfsuid(Uid::from_raw(user));
            run()
        });
        thread.join().expect("no panic")
    })
}

#[test]
fn a_snapshot_does_not_show_other_users_a_file_that_was_made_private() {
    let c = small("private-snapshots");
    shell(
        &c.mnt(""),
        "umask 022; mkdir files tree acl; for d in *; do echo x > $d/file; done; chown 44 tree",
    );
    sys::setxattr(c.mnt("acl"), ACCESS, &acl([7, 5, 0, 5, 0]), XattrFlags::empty()).expect("set");
    for path in ["/files/file", "/tree", "/acl/file"] {
        c.admin(&["snapshot", "create", path, "s"]);
    }
    let top = File::open(c.mnt("")).expect("opened");
    let opens = |name: &str, user| {
        as_user(user, user, || sys::openat(&top, name, OFlags::RDONLY, Mode::empty()).map(drop))
    };
    let of_files = ["files/.snapshots/file@s", "acl/.snapshots/file@s"];
    assert_eq!(of_files.map(|name| opens(name, 33)), [Ok(()); 2]);
    shell(&c.mnt(""), "chmod 600 */file");
    for name in of_files.into_iter().chain(["tree/.snapshots/s/file"]) {
        wait_until(name, Duration::from_secs(20), || opens(name, 33) == Err(Errno::ACCESS));
        assert_eq!(opens(name, 0), Ok(()));
    }
    assert_eq!(opens("tree/.snapshots/s/file", 44), Ok(()));
}

#[test]
fn acls_decide_on_all_hosts_and_default_ones_replace_the_umask() {
    let c = small_with_writeback("acl");
    let other = Mount::new(&c, "other", &[]);
    // Not every user can reach the mount points.
    let (here, there) = (File::open(c.mnt("")).expect("opened"), File::open(other.file("")).expect("opened"));
    let opens = |top: &File, name: &str, user, group| {
        as_user(user, group, || sys::openat(top, name, OFlags::RDONLY, Mode::empty()).map(drop))
    };
    shell(&c.mnt(""), "umask 077; echo secret > file; chgrp 50 file; umask 027; mkdir d; mkfifo fifo");
    assert_eq!(["file", "d", "fifo"].map(|name| stat(c.mnt(name)).mode() & 0o777), [0o600, 0o750, 0o640]);
    assert_eq!(opens(&there, "file", 33, 33), Err(Errno::ACCESS));
    sys::setxattr(c.mnt("file"), ACCESS, &acl([6, 4, 0, 4, 0]), XattrFlags::empty()).expect("set");
    assert_eq!((opens(&here, "file", 33, 33), stat(c.mnt("file")).mode() & 0o777), (Ok(()), 0o640));
    wait_until("the other host to know the ACL", SOON, || {
        assert_eq!(opens(&there, "file", 34, 50), Err(Errno::ACCESS), "the mask is no right of the group");
        opens(&there, "file", 33, 33).is_ok()
    });
    fs::set_permissions(other.file("file"), Permissions::from_mode(0o700)).expect("set");
    assert_eq!(acl_of(&other.file("file"), ACCESS), Ok(acl([7, 4, 0, 0, 0])));
    assert_eq!(opens(&there, "file", 33, 33), Err(Errno::ACCESS));
    assert_eq!(opens(&here, ".pstorage.info/statistics", 33, 33), Ok(()));

    // In a row: a delegated directory passes its ACL on too.
    shell(&c.mnt(""), "mkdir shared; umask 077; for n in 1 2 3 4 5 6 7 8 9; do : > shared/before$n; done");
    sys::setxattr(other.file("shared"), DEFAULT, &acl([7, 7, 5, 7, 0]), XattrFlags::empty()).expect("set");
    shell(&c.mnt("shared"), "umask 077; : > new; mkdir d; for n in 1 2 3 4 5 6 7 8 9; do : > d/$n; done");
    assert_eq!(stat(c.mnt("shared/before9")).mode() & 0o777, 0o600);
    assert_eq!(acl_of(&c.mnt("shared/d"), DEFAULT), Ok(acl([7, 7, 5, 7, 0])));
    for name in ["shared/new", "shared/d/9"] {
        assert_eq!(
            (acl_of(&c.mnt(name), ACCESS), stat(c.mnt(name)).mode() & 0o777),
            (Ok(acl([6, 7, 5, 6, 0])), 0o660)
        );
    }
    sys::removexattr(c.mnt("shared/new"), ACCESS)
        .and_then(|()| sys::removexattr(c.mnt("shared/new"), ACCESS))
        .expect("removed");

    // An owner who is not in the file's group loses the set-gid bit, as with chmod.
    chown(c.mnt("file"), Some(33), None).expect("given away");
    let file = File::open(c.mnt("file")).expect("opened");
    for (group, bit) in [(50, 0o2000), (33, 0)] {
        file.set_permissions(Permissions::from_mode(0o2750)).expect("set");
        as_user(33, group, || sys::fsetxattr(&file, ACCESS, &acl([7, 4, 5, 5, 0]), XattrFlags::empty()))
            .expect("set");
        assert_eq!(stat(c.mnt("file")).mode() & 0o7777, 0o750 | bit);
    }
}

#[test]
fn truncation_drops_set_id_bits_exactly_when_the_kernel_asks() {
    let c = small("set-id");
    let script = "for how in '' 'setpriv --bounding-set -fsetid --inh-caps -fsetid'; do
        for mode in 6777 6666; do
            echo x > file; chgrp 50 file; chmod $mode file; $how truncate -s 0 file; stat -c %a file
        done
    done";
    assert_eq!(shell(&c.mnt(""), script), "6777\n6666\n777\n666\n");
}

#[test]
fn an_unnamed_file_appears_whole_when_it_is_linked_or_never() {
    let c = small("unnamed");
    let other = Mount::new(&c, "other", &[]);
    let unnamed = || {
        let mut file =
            File::from(sys::open(c.mnt(""), OFlags::TMPFILE | OFlags::RDWR, Mode::RUSR).expect("made"));
        file.write_all(b"whole").expect("written");
        file
    };
    let files = || sys::statfs(c.mnt("")).map(|fs| fs.f_files - fs.f_ffree).expect("counted");
    let before = files();
    let (kept, dropped) = (unnamed(), unnamed());
    assert_eq!((kept.metadata().expect("there").nlink(), names_in(&other.file("")).len()), (0, 0));
    let by_descriptor = format!("/proc/self/fd/{}", kept.as_raw_fd());
    sys::linkat(CWD, by_descriptor, CWD, c.mnt("named"), AtFlags::SYMLINK_FOLLOW).expect("linked");
    let found = stat(other.file("named"));
    assert_eq!(
        (found.nlink(), found.mode() & 0o777, read(&other.file("named"))),
        (1, 0o400, b"whole".into())
    );
    drop((kept, dropped));
    wait_until("the other one to be deleted", SOON, || files() == before + 1);
    assert_eq!(read(&c.mnt("named")), b"whole");
}

#[test]
fn the_mount_is_an_upper_layer_of_overlayfs() {
    struct Overlay<'a>(&'a Path);
    impl Drop for Overlay<'_> {
        fn drop(&mut self) {
            let _ = umount2(self.0, MntFlags::MNT_DETACH);
        }
    }
    let c = small("overlay");
    let top = c.mnt("");
    shell(&top, "mkdir -p lower/d upper work; for f in a b c d/e one two; do echo $f > lower/$f; done");
    sys::renameat_with(CWD, c.mnt("lower/one"), CWD, c.mnt("lower/two"), RenameFlags::EXCHANGE)
        .expect("exchanged");
    sys::renameat_with(CWD, c.mnt("lower/one"), CWD, c.mnt("moved"), RenameFlags::WHITEOUT).expect("renamed");
    let is_whiteout = |name| stat(c.mnt(name)).file_type().is_char_device() && stat(c.mnt(name)).rdev() == 0;
    assert!(is_whiteout("lower/one") && read(&c.mnt("moved")) == b"two\n");
    if !fs::read_to_string("/proc/filesystems").expect("read").contains("overlay") {
        return crate::common::skipped("the kernel has no overlayfs");
    }
    let merged = c.dir.0.join("merged");
    fs::create_dir(&merged).expect("made");
    let layers = format!("lowerdir={0}lower,upperdir={0}upper,workdir={0}work", top.display());
    for script in ["mv a moved; rm b; echo more >> c; rm -r d; mkdir d; ln c linked", ":"] {
        mount(Some("none"), &merged, Some("overlay"), MsFlags::empty(), Some(&*layers)).expect("mounted");
        let _mounted = Overlay(&merged);
        let seen = shell(&merged, &format!("{script}; echo * d/*; cat moved linked"));
        assert_eq!(seen, "c d linked moved two d/*\na\nc\nmore\n");
    }
    assert!(is_whiteout("upper/a") && is_whiteout("upper/b") && read(&c.mnt("lower/c")) == b"c\n");
}

#[test]
fn an_immutable_template_is_changed_by_no_host_and_cloned_by_all() {
    let c = small("immutable");
    let other = Mount::new(&c, "other", &[]);
    let set = |path: &Path, flags| sys::ioctl_setflags(File::open(path).expect("opened"), flags);
    let get = |path: &Path| sys::ioctl_getflags(File::open(path).expect("opened")).expect("read");
    fs::create_dir(c.mnt("d")).expect("made");
    (0..20).for_each(|n| fs::write(c.mnt(&format!("d/{n}")), "template").expect("written"));
    // Open all the time, so that this host keeps its write lease.
    let (path, reader) = (c.mnt("d/19"), File::open(c.mnt("d/19")).expect("opened"));
    sys::ioctl_setflags(&reader, IFlags::IMMUTABLE).expect("set");
    for path in [&path, &other.file("d/19")] {
        let beside = path.with_file_name("beside");
        (0..10).for_each(|_| fs::write(&beside, "").and_then(|()| fs::remove_file(&beside)).expect("free"));
        for refused in [
            fs::write(path, "changed"),
            fs::remove_file(path),
            fs::rename(path, &beside),
            fs::hard_link(path, &beside),
            fs::set_permissions(path, Permissions::from_mode(0o600)),
        ] {
            assert_eq!(errno(refused), Some(Errno::PERM), "{path:?}");
        }
        assert_eq!((get(path), read(path)), (IFlags::IMMUTABLE, b"template".into()));
    }
    c.admin(&["clone", "/d/19", "/vm"]);
    fs::write(other.file("vm"), "its own").expect("a clone is free");
    assert_eq!(set(&c.mnt("vm"), IFlags::APPEND), Err(Errno::NOTSUP));
    assert_eq!(as_user(33, 33, || sys::ioctl_setflags(&reader, IFlags::empty())), Err(Errno::PERM));
    set(&other.file("d/19"), IFlags::empty())
        .and_then(|()| set(&other.file("d"), IFlags::IMMUTABLE))
        .expect("set");
    assert_eq!(errno(fs::remove_file(&path)), Some(Errno::PERM));
    assert_eq!(errno(fs::write(c.mnt("d/new"), "")), Some(Errno::PERM));
    set(&c.mnt("d"), IFlags::empty()).expect("cleared");
    fs::remove_file(&path).expect("removed");
}

/// Takes minutes, and needs the mirror that apt is configured with.
#[test]
#[ignore = "downloads Debian"]
fn debian_is_bootstrapped_onto_the_mount_and_a_package_is_reinstalled() {
    let debootstrap = Debian::with(&["debootstrap"]).expect("debootstrap can be fetched");
    let c = Cluster::new("debootstrap");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1", "--capacity", "2G"]);
    let host = Mount::new(&c, "host", &["-o", "suid,dev"]);
    let script = format!(
        r#"release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
        mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" | head -n 1)
        eval "$(apt-config shell http_proxy Acquire::http::Proxy)"; export http_proxy
        DEBOOTSTRAP_DIR={} {} --variant=minbase "$release" "$0" "$mirror"
        inode=$(stat -c %i "$0/usr/bin/perl")
        chroot "$0" sh -ec 'dpkg -i /var/cache/apt/archives/perl-base_*.deb; useradd customer; perl -e 1'
        test "$(stat -c %i "$0/usr/bin/perl")" != "$inode"
        test "$(stat -c %h "$0/usr/bin/perl")" = 2
        test -z "$(chroot "$0" dpkg --verify)""#,
        debootstrap.path("usr/share/debootstrap").display(),
        debootstrap.command("debootstrap"),
    );
    let ran = with_mirror(3600).args(["sh", "-ec", &script]).arg(host.file("debian")).status();
    assert!(ran.expect("it runs").success());
    c.check();
}
