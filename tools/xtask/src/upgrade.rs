//! `cargo xtask upgrade-test`: a rolling upgrade from the last release and back, under load. This builds the programs; the
//! test is `tests/tests/cluster/compat/upgrade.rs`.

use crate::process::{Outcome, cargo, command, run, top};
use std::path::{Path, PathBuf};

/// Release 0.1.
const LAST_RELEASE: &str = "42dcd10";

pub fn upgrade_test(args: &[String]) -> Outcome {
    let (mut old, mut new) = (None, None);
    for pair in args.chunks(2) {
        match pair {
            [flag, dir] if flag == "--old" => old = Some(programs_in(dir)?),
            [flag, dir] if flag == "--new" => new = Some(programs_in(dir)?),
            _ => return Err(format!("'{}': expected --old DIR or --new DIR", pair.join(" "))),
        }
    }
    let mut test = cargo();
    test.args(["test", "--workspace", "--test", "cluster", "--", "--ignored", "--nocapture", "--exact"]);
    test.arg("compat::upgrade::rolling_upgrade");
    test.env("PSTORAGE_OLD", old.map_or_else(build_last_release, Ok)?);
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
fn build_last_release() -> Outcome<PathBuf> {
    let dir = top().join("target").join(format!("release-{LAST_RELEASE}"));
    let (archive, unpacked) = (dir.join("source.tar"), dir.join("unpacked"));
    if !unpacked.exists() {
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        run(command("git").args(["archive", LAST_RELEASE, "-o"]).arg(&archive)).map_err(|why| {
            format!("{why}: fetch the whole history, or name the old programs with --old DIR")
        })?;
        run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&dir))?;
        std::fs::write(&unpacked, "").map_err(|e| format!("{}: {e}", unpacked.display()))?;
    }
    // That release's dev profile is optimised, and builds in a third of the time of its release profile.
    let packages = ["pstorage-tools", "engine", "mds", "client"].into_iter().flat_map(|name| ["-p", name]);
    run(cargo()
        .current_dir(&dir)
        .args(["build", "--locked", "--bins", "--target-dir", "target"])
        .args(packages))?;
    Ok(dir.join("target/debug"))
}
