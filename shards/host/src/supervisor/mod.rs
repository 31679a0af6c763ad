//! The supervisor of a mount: it keeps the mount's descriptors open, so that the process which serves them can be
//! replaced after a crash or for an upgrade (docs/internals/takeover.md). It reads no request and knows no cluster.
//! `pstorage-volumed` has the same supervisor, which keeps its sockets and its guests' connections.
//!
//! Invariants:
//! - a process is told to serve only when no thread of the one before it can act any more;
//! - the program of an upgrade replaces the old one only once it has served; until then the old one is started again;
//! - serving processes die with the supervisor, and the mount with both.

mod door;
mod link;
mod process;

pub use door::{upgrade, upgrade_daemon};
pub use link::{Link, Message};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use process::Process;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

/// The only argument of a serving process.
pub const SERVE: &str = "--serve";
/// The line with which a daemon tells the program that has started it that the cluster is mounted.
pub const READY: &str = "ready";
/// The name of the descriptors of `/dev/fuse` among the kept files.
pub const DEVICE: &str = "device";
/// Exit status of a serving process that has handed over, and of one that could not take over but may be tried again.
/// Any other status ends the mount.
pub const HANDED_OVER: u8 = 75;
pub const TRY_AGAIN: u8 = 76;

/// How often the supervisor looks for a dead process that the kernel does not report ([`Process::ended`]).
const CHECK_EVERY_MS: u16 = 250;
const UPGRADE_WITHIN: Duration = Duration::from_secs(60);
/// A successor that has not begun to serve is killed this long after the unmount: it may wait for its cluster for ever.
const END_WITHIN: Duration = Duration::from_secs(5);
/// The mount ends after this many processes in a row have failed within [`STABLE_AFTER`]: a request that crashes the
/// program is sent to each successor again.
const MAX_FAILURES: u32 = 8;
const STABLE_AFTER: Duration = Duration::from_secs(10);

struct Supervisor {
    /// Of the program, for lists of processes.
    name: &'static str,
    /// The working directory at the start, then the command line.
    start: Vec<OsString>,
    is_daemon: bool,
    program: File,
    /// Named by the first serving process, and passed to its successors.
    kept: Vec<(OsString, File)>,
    door: Option<UnixListener>,
    serving: Process,
    state: State,
    /// What the serving process has said before it exited.
    last_words: Option<String>,
    upgrade: Option<Upgrade>,
    /// Dead processes that could not be waited for yet.
    dying: Vec<Process>,
    failures: u32,
    /// SIGTERM or SIGINT has come.
    is_ending: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Mounting,
    TakingOver,
    Serving,
}

struct Upgrade {
    requester: Link,
    program: File,
    began: Instant,
    phase: Phase,
}

enum Phase {
    /// The new process checks that it can serve.
    Preparing(Process),
    /// It can, and the old one was told to hand over.
    HandingOver(Process),
    /// The old one has exited, and the new one has its place.
    TakingOver,
}

/// Serves a mount with processes of this program until it is unmounted. `words`: the command line for them. A daemon
/// reports [`READY`] on standard output, and detaches.
pub fn run(words: &[OsString], is_daemon: bool) -> Result<ExitCode, String> {
    run_as("pstorage-mount", words, is_daemon)
}

/// The same for another program, until a serving process ends by itself.
pub fn run_as(name: &'static str, words: &[OsString], is_daemon: bool) -> Result<ExitCode, String> {
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD].into_iter().collect();
    signals.thread_block().map_err(|e| format!("can't block signals: {e}"))?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .map_err(|e| format!("can't wait for signals: {e}"))?;
    let program = process::own_program().map_err(|e| format!("can't open my own program file: {e}"))?;
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let start: Vec<OsString> = std::iter::once(directory.into()).chain(words.iter().cloned()).collect();
    let serving = launch(name, &program, "mount", &start, &[])?;
    let mut supervisor = Supervisor {
        name,
        start,
        is_daemon,
        program,
        kept: Vec::new(),
        door: None,
        serving,
        state: State::Mounting,
        last_words: None,
        upgrade: None,
        dying: Vec::new(),
        failures: 0,
        is_ending: false,
    };
    loop {
        supervisor.sleep(&signals);
        supervisor.take_signals(&signals);
        // Before its messages are read, so that none of a dead process is left.
        let ended = supervisor.serving.ended();
        supervisor.hear_serving();
        supervisor.watch_upgrade();
        supervisor.dying.retain_mut(|process| !process.is_gone());
        match ended {
            Some(status) => {
                if let Some(code) = supervisor.replace(status)? {
                    return Ok(code);
                }
            }
            None if supervisor.waits_in_vain() => return Ok(ExitCode::FAILURE),
            None => supervisor.open_door(),
        }
    }
}

/// `reason`: `mount`, `take-over`, or `upgrade` for a process that waits for `go` before it takes over.
fn launch(
    name: &str,
    program: &File,
    reason: &str,
    start: &[OsString],
    kept: &[(OsString, File)],
) -> Result<Process, String> {
    let process =
        Process::start(program, name).map_err(|e| format!("can't start the serving process: {e}"))?;
    let words: Vec<&OsStr> =
        std::iter::once(reason.as_ref()).chain(start.iter().map(|word| &**word)).collect();
    if let Some(link) = &process.link {
        // If the process has exited already, its status says why.
        let _ = link.send("start", &words, &[]).and_then(|()| link.send_kept(kept));
    }
    Ok(process)
}

/// The next message of a process, if one is there.
fn hear(process: &mut Process) -> Option<Message> {
    let link = process.link.as_ref()?;
    if poll(&mut [PollFd::new(link.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) != Ok(1) {
        return None;
    }
    let message = link.receive().ok();
    if message.is_none() {
        process.link = None;
    }
    message
}

impl Upgrade {
    fn successor(&mut self) -> Option<&mut Process> {
        match &mut self.phase {
            Phase::Preparing(process) | Phase::HandingOver(process) => Some(process),
            Phase::TakingOver => None,
        }
    }
}

impl Supervisor {
    fn sleep(&mut self, signals: &SignalFd) {
        let successor = self.upgrade.as_mut().and_then(Upgrade::successor).and_then(|p| p.link.as_ref());
        let links = self.serving.link.iter().chain(successor).map(Link::as_fd);
        let all = links.chain(self.door.as_ref().map(UnixListener::as_fd)).chain([signals.as_fd()]);
        let mut polled: Vec<PollFd> = all.map(|file| PollFd::new(file, PollFlags::POLLIN)).collect();
        let _ = poll(&mut polled, CHECK_EVERY_MS);
    }

    fn take_signals(&mut self, signals: &SignalFd) {
        while let Ok(Some(signal)) = signals.read_signal() {
            if signal.ssi_signo != Signal::SIGCHLD as u32 {
                self.is_ending = true;
                self.fail_upgrade("the mount is being ended");
                self.serving.signal(Signal::SIGTERM);
            }
        }
    }

    fn hear_serving(&mut self) {
        while let Some(message) = hear(&mut self.serving) {
            match &*message.name {
                "files" => self.kept = message.words.into_iter().zip(message.files).collect(),
                // Replaces the files of these names, or forgets them if none come along.
                "keep" => {
                    self.kept.retain(|(name, _)| !message.words.contains(name));
                    self.kept.extend(message.words.into_iter().zip(message.files));
                }
                "serving" => self.serves(&message.text()),
                "refused" => self.fail_upgrade(&message.text()),
                "failed" => self.last_words = Some(message.text()),
                _ => {}
            }
        }
    }

    /// `device`: `MAJOR:MINOR` of the mount.
    fn serves(&mut self, device: &str) {
        if std::mem::replace(&mut self.state, State::Serving) == State::Mounting {
            self.door =
                door::open(device).inspect_err(|error| tracing::warn!(%error, "upgrades_impossible")).ok();
            if self.is_daemon {
                detach(true);
            }
        }
        if let Some(upgrade) = self.upgrade.take_if(|upgrade| matches!(upgrade.phase, Phase::TakingOver)) {
            self.program = upgrade.program;
            tracing::info!(pid = self.serving.pid(), "upgraded");
            upgrade.requester.say("serving", &self.serving.pid().to_string());
        }
    }

    /// Takes a request for an upgrade.
    fn open_door(&mut self) {
        let Some((socket, _)) = self.door.as_ref().and_then(|door| door.accept().ok()) else { return };
        let is_allowed = door::is_root_or(&socket, nix::unistd::geteuid().as_raw());
        let _ = socket.set_read_timeout(Some(Duration::from_secs(2)));
        let requester = Link(socket);
        if !is_allowed {
            return requester.say("failed", "only root and the user who has mounted it may do that");
        }
        let request = requester.receive().ok().filter(|request| request.name == "upgrade");
        let Some(program) = request.and_then(|mut request| request.files.pop()) else {
            return requester.say("failed", "its supervisor does not understand the request");
        };
        if self.upgrade.is_some() || self.state != State::Serving || self.is_ending {
            return requester.say("failed", "its serving process is being replaced or ended: try again");
        }
        match launch(self.name, &program, "upgrade", &self.start, &self.kept) {
            Ok(process) => {
                let phase = Phase::Preparing(process);
                self.upgrade = Some(Upgrade { requester, program, began: Instant::now(), phase });
            }
            Err(why) => requester.say("failed", &why),
        }
    }

    fn watch_upgrade(&mut self) {
        let Some(upgrade) = &mut self.upgrade else { return };
        let is_late = upgrade.began.elapsed() > UPGRADE_WITHIN;
        let Some(successor) = upgrade.successor() else {
            if is_late {
                self.serving.signal(Signal::SIGKILL);
            }
            return;
        };
        let (ended, message) = (successor.ended(), hear(successor));
        match (message, ended) {
            (Some(message), _) if message.name == "failed" => self.fail_upgrade(&message.text()),
            (_, Some(status)) => self.fail_upgrade(&format!("the new program has ended ({status})")),
            (Some(message), None) if message.name == "prepared" => {
                upgrade.phase = match std::mem::replace(&mut upgrade.phase, Phase::TakingOver) {
                    Phase::Preparing(process) => Phase::HandingOver(process),
                    other => other,
                };
                self.serving.say("hand-over");
            }
            _ if is_late => self.fail_upgrade("the handover has not finished within a minute"),
            _ => {}
        }
    }

    fn fail_upgrade(&mut self, why: &str) {
        let Some(Upgrade { requester, phase, .. }) = self.upgrade.take() else { return };
        tracing::warn!(why, "upgrade_failed");
        if let Phase::Preparing(mut process) | Phase::HandingOver(mut process) = phase {
            process.signal(Signal::SIGKILL);
            self.dying.push(process);
        }
        let goes_on = if self.is_ending { "" } else { ". The old program goes on" };
        requester.say("failed", &format!("{why}{goes_on}"));
    }

    fn waits_in_vain(&self) -> bool {
        let mut devices = self.kept.iter().filter(|(name, _)| name == DEVICE);
        self.state == State::TakingOver
            && self.serving.started.elapsed() > END_WITHIN
            && devices.any(|(_, device)| crate::fuse::is_gone(device.as_fd()))
    }

    /// The serving process has ended: starts its successor, or returns the supervisor's exit status.
    fn replace(&mut self, status: ExitStatus) -> Result<Option<ExitCode>, String> {
        let code = status.code().map(|code| code as u8);
        let why =
            self.last_words.take().unwrap_or_else(|| format!("the serving process has ended ({status})"));
        let is_new = self.upgrade.as_ref().is_some_and(|upgrade| matches!(upgrade.phase, Phase::TakingOver));
        let goes_on = match code {
            _ if self.state == State::Mounting => false,
            Some(HANDED_OVER) => true,
            Some(0) => false,
            _ if self.is_ending => false,
            Some(code) => code == TRY_AGAIN || is_new,
            None => true,
        };
        if !goes_on {
            self.is_ending = true;
            self.fail_upgrade(&why);
            return code.map(|code| Some(ExitCode::from(code))).ok_or(why);
        }
        let successor = match &mut self.upgrade {
            Some(upgrade) if matches!(upgrade.phase, Phase::HandingOver(_)) => {
                let Phase::HandingOver(process) = std::mem::replace(&mut upgrade.phase, Phase::TakingOver)
                else {
                    unreachable!("matched above")
                };
                // They may have changed since the process began. If it has exited, its status says why.
                let _ = process.link.as_ref().map(|link| link.send_kept(&self.kept));
                process.say("go");
                process
            }
            _ => {
                self.fail_upgrade(&why);
                if code != Some(HANDED_OVER) {
                    self.count_failure(status, &why)?;
                }
                launch(self.name, &self.program, "take-over", &self.start, &self.kept)?
            }
        };
        self.dying.push(std::mem::replace(&mut self.serving, successor));
        self.state = State::TakingOver;
        if self.is_ending {
            self.serving.signal(Signal::SIGTERM);
        }
        Ok(None)
    }

    /// Waits longer after each failure in a row. SIGKILL comes from outside, and says nothing about the program.
    fn count_failure(&mut self, status: ExitStatus, why: &str) -> Result<(), String> {
        tracing::error!(pid = self.serving.pid(), why, "serving_process_died");
        let is_in_a_row =
            self.serving.started.elapsed() < STABLE_AFTER && status.signal() != Some(libc::SIGKILL);
        self.failures = if is_in_a_row { self.failures + 1 } else { 0 };
        if self.failures >= MAX_FAILURES {
            return Err(format!(
                "{MAX_FAILURES} serving processes in a row have failed, the last one so: {why}"
            ));
        }
        std::thread::sleep(Duration::from_millis(200) * self.failures.saturating_sub(1));
        Ok(())
    }
}

/// For the processes of a daemon, once the cluster is mounted: leaves the session and the directory of the program that
/// waits for that, and closes its pipe. Not earlier: at the directory of an automount, the kernel stops everybody who is
/// not in systemd's process group.
pub fn detach(says_ready: bool) {
    let _ = nix::unistd::setsid();
    let _ = std::env::set_current_dir("/");
    if says_ready {
        let _ = writeln!(std::io::stdout(), "{READY}");
    }
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = nix::unistd::dup2_stdout(&null);
    }
}
