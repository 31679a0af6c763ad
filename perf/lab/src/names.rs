//! How many small files of a directory one program can make, look at, list and delete per second, one after the other.

use perf::cpu::{Meter, Used, Watched};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

/// For each kind of work: files per second, and the CPU time that it took.
pub struct NameRates {
    pub per_s: [f64; 4],
    pub used: [Used; 4],
}

impl NameRates {
    /// What is measured, in the order of `per_s`.
    pub const WORK: [&'static str; 4] =
        ["made, written, closed", "looked at", "listed with attributes", "deleted"];
}

/// Makes `count` files of 4 KiB in a new directory in `dir`, which is removed at the end. Drops the kernel's cache of
/// names and attributes before each kind of work, if run as root.
pub fn measure(dir: &Path, count: usize, watched: &[Watched]) -> Result<NameRates, String> {
    let place = dir.join(format!("names.{}", std::process::id()));
    let at = shards::text::at(&place);
    fs::create_dir(&place).map_err(at)?;
    let result = run(&place, count, watched).map_err(at);
    fs::remove_dir_all(&place).map_err(at)?;
    result
}

fn run(place: &Path, count: usize, watched: &[Watched]) -> io::Result<NameRates> {
    let names: Vec<_> = (0..count).map(|n| place.join(format!("file{n:06}"))).collect();
    let data = [7; 4096];
    let made = timed(count, watched, || {
        names.iter().try_for_each(|name| {
            let mut file = File::create_new(name)?;
            file.write_all(&data)?;
            // Errors of closing count: some file systems only report there that data could not be written.
            nix::unistd::close(file).map_err(io::Error::from)
        })
    })?;
    let looked =
        timed(count, watched, || names.iter().try_for_each(|name| fs::symlink_metadata(name).map(drop)))?;
    let listed = timed(count, watched, || {
        let found = fs::read_dir(place)?.try_fold(0, |n, entry| entry?.metadata().map(|_| n + 1))?;
        if found == count {
            Ok(())
        } else {
            Err(io::Error::other(format!("{found} of {count} files listed")))
        }
    })?;
    let deleted = timed(count, watched, || names.iter().try_for_each(fs::remove_file))?;
    let all = [made, looked, listed, deleted];
    Ok(NameRates { per_s: all.each_ref().map(|work| work.0), used: all.map(|work| work.1) })
}

fn timed(
    count: usize,
    watched: &[Watched],
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<(f64, Used)> {
    let _ = fs::write("/proc/sys/vm/drop_caches", "2");
    let (meter, start) = (Meter::start(watched), Instant::now());
    work()?;
    Ok((count as f64 / start.elapsed().as_secs_f64(), meter.stop()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_there_and_nothing_is_left() {
        let dir = tempfile::tempdir().expect("a directory");
        let rates = measure(dir.path(), 20, &[]).expect("measured");
        assert!(rates.per_s.iter().all(|rate| *rate > 0.0));
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 0);
        assert!(measure(&dir.path().join("away"), 1, &[]).err().is_some_and(|why| why.contains("away")));
    }
}
