//! A serving process as its supervisor sees it, and the program file that it was started from.

use super::link::Link;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

/// The program file of this process. It can be started even after a package has replaced or removed it.
pub(super) fn own_program() -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open("/proc/self/exe")
}

pub(super) struct Process {
    child: Child,
    /// `None` once the process has closed it.
    pub link: Option<Link>,
    pub started: Instant,
}

impl Process {
    /// Its command line does not name the mount point: who looks for the mount's process by that finds the supervisor.
    pub fn start(program: &File, name: &str) -> io::Result<Process> {
        let (ours, theirs) = UnixStream::pair()?;
        // An emulator that the kernel starts for the program opens it by this path after the exec.
        let program = program.try_clone()?;
        fcntl(&program, FcntlArg::F_SETFD(FdFlag::empty()))?;
        let child = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()))
            .arg0(name)
            .arg(super::SERVE)
            .stdin(OwnedFd::from(theirs))
            .spawn()?;
        Ok(Process { child, link: Some(Link(ours)), started: Instant::now() })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn say(&self, name: &str) {
        self.link.iter().for_each(|link| link.say(name, ""));
    }

    pub fn signal(&mut self, signal: Signal) {
        // Once it was waited for, its number may belong to another process.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill(Pid::from_raw(self.pid() as i32), signal);
        }
    }

    /// How it has ended, if none of its threads can act any more.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten().or_else(|| self.stuck_exit())
    }

    /// A thread that notifies the kernel can wait, beyond the reach of signals, for a lock of a program that waits for
    /// the mount. The dead process then can't be waited for until its successor has answered that program.
    fn stuck_exit(&self) -> Option<ExitStatus> {
        let fields = |path: std::path::PathBuf| {
            let stat = std::fs::read_to_string(path.join("stat")).ok()?;
            Some(stat.rsplit_once(") ")?.1.split_whitespace().map(String::from).collect::<Vec<_>>())
        };
        let dir = format!("/proc/{}", self.pid());
        let leader = fields(dir.clone().into()).filter(|fields| fields[0] == "Z")?;
        // A thread that sleeps in another call may still be taking a request from the kernel, or answering one.
        let rests = |thread: std::fs::DirEntry| {
            let waits_in = std::fs::read_to_string(thread.path().join("wchan")).unwrap_or_default();
            fields(thread.path()).is_none_or(|fields| match &*fields[0] {
                "Z" | "X" => true,
                "D" => !waits_in.starts_with("fuse_dev") && !waits_in.starts_with("fuse_copy"),
                _ => false,
            })
        };
        let all_rest = || std::fs::read_dir(format!("{dir}/task")).is_ok_and(|all| all.flatten().all(rests));
        let stay = || {
            std::thread::sleep(Duration::from_millis(50));
            all_rest()
        };
        let status = leader.get(49).and_then(|status| status.parse().ok());
        (all_rest() && stay()).then(|| ExitStatus::from_raw(status.unwrap_or(libc::SIGKILL)))
    }

    /// Whether the kernel has let go of it.
    pub fn is_gone(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_not_waited_for_shows_its_own_status() {
        for script in ["exit 0", "exit 75", "kill -TERM $$"] {
            let child = Command::new("sh").args(["-c", script]).spawn().unwrap();
            let mut process = Process { child, link: None, started: Instant::now() };
            let shown = loop {
                match process.stuck_exit() {
                    Some(status) => break status,
                    None => std::thread::sleep(Duration::from_millis(5)),
                }
            };
            assert_eq!(shown, process.child.wait().unwrap(), "{script}");
        }
    }
}
