//! `cargo xtask counts`: builds what the program `counts` needs, and runs it in namespaces of its own.

use crate::process::{Outcome, cargo, run};
use crate::test::Suite;
use std::path::{PathBuf, absolute};

const USAGE: &str = "usage: counts [--programs DIR] [--keep DIR] [--only daemon|servers]";
/// Only these are built for release: the link of each program takes minutes.
const COUNTED: [&str; 2] = ["pstorage-csd", "pstorage-volumed"];

pub fn counts(args: &[String]) -> Outcome {
    let mut programs = None;
    let mut options: Vec<PathBuf> = Vec::new();
    for pair in args.chunks(2) {
        let [flag, value] = pair else { return Err(USAGE.into()) };
        let dir = || absolute(value).map_err(|e| format!("{flag}: {e}"));
        match (flag.as_str(), value.as_str()) {
            ("--programs", _) => programs = Some(dir()?),
            ("--keep", _) => options.extend([flag.into(), dir()?]),
            ("--only", "daemon" | "servers") => options.extend([flag.into(), value.into()]),
            _ => return Err(USAGE.into()),
        }
    }
    if let Some(dir) = &programs {
        if let Some(missing) = COUNTED.iter().find(|name| !dir.join(name).is_file()) {
            return Err(format!("{} has no {missing}", dir.display()));
        }
    } else {
        run(cargo()
            .args(["build", "--locked", "--release"])
            .args(COUNTED.map(|name| format!("--bin={name}"))))?;
    }
    let suite = Suite::build()?;
    let mut command = suite.program("isolate");
    // Programs of an older release can't join a cluster that this one has made.
    if let Some(dir) = programs.as_ref().filter(|dir| dir.join("pstorage-mdsd").is_file()) {
        command.env(suite.variable().0, dir);
    }
    command.arg(suite.programs.join("counts")).args(options);
    run(command.arg("--programs").arg(programs.unwrap_or_else(|| suite.target.join("release"))))
}
