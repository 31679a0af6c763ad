//! Thin images on the mount: the space that they show, their holes, and copies that share their chunks.

use crate::common::{Cluster, pattern, read, run_command, skipped, wait_until};
use crate::read_cache::Mount;
use crate::semantics::{figure, small, small_with_writeback};
use pstorage_tests::debian::Debian;
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};
use shards::sim::Rng;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const COUNTED_WITHIN: Duration = Duration::from_secs(15);

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).expect("opened")
}

/// As the cluster knows it now: opening a file drops what the kernel has cached.
fn used_bytes(path: &Path) -> u64 {
    File::open(path).and_then(|file| file.metadata()).expect("there").blocks() * 512
}

/// Chunk servers count the space, and the master hears of it later.
fn await_used_bytes(path: &Path, bytes: u64) {
    wait_until(&format!("{} uses {bytes} bytes", path.display()), COUNTED_WITHIN, || {
        used_bytes(path) == bytes
    });
}

/// Copies a range to the same offset, as far as the source reaches.
fn copy(from: &File, to: &File, offset: u64, len: u64) {
    let (mut source, mut target) = (offset, offset);
    while source < offset + len {
        let left = (offset + len - source) as usize;
        if copy_file_range(from, Some(&mut source), to, Some(&mut target), left).expect("copied") == 0 {
            break;
        }
    }
}

/// What `cp` of coreutils 9.2 and later does with a sparse file.
fn copy_extents(from: &Path, to: &Path) {
    let (from, to, mut hole) = (File::open(from).expect("opened"), open(to), 0);
    while let Ok(data) = seek(&from, SeekFrom::Data(hole)) {
        hole = seek(&from, SeekFrom::Hole(data)).expect("data ends");
        copy(&from, &to, data, hole - data);
    }
    to.set_len(from.metadata().expect("there").len()).expect("grown");
}

/// With chunks of 1 MiB.
fn with_small_chunks(name: &str) -> Cluster {
    let c = small_with_writeback(name);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    c
}

#[test]
fn a_thin_image_shows_the_space_of_its_data_on_all_hosts() {
    let c = small("thin");
    let other = Mount::new(&c, "other", &[]);
    let (here, there) = (c.mnt("image"), other.file("image"));
    open(&here).set_len(256 * MIB).expect("grown");
    (0..4)
        .for_each(|chunk| open(&here).write_all_at(&pattern(chunk, 64), chunk * 64 * MIB).expect("written"));
    await_used_bytes(&there, MIB);
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(open(&there), punch, 0, 128 * MIB).expect("punched");
    c.admin(&["clone", "/image", "/clone"]);
    await_used_bytes(&here, MIB / 2);
    await_used_bytes(&c.mnt("clone"), MIB / 2);
    fallocate(open(&here), punch, 0, 256 * MIB).expect("punched");
    await_used_bytes(&there, 0);
    fs::write(&here, pattern(9, 512)).expect("written");
    await_used_bytes(&there, 2 * MIB);
}

#[test]
fn a_thin_file_does_not_look_full_before_its_chunks_are_counted() {
    const EXTENT: u64 = 64 << 10;
    for start in [small, small_with_writeback] {
        let c = start("thin-new");
        let other = Mount::new(&c, "other", &[]);
        let write = |file: &File, offset| file.write_all_at(&pattern(1, 1), offset).expect("written");
        let shows = |name: &str, file: File, bytes: u64| {
            let here = file.metadata().expect("there").blocks() * 512;
            assert!(here <= bytes, "{name} takes {here} bytes while it is open");
            drop(file);
            // A count that was taken before the write shows less.
            let shown = [used_bytes(&other.file(name)), used_bytes(&c.mnt(name))];
            assert!(shown.iter().all(|shown| (1..=bytes).contains(shown)), "{name} takes {shown:?} bytes");
        };
        let grown = open(&c.mnt("grown"));
        grown.set_len(32 * MIB).expect("grown");
        write(&grown, 0);
        shows("grown", grown, EXTENT);

        // As `tar -S` does, here in a row of new files.
        fs::create_dir(c.mnt("d")).expect("made");
        (0..8).for_each(|n| fs::write(c.mnt(&format!("d/{n}")), "small").expect("written"));
        let sought = open(&c.mnt("d/sought"));
        [0, 30 * MIB].into_iter().for_each(|offset| write(&sought, offset));
        shows("d/sought", sought, 2 * EXTENT);

        // A further chunk of a file that the master knows to be thin.
        c.admin(&["volume", "create", "/volume", "128M"]);
        for (chunk, bytes) in [(0, EXTENT), (1, 2 * EXTENT)] {
            let volume = open(&c.mnt("volume"));
            write(&volume, chunk * 64 * MIB);
            shows("volume", volume, bytes);
        }

        // Lanes serve most of these writes, and the file must not look thin for that. A count can come between them.
        let mut names = (0..).map(|number| format!("filled{number}"));
        wait_until("a filled file to look full at once", Duration::from_secs(30), || {
            let name = names.next().expect("endless");
            let filled = open(&c.mnt(&name));
            filled.set_len(4 * MIB).expect("grown");
            let line =
                format!("dd if=/dev/urandom of={name} bs=64k count=64 oflag=direct conv=notrunc status=none");
            run_command(Command::new("sh").args(["-c", &line]).current_dir(c.mnt(""))).ok();
            drop(filled);
            [used_bytes(&other.file(&name)), used_bytes(&c.mnt(&name))] == [4 * MIB; 2]
        });
    }
}

#[test]
fn an_open_image_shows_its_space_and_only_discards_drop_its_chunks() {
    let c = small("thin-open");
    let image = open(&c.mnt("image"));
    let shows = |what: &str, bytes: u64| {
        wait_until(what, COUNTED_WITHIN, || image.metadata().expect("there").blocks() * 512 == bytes)
    };
    let zero =
        |how, offset, len| fallocate(&image, how | FallocateFlags::KEEP_SIZE, offset, len).expect("zeroed");
    image.set_len(100 * MIB).expect("grown");
    for offset in [MIB, 90 * MIB] {
        image.write_all_at(&pattern(1, 256), offset).and_then(|()| image.sync_data()).expect("written");
    }
    shows("the data is counted", 2 * MIB);
    zero(FallocateFlags::ZERO_RANGE, 0, 100 * MIB);
    shows("a file with chunks takes a block", 4096);
    (0..100).for_each(|piece| zero(FallocateFlags::PUNCH_HOLE, piece * MIB, MIB));
    await_used_bytes(&Mount::new(&c, "other", &[]).file("image"), 0);
    shows("a file with a writer takes a block", 4096);
}

#[test]
fn data_that_is_stored_through_a_mapping_is_no_hole() {
    let Ok(python) = Debian::with(&["python3"]) else { return skipped("there is no Python") };
    let c = small("mapped");
    let script = "import mmap, os
fd = os.open('file', os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 256 << 20); pages = mmap.mmap(fd, 0)
pages[70 << 20] = 1; print(os.lseek(fd, 0, os.SEEK_DATA) >> 12)
pages[(70 << 20) + 4096] = 1; print(os.lseek(fd, 70 << 20, os.SEEK_HOLE) >> 12)
pages[0] = 1; print(os.lseek(fd, 0, os.SEEK_HOLE) >> 12)";
    let line = format!("{} -c \"$0\"", python.command("python3"));
    let found = run_command(Command::new("sh").args(["-c", &line, script]).current_dir(c.mnt("")));
    assert_eq!(found.ok(), "17920\n17922\n1\n");
}

#[test]
fn a_file_whose_only_data_is_in_mapped_pages_has_a_block_and_tar_keeps_it() {
    let Ok(python) = Debian::with(&["python3"]) else { return skipped("there is no Python") };
    let c = small("mapped-tar");
    // A file that the mount creates has a chunk from the start.
    c.admin(&["volume", "create", "/file", "8M"]);
    let script = "import mmap, os
print(os.stat('file').st_blocks)
fd = os.open('file', os.O_RDWR); pages = mmap.mmap(fd, 0); os.close(fd)
pages[5 << 20:(5 << 20) + 6] = b'marker'; print(os.stat('file').st_blocks)
print(os.popen('tar -cS file | tar -xO').read().find('marker') >> 20)";
    let line = format!("{} -c \"$0\"", python.command("python3"));
    let found = run_command(Command::new("sh").args(["-c", &line, script]).current_dir(c.mnt("")));
    assert_eq!(found.ok(), "0\n8\n5\n");
}

#[test]
fn a_copy_writes_no_data_and_both_files_go_their_own_ways() {
    let c = with_small_chunks("copy");
    let other = Mount::new(&c, "other", &[]);
    let mut dense = pattern(1, 1000);
    dense.truncate(dense.len() - 77);
    // The target's lease is older than that of the source's writer.
    let target = open(&c.mnt("copy"));
    fs::write(other.file("dense"), &dense).expect("written");
    let thin = open(&other.file("thin"));
    for (n, offset) in [4096, 64 << 10, 1020 << 10, 5 * MIB, 6 << 30].into_iter().enumerate() {
        thin.write_all_at(&pattern(n as u64, 2), offset).expect("written");
    }
    drop(thin);
    let written = figure(&c, "write_bytes");
    copy(&File::open(c.mnt("dense")).expect("opened"), &target, 0, 1 << 40);
    copy_extents(&c.mnt("thin"), &c.mnt("thin-copy"));
    // More than the 32 bits of the older request.
    copy(&File::open(c.mnt("thin")).expect("opened"), &open(&c.mnt("whole-copy")), 0, 1 << 40);
    assert_eq!(figure(&c, "write_bytes"), written);
    for name in ["thin-copy", "whole-copy"] {
        let (source, copied) =
            (File::open(other.file("thin")).expect("opened"), File::open(other.file(name)).expect("opened"));
        for (offset, len) in [(0, 6 * MIB as usize), ((6 << 30) - 4096, 12288)] {
            let (mut wanted, mut found) = (vec![0; len], vec![1; len]);
            source
                .read_exact_at(&mut wanted, offset)
                .and_then(|()| copied.read_exact_at(&mut found, offset))
                .expect("read");
            assert!(wanted == found, "{name} at {offset}");
        }
        wait_until("the copy is counted", COUNTED_WITHIN, || used_bytes(&other.file(name)) < MIB);
    }
    target.write_all_at(b"target", 5).and_then(|()| target.sync_all()).expect("written");
    open(&other.file("dense")).write_all_at(b"source", MIB).expect("written");
    let changed = |at: usize, bytes: &[u8]| [&dense[..at], bytes, &dense[at + bytes.len()..]].concat();
    assert!(read(&c.mnt("dense")) == changed(MIB as usize, b"source"));
    fs::remove_file(c.mnt("dense")).expect("removed");
    drop(target);
    assert!(read(&other.file("copy")) == changed(5, b"target"));
    c.check();
}

#[test]
fn any_copies_among_writes_and_truncations_leave_what_a_model_says() {
    let c = with_small_chunks("copies");
    let other = Mount::new(&c, "other", &[]);
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let (mut rng, names) = (Rng::new(seed), ["a", "b", "c"]);
    let mut files = names.map(|name| open(&c.mnt(name)));
    let mut models: [Vec<u8>; 3] = Default::default();
    let put = |model: &mut Vec<u8>, at: usize, bytes: &[u8]| {
        model.resize(model.len().max(at + bytes.len()), 0);
        model[at..at + bytes.len()].copy_from_slice(bytes);
    };
    let (mut copied, mut written, before) = (0, 0, figure(&c, "write_bytes"));
    for step in 0..120 {
        let mut place = || (rng.below(4) * MIB + *rng.pick(&[0, 0, 0, 1, 4096, 300_000, MIB - 1])) as usize;
        let (one, two, n) = (place(), place(), rng.below(3) as usize);
        match rng.below(8) {
            0 | 1 => {
                let bytes = pattern(step, 80);
                files[n].write_all_at(&bytes, one as u64).expect("written");
                put(&mut models[n], one, &bytes);
                written += bytes.len();
            }
            2 => {
                files[n].set_len(one.min(two) as u64).expect("truncated");
                models[n].resize(one.min(two), 0);
            }
            3 => files[n] = open(&c.mnt(names[n])),
            _ => {
                let from = (n + 1 + rng.below(2) as usize) % 3;
                let (start, end) = (one.min(two), one.max(two).min(models[from].len()));
                if let Some(bytes) =
                    models[from].get(start..end).filter(|bytes| !bytes.is_empty()).map(<[u8]>::to_vec)
                {
                    copy(&files[from], &files[n], start as u64, bytes.len() as u64);
                    put(&mut models[n], start, &bytes);
                    copied += bytes.len();
                }
            }
        }
        assert!(step % 4 > 0 || read(&c.mnt(names[n])) == models[n], "seed {seed}, step {step}");
    }
    let moved = (figure(&c, "write_bytes") - before) as usize - written;
    assert!(moved < copied, "nothing was shared");
    // Growing shows what lies behind the ends.
    files.into_iter().for_each(|file| file.set_len(5 * MIB).expect("grown"));
    for (name, mut model) in names.into_iter().zip(models) {
        model.resize(5 * MIB as usize, 0);
        assert!(read(&other.file(name)) == model, "seed {seed}, {name}");
    }
}

#[test]
fn a_source_that_another_host_writes_to_is_copied_and_its_later_writes_stay_its_own() {
    let c = with_small_chunks("copy-busy");
    let other = Mount::new(&c, "other", &[]);
    let source = open(&other.file("vm"));
    source.set_len(2 * MIB).expect("grown");
    let write = |count: u64| {
        source.write_all_at(&count.to_le_bytes(), 0).and_then(|()| source.sync_data()).expect("written")
    };
    let count_in = |path: &Path| u64::from_le_bytes(*read(path).first_chunk().expect("not empty"));
    write(1);
    let (is_over, written) = (AtomicBool::new(false), figure(&c, "write_bytes"));
    let (last, copied) = std::thread::scope(|scope| {
        let writer =
            scope.spawn(|| (2..100_000).inspect(|count| write(*count)).find(|_| is_over.load(Relaxed)));
        copy(&File::open(c.mnt("vm")).expect("opened"), &open(&c.mnt("copy")), 0, 2 * MIB);
        let copied = count_in(&c.mnt("copy"));
        is_over.store(true, Relaxed);
        (writer.join().expect("no panic").expect("it was stopped"), copied)
    });
    write(last + 1);
    assert!((1..=last).contains(&copied) && figure(&c, "write_bytes") == written);
    assert_eq!((count_in(&other.file("copy")), count_in(&c.mnt("vm"))), (copied, last + 1));
}

#[test]
fn neither_a_copy_nor_a_link_nor_an_unnamed_file_gets_around_a_quota() {
    use rustix::fs::{Mode, OFlags};
    let c = with_small_chunks("copy-quota");
    fs::write(c.mnt("large"), pattern(1, 1024)).and_then(|()| fs::create_dir(c.mnt("d"))).expect("made");
    c.admin(&["set-attr", "/d", "quota=2M"]);
    let refused = |result: std::io::Result<()>| result.expect_err("it does not fit").raw_os_error();
    assert_eq!(refused(fs::hard_link(c.mnt("large"), c.mnt("d/link"))), Some(libc::EDQUOT));
    assert_eq!(refused(fs::copy(c.mnt("large"), c.mnt("d/copy")).map(drop)), Some(libc::EDQUOT));
    let unnamed = rustix::fs::open(c.mnt("d"), OFlags::TMPFILE | OFlags::RDWR, Mode::RUSR);
    assert_eq!(unnamed.err(), Some(rustix::io::Errno::NOTSUP));
}

/// Prints how long `cp` takes for an image of 10 GiB, and what it writes. The image has `DATA_MIB` of data, spread over all
/// its chunks; all of it by default. With less, `cp` must be of coreutils 9.2 or later.
#[test]
#[ignore = "writes 10 GiB"]
fn cp_of_a_large_image() {
    let data_mib: u64 = std::env::var("DATA_MIB").map_or(10_240, |mib| mib.parse().expect("a number"));
    let c = Cluster::new("cp-large");
    c.up_with(&[
        "--mds",
        "1",
        "--cs",
        "1",
        "--shards",
        "1",
        "--replicas",
        "1",
        "--capacity",
        &format!("{}M", 1024 + data_mib * 5 / 4),
    ]);
    let (image, piece) = (open(&c.mnt("image")), pattern(1, (data_mib * 256 / 160) as usize));
    (0..160).for_each(|chunk| image.write_all_at(&piece, chunk * 64 * MIB).expect("written"));
    image.set_len(10 << 30).expect("grown");
    // Until its last chunks are counted, a full image looks thin to `cp`.
    wait_until("the image is counted", COUNTED_WITHIN, || {
        image.metadata().expect("there").blocks() * 512 >= data_mib * MIB
    });
    drop(image);
    let (written, began) = (figure(&c, "write_bytes"), Instant::now());
    run_command(Command::new("cp").args([c.mnt("image"), c.mnt("copy")])).ok();
    let (took, written) = (began.elapsed(), figure(&c, "write_bytes") - written);
    println!("cp of 10 GiB with {data_mib} MiB of data: {took:.2?}, {written} bytes written");
    assert_eq!((written, fs::metadata(c.mnt("copy")).expect("there").len()), (0, 10 << 30));
}
