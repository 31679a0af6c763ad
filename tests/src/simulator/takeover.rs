//! Scenarios in which a client's process dies, and a new one adopts its session from the takeover log.

use super::lanes::LanedClient;
use super::plan::Place::{Client, Cs, Mds};
use super::stage::{SERVERS, Stage};
use client::call::{Flocked, Takeover};
use client::takeover_log::TakeoverLog;
use client::{Call, ClientCore, Done, WriteHow};
use shards::Buf;
use shards::sim::CrashKind;
use std::sync::Arc;
use wire::mds_api::{FileKind, LeaseMode, MdsRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

/// The first client, whose processes keep one takeover log.
struct Mount {
    stage: Stage,
    takeover_log: Arc<TakeoverLog>,
}

impl Mount {
    /// It has the stage's file open, under handle 1.
    fn new(seed: u64, lanes: usize, mode: LeaseMode) -> Result<Mount, String> {
        let takeover_log = Arc::new(TakeoverLog::new().map_err(|e| e.to_string())?);
        let mut mount = Mount { stage: Stage::with_one_chunk(seed)?, takeover_log };
        mount.crash();
        mount.start(lanes);
        mount.stage.hand_to_client(mode)?;
        mount.takeover_log.opened(1, mount.stage.file, mode, 1);
        Ok(mount)
    }

    fn crash(&mut self) {
        self.stage.cluster.crash(Client(0), CrashKind::Process);
    }

    fn start(&mut self, lanes: usize) {
        let cluster = &mut self.stage.cluster;
        let core =
            cluster.client("client1", cluster.client_key(0)).with_takeover_log(self.takeover_log.clone());
        match lanes {
            1 => cluster.world.start(cluster.clients[0], core),
            _ => cluster.world.start(cluster.clients[0], LanedClient::new(core, lanes)),
        }
    }

    fn take_over(&mut self) -> Result<(), String> {
        self.start(1);
        self.call("adopt", |done| Call::Takeover(Takeover::Adopt { done }))
    }

    fn call<T: Send + 'static>(
        &mut self,
        what: &str,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Result<T, String> {
        self.stage.cluster.client_does(self.stage.cluster.clients[0], what, call)
    }

    fn send(&mut self, call: Call) {
        self.stage.cluster.world.message::<ClientCore>(self.stage.cluster.clients[0], call);
    }

    /// Fails if the administrator's host can open the file for writing.
    fn keeps_others_out(&mut self) -> Result<(), String> {
        let (file, mode, reclaim) = (self.stage.file, LeaseMode::Write, wire::LeaseId(0));
        match self.stage.cluster.ask(MdsRequest::Open { client: ClientId(0), file, mode, reclaim }) {
            Ok(_) => Err("another host has got the write lease".into()),
            Err(_) => Ok(()),
        }
    }
}

/// A write is stuck in the socket of a lane when the process dies. It arrives after the successor has overwritten the
/// block. In the last round a first successor dies amid its adoption, and another host tries to get the file.
pub fn predecessor_is_heard_late(seed: u64) -> Result<(), String> {
    let mut mount = Mount::new(seed, 4, LeaseMode::Write)?;
    for _ in 0..6 {
        (0..16).try_for_each(|_| mount.stage.write(0..1, 1))?; // The lanes get permits.
        let cluster = &mut mount.stage.cluster;
        for server in 0..SERVERS {
            let (from, to) = (cluster.ip(Client(0)), cluster.ip(Cs(server)));
            cluster.world.cut_one_way(from, to);
        }
        mount.stage.begin_write(0..1, 2)?;
        mount.crash();
        mount.take_over()?;
        mount.stage.cluster.world.heal_all();
        mount.stage.write(0..1, 3)?;
        mount.stage.wait_ms(2500)?;
        mount.stage.verify()?;
        mount.crash();
        mount.start(4);
        mount.call("adopt", |done| Call::Takeover(Takeover::Adopt { done }))?;
        mount.stage.open(mount.stage.cluster.clients[0], LeaseMode::Write)?; // Lanes need a handle.
    }
    mount.crash();
    mount.keeps_others_out()?;
    mount.start(1);
    mount.send(Call::Takeover(Takeover::Adopt { done: Box::new(drop) }));
    mount.stage.wait_ms(seed % 12)?;
    mount.crash();
    mount.keeps_others_out()?;
    mount.take_over()?;
    mount.keeps_others_out()?;
    mount.stage.write(0..1, 4)?;
    mount.stage.finish()
}

/// The stuck write arrives after the successor has closed the file and another host has read the block. The successor
/// sends nothing to a chunk server, so only the revocation of the lease stands in the write's way.
pub fn predecessor_is_heard_after_a_reader(seed: u64) -> Result<(), String> {
    let mut mount = Mount::new(seed, 1, LeaseMode::Write)?;
    mount.stage.write(0..1, 1)?;
    let cluster = &mut mount.stage.cluster;
    for server in 0..SERVERS {
        let (from, to) = (cluster.ip(Client(0)), cluster.ip(Cs(server)));
        cluster.world.cut_one_way(from, to);
    }
    mount.stage.begin_write(0..1, 2)?;
    mount.crash();
    mount.take_over()?;
    mount.stage.close(LeaseMode::Write)?;
    mount.stage.open(mount.stage.cluster.admin, LeaseMode::Read)?;
    mount.stage.verify()?;
    mount.stage.finish()
}

/// The process dies with changes of names and an append in progress, at a moment that the seed chooses. The kernel sends
/// them again: each succeeds, and is carried out once. What the process had open without a handle is released.
pub fn requests_are_sent_again(seed: u64) -> Result<(), String> {
    let mut mount = Mount::new(seed, 1, LeaseMode::Write)?;
    let (file, client) = (mount.stage.file, ClientId(0));
    let make = |name: &str, done| {
        let (name, kind, target) = (name.to_string(), FileKind::File, String::new());
        Call::Make { parent: ROOT, name, kind, mode: 0o600, uid: 0, gid: 0, target, done }
    };
    let [a, _, _, unused] =
        ["a", "b", "gone", "unused"].map(|name| mount.call("make", |done| make(name, done)));
    let (a, unused) = (a?.file, unused?.file);
    mount.call("open", |done| Call::Open { file: unused, mode: LeaseMode::Write, done })?;
    let (from_parent, to_parent, from_name, to_name) = (ROOT, ROOT, "a".into(), "b".into());
    let requests = [
        MdsRequest::Rename {
            client,
            from_parent,
            from_name,
            to_parent,
            to_name,
            no_replace: false,
            exchange: true,
        },
        MdsRequest::Unlink { client, parent: ROOT, name: "gone".into(), directory: false },
    ];
    let create = |done| super::hosts::create(ROOT, "new".to_string(), false, done);
    let size = |mount: &mut Mount| {
        Ok::<_, String>(mount.call("stat", |done| Call::GetAttr { file, done })?.size_bytes)
    };
    let (data, how) = (Buf::from_slice(b"first"), WriteHow::default());
    let end = mount.call("append", |done| Call::Append { file, offset: 0, data, how, done })? + 5;
    let append = |done| Call::Append {
        file,
        offset: end,
        data: Buf::from_slice(b"line"),
        how: WriteHow::default(),
        done,
    };
    // The requests arrive, and their answers don't. The append has nothing else to ask for than its size.
    let ip = mount.stage.cluster.ip(Client(0));
    for n in 0..3 {
        let server = mount.stage.cluster.ip(Mds(n));
        mount.stage.cluster.world.cut_one_way(server, ip);
    }
    requests
        .iter()
        .for_each(|request| mount.send(Call::Mds { request: request.clone(), done: Box::new(drop) }));
    mount.send(create(Box::new(drop)));
    mount.send(append(Box::new(drop)));
    mount.stage.wait_ms([100, 100, 1][seed as usize % 3])?;
    mount.crash();
    mount.stage.cluster.world.heal_all();
    mount.take_over()?;
    for request in &requests {
        mount.call("a request that is sent again", |done| Call::Mds { request: request.clone(), done })?;
    }
    mount.call("a creation that is sent again", create)?;
    let at = mount.call("an append that is sent again", append)?;
    mount.send(Call::Takeover(Takeover::EndResends));
    let b = mount.call("lookup", |done| Call::Lookup { parent: ROOT, name: "b".into(), done })?.file;
    if (b, at, size(&mut mount)?) != (a, end, end + 4) {
        return Err(format!("carried out twice: b is file {b}, not {a}; the append is at {at}, not {end}"));
    }
    if mount.call("unlink", |done| Call::Mds { request: requests[1].clone(), done }).is_ok() {
        return Err("a new request has got the answer of an old one".into());
    }
    mount.stage.cluster.admin("open", |done| Call::Open { file: unused, mode: LeaseMode::Write, done })?;
    mount.stage.finish()
}

/// The successor has the locks of its predecessor, reports the buffered writes that were lost, and loses a file that
/// another host has written to because the takeover came too late.
pub fn successor_keeps_promises(seed: u64) -> Result<(), String> {
    let mode = if seed % 3 == 0 { LeaseMode::Read } else { LeaseMode::Write };
    let mut mount = Mount::new(seed, 1, mode)?;
    let file = mount.stage.file;
    let lock = |file: FileId, owner, lock| move |done| Call::Flock { file, owner, lock, waits: None, done };
    let sync = |mount: &mut Mount| mount.call("sync", |done| Call::Sync { file, done });
    let buffered = WriteHow { may_wait: true, ..WriteHow::default() };
    match seed % 3 {
        0 => {
            mount.call("lock", lock(file, 1, Some(LeaseMode::Write)))?;
            mount.crash();
            mount.take_over()?;
            mount.stage.cluster.admin("open", |done| Call::Open { file, mode, done })?;
            let wish = || lock(file, 2, Some(LeaseMode::Read));
            let held = [mount.call("lock", wish())?, mount.stage.cluster.admin("lock", wish())?];
            mount.call("unlock", lock(file, 1, None))?;
            if held != [Flocked::Busy; 2] || mount.stage.cluster.admin("lock", wish())? != Flocked::Yes {
                return Err(format!("the lock has not outlived the process, or does not end: {held:?}"));
            }
        }
        1 => {
            mount.stage.write_as(0..1, 2, buffered)?;
            let within = std::time::Duration::from_secs(5);
            mount.call("save", |done| Call::Takeover(Takeover::Save { within, done }))?;
            mount.crash();
            mount.take_over()?;
            sync(&mut mount)?;
            mount.stage.verify()?;
            let data = Buf::from_slice(&[3; BLOCK_BYTES]);
            mount.call("write", |done| Call::Write { file, offset: 0, data, how: buffered, done })?;
            mount.crash();
            mount.take_over()?;
            if sync(&mut mount).is_ok() {
                return Err("a sync hides that a buffered write was lost".into());
            }
        }
        _ => {
            mount.crash();
            mount.stage.open(mount.stage.cluster.admin, mode)?;
            mount.stage.write(0..1, 2)?;
            mount.stage.close(mode)?;
            mount.take_over()?;
            let (data, how) = (Buf::from_slice(&[3; BLOCK_BYTES]), WriteHow::default());
            if mount.call("write", |done| Call::Write { file, offset: 0, data, how, done }).is_ok() {
                return Err("a write succeeds although another host has written to the file".into());
            }
            mount.stage.open(mount.stage.cluster.admin, LeaseMode::Read)?;
        }
    }
    mount.stage.finish()
}
