//! `sync` and `syncfs` on a mount with default options, and what that default costs.

use crate::common::{Cluster, pattern};
use crate::read_cache::Mount;
use crate::semantics::small;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};
use wire::mds_api::LeaseMode;

#[test]
fn what_was_written_before_syncfs_outlives_the_host() {
    let c = small("syncfs");
    let other = crate::small_files::other(&c);
    fs::create_dir(c.mnt("d")).expect("made");
    let mut log = File::create(c.mnt("log")).expect("made");
    (0..60).for_each(|n| fs::write(c.mnt(&format!("d/{n:02}")), "data").expect("written"));
    (50..60).for_each(|n| fs::remove_file(c.mnt(&format!("d/{n}"))).expect("removed"));
    log.write_all(&[7; 5000]).expect("written");
    nix::unistd::syncfs(&log).expect("synced");
    // Not through a child process, which would close the file.
    for pid in [c.serving_pid(), c.pid("mount")].map(crate::common::halt).into_iter().rev() {
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
    }
    let stored =
        |name: &str| other.open(name, LeaseMode::Look).and_then(|file| file.read_at(0, 9000)).expect(name);
    assert_eq!(stored("log")[..], [7; 5000]);
    assert_eq!(other.list("d").expect("listed").len(), 50);
    (0..50).for_each(|n| assert_eq!(&stored(&format!("d/{n:02}"))[..], b"data"));
    crate::common::unmount_below(&c.dir.0);
}

/// How often a second `step` runs, with the `finish` that makes its work durable.
fn rate(most: u64, mut step: impl FnMut(u64), finish: impl FnOnce()) -> f64 {
    let began = Instant::now();
    let count = (0..most).take_while(|_| began.elapsed() < Duration::from_secs(3)).map(&mut step).count();
    finish();
    count as f64 / began.elapsed().as_secs_f64()
}

fn measure(dir: &Path) -> [f64; 4] {
    fs::create_dir(dir).expect("made");
    let data = pattern(1, 256);
    let appends = |bytes: usize, most: u64| {
        let file = File::create(dir.join("file")).expect("made");
        let rate = rate(
            most,
            |_| (&file).write_all(&data[..bytes]).expect("written"),
            || file.sync_all().expect("synced"),
        );
        fs::remove_file(dir.join("file")).expect("removed");
        rate
    };
    let sync_names = || File::open(dir).and_then(|dir| dir.sync_all()).expect("synced");
    let files =
        rate(10_000, |n| fs::write(dir.join(n.to_string()), &data[..4096]).expect("written"), sync_names);
    let names: Vec<_> =
        fs::read_dir(dir).expect("listed").map(|entry| entry.expect("an entry").path()).collect();
    let removals =
        rate(names.len() as u64, |n| fs::remove_file(&names[n as usize]).expect("removed"), sync_names);
    [appends(4096, 25_000) / 256.0, appends(1 << 20, 200), files, removals]
}

/// `cargo test --release -p pstorage-tests --test cluster -- --ignored --nocapture what_writeback_gains`
#[test]
#[ignore = "a measurement"]
fn what_writeback_gains() {
    let c = Cluster { dir: crate::common::Dir::on_disk("writeback") };
    c.up_with(&["--mds", "3", "--cs", "3", "--shards", "1", "--capacity", "2G"]);
    let fast = Mount::new(&c, "fast", &["-o", "writeback"]);
    let [default, writeback] = [c.mnt("a"), fast.file("b")].map(|dir| measure(&dir));
    println!("| one program, with an `fsync` at the end | default | `-o writeback` |\n|---|---|---|");
    let rows = [
        "writes of 4 KiB, MiB/s",
        "writes of 1 MiB, MiB/s",
        "new files of 4 KiB a second",
        "removals a second",
    ];
    for (n, row) in rows.iter().enumerate() {
        println!("| {row} | {:.1} | {:.1} |", default[n], writeback[n]);
        assert!(default[n] > 0.0 && writeback[n] > 0.0, "{row}: nothing was done");
    }
}
