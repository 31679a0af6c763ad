//! Runs QEMU's tools. They are always told the format, and they end with this process, however that ends.

use super::error::at;
use super::{DiskError, Format, Result};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use system::programs::{capture_errors, find_program, text_of};

/// Passes the standard input on as systemd passes a listening socket.
const ACTIVATE: &str = r#"export LISTEN_PID=$$ LISTEN_FDS=1; exec "$@" 3<&0 </dev/null"#;
/// `qemu-img check` prints a line for each damaged cluster.
const MAX_SAID_CHARS: usize = 400;
/// Its exit codes for a sound image, one that only wastes space, and a format without a check.
const SOUND: [i32; 3] = [0, 3, 63];

fn program(name: &str, package: &'static str) -> Result<PathBuf> {
    Ok(find_program(name).map_err(|_| system::Error::NeedsPackage { program: name.into(), package })?)
}

fn tool(name: &str) -> Result<PathBuf> {
    program(name, "qemu-utils or qemu-img")
}

/// What follows is killed when the calling thread ends. A `qemu-nbd` that stayed would keep its image locked.
fn tied() -> Result<Command> {
    let mut command = Command::new(program("setpriv", "util-linux")?);
    command.args(["--pdeathsig", "KILL", "--"]).stdout(Stdio::null());
    Ok(command)
}

/// Leaves out QEMU's name for the image: that of a chain is so long that the reason would be cut off, and Ceph's may hold a key.
fn said_in(errors: &mut File, image: &str) -> String {
    let text = text_of(errors).replace(&format!("Failed to blk_new_open '{image}': "), "");
    let text = text.replace(&format!("{image}: "), "").replace(&format!("'{image}'"), "the image");
    let said: String = text.trim_end_matches(['.', ' ']).chars().take(MAX_SAID_CHARS).collect();
    match said.contains("protocol 'rbd'") || said.contains("driver 'rbd'") {
        true => format!("{said}: install qemu-block-extra or qemu-kvm-block-rbd"),
        false => said,
    }
}

/// Returns the exit code, and the messages.
fn qemu_img(arguments: &[&str], image: &str) -> Result<(i32, String)> {
    let program = tool("qemu-img")?;
    let mut command = tied()?;
    let mut errors = capture_errors(command.arg(&program).args(arguments))?;
    let status = command.status().map_err(at(&program))?;
    let said = Some(said_in(&mut errors, image)).filter(|said| !said.is_empty());
    Ok((status.code().unwrap_or(-1), said.unwrap_or_else(|| format!("qemu-img has ended with {status}"))))
}

/// Creates an empty image. `name` is for messages.
pub fn create(name: &str, image: &str, format: Format, size: u64) -> Result {
    match qemu_img(&["create", "-q", "-f", &format.to_string(), image, &size.to_string()], image)? {
        (0, _) => Ok(()),
        (_, said) => Err(DiskError::Qemu { name: name.into(), said }),
    }
}

/// QEMU reads zeros where the data of an image is cut off, so no comparison would show that.
pub fn check(path: &Path, image: &str) -> Result {
    match qemu_img(&["check", "-q", image], image)? {
        (code, _) if SOUND.contains(&code) => Ok(()),
        (_, said) => Err(DiskError::Damaged { path: path.into(), said }),
    }
}

/// A `qemu-nbd` with one client.
pub struct Server {
    child: Child,
    errors: File,
    image: String,
}

impl Server {
    /// `image` is `rbd:…`, or `json:…` with a driver. Returns the only connection that the server can ever have.
    pub fn start(image: &str, writes: bool) -> Result<(Server, UnixStream)> {
        let program = tool("qemu-nbd")?;
        let directory = tempfile::tempdir().map_err(at(&std::env::temp_dir()))?;
        let socket = directory.path().join("nbd");
        let listener = UnixListener::bind(&socket).map_err(at(&socket))?;
        let stream = UnixStream::connect(&socket).map_err(at(&socket))?;
        drop(directory);
        let mut command = tied()?;
        command.args(["/bin/sh", "-c", ACTIVATE, "sh"]).arg(&program);
        command.arg(if writes { "--discard=unmap" } else { "--read-only" });
        command.args((!image.starts_with("json:")).then_some("--format=raw")).arg(image);
        let errors = capture_errors(&mut command)?;
        let child = command.stdin(OwnedFd::from(listener)).spawn().map_err(at(&program))?;
        Ok((Server { child, errors, image: image.into() }, stream))
    }

    pub fn said(&mut self) -> String {
        said_in(&mut self.errors, &self.image)
    }

    /// It closes its image and ends when its client has disconnected.
    pub fn wait(mut self, name: &str) -> Result {
        match self.child.wait().map_err(at(name.as_ref()))? {
            status if status.success() => Ok(()),
            status => {
                let said = format!("qemu-nbd has ended with {status}: {}", self.said());
                Err(DiskError::Qemu { name: name.into(), said })
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
