//! `cargo xtask upgrade-test`: a rolling upgrade from the last release and back, under load, and both ways from the release
//! before it. This builds the programs; the tests are in `tests/tests/cluster/compat/upgrade.rs`.

use crate::process::{Outcome, cargo, command, run, top};
use std::path::{Path, PathBuf};

/// The commits of the last release, 0.9, and of the one before it.
const OLD: &str = "a94cdd62";
const OLDER: &str = "2e7fb876";
/// The ignored tests that need their programs.
pub const TESTS: [&str; 2] =
    ["compat::upgrade::rolling_upgrade", "compat::upgrade::older_cluster_takes_either_way"];

pub fn upgrade_test(args: &[String]) -> Outcome {
    let (mut old, mut older, mut new) = (None, None, None);
    for pair in args.chunks(2) {
        match pair {
            [flag, dir] if flag == "--old" => old = Some(programs_in(dir)?),
            [flag, dir] if flag == "--older" => older = Some(programs_in(dir)?),
            [flag, dir] if flag == "--new" => new = Some(programs_in(dir)?),
            _ => return Err(format!("'{}': expected --old DIR, --older DIR or --new DIR", pair.join(" "))),
        }
    }
    let mut test = cargo();
    test.args(["test", "--workspace", "--test", "cluster", "--", "--ignored", "--nocapture", "--exact"]);
    test.arg("--test-threads=1").args(TESTS);
    test.env("PSTORAGE_OLD", old.map_or_else(|| build(OLD), Ok)?);
    test.env("PSTORAGE_OLDER", older.map_or_else(|| build(OLDER), Ok)?);
    match new {
        Some(dir) => test.env("PSTORAGE_NEW", dir),
        None => test.env_remove("PSTORAGE_NEW"),
    };
    run(&mut test)
}

fn programs_in(dir: &str) -> Outcome<PathBuf> {
    let path = Path::new(dir).canonicalize().map_err(|e| format!("{dir}: {e}"))?;
    if path.join("pstorage-csd").is_file() { Ok(path) } else { Err(format!("{dir} has no pstorage-csd")) }
}

/// Builds the release from git below `target/`, where it stays for the next run. Returns the directory of its programs.
fn build(commit: &str) -> Outcome<PathBuf> {
    let dir = top().join("target").join(format!("release-{commit}"));
    let (archive, unpacked) = (dir.join("source.tar"), dir.join("unpacked"));
    if !unpacked.exists() {
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        run(command("git").args(["archive", commit, "-o"]).arg(&archive)).map_err(|why| {
            format!("{why}: fetch the whole history, or name the old programs with --old and --older")
        })?;
        run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&dir))?;
        std::fs::write(&unpacked, "").map_err(|e| format!("{}: {e}", unpacked.display()))?;
    }
    run(cargo().current_dir(&dir).args([
        "build",
        "--locked",
        "--release",
        "--bins",
        "--target-dir",
        "target",
    ]))?;
    Ok(dir.join("target/release"))
}
