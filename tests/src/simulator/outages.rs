//! The rule for waiting (client/src/wait): a write gets no error that time or an administrator would cure before its
//! timeout, "no space" means that there is none, and `health` names the file that waits.

use super::cluster::Cluster;
use super::lanes::LanedClient;
use super::mds_disks::at_rest_with;
use super::plan::Place;
use super::workload::CHUNK_BYTES;
use client::call::PendingRequest;
use client::wait::{FOREVER, OnNoSpace};
use client::{Call, ClientConfig, ClientCore, WriteHow};
use nix::libc::{EDQUOT, EIO, ENOSPC};
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::property::{PropertyRequest, QUOTA};
use wire::{FileId, ROOT};

/// Longer than leases last, and than servers take to be marked offline.
const OUTAGE: Duration = Duration::from_secs(16);
const SHORT_TIMEOUT: Duration = Duration::from_secs(12);
const WRITE_BYTES: usize = 8192;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Event {
    TooFewServers,
    NoMaster,
    NoServer,
    FullQuota,
    FullDisks,
}

impl Event {
    fn places(self) -> Vec<Place> {
        match self {
            Event::TooFewServers => vec![Place::Cs(0), Place::Cs(1)],
            Event::NoMaster => vec![Place::Mds(0), Place::Mds(1)],
            Event::NoServer => (0..3).flat_map(|n| [Place::Mds(n), Place::Cs(n)]).collect(),
            Event::FullQuota | Event::FullDisks => Vec::new(),
        }
    }

    fn errno(self) -> i32 {
        match self {
            Event::FullQuota => EDQUOT,
            Event::FullDisks => ENOSPC,
            _ => EIO,
        }
    }

    /// What `health` gives as the reason, if there is a master.
    fn reason(self) -> Option<&'static str> {
        match self {
            Event::TooFewServers => Some("too few"),
            Event::FullQuota => Some("quota is full"),
            Event::FullDisks => Some("no space"),
            Event::NoMaster | Event::NoServer => None,
        }
    }
}

struct Guest {
    cluster: Cluster,
    file: FileId,
    timeout: Duration,
    on_no_space: OnNoSpace,
}

impl Guest {
    /// Its disk has a first and a last chunk.
    fn new(seed: u64, timeout: Duration, on_no_space: OnNoSpace) -> Result<Guest, String> {
        let mut cluster = at_rest_with(seed)?.0;
        cluster.crash(Place::Client(0), CrashKind::Process);
        let mds = cluster.peers.iter().map(|peer| peer.addr).collect();
        let config = ClientConfig::new(super::cluster::CLUSTER, cluster.client_key(0), mds);
        let core = ClientCore::new(ClientConfig { io_timeout: timeout, ..config }).on_no_space(on_no_space);
        let host = cluster.clients[0];
        cluster.world.start(host, LanedClient::new(core, 2));
        let (parent, name, mode, exclusive, may_wait) = (ROOT, "disk".into(), 0o600, true, false);
        let create = |done| Call::Create { parent, name, mode, uid: 0, gid: 0, exclusive, may_wait, done };
        let file = cluster.client_does(host, "create", create)?.handle.file;
        // Only a file that was opened goes through the lanes.
        cluster.client_does(host, "open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        let mut guest = Guest { cluster, file, timeout, on_no_space };
        for offset in [100 * CHUNK_BYTES, 0] {
            let write = guest.write(offset);
            guest.completes(&write, offset)?;
        }
        Ok(guest)
    }

    fn write(&mut self, offset: u64) -> Receiver<client::Result<()>> {
        let (tell, result) = channel();
        let (data, done) = (Buf::from_slice(&[7; WRITE_BYTES]), Box::new(move |ended| _ = tell.send(ended)));
        let call = Call::Write { file: self.file, offset, data, how: WriteHow::default(), done };
        self.cluster.world.message::<ClientCore>(self.cluster.clients[0], call);
        result
    }

    fn result(
        &mut self,
        write: &Receiver<client::Result<()>>,
        within: Duration,
    ) -> Result<Option<client::Result<()>>, String> {
        let until = self.cluster.world.now().after(within);
        while self.cluster.world.now() < until {
            if let Ok(result) = write.try_recv() {
                return Ok(Some(result));
            }
            self.cluster.step()?;
        }
        Ok(None)
    }

    fn completes(&mut self, write: &Receiver<client::Result<()>>, offset: u64) -> Result<(), String> {
        let result = self.result(write, 4 * OUTAGE)?.ok_or("the write waits in a healthy cluster")?;
        result.map_err(|why| format!("the write fails in a healthy cluster: {why}"))?;
        let (host, file, len) = (self.cluster.clients[0], self.file, WRITE_BYTES);
        let read = self.cluster.client_does(host, "read", |done| Call::Read { file, offset, len, done })?;
        if read[..] == [7; WRITE_BYTES] { Ok(()) } else { Err("the write is lost".into()) }
    }

    fn set(&mut self, event: Event, is_on: bool) -> Result<(), String> {
        let cluster = &mut self.cluster;
        for place in event.places() {
            match is_on {
                true => _ = cluster.crash(place, CrashKind::Process),
                false => cluster.start(place),
            }
        }
        if event == Event::FullQuota {
            let value = Some(if is_on { "1M" } else { "1G" }.into());
            let set = PropertyRequest::Set { file: ROOT, name: QUOTA.into(), value, recursive: false };
            cluster.ask(MdsRequest::Properties(Box::new(set)))?;
        }
        for cs in cluster.cs.iter().filter(|_| event == Event::FullDisks) {
            let disk = cluster.world.disk(cs.hosts[0]);
            disk.set_capacity(if is_on { disk.used_bytes() } else { 64 << 30 });
        }
        cluster.run_for(Duration::from_secs(3))
    }

    fn expect_health(&mut self, reason: Option<&str>) -> Result<(), String> {
        let health = self.cluster.health()?;
        let waits = health.conditions.iter().find(|condition| condition.code == "IO_WAITING");
        match (waits, reason) {
            (None, None) => Ok(()),
            (Some(waits), Some(reason))
                if waits.cause.contains("/disk on") && waits.cause.contains(reason) =>
            {
                Ok(())
            }
            _ => Err(format!("health has {waits:?}, and the disk waits for {reason:?}")),
        }
    }

    fn meets(&mut self, event: Event, offset: u64) -> Result<(), String> {
        self.set(event, true)?;
        let (began, write) = (self.cluster.world.now(), self.write(offset));
        let result = self.result(&write, OUTAGE)?;
        let waited = self.cluster.world.now().since(began);
        let fails_at_once = event.errno() != EIO && self.on_no_space == OnNoSpace::Fail;
        let due = if fails_at_once { Duration::ZERO } else { self.timeout };
        match &result {
            None if due > OUTAGE => {
                event.reason().map_or(Ok(()), |reason| self.expect_health(Some(reason)))?
            }
            Some(Err(why)) if why.errno() == event.errno() && waited.abs_diff(due).as_secs() < 2 => {}
            other => return Err(format!("the write has {other:?} after {waited:?}")),
        }
        self.set(event, false)?;
        if result.is_none() {
            self.completes(&write, offset)?;
        }
        self.cluster.run_for(Duration::from_secs(3))?;
        self.expect_health(None)
    }
}

/// One guest meets all events. The seed chooses its front end's rule, its timeout, and the order.
pub fn guest_waits(seed: u64) -> Result<(), String> {
    let (timeout, on_no_space) = match seed % 3 {
        1 => (FOREVER, OnNoSpace::Wait),
        2 => (FOREVER, OnNoSpace::Fail),
        _ => (SHORT_TIMEOUT, OnNoSpace::Fail),
    };
    let mut guest = Guest::new(seed, timeout, on_no_space)?;
    // Within the first chunk it is the chunk servers that refuse, and elsewhere the master.
    let mut events = [
        (Event::FullDisks, CHUNK_BYTES / 2),
        (Event::TooFewServers, 20 * CHUNK_BYTES),
        (Event::FullQuota, 40 * CHUNK_BYTES),
        (Event::NoMaster, 60 * CHUNK_BYTES),
        (Event::NoServer, 0),
    ];
    events.rotate_left((seed / 3 % 5) as usize);
    events
        .into_iter()
        .try_for_each(|(event, offset)| guest.meets(event, offset).map_err(|why| format!("{event:?}: {why}")))
}

/// Servers whose disks hang still answer pings, so the write stays with its lane. `health` names its file all the same.
pub fn guest_waits_for_hung_disks(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, FOREVER, OnNoSpace::Fail)?;
    // Lanes get permits only for a file that is in steady use.
    for _ in 0..32 {
        let write = guest.write(0);
        guest.completes(&write, 0)?;
    }
    for cs in &guest.cluster.cs {
        let hangs = FaultRule::next(FaultOn::Write, "journal", FaultEffect::Stall(Duration::from_secs(6)));
        guest.cluster.world.disk(cs.hosts[0]).fault(hangs);
    }
    let write = guest.write(WRITE_BYTES as u64);
    guest.cluster.run_for(Duration::from_secs(4))?;
    guest.expect_health(Some("too few replicas"))?;
    let pending =
        guest.cluster.client_does(guest.cluster.clients[0], "list", |done| Call::Pending { done })?;
    let is_listed = |p: &PendingRequest| p.age.as_secs() >= 3 && p.waits_for.ends_with("has not answered");
    if !pending.iter().any(is_listed) {
        return Err(format!("the write is not among the pending requests: {pending:?}"));
    }
    guest.completes(&write, WRITE_BYTES as u64)
}

/// The master's host dies with one of three chunk servers, whose space the next master never hears.
pub fn host_of_master_dies(seed: u64) -> Result<(), String> {
    let (mut cluster, master) = at_rest_with(seed)?;
    for place in [Place::Mds(master), Place::Cs(seed as usize % 3)] {
        cluster.crash(place, CrashKind::Power);
    }
    for _ in 0..10 {
        cluster.run_for(Duration::from_secs(1))?;
        let fs = cluster.stat()?.fs;
        let health = cluster.health()?;
        if fs.total_bytes > 0 && fs.available_bytes == 0 || format!("{health:?}").contains("NO_SPACE") {
            return Err(format!("an empty cluster looks full: {fs:?}"));
        }
    }
    Ok(())
}
