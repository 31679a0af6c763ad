//! Where `pstorage-mount --upgrade` finds the supervisor of a mount: an abstract Unix socket, named after the mount's
//! device. Any user can bind such a name, so it ends with random digits, and each side checks who the other one is.

use super::link::Link;
use super::process::own_program;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;

fn prefix(device: &str) -> String {
    format!("pstorage-mount/{device}/")
}

/// `device`: `MAJOR:MINOR` of the mount.
pub(super) fn open(device: &str) -> io::Result<UnixListener> {
    let name = prefix(device) + &crate::machine::random_hex::<8>();
    let door = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    door.set_nonblocking(true)?;
    Ok(door)
}

/// Whether the other side is root or this user.
pub(super) fn is_root_or(socket: &UnixStream, uid: u32) -> bool {
    getsockopt(socket, PeerCredentials).is_ok_and(|peer| [0, uid].contains(&peer.uid()))
}

/// The user who has made the mount of this device.
fn owner(device: &str) -> Option<u32> {
    let list = String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").ok()?).into_owned();
    let line = list.lines().find(|line| line.split(' ').nth(2) == Some(device))?;
    line.rsplit(' ').next()?.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok())
}

fn find(device: &str, owner: u32) -> Option<UnixStream> {
    let list = String::from_utf8_lossy(&std::fs::read("/proc/net/unix").ok()?).into_owned();
    let prefix = prefix(device);
    let names = list.lines().filter_map(|line| line.rsplit(' ').next()?.strip_prefix('@'));
    names.filter(|name| name.starts_with(&prefix)).find_map(|name| {
        let socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name).ok()?).ok()?;
        is_root_or(&socket, owner).then_some(socket)
    })
}

/// Has the mount at `dir` served by the program of this process. Returns the number of the new serving process.
pub fn upgrade(dir: &Path) -> Result<String, String> {
    let shown = dir.display();
    let is_there = |at: &Path| crate::machine::mount_of(at).filter(|mount| mount.dir == at);
    // By its name first: the mount may not answer.
    let mount = std::path::absolute(dir).ok().and_then(|at| is_there(&at));
    let mount = mount.or_else(|| is_there(&dir.canonicalize().ok()?));
    let Some(mount) = mount.filter(|mount| mount.source.starts_with("pstorage://")) else {
        return Err(format!("{shown} is not a mount of a cluster: nothing was changed"));
    };
    let link = Link(owner(&mount.device).and_then(|owner| find(&mount.device, owner)).ok_or_else(|| {
        format!(
            "{shown} has no supervisor in this network namespace: it has exited. Unmount it and mount it again"
        )
    })?);
    ask_for_upgrade(&link, shown)
}

/// The same for a daemon of the user `owner`, which has said that it serves `name`.
pub fn upgrade_daemon(name: &str, owner: u32, shown: &str) -> Result<String, String> {
    let socket =
        find(name, owner).ok_or_else(|| format!("{shown} does not run in this network namespace"))?;
    ask_for_upgrade(&Link(socket), shown)
}

fn ask_for_upgrade(link: &Link, shown: impl std::fmt::Display) -> Result<String, String> {
    let program = own_program().map_err(|e| format!("can't open my own program file: {e}"))?;
    let _ = link.send("upgrade", &[], &[program.as_raw_fd()]); // A refusal may be there already.
    match link.receive() {
        Ok(answer) if answer.name == "serving" => Ok(answer.text()),
        Ok(answer) => Err(format!("{shown} was not upgraded: {}", answer.text())),
        Err(_) => Err(format!("{shown} was not upgraded: its supervisor has exited")),
    }
}
