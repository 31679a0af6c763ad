//! The socket `DIR/control`, which only the daemon's user can reach. A connection carries one command and its answer, each
//! a line of JSON. Every command can be repeated, so a client that loses its daemon in a takeover asks again.

use super::listener::ACCEPT_AGAIN_AFTER;
use super::spawn;
use super::store::{Attachment, Options};
use super::table::{NextGuest, Table};
use crate::error::{Error, Result, at};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MAX_COMMAND_BYTES: u64 = 64 << 10;
const MAX_ANSWER_BYTES: u64 = 16 << 20;
const COMMAND_WITHIN: Duration = Duration::from_secs(10);
/// Longer than the daemon waits for its cluster.
const ANSWER_WITHIN: Duration = Duration::from_secs(90);
/// A daemon that was started a moment ago may not listen yet.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
const MAX_TRIES: usize = 5;

#[derive(Serialize, Deserialize)]
pub struct Command {
    pub cluster: String,
    /// Inside the cluster. For [`Action::GuestStatus`], an empty one means all disks.
    pub path: String,
    pub action: Action,
}

/// A command as it is sent.
#[derive(Serialize, Deserialize)]
struct Sent<C> {
    #[serde(flatten)]
    command: C,
    /// Who has asked, for the audit log.
    user: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Answered by [`Attached`].
    Attach(Options),
    /// The same for a guest that comes by a live migration.
    AttachIncoming(Options),
    /// The same for a guest that continues from a saved state which matches the disk.
    AttachRestored(Options),
    /// Answered by the attachments that it has removed.
    Detach { socket: Option<PathBuf>, force: bool },
    /// Answered by a [`GuestStatus`] for each disk, or only for those at these sockets and devices.
    GuestStatus { addresses: Vec<PathBuf> },
}

#[derive(Serialize, Deserialize)]
pub struct GuestStatus {
    pub path: String,
    /// The socket or the block device.
    pub address: PathBuf,
    pub state: GuestState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuestState {
    /// The disk has no guest.
    Unused,
    Ok,
    Waits,
    /// The guest still runs, and can never use the disk again.
    Lost,
    /// Another host has the disk, and the socket closes each connection.
    TakenOver,
}

impl GuestState {
    pub fn name(self) -> &'static str {
        match self {
            GuestState::Unused => "unused",
            GuestState::Ok => "ok",
            GuestState::Waits => "waits",
            GuestState::Lost => "lost",
            GuestState::TakenOver => "taken-over",
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Attached {
    pub attachment: Attachment,
    pub size_bytes: u64,
    /// The socket or the block device.
    pub address: PathBuf,
    /// A name for the block device that outlasts a reboot.
    pub link: Option<PathBuf>,
    /// Whether `volume resize` works while it is attached.
    pub can_grow: bool,
}

/// Calls `act` with a path of the socket that is short enough, however long that of the directory is.
fn with_socket<T>(dir: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    act(Path::new(&format!("/proc/self/fd/{}/control", dir.as_raw_fd())))
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

fn receive<T: DeserializeOwned>(stream: &UnixStream, max_bytes: u64, within: Duration) -> io::Result<T> {
    stream.set_read_timeout(Some(within))?;
    let mut line = Vec::new();
    BufReader::new(stream.take(max_bytes)).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

/// The caller has the directory's lock, so nobody else listens there.
pub(super) fn listen(dir: &Path) -> Result<UnixListener> {
    let bind = |socket: &Path| {
        shards::text::none_if_missing(std::fs::remove_file(socket))?;
        UnixListener::bind(socket)
    };
    with_socket(dir, bind).map_err(at(&dir.join("control")))
}

/// Answers commands until the process ends.
pub(super) fn serve(listener: UnixListener, table: Arc<Table>) -> Result {
    spawn("control", move || {
        for stream in listener.incoming() {
            let table = table.clone();
            match stream {
                // Without a thread the connection closes, and the client asks again.
                Ok(stream) => drop(spawn("command", move || _ = answer(&stream, &table))),
                Err(_) => std::thread::sleep(ACCEPT_AGAIN_AFTER),
            }
        }
    })
}

/// An error travels as its text.
fn reply<T: Serialize>(stream: &UnixStream, answer: Result<T>) -> io::Result<()> {
    send(stream, &answer.map_err(String::from))
}

fn answer(stream: &UnixStream, table: &Table) -> io::Result<()> {
    let Sent { command: Command { cluster, path, action }, user } =
        match receive(stream, MAX_COMMAND_BYTES, COMMAND_WITHIN) {
            Ok(command) => command,
            Err(why) => return reply::<()>(stream, Err(Error::BadCommand(why))),
        };
    match action {
        _ if cluster != table.cluster_name() => {
            reply::<()>(stream, Err(Error::OtherCluster(table.cluster_name().into())))
        }
        Action::Attach(options) => reply(stream, table.attach(&path, options, NextGuest::Any, &user)),
        Action::AttachIncoming(options) => {
            reply(stream, table.attach(&path, options, NextGuest::Incoming, &user))
        }
        Action::AttachRestored(options) => {
            reply(stream, table.attach(&path, options, NextGuest::Restored, &user))
        }
        Action::Detach { socket, force } => {
            reply(stream, table.detach(&path, socket.as_deref(), force, &user))
        }
        Action::GuestStatus { addresses } => reply(stream, Ok(table.guest_status(&path, &addresses))),
    }
}

fn connect(dir: &Path, cluster: &str) -> Result<UnixStream> {
    let began = Instant::now();
    loop {
        match with_socket(dir, |socket| UnixStream::connect(socket)) {
            Ok(stream) => return Ok(stream),
            Err(why) if !matches!(why.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Err(at(dir)(why));
            }
            Err(_) if began.elapsed() < CONNECT_WITHIN => std::thread::sleep(Duration::from_millis(50)),
            Err(_) => return Err(Error::NoDaemon { dir: dir.into(), cluster: cluster.into() }),
        }
    }
}

/// Sends a command to the daemon of a directory.
pub fn ask<T: DeserializeOwned>(dir: &Path, command: &Command) -> Result<T> {
    // A name service may block, and a cluster manager's question about guests must not.
    let is_question = matches!(command.action, Action::GuestStatus { .. });
    let sent = Sent { command, user: if is_question { String::new() } else { shards::host::user_name() } };
    for _ in 0..MAX_TRIES {
        let stream = connect(dir, &command.cluster)?;
        match send(&stream, &sent).and_then(|()| receive(&stream, MAX_ANSWER_BYTES, ANSWER_WITHIN)) {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(why)) => return Err(Error::Refused(why)),
            Err(why) if why.kind() == ErrorKind::WouldBlock => break,
            Err(why) if why.kind() == ErrorKind::InvalidData => return Err(at(dir)(why)),
            Err(_) => {}
        }
    }
    Err(Error::NoAnswer(dir.into()))
}
