//! Starts servers and mounts file systems: through systemd where it has our units, else directly.

use crate::commands::services;
use crate::{Context, Outcome};
use nix::mount::MntFlags;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use shards::text::at;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use system::fstab::{Entry, Fstab};
use system::programs::{capture_errors, own_program, text_of};
use system::units::{escaped, start, stop, systemctl, unit_of};
use system::wait_for;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub struct System {
    has_units: bool,
    /// The settings are in the usual directory.
    pub is_usual: bool,
    pub fstab: Fstab,
}

impl System {
    /// The units and `/etc/fstab` know only the usual directory of settings, so with another one both are left alone.
    pub fn of(etc: &Path) -> System {
        let is_usual = etc == Path::new("/etc/pstorage");
        let fstab = Fstab::at(if is_usual { "/etc/fstab".into() } else { etc.join("fstab") });
        System { has_units: is_usual && services::has_unit("pstorage-mds@.service"), is_usual, fstab }
    }

    pub fn has_units(&self) -> bool {
        self.has_units
    }

    /// The step that [`System::start_server`] does.
    pub fn start_text(&self, server: &str) -> String {
        let when =
            if self.has_units { "now and at every boot" } else { "but not at boot: there are no units" };
        format!("start {server}, {when}")
    }

    pub fn is_unit_started(&self, unit: &str) -> bool {
        systemctl(&["is-enabled", unit]).is_ok() && systemctl(&["is-active", unit]).is_ok()
    }

    pub fn start_unit(&self, unit: &str) -> Outcome {
        systemctl(&["enable", unit])?;
        Ok(start(unit)?)
    }

    /// Starts it too, unless its program runs: one that was started by hand holds the directory.
    pub fn enable_unit(&self, unit: &str, is_running: bool) -> Outcome {
        if is_running { Ok(systemctl(&["enable", unit])?) } else { self.start_unit(unit) }
    }

    /// `service` is `mds` or `cs`.
    pub fn is_server_started(&self, service: &str, dir: &Path) -> bool {
        match self.has_units {
            true => unit_of(service, dir).is_ok_and(|unit| self.is_unit_started(&unit)),
            false => services::pid_of(dir).is_some(),
        }
    }

    pub fn start_server(&self, context: &Context, service: &str, dir: &Path) -> Outcome {
        if self.has_units {
            return self.enable_unit(&unit_of(service, dir)?, services::pid_of(dir).is_some());
        }
        let program = own_program(&format!("pstorage-{service}d"))?;
        let mut command = daemon(&program, context, dir);
        let mut errors = capture_errors(&mut command)?;
        let mut child = command.spawn().map_err(at(&program))?;
        let mut has_ended = false;
        wait_for(START_TIMEOUT, || {
            has_ended = !matches!(child.try_wait(), Ok(None));
            let is_decided = has_ended || services::pid_of(dir).is_some();
            is_decided.then_some(()).ok_or_else(|| format!("it does not start: see {}/logs", dir.display()))
        })?;
        if has_ended { Err(text_of(&mut errors)) } else { Ok(()) }
    }

    /// Stops a unit for good.
    pub fn disable_unit(&self, unit: &str) -> Outcome {
        systemctl(&["disable", unit])?;
        stop(unit);
        Ok(())
    }

    /// Stops a server for good.
    pub fn disable_server(&self, service: &str, dir: &Path) -> Outcome {
        if self.has_units {
            systemctl(&["disable", &unit_of(service, dir)?])?;
        }
        self.stop_server(service, dir)
    }

    pub fn stop_server(&self, service: &str, dir: &Path) -> Outcome {
        if self.has_units {
            stop(&unit_of(service, dir)?);
            stop(&unit_of("dir", dir)?);
        }
        if let Some(pid) = services::pid_of(dir) {
            let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM); // It may have exited meanwhile.
        }
        wait_for(STOP_TIMEOUT, || {
            services::pid_of(dir).map_or(Ok(()), |pid| Err(format!("process {pid} does not exit")))
        })
    }

    /// Mounts an entry of fstab. `directly` does it without systemd.
    pub fn mount(&self, entry: &Entry, directly: impl FnOnce() -> Outcome) -> Outcome {
        shards::host::create_public_dir(&entry.dir)?;
        if !self.has_units {
            return directly();
        }
        // As a unit, the process of a mount does not belong to the administrator's session.
        systemctl(&["daemon-reload"])?;
        Ok(start(&escaped("--suffix=mount", &entry.dir)?)?)
    }

    /// Unmounts a disk, which may be dead, and removes its line from fstab.
    pub fn forget_mount(&self, dir: &Path) -> Outcome {
        if mounted_at(dir).is_some() {
            let detach = |_| nix::mount::umount2(dir, MntFlags::MNT_DETACH);
            nix::mount::umount(dir).or_else(detach).map_err(at(dir))?;
        }
        self.fstab.remove(dir)?;
        if self.has_units {
            // If its disk was missing at boot. Otherwise this fails.
            let _ = systemctl(&["reset-failed", &escaped("--suffix=mount", dir)?]);
            systemctl(&["daemon-reload"])?;
        }
        let _ = fs::remove_dir(dir); // It stays if somebody has put files there.
        Ok(())
    }
}

/// The command for a daemon with this directory, which outlives this process.
pub fn daemon(program: &Path, context: &Context, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("-r").arg(dir).arg("--etc").arg(&context.etc).current_dir("/").process_group(0);
    command.env("GLIBC_TUNABLES", shards::host::tunables_without_rseq());
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

pub fn mounted_at(dir: &Path) -> Option<shards::host::Mount> {
    // Only the parent is resolved: what is mounted there may not answer.
    let parent = dir.parent().and_then(|parent| parent.canonicalize().ok())?;
    let real = parent.join(dir.file_name()?);
    shards::host::mount_of(&real).filter(|mount| mount.dir == real)
}
