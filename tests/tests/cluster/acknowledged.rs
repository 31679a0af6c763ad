//! Acknowledged means durable, with the file's size and name: for direct and synchronous I/O, and for the library.

use crate::common::{Cluster, read};
use crate::semantics::{figure, small};
use crate::small_files::other;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fallocate, fcntl};
use nix::libc;
use rustix::io::{ReadWriteFlags, pwritev2};
use shards::Buf;
use std::fs::{self, File};
use std::io::IoSlice;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

const BLOCK: u64 = 4096;

fn block() -> Buf {
    Buf::from_slice(&[7; BLOCK as usize])
}

fn create(c: &Cluster, name: &str, flags: i32) -> File {
    File::options().write(true).create_new(true).custom_flags(flags).open(c.mnt(name)).expect("created")
}

fn write(file: &File, offset: u64) {
    file.write_all_at(&block(), offset).expect("written");
}

fn write_with(file: &File, offset: u64, flags: ReadWriteFlags) {
    assert_eq!(pwritev2(file, &[IoSlice::new(&block())], offset, flags), Ok(BLOCK as usize));
}

fn write_after_setfl(file: &File, offset: u64) {
    fcntl(file, FcntlArg::F_SETFL(OFlag::O_DIRECT)).expect("set");
    write(file, offset);
}

fn allocate(file: &File, offset: u64, flags: FallocateFlags) {
    fallocate(file, flags, offset as i64, BLOCK as i64).expect("allocated");
}

#[test]
fn the_metadata_servers_have_the_size_when_a_change_is_acknowledged() {
    let c = small("ack-size");
    let other = other(&c);
    let ways: [(&str, i32, fn(&File, u64)); 11] = [
        ("direct", libc::O_DIRECT, write),
        ("direct-append", libc::O_DIRECT | libc::O_APPEND, write),
        ("setfl", 0, write_after_setfl),
        ("sync", libc::O_SYNC, write),
        ("dsync", libc::O_DSYNC, write),
        ("rwf-sync", 0, |file, at| write_with(file, at, ReadWriteFlags::SYNC)),
        ("rwf-dsync", 0, |file, at| write_with(file, at, ReadWriteFlags::DSYNC)),
        ("truncate", 0, |file, at| file.set_len(at + BLOCK).expect("extended")),
        ("fallocate", 0, |file, at| allocate(file, at, FallocateFlags::empty())),
        ("zero-range", 0, |file, at| allocate(file, at, FallocateFlags::FALLOC_FL_ZERO_RANGE)),
        // The mount knows of this size from a buffered write.
        ("direct-over-buffered", 0, |file, at| {
            fcntl(file, FcntlArg::F_SETFL(OFlag::empty())).expect("set");
            write(file, at);
            write_after_setfl(file, at);
        }),
    ];
    let mut late = Vec::new();
    let mut check = |name: &'static str, change: &dyn Fn(u64)| {
        for offset in [0, BLOCK, 2 * BLOCK] {
            change(offset);
            if other.stat(name).expect("it has a name").size_bytes != offset + BLOCK {
                late.push((name, offset));
            }
        }
    };
    for (name, flags, change) in ways {
        let file = create(&c, name, flags);
        check(name, &|offset| change(&file, offset));
    }
    let library = crate::small_files::other(&c);
    let [written, zeroed] =
        ["written", "zeroed"].map(|name| library.create(name, 0o600, true).expect("created"));
    check("written", &|offset| written.write_at(offset, block()).expect("written"));
    check("zeroed", &|offset| zeroed.zero(offset, BLOCK, false).expect("zeroed"));
    assert_eq!(late, []);
}

#[test]
fn direct_writes_outlive_the_mount_and_overwrites_need_no_metadata_server() {
    let c = crate::semantics::small_with_writeback("ack-kill");
    c.admin(&["set-config", "mds.lease.timeout=3000"]); // The killed mount keeps its files for that long.
    let image = create(&c, "image", libc::O_DIRECT);
    (0..20).for_each(|n| write(&image, n * BLOCK));
    let before = figure(&c, "mds_requests");
    (0..200).for_each(|n| write(&image, n % 20 * BLOCK));
    // The kernel asks for attributes once a second.
    assert!(figure(&c, "mds_requests") - before < 50);
    // Into a chunk that does not exist, and then into the hole before it.
    write(&image, 200 << 20);
    write(&image, 100 << 20);
    // In a delegated directory the name of a new file is not durable when `open` returns.
    fs::create_dir(c.mnt("d")).expect("created");
    (0..20).for_each(|n| fs::write(c.mnt(&format!("d/{n}")), "x").expect("written"));
    let new = create(&c, "d/new", 0);
    write_after_setfl(&new, 0);
    write(&image, (200 << 20) + BLOCK);
    c.kill("mount");
    drop((image, new));
    c.up_with(&[]);
    assert!(read(&c.mnt("d/new")) == block()[..]);
    let image = File::open(c.mnt("image")).expect("opened");
    for offset in [19 * BLOCK, 100 << 20, 200 << 20, (200 << 20) + BLOCK] {
        let mut found = [0; BLOCK as usize];
        image.read_exact_at(&mut found, offset).expect("within the size");
        assert!(found == block()[..], "at {offset}");
    }
}
