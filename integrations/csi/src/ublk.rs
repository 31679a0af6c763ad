//! Block devices that the host's `pstorage-volumed` serves. The daemon holds the image's lease, whatever happens to the driver.

use crate::{Outcome, at, internal, tool};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// An image that was given to the daemon. It can be taken back without a mount.
#[derive(Clone, Serialize, Deserialize)]
pub struct Export {
    cluster: String,
    /// Inside the cluster.
    path: PathBuf,
    boot: String,
}

/// The answer of `volume attach`.
#[derive(Deserialize)]
struct Attached {
    link: PathBuf,
    can_grow: bool,
}

fn boot() -> Outcome<String> {
    std::fs::read_to_string(BOOT_ID).map_err(at(BOOT_ID.as_ref()))
}

/// Whether the kernel has ublk, and the daemon of this cluster runs.
pub fn is_available(cluster: &str) -> bool {
    Path::new("/dev/ublk-control").exists()
        && UnixStream::connect(format!("/var/lib/pstorage/volumed/{cluster}/control")).is_ok()
}

impl Export {
    pub fn new(cluster: String, path: PathBuf) -> Outcome<Export> {
        Ok(Export { cluster, path, boot: boot()? })
    }

    fn volume(&self, action: &str) -> Command {
        let mut command = Command::new("pstorage");
        command.args(["--json", "-c", &self.cluster, "volume", action, "-p"]).arg(&self.path);
        command
    }

    /// Returns the daemon's link to the device.
    pub fn attach(&self, is_read_only: bool) -> Outcome<PathBuf> {
        self.ask_to_attach(is_read_only).map(|attached| attached.link)
    }

    /// It changes nothing for an image that is attached.
    fn ask_to_attach(&self, is_read_only: bool) -> Outcome<Attached> {
        let text =
            tool::run(self.volume("attach").arg("--ublk").args(is_read_only.then_some("--read-only")))?;
        serde_json::from_str(&text).map_err(internal)
    }

    /// After a reboot the link leads to the device of another disk until the daemon has started.
    pub fn is_attached(&self, link: &Path) -> Outcome<bool> {
        Ok(self.boot == boot()? && link.exists())
    }

    /// It fails while the device is open, or the daemon does not run.
    pub fn detach(&self) -> Outcome {
        tool::run(&mut self.volume("detach")).map(drop)
    }

    /// Before Linux 6.16 nothing grows, which is no failure: the image is extended before it is next attached.
    pub fn grow(&self, bytes: i64) -> Outcome {
        if self.ask_to_attach(false)?.can_grow {
            tool::run(self.volume("resize").arg(format!("{}K", bytes >> 10)))?;
        }
        Ok(())
    }
}
