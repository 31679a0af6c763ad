//! A process of this host, identified by its id and start time.
//!
//! A command line can't tell whether a process lives: it is the parent's or empty during exec, and empty while the
//! process exits and still holds its ports and locks.

use nix::unistd::Pid;
use std::time::{Duration, Instant};
use std::{fmt, fs};

/// How long an exec or an exit may take.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Process {
    pub pid: Pid,
    /// Tells it from a later process with the same id.
    start_ticks: u64,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.pid, self.start_ticks)
    }
}

impl Process {
    /// The process that has this id, unless all its threads have exited.
    pub fn running(pid: Pid) -> Option<Process> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The fields behind the name, from number 3 of proc_pid_stat(5) on.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let (state, threads, start_ticks) = (fields[0], *fields.get(17)?, fields.get(19)?.parse().ok()?);
        let has_exited = matches!(state, "Z" | "X") && matches!(threads, "0" | "1");
        (!has_exited).then_some(Process { pid, start_ticks })
    }

    /// Reads what [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Process> {
        let (pid, start_ticks) = text.split_once(' ')?;
        Some(Process { pid: Pid::from_raw(pid.parse().ok()?), start_ticks: start_ticks.parse().ok()? })
    }

    pub fn is_running(self) -> bool {
        Process::running(self.pid) == Some(self)
    }

    /// Whether `word` is among its arguments. Waits for the end of an exec or an exit.
    pub fn has_argument(self, word: &str) -> bool {
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        loop {
            let line = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
            if !line.is_empty() || !self.is_running() || Instant::now() > deadline {
                return line.split(|byte| *byte == 0).any(|argument| argument == word.as_bytes());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_runs_from_its_start_until_it_is_a_zombie() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let process = Process::running(Pid::from_raw(child.id() as i32)).unwrap();
        assert!(process.is_running() && !process.has_argument("60"));
        assert!(
            !Process { start_ticks: process.start_ticks + 1, ..process }.is_running(),
            "its id was reused"
        );
        child.kill().unwrap();
        while process.is_running() {
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(!process.has_argument("600"));
        child.wait().unwrap();
    }
}
