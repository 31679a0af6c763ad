//! The programs that use an NBD server's Unix socket, each with the generation in which it has the disk.
//!
//! QEMU reconnects to a restarted server, and NBD can't tell that from a new machine. So the list is kept in a file beside
//! the socket, where the next server finds it: a line for each process, with its id, its start time and the generation.
//!
//! Invariant: a process is in the file before its first request, and stays while it runs, unless it disconnects by itself.

use crate::process::Process;
use client::owner::Generation;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

struct Guest {
    process: Process,
    generation: Generation,
    connections: usize,
}

pub struct Guests {
    path: PathBuf,
    list: Mutex<Vec<Guest>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "process {0} is fenced: the disk had another writer, a rollback or a revocation since it used it"
    )]
    Fenced(Pid),
    #[error("{}: {}", .0.display(), shards::text::cause(.1))]
    NotStored(PathBuf, io::Error),
}

impl Guests {
    /// Those of the last server at this socket that still run.
    pub fn load(socket: &Path) -> Guests {
        let mut path = socket.as_os_str().to_owned();
        path.push(".guests");
        let guest = |line: &str| {
            let (process, generation) = line.rsplit_once(' ')?;
            let process = Process::parse(process).filter(|process| process.is_running())?;
            Some(Guest { process, generation: Generation(generation.parse().ok()?), connections: 0 })
        };
        let list = fs::read_to_string(&path).unwrap_or_default().lines().filter_map(guest).collect();
        Guests { path: path.into(), list: Mutex::new(list) }
    }

    fn list(&self) -> MutexGuard<'_, Vec<Guest>> {
        self.list.lock().expect("no panic under this lock")
    }

    /// The generation of the guests that the last server has served.
    pub fn newest_generation(&self) -> Option<Generation> {
        self.list().iter().map(|guest| guest.generation).max()
    }

    pub fn generation_of(&self, process: Process) -> Option<Generation> {
        self.list().iter().find(|guest| guest.process == process).map(|guest| guest.generation)
    }

    /// Whether a guest will continue in this generation.
    pub fn has(&self, generation: Generation) -> bool {
        self.list().iter().any(|guest| guest.generation == generation && guest.process.is_running())
    }

    /// `None` for a process in another PID namespace, or one that has exited.
    pub fn peer(socket: &UnixStream) -> Option<Process> {
        Process::running(Pid::from_raw(getsockopt(socket, PeerCredentials).ok()?.pid()))
    }

    /// Notes a new connection, while the server has the disk in this generation.
    pub fn admit(&self, process: Process, generation: Generation) -> Result<(), Refusal> {
        let mut list = self.list();
        match list.iter_mut().find(|guest| guest.process == process) {
            Some(guest) if guest.generation != generation => return Err(Refusal::Fenced(process.pid)),
            Some(guest) => guest.connections += 1,
            None => {
                list.push(Guest { process, generation, connections: 1 });
                self.store(&mut list).inspect_err(|_| list.retain(|guest| guest.process != process))?;
            }
        }
        Ok(())
    }

    /// The process has ended one of its connections.
    pub fn dismiss(&self, process: Process) {
        let mut list = self.list();
        list.retain_mut(|guest| {
            guest.connections -= usize::from(guest.process == process);
            guest.process != process || guest.connections > 0
        });
        if let Err(error) = self.store(&mut list) {
            tracing::warn!(%error, "nbd_guests_not_stored");
        }
    }

    /// Not durable: the processes don't outlast a crash of the host either.
    fn store(&self, list: &mut Vec<Guest>) -> Result<(), Refusal> {
        list.retain(|guest| guest.connections > 0 || guest.process.is_running());
        let lines: String =
            list.iter().map(|guest| format!("{} {}\n", guest.process, guest.generation.0)).collect();
        let new = self.path.with_extension("guests-new");
        let _ = fs::remove_file(&new); // A killed server may have left it.
        let stored = match list.is_empty() {
            true => fs::remove_file(&self.path),
            false => fs::File::create_new(&new)
                .and_then(|mut file| io::Write::write_all(&mut file, lines.as_bytes()))
                .and_then(|()| fs::rename(&new, &self.path)),
        };
        stored.map_err(|error| Refusal::NotStored(self.path.clone(), error))
    }
}
