//! Takes a mount out of the systemd unit of the program that has started it.
//!
//! systemd ends all processes of a unit that stops: of a login early in a shutdown, and of a service such as
//! `nova-compute` at each restart. Guests run in other units, and still use their disks then.

use std::fs::File;
use std::io::Write;
use std::process::Command;

#[derive(PartialEq, Debug)]
enum Caller<'a> {
    Login,
    Service(&'a str),
}

/// Moves this process to where systemd itself is, unless its unit exists for the mount.
pub fn outlive_caller() {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    match caller(&groups) {
        Some(Caller::Login) => drop(move_to_init_scope(std::process::id())), // Only root can.
        Some(Caller::Service(unit)) if !is_made_for_mount(&properties(unit)) => {
            if let Err(error) = move_to_init_scope(std::process::id()) {
                tracing::warn!(%error, unit, "mount_ends_with_its_unit: mount it from /etc/fstab");
            }
        }
        _ => {}
    }
}

/// `None` in a mount unit, in a scope of the system, and without systemd.
fn caller(groups: &str) -> Option<Caller<'_>> {
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    if path.starts_with("user.slice/") {
        return Some(Caller::Login);
    }
    let unit = path.split('/').find(|name| !name.ends_with(".slice"))?;
    unit.ends_with(".service").then_some(Caller::Service(unit))
}

/// Empty if systemd does not answer.
fn properties(unit: &str) -> String {
    let shown = Command::new("systemctl")
        .args(["show", "--property=Type,SubState,RemainAfterExit", "--", unit])
        .output();
    shown.map(|shown| String::from_utf8_lossy(&shown.stdout).into()).unwrap_or_default()
}

/// Whether the service stands for what its start leaves behind. Stopping it must then unmount, and systemd would take a
/// forking service without a process for dead.
fn is_made_for_mount(properties: &str) -> bool {
    let has = |property| properties.lines().any(|line| line == property);
    has("RemainAfterExit=yes") || has("Type=forking") && has("SubState=start")
}

/// Moves a process to the cgroup of systemd itself. This needs systemd and root rights.
pub fn move_to_init_scope(pid: u32) -> std::io::Result<()> {
    let mut group = File::options().write(true).open("/sys/fs/cgroup/init.scope/cgroup.procs")?;
    group.write_all(pid.to_string().as_bytes())
}
