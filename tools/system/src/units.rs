//! Names, starts and stops the units of systemd.

use crate::programs::run;
use crate::{Error, Result};
use std::ffi::OsStr;
use std::path::Path;

pub fn systemctl(arguments: &[&str]) -> Result {
    let arguments: Vec<&dyn AsRef<OsStr>> = arguments.iter().map(|word| word as _).collect();
    run(Path::new("systemctl"), &arguments).map(drop)
}

/// A failure quotes the unit's log: systemctl only says where to look.
pub fn start(unit: &str) -> Result {
    let _ = systemctl(&["reset-failed", unit]); // It fails for a unit that has never run.
    systemctl(&["start", unit]).map_err(|why| {
        let log =
            run(Path::new("journalctl"), &[&"--quiet", &"--output=cat", &"--lines=5", &"--unit", &unit]);
        log.ok().filter(|log| !log.is_empty()).map_or(why, |log| Error::UnitFailed { unit: unit.into(), log })
    })
}

pub fn stop(unit: &str) {
    // These fail if systemd has forgotten the unit already.
    let _ = systemctl(&["stop", unit]);
    let _ = systemctl(&["reset-failed", unit]);
}

pub fn escaped(how: &str, dir: &Path) -> Result<String> {
    run(Path::new("systemd-escape"), &[&"--path", &how, &dir])
}

pub fn unit_of(service: &str, dir: &Path) -> Result<String> {
    escaped(&format!("--template=pstorage-{service}@.service"), dir)
}
