//! What hosts are promised about each other's work: an acknowledged extending write outlives its client, and names
//! that several clients change, cache and open are linearizable ([`crate::names`]).

use super::Options;
use super::cluster::Cluster;
use super::plan::{Place, Plan};
use crate::names::{self, Entry, NAMES, Op, Outcome};
use client::call::{Dentry, Freshness, Walked};
use client::{Call, ClientCore, ClientError, Done, OpenFile, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, HostId, Rng};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use wire::mds_api::{FileKind, LeaseMode, MdsRequest};
use wire::{ClientId, FileId, ROOT, Status};

pub(super) const CLIENTS: usize = 3;
const ROUNDS: u64 = 6;
const WRITES_IN_FLIGHT: u64 = 8;
const OPS_PER_ROUND: u64 = 80;

/// A cluster in which nothing happens by itself.
pub(super) fn quiet(seed: u64) -> Result<Cluster, String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(seed, options.chaos).shape;
    (shape.bad_disk, shape.clients) = (None, CLIENTS);
    let mut cluster = Cluster::new(seed, &shape, &options);
    super::steady::open_alone(&mut cluster)?;
    Ok(cluster)
}

pub(super) fn mkdir(cluster: &mut Cluster, client: HostId, name: &str) -> Result<FileId, String> {
    let (parent, name, kind, target) = (ROOT, name.to_string(), FileKind::Directory, String::new());
    let make = |done| Call::Make { parent, name, kind, mode: 0o755, uid: 0, gid: 0, target, done };
    Ok(cluster.client_does(client, "mkdir", make)?.file)
}

pub(super) fn create(parent: FileId, name: String, may_wait: bool, done: Done<OpenFile>) -> Call {
    Call::Create { parent, name, mode: 0o644, uid: 0, gid: 0, exclusive: true, may_wait, done }
}

/// A client extends a new file by concurrent writes, and crashes. Another one must find each that was acknowledged.
pub fn extends_and_crashes(seed: u64) -> Result<(), String> {
    let (mut cluster, mut rng) = (quiet(seed)?, Rng::new(seed));
    for round in 0..ROUNDS {
        let writer = cluster.clients[0];
        let parent = mkdir(&mut cluster, writer, &format!("extended{round}"))?;
        // After some files the directory is delegated, and the name of the last one is not durable either.
        let last = rng.below(12);
        let mut file = FileId(0);
        for n in 0..=last {
            file = cluster
                .client_does(writer, "create", |done| create(parent, n.to_string(), true, done))?
                .attr
                .file;
        }
        let (tell, hear) = channel();
        let (mut end, mut sent, mut acknowledged) = (0, 0, Vec::new());
        let crash_after = rng.between(1, 30) as usize;
        while acknowledged.len() < crash_after {
            while sent - (acknowledged.len() as u64) < WRITES_IN_FLIGHT {
                let offset = end + if rng.one_in(4) { rng.below(300_000) } else { 0 };
                let (len, byte) = (rng.between(1, 20_000), if rng.one_in(8) { 0 } else { 1 + sent as u8 });
                (end, sent) = (offset + len, sent + 1);
                let tell = tell.clone();
                let done: Done<()> =
                    Box::new(move |result| drop(tell.send(result.map(|()| (offset, len, byte)))));
                let data = Buf::from_slice(&vec![byte; len as usize]);
                let call = match byte {
                    0 => Call::Zero { file, offset, len, keep_size: false, done },
                    _ => Call::Write { file, offset, data, how: WriteHow::default(), done },
                };
                cluster.world.message::<ClientCore>(writer, call);
            }
            cluster.step()?;
            for result in hear.try_iter() {
                acknowledged.push(result.map_err(|error| format!("write: {error}"))?);
            }
        }
        cluster.crash(Place::Client(0), CrashKind::Process);
        cluster.start(Place::Client(0));
        let name = last.to_string();
        let found =
            cluster.admin("the name of a written file", |done| Call::Lookup { parent, name, done })?;
        let (file, mode) = (found.file, LeaseMode::Read);
        cluster.admin("open", |done| Call::Open { file, mode, done })?;
        for (offset, len, byte) in acknowledged {
            let len = len as usize;
            let read = cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
            if read[..] != vec![byte; len] {
                let size = found.size_bytes;
                return Err(format!("{len} acknowledged bytes at {offset} are lost; the size is {size}"));
            }
        }
    }
    Ok(())
}

/// What a client hears.
pub(super) enum Heard {
    Ended(Outcome),
    Created(FileId),
    Walked(Walked),
    Valid(bool),
}

type Told = (usize, Result<Heard, ClientError>);

/// A client that caches names as the kernel does, but for ever.
#[derive(Default)]
struct Host {
    cached: [Option<FileId>; NAMES],
    /// The operation in progress, and when it began.
    doing: Option<(Op, u64)>,
}

/// One directory, and what the clients have done in it.
pub(super) struct Round {
    directory: Dentry,
    /// New names may be acknowledged before they are durable.
    may_wait: bool,
    hosts: [Host; CLIENTS],
    pub history: Vec<Entry>,
    tell: Sender<Told>,
    pub told: Receiver<Told>,
}

impl Round {
    pub fn new(directory: Dentry, may_wait: bool) -> Round {
        let (tell, told) = channel();
        Round { directory, may_wait, hosts: Default::default(), history: Vec::new(), tell, told }
    }

    pub fn doing(&self, client: usize) -> Option<Op> {
        self.hosts[client].doing.map(|(op, _)| op)
    }

    /// The first request of a random operation, for a client that has none in progress.
    pub fn begin(&mut self, client: usize, renames: bool, rng: &mut Rng, now_ns: u64) -> Call {
        let n = rng.below(NAMES as u64) as usize;
        let op = match rng.below(8) {
            0 | 1 => Op::Make(n),
            2 | 3 => Op::Remove(n),
            4 if renames => Op::Move { from: n, to: (n + 1) % NAMES },
            _ => Op::Look(n),
        };
        self.hosts[client].doing = Some((op, now_ns));
        self.request(client, op)
    }

    fn done<T: 'static>(&self, client: usize, heard: fn(T) -> Heard) -> Done<T> {
        let tell = self.tell.clone();
        Box::new(move |result| drop(tell.send((client, result.map(heard)))))
    }

    fn walk(&self, client: usize, n: usize, freshness: Freshness) -> Call {
        // Without a path, as in the library, the client has to confirm an absent name by another request.
        let path = if n == 0 { vec![self.directory.clone()] } else { Vec::new() };
        let (parent, name) = (self.directory.file, n.to_string());
        Call::Walk { parent, name, path, freshness, done: self.done(client, Heard::Walked) }
    }

    /// The next request of an operation. `Look` stands for an `open`: it checks the cached name, or looks it up.
    fn request(&self, client: usize, op: Op) -> Call {
        let parent = self.directory.file;
        match op {
            Op::Make(n) => create(
                parent,
                n.to_string(),
                self.may_wait,
                self.done(client, |new| Heard::Created(new.attr.file)),
            ),
            Op::Remove(n) => {
                let done = self.done(client, |()| Heard::Ended(Outcome::Done));
                Call::Unlink { parent, name: n.to_string(), done }
            }
            Op::Move { from, to } => {
                let request = MdsRequest::Rename {
                    client: ClientId(0),
                    from_parent: parent,
                    from_name: from.to_string(),
                    to_parent: parent,
                    to_name: to.to_string(),
                    no_replace: true,
                    exchange: false,
                };
                Call::Mds { request, done: self.done(client, |_| Heard::Ended(Outcome::Done)) }
            }
            Op::Look(n) => match self.hosts[client].cached[n] {
                Some(file) => {
                    let path =
                        vec![Dentry { parent, name: n.to_string().into(), file }, self.directory.clone()];
                    Call::Revalidate { path, permissions: None, done: self.done(client, Heard::Valid) }
                }
                None => self.walk(client, n, Freshness::Cached),
            },
        }
    }

    /// Returns the client's next request, if there is one.
    pub fn hear(
        &mut self,
        client: usize,
        heard: Result<Heard, ClientError>,
        now_ns: u64,
    ) -> Result<Option<Call>, String> {
        let (op, start_ns) = self.hosts[client].doing.expect("it has asked");
        let cached = &mut self.hosts[client].cached;
        let mut next = None;
        let outcome = match (op, heard) {
            (_, Ok(Heard::Ended(outcome))) => outcome,
            (Op::Make(n), Ok(Heard::Created(file))) => {
                cached[n] = Some(file);
                next = Some(Call::Close { file, mode: LeaseMode::Write, done: Box::new(|_| ()) });
                Outcome::Made(file.0)
            }
            (Op::Look(n), Ok(Heard::Valid(true))) => Outcome::Found(cached[n].expect("it was checked").0),
            (Op::Look(n), Ok(Heard::Valid(false))) => {
                cached[n] = None;
                return Ok(Some(self.walk(client, n, Freshness::Exact)));
            }
            (Op::Look(n), Ok(Heard::Walked(Walked::Found(attr)))) => {
                cached[n] = Some(attr.file);
                return Ok(Some(self.request(client, op)));
            }
            (Op::Look(_), Ok(Heard::Walked(Walked::Absent))) => Outcome::Missing,
            (_, Err(error)) if error.status() == Some(Status::Exists) => Outcome::Exists,
            (_, Err(error)) if error.status() == Some(Status::NotFound) => Outcome::Missing,
            (_, Err(error)) => return Err(format!("{op:?}: {error}")),
            (_, Ok(_)) => return Err(format!("{op:?}: the directory seems to have moved")),
        };
        // The kernel follows the changes of its own host.
        match (op, outcome) {
            (Op::Remove(n), _) => cached[n] = None,
            (Op::Move { from, to }, Outcome::Done) => cached[to] = cached[from].take(),
            _ => {}
        }
        self.hosts[client].doing = None;
        self.history.push(Entry { thread: client as u32, op, outcome, start_ns, end_ns: now_ns });
        Ok(next)
    }
}

/// Clients create, remove, rename and open a few names at once. The one that has created the directory begins alone, so
/// that it knows all names, and may get a delegation.
pub fn share_names(seed: u64) -> Result<(), String> {
    let (mut cluster, mut rng) = (quiet(seed)?, Rng::new(seed));
    for number in 0..ROUNDS {
        let (first, name) = (rng.below(CLIENTS as u64) as usize, format!("shared{number}"));
        let maker = cluster.clients[first];
        let directory = Dentry { parent: ROOT, file: mkdir(&mut cluster, maker, &name)?, name: name.into() };
        let mut round = Round::new(directory, true);
        let (alone, renames, mut begun) = (rng.below(40), rng.one_in(2), 0);
        while (round.history.len() as u64) < OPS_PER_ROUND {
            let client = if begun < alone { first } else { rng.below(CLIENTS as u64) as usize };
            if begun < OPS_PER_ROUND && round.doing(client).is_none() {
                let call = round.begin(client, renames, &mut rng, cluster.world.now().0);
                cluster.world.message::<ClientCore>(cluster.clients[client], call);
                begun += 1;
            }
            cluster.run_for(Duration::from_micros(rng.between(1, 1000)))?;
            while let Ok((client, heard)) = round.told.try_recv() {
                if let Some(call) = round.hear(client, heard, cluster.world.now().0)? {
                    cluster.world.message::<ClientCore>(cluster.clients[client], call);
                }
            }
            // Operations that touch count as concurrent.
            cluster.run_for(Duration::from_micros(1))?;
        }
        names::check(&round.history)?;
    }
    Ok(())
}
