//! Tells a service manager such as systemd that a server is ready, that all its shards are alive, and that it stops.
//! Also starts the logs of programs.
//!
//! Without NOTIFY_SOCKET nothing is sent. If one shard hangs, the process sends no more keep-alives, so the manager
//! restarts it (WatchdogSec); meanwhile the cluster uses other servers.

use crate::log_thread::LogThread;
use crate::output::{LogWriter, one_line};
use crate::ring::Pulse;
use host::text::at;
use nix::sys::signal::Signal;
use sd_notify::NotifyState;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Reason why a server stops after the cluster has removed it.
pub const REMOVED: &str = "was removed from the cluster";
/// Reason why a chunk server stops if it was started on an outdated copy of its directory.
pub const OLD_COPY: &str = "an old copy of its directory";
/// Exit status for these two reasons. The systemd units do not restart the server after it.
const REMOVED_STATUS: u8 = 3;
/// That of an old copy in a unit, which counts [`REMOVED_STATUS`] as a success.
const OLD_COPY_IN_UNIT_STATUS: u8 = 4;

/// Prints the directory of a server and why it stops; returns the exit status.
pub fn ended(program: &str, dir: &Path, why: &str) -> ExitCode {
    let dir = dir.display().to_string();
    let of = if why.contains(&dir) { String::new() } else { format!("{dir}: ") };
    eprintln!(
        "{}{program}: {}",
        crate::journald::prefix(tracing::Level::ERROR),
        one_line(&format!("{of}{why}"))
    );
    if why.contains(OLD_COPY) && has_manager() {
        return OLD_COPY_IN_UNIT_STATUS.into();
    }
    let is_final = [REMOVED, OLD_COPY].iter().any(|reason| why.contains(reason));
    if is_final { REMOVED_STATUS.into() } else { ExitCode::FAILURE }
}

fn has_manager() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Under a service manager, repeats a step that can fail just because this host or another is still booting. The units
/// give a server up after ten quick failures. Call this before any thread starts: SIGTERM ends the process meanwhile.
pub fn retry_at_boot<T, E>(within: Duration, mut step: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let until = Instant::now() + within;
    let mut outcome = step();
    if outcome.is_err() && has_manager() {
        ending_on_signals(|| {
            while outcome.is_err() && Instant::now() < until {
                std::thread::sleep(Duration::from_secs(1));
                outcome = step();
            }
        });
    }
    outcome
}

/// Lets SIGTERM and SIGINT end the process during a wait. Call this before any thread starts.
pub(crate) fn ending_on_signals<T>(wait: impl FnOnce() -> T) -> T {
    let _ = (Signal::SIGTERM | Signal::SIGINT).thread_unblock();
    let outcome = wait();
    host::machine::block_termination_signals();
    outcome
}

/// A wait during the start is logged after the first time, and again after each of the second.
const LOG_WAIT_AFTER: Duration = Duration::from_secs(1);
const LOG_WAIT_EVERY: Duration = Duration::from_secs(20);

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Polls during the start for as long as it takes, and says what for. Fails if the server is told to stop.
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> std::io::Result<T> {
    let began = Instant::now();
    let mut log_after = LOG_WAIT_AFTER;
    loop {
        if let Some(outcome) = poll() {
            return Ok(outcome);
        }
        if IS_STOPPING.load(Relaxed) {
            return Err(std::io::Error::other(format!("stopped while waiting for {what}")));
        }
        let waited = began.elapsed();
        if waited >= log_after {
            log_after = waited + LOG_WAIT_EVERY;
            let text = format!("{STARTING}: waiting for {}", one_line(what));
            if tracing::enabled!(tracing::Level::WARN) {
                tracing::warn!(waited_s = waited.as_secs(), "{text}");
            } else {
                // The log begins only when the server's directory is locked.
                let _ = writeln!(std::io::stderr(), "{text}");
            }
            // A restart by the manager would only begin the same wait again.
            let extension = NotifyState::ExtendTimeoutUsec(3 * LOG_WAIT_EVERY.as_micros() as u32);
            tell(&[NotifyState::Status(&text), NotifyState::Watchdog, extension]);
        }
        std::thread::sleep((waited / 4).clamp(Duration::from_micros(100), Duration::from_millis(200)));
    }
}

/// Gives the network some time to get a server's address. If it does not, listening fails and says why.
pub fn await_address(ip: std::net::IpAddr) {
    let _ = retry_at_boot(Duration::from_secs(20), || std::net::UdpSocket::bind((ip, 0)));
}

/// Starts the log of this process: in a file, or else on standard error. PSTORAGE_LOG replaces `level`.
pub fn start_log(path: Option<&Path>, level: &str) -> Result<(), String> {
    let given = std::env::var("PSTORAGE_LOG").ok().and_then(|filter| filter.parse().ok());
    let filter: Targets =
        given.map_or_else(|| level.parse(), Ok).map_err(|e| format!("the log level: {e}"))?;
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_ansi(false);
    let log = match path {
        Some(path) => {
            let file = File::options().create(true).append(true).open(path);
            LogThread::start(file.map_err(|e| format!("the log {}", at(path)(e)))?)
        }
        None => LogThread::start(std::io::stderr()),
    };
    let log = log.map_err(|e| format!("the log: {e}"))?;
    if path.is_none() && crate::journald::is_stderr() {
        // The journal has its own times.
        builder.without_time().with_writer(crate::journald::Journald(log)).finish().with(filter).init();
    } else {
        builder.with_writer(move || LogWriter(log.clone())).finish().with(filter).init();
    }
    Ok(())
}

/// Starts the log of a server: the `given` file ('-': standard error), or `logs/NAME` in its directory.
pub fn start_server_log(given: Option<&Path>, dir: &Path, name: &str) -> Result<(), String> {
    let path = given.map_or_else(|| dir.join("logs").join(name), PathBuf::from);
    if path == Path::new("-") {
        return start_log(None, "info");
    }
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    made.map_err(|e| format!("the log {}", at(&path)(e)))?;
    start_log(Some(&path), "info")
}

/// At boot, logins and mounts wait for the servers, but not longer.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// What `systemctl status` says from then on until the server serves. packaging/restart-servers looks for it.
const STARTING: &str = "still starting";

pub struct ServiceManager {
    /// Interval between keep-alives; `None` if the manager wants none.
    every: Option<Duration>,
    serves: bool,
    /// When it is told that the server is ready, whether it is or not; `None` after that.
    ready_at: Option<Instant>,
    told_at: Instant,
    /// The iterations of each shard at the last keep-alive.
    iterations: Vec<u64>,
}

impl ServiceManager {
    pub fn of_this_process() -> ServiceManager {
        // Twice as often as required, so that one may be late.
        let every = sd_notify::watchdog_enabled().map(|limit| limit / 2);
        let now = Instant::now();
        let ready_at = Some(now + READY_WITHIN);
        ServiceManager { every, serves: false, ready_at, told_at: now, iterations: Vec::new() }
    }

    /// Call this a few times per second.
    pub fn check(&mut self, shards: &[Pulse]) {
        if !self.serves && shards.iter().all(|shard| shard.serves) {
            self.serves = true;
            tell(&[NotifyState::Ready, NotifyState::Status("")]);
        } else if !self.serves && self.ready_at.take_if(|at| *at <= Instant::now()).is_some() {
            tell(&[NotifyState::Ready, NotifyState::Status(STARTING)]);
        }
        if self.every.is_some_and(|every| self.told_at.elapsed() >= every) && self.has_iterated(shards) {
            tell(&[NotifyState::Watchdog]);
            self.told_at = Instant::now();
        }
    }

    /// Whether every shard has made progress since this last returned true.
    fn has_iterated(&mut self, shards: &[Pulse]) -> bool {
        let now: Vec<u64> = shards.iter().map(|shard| shard.iterations).collect();
        let turned = now.len() != self.iterations.len()
            || now.iter().zip(&self.iterations).all(|(now, then)| now != then);
        if turned {
            self.iterations = now;
        }
        turned
    }

    /// On SIGTERM or SIGINT, which must be blocked, tells the manager that the server stops, and calls `stop`.
    pub fn at_termination(stop: impl FnOnce() + Send + 'static) {
        std::thread::spawn(move || {
            host::machine::wait_for_termination();
            IS_STOPPING.store(true, Relaxed);
            tell(&[NotifyState::Stopping]);
            stop();
        });
    }
}

fn tell(news: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(news) {
        tracing::debug!(%error, "service_manager_not_told");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_log_on_a_full_disk_ends_nobody() {
        let full = Path::new("/dev/full");
        if std::fs::read_link("/proc/self/fd/2").is_ok_and(|log| log == full) {
            start_log(None, "info").unwrap();
            return tracing::warn!("nobody reads this");
        }
        // Once more, in a process whose standard error is such a log.
        let status = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture", "service::tests::a_log_on_a_full_disk_ends_nobody"])
            .stdout(Stdio::null())
            .stderr(File::options().write(true).open(full).unwrap())
            .status();
        assert!(status.unwrap().success());
    }

    #[test]
    fn a_host_does_not_wait_for_a_server_that_starts_for_long() {
        let mut manager = ServiceManager::of_this_process();
        let starting = [Pulse { iterations: 1, serves: false }];
        manager.check(&starting);
        assert!(manager.ready_at.is_some());
        manager.ready_at = Some(Instant::now());
        manager.check(&starting);
        assert!(manager.ready_at.is_none() && !manager.serves);
    }

    #[test]
    fn one_shard_that_stands_still_is_enough() {
        let mut manager = ServiceManager::of_this_process();
        let pulses = |iterations: &[u64]| -> Vec<Pulse> {
            iterations.iter().map(|&iterations| Pulse { iterations, serves: true }).collect()
        };
        assert!(manager.has_iterated(&pulses(&[1, 1])));
        assert!(!manager.has_iterated(&pulses(&[1, 1])));
        assert!(!manager.has_iterated(&pulses(&[9, 1])), "the second stands");
        assert!(manager.has_iterated(&pulses(&[9, 2])));
        assert!(manager.has_iterated(&pulses(&[9])), "a shard has ended, which is reported elsewhere");
    }
}
