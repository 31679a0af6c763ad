//! The socket `DIR/control`, which only the daemon's user can reach. A connection carries one command and its answer, each
//! a line of JSON. Every command can be repeated, so a client that loses its daemon in a takeover asks again.

use super::store::{Attachment, Options};
use super::table::Table;
use super::{PROGRAM, spawn};
use crate::Outcome;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shards::text::at;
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
    /// Inside the cluster.
    pub path: String,
    pub action: Action,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Answered by [`Attached`].
    Attach(Options),
    /// The same for a guest that comes by a live migration.
    AttachIncoming(Options),
    /// Answered by the attachments that it has removed.
    Detach { socket: Option<PathBuf>, force: bool },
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
pub(super) fn listen(dir: &Path) -> Outcome<UnixListener> {
    let bind = |socket: &Path| {
        shards::text::none_if_missing(std::fs::remove_file(socket))?;
        UnixListener::bind(socket)
    };
    with_socket(dir, bind).map_err(at(&dir.join("control")))
}

/// Answers commands until the process ends.
pub(super) fn serve(listener: UnixListener, table: Arc<Table>) {
    crate::commands::nbd::serve_each(
        move || listener.accept(),
        move |(stream, _)| {
            let table = table.clone();
            // Without a thread the connection closes, and the client asks again.
            let _ = spawn("command", move || _ = answer(&stream, &table));
        },
    );
}

fn answer(stream: &UnixStream, table: &Table) -> io::Result<()> {
    let refuse = |why: String| send(stream, &Outcome::<()>::Err(why));
    match receive(stream, MAX_COMMAND_BYTES, COMMAND_WITHIN) {
        Err(why) => refuse(format!("the daemon does not understand the command ({why}): upgrade it")),
        Ok(Command { cluster, .. }) if cluster != table.cluster_name() => refuse(format!(
            "that daemon serves cluster '{}': specify another with --daemon",
            table.cluster_name()
        )),
        Ok(Command { path, action: Action::Attach(options), .. }) => {
            send(stream, &table.attach(&path, options, false))
        }
        Ok(Command { path, action: Action::AttachIncoming(options), .. }) => {
            send(stream, &table.attach(&path, options, true))
        }
        Ok(Command { path, action: Action::Detach { socket, force }, .. }) => {
            send(stream, &table.detach(&path, socket.as_deref(), force))
        }
    }
}

fn connect(dir: &Path, cluster: &str) -> Outcome<UnixStream> {
    let began = Instant::now();
    loop {
        match with_socket(dir, |socket| UnixStream::connect(socket)) {
            Ok(stream) => return Ok(stream),
            Err(why) if !matches!(why.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Err(at(dir)(why));
            }
            Err(_) if began.elapsed() < CONNECT_WITHIN => std::thread::sleep(Duration::from_millis(50)),
            Err(_) => {
                return Err(format!(
                    "no {PROGRAM} runs in {}: start it with 'systemctl enable --now {PROGRAM}@{cluster}', or specify \
                     its directory with --daemon",
                    dir.display()
                ));
            }
        }
    }
}

/// Sends a command to the daemon of a directory.
pub fn ask<T: DeserializeOwned>(dir: &Path, command: &Command) -> Outcome<T> {
    for _ in 0..MAX_TRIES {
        let stream = connect(dir, &command.cluster)?;
        match send(&stream, command).and_then(|()| receive(&stream, MAX_ANSWER_BYTES, ANSWER_WITHIN)) {
            Ok(answer) => return answer,
            Err(why) if why.kind() == ErrorKind::WouldBlock => break,
            Err(why) if why.kind() == ErrorKind::InvalidData => return Err(at(dir)(why)),
            Err(_) => {}
        }
    }
    Err(format!("the daemon of {} does not answer: see its log, and repeat the command", dir.display()))
}
