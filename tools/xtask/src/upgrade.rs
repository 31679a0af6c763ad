//! `cargo xtask upgrade-test`: a rolling upgrade from each release and back, under load. This builds the programs; the
//! test is `tests/tests/cluster/compat/upgrade.rs`.

use crate::process::{Outcome, cargo, command, run, top};
use std::path::{Path, PathBuf};

struct Release {
    commit: &'static str,
    /// What `cargo build` needs to build optimised programs.
    arguments: &'static str,
    /// Where they are then, below `target/`.
    profile_dir: &'static str,
}

const RELEASES: [Release; 4] = [
    // 0.1, whose dev profile is optimised.
    Release {
        commit: "42dcd10",
        arguments: "-p pstorage-tools -p engine -p mds -p client",
        profile_dir: "debug",
    },
    // 0.6
    Release { commit: "8f8c77c", arguments: "--release", profile_dir: "release" },
    // 0.7
    Release { commit: "bc26f65", arguments: "--release", profile_dir: "release" },
    // 0.8
    Release { commit: "2e7fb876", arguments: "--release", profile_dir: "release" },
];

pub fn upgrade_test(args: &[String]) -> Outcome {
    let (mut old, mut new) = (Vec::new(), None);
    for pair in args.chunks(2) {
        match pair {
            [flag, dir] if flag == "--old" => old.push(programs_in(dir)?),
            [flag, dir] if flag == "--new" => new = Some(programs_in(dir)?),
            _ => return Err(format!("'{}': expected --old DIR or --new DIR", pair.join(" "))),
        }
    }
    if old.is_empty() {
        old = RELEASES.iter().map(build).collect::<Outcome<_>>()?;
    }
    old.iter().try_for_each(|old| upgrade(old, new.as_deref()))
}

/// Without `new`, the test takes this checkout's programs.
fn upgrade(old: &Path, new: Option<&Path>) -> Outcome {
    println!("Upgrading from {}", old.display());
    let mut test = cargo();
    test.args(["test", "--workspace", "--test", "cluster", "--", "--ignored", "--nocapture", "--exact"]);
    test.arg("compat::upgrade::rolling_upgrade").env("PSTORAGE_OLD", old);
    match new {
        Some(dir) => test.env("PSTORAGE_NEW", dir),
        None => test.env_remove("PSTORAGE_NEW"),
    };
    run(&mut test).map_err(|why| format!("the upgrade from {}: {why}", old.display()))
}

fn programs_in(dir: &str) -> Outcome<PathBuf> {
    let path = Path::new(dir).canonicalize().map_err(|e| format!("{dir}: {e}"))?;
    if path.join("pstorage-csd").is_file() { Ok(path) } else { Err(format!("{dir} has no pstorage-csd")) }
}

/// Builds the release from git below `target/`, where it stays for the next run. Returns the directory of its programs.
fn build(release: &Release) -> Outcome<PathBuf> {
    let dir = top().join("target").join(format!("release-{}", release.commit));
    let (archive, unpacked) = (dir.join("source.tar"), dir.join("unpacked"));
    if !unpacked.exists() {
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        run(command("git").args(["archive", release.commit, "-o"]).arg(&archive)).map_err(|why| {
            format!("{why}: fetch the whole history, or name the old programs with --old DIR")
        })?;
        run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&dir))?;
        std::fs::write(&unpacked, "").map_err(|e| format!("{}: {e}", unpacked.display()))?;
    }
    run(cargo()
        .current_dir(&dir)
        .args(["build", "--locked", "--bins", "--target-dir", "target"])
        .args(release.arguments.split(' ')))?;
    Ok(dir.join("target").join(release.profile_dir))
}
