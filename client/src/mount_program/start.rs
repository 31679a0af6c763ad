//! How long a new mount waits for its cluster.

use super::cgroup::move_to_init_scope;
use crate::fuse::MountOptions;
use nix::fcntl::Flock;
use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The least for a line of `/etc/fstab`. systemd waits 90 s for a mount.
const AT_BOOT: Duration = Duration::from_secs(75);

/// `is_helper`: mount(8) has started the program. `None`: somebody waits at a terminal, and has asked for no timeout.
pub fn timeout(options: &MountOptions, is_helper: bool) -> Option<Duration> {
    let usual = options.timeout_s.map(Duration::from_secs).max(is_helper.then_some(AT_BOOT));
    options.connect_timeout_s.map(Duration::from_secs).or(usual)
}

/// Keeps other mounts of a cluster away from the directory, unless some program holds on to its lock.
pub fn lock_mount_point(dir: &Path) -> Option<Flock<File>> {
    shards::host::lock_within(File::open(dir).ok()?, Duration::from_secs(5))
}

/// When a mount unit times out, systemd ends all its processes and goes on with the boot. So a mount that is to wait
/// longer leaves the unit shortly before that, and systemd finds it when it appears. Dropping the result cancels this.
pub fn outlive_mount_unit(dir: &Path, timeout: Duration) -> Option<Sender<()>> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    // An automount tries again at every access, and each attempt would leave a process.
    let is_automount = shards::host::mount_of(dir).is_some_and(|mount| mount.kind == "autofs");
    if timeout <= AT_BOOT || is_automount || !groups.lines().any(|group| group.ends_with(".mount")) {
        return None;
    }
    let (waiting, ended) = channel();
    std::thread::spawn(move || {
        if ended.recv_timeout(AT_BOOT) == Err(RecvTimeoutError::Timeout) {
            let both = [std::os::unix::process::parent_id(), std::process::id()];
            match both.into_iter().try_for_each(move_to_init_scope) {
                Ok(()) => tracing::warn!("mount_waits_in_background"),
                Err(error) => tracing::warn!(%error, "mount_ends_with_its_unit: set x-systemd.mount-timeout"),
            }
        }
    });
    Some(waiting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_of_requests_holds_at_the_start_unless_another_is_given() {
        let seconds = |words: &str| {
            let mut options = MountOptions::default();
            options.add(words).unwrap();
            [false, true].map(|is_helper| timeout(&options, is_helper).unwrap_or_default().as_secs())
        };
        assert_eq!(seconds("rw"), [0, 75]);
        assert_eq!(seconds("timeout=30"), [30, 75]);
        assert_eq!(seconds("timeout=forever"), [crate::wait::FOREVER.as_secs(); 2]);
        assert_eq!(seconds("connect_timeout=20,timeout=forever"), [20, 20]);
    }
}
