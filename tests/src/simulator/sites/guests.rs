//! A guest in each of two rooms, under the default timeouts. Each has a clone of one template, and has written only a part
//! of it when the faults begin, so that forks and new chunks meet them too.

use super::{WITNESS, room_of};
use crate::simulator::Options;
use crate::simulator::cluster::Cluster;
use crate::simulator::plan::{DiskKind, NetKind, Place, Plan, Shape};
use crate::simulator::timed_guest::{REQUEST_EVERY, SECOND};
use crate::simulator::workload::CHUNK_BYTES;
use client::{Call, ClientCore, WriteHow};
use mds::state::{Site, State};
use shards::sim::{CrashKind, Rng};
use shards::{Buf, Timestamp};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tracing_subscriber::filter::LevelFilter;
use wire::mds_api::{HostReply, HostRequest, LeaseMode, MdsReply, MdsRequest, SiteState};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

const CHUNKS: usize = 12;
const TEMPLATE_CHUNKS: usize = 8;
const USED_AT_FIRST: usize = 4;

/// The first block of a chunk, which has one request at a time.
#[derive(Default)]
struct Block {
    /// Its last acknowledged contents; 0 if it was never written.
    byte: u8,
    /// It may also hold the next byte.
    is_written: bool,
    /// When it began, and whether it has returned the right data.
    request: Option<(Timestamp, Receiver<client::Result<bool>>)>,
}

struct Guest {
    file: FileId,
    blocks: [Block; CHUNKS],
    longest_wait: Duration,
    /// A guest ends with its first error.
    error: Option<String>,
}

pub struct Rooms {
    pub cluster: Cluster,
    guests: Vec<Guest>,
    rng: Rng,
    used_chunks: usize,
    has_taken_disks: bool,
    /// No server is down or cut off from the master, so a write may miss a room only after a verdict.
    pub expects_both: bool,
}

fn offset_of(chunk: usize) -> u64 {
    chunk as u64 * CHUNK_BYTES
}

fn make_clones(cluster: &mut Cluster) -> Result<Vec<FileId>, String> {
    let name = "template".into();
    let create = |done| Call::Create {
        parent: ROOT,
        name,
        mode: 0o600,
        uid: 0,
        gid: 0,
        exclusive: true,
        may_wait: false,
        done,
    };
    let file = cluster.admin("create", create)?.attr.file;
    for offset in (0..TEMPLATE_CHUNKS).map(offset_of) {
        let data = Buf::from_slice(&[1; BLOCK_BYTES]);
        cluster.admin("write", |done| Call::Write { file, offset, data, how: WriteHow::default(), done })?;
    }
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    let clone = |room| {
        let request = MdsRequest::Clone {
            client: ClientId::default(),
            file,
            parent: ROOT,
            name: format!("disk{room}"),
        };
        for _ in 0..50 {
            if let Ok(MdsReply::Attr(attr)) = cluster.ask(request.clone()) {
                return Ok(attr.file);
            }
            cluster.run_for(REQUEST_EVERY)?;
        }
        Err("the template can't be cloned".to_string())
    };
    (0..2).map(clone).collect()
}

impl Rooms {
    /// Odd seeds have two hosts, and even ones four.
    pub fn new(seed: u64) -> Result<Rooms, String> {
        if seed % 2 == 1 { Rooms::with(seed, 2, "2:1") } else { Rooms::with(seed, 4, "4:2") }
    }

    pub fn with(seed: u64, hosts: usize, replicas: &str) -> Result<Rooms, String> {
        let mut rng = Rng::new(seed);
        let options = Options { trace: LevelFilter::current() != LevelFilter::OFF, ..Options::default() };
        let shape = Shape {
            mds: 3,
            cs: hosts,
            shards: 1 + rng.below(2) as u16,
            clients: 2,
            lanes: Some(1),
            disks: DiskKind::Ssd,
            net: NetKind::Fast,
            bad_disk: None,
            has_sites: true,
            ..Plan::of_seed(1, options.chaos).shape
        };
        let mut cluster = Cluster::new(seed, &shape, &options);
        cluster.slow_after = 10 * SECOND;
        cluster.set_up_servers()?;
        cluster.configure("net.silence.timeout", wire::SILENCE_TIMEOUT.as_millis() as u64)?;
        cluster.configure("mds.lease.timeout", 10_000)?;
        cluster.configure("mds.wd.slow_tout", 12_000)?;
        cluster.configure("mds.wd.offline_tout", 300_000)?;
        for (name, value) in [("replicas", replicas), ("failure-domain", "room")] {
            cluster.ask(MdsRequest::SetPolicy {
                file: ROOT,
                name: name.into(),
                value: value.into(),
                recursive: false,
            })?;
        }
        let mut guests = Vec::new();
        for (room, file) in make_clones(&mut cluster)?.into_iter().enumerate() {
            cluster.start(Place::Client(room));
            cluster.client_does(cluster.clients[room], "open", |done| Call::Open {
                file,
                mode: LeaseMode::Write,
                done,
            })?;
            let blocks = std::array::from_fn(|chunk| Block {
                byte: (chunk < TEMPLATE_CHUNKS).into(),
                ..Block::default()
            });
            guests.push(Guest { file, blocks, longest_wait: Duration::ZERO, error: None });
        }
        let mut rooms = Rooms {
            cluster,
            guests,
            rng,
            used_chunks: USED_AT_FIRST,
            has_taken_disks: false,
            expects_both: true,
        };
        rooms.work_for(2 * SECOND)?;
        rooms.used_chunks = CHUNKS;
        rooms.expect_waits(&[0, 1], SECOND)?;
        Ok(rooms)
    }

    fn begin(&mut self, room: usize, chunk: usize) {
        let Guest { file, blocks, error, .. } = &mut self.guests[room];
        let block = &mut blocks[chunk];
        if block.request.is_some() || error.is_some() {
            return;
        }
        block.is_written = block.byte == 0 || !self.rng.one_in(3);
        let data = Buf::from_slice(&[block.byte + u8::from(block.is_written); BLOCK_BYTES]);
        let (tell, result) = channel();
        block.request = Some((self.cluster.world.now(), result));
        let call = if block.is_written {
            let done = Box::new(move |ended: client::Result<()>| _ = tell.send(ended.map(|()| true)));
            Call::Write { file: *file, offset: offset_of(chunk), data, how: WriteHow::default(), done }
        } else {
            let done =
                Box::new(move |read: client::Result<Buf>| _ = tell.send(read.map(|read| read == data)));
            Call::Read { file: *file, offset: offset_of(chunk), len: BLOCK_BYTES, done }
        };
        self.cluster.world.message::<ClientCore>(self.cluster.clients[room], call);
    }

    fn check_request(&mut self, room: usize, chunk: usize) -> Result<(), String> {
        let guest = &mut self.guests[room];
        let block = &mut guest.blocks[chunk];
        let Some((began, result)) = &block.request else { return Ok(()) };
        guest.longest_wait = guest.longest_wait.max(self.cluster.world.now().since(*began));
        let Ok(outcome) = result.try_recv() else { return Ok(()) };
        block.request = None;
        match outcome {
            Err(why) => guest.error = Some(why.to_string()),
            Ok(false) => return Err(format!("room {room} reads wrong data in chunk {chunk}")),
            Ok(true) if std::mem::take(&mut block.is_written) => {
                block.byte += 1;
                return self.check_is_in_both(room, chunk);
            }
            Ok(true) => {}
        }
        Ok(())
    }

    /// A write was just acknowledged, so it is on the replicas that are in sync.
    fn check_is_in_both(&self, room: usize, chunk: usize) -> Result<(), String> {
        let state = self.state();
        let sites = state.cluster().two_sites().ok_or("the cluster has no sites")?;
        let view = state
            .chunks_of(self.guests[room].file, chunk as u32)
            .next()
            .ok_or("a written chunk is missing")?;
        let is_in = |site| view.in_sync().any(|cs| sites.of_cs(cs) == Some(site));
        if self.expects_both && sites.lost().is_none() && !Site::BOTH.into_iter().all(is_in) {
            return Err(format!("both rooms count as up, and a write is in one only: {view:?}"));
        }
        Ok(())
    }

    pub fn state(&self) -> &State {
        self.cluster.newest_state().expect("a metadata server runs")
    }

    pub fn work_for(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_millis() / REQUEST_EVERY.as_millis() {
            self.cluster.run_for(REQUEST_EVERY)?;
            for room in 0..2 {
                (0..CHUNKS).try_for_each(|chunk| self.check_request(room, chunk))?;
                let chunk = self.rng.below(self.used_chunks as u64) as usize;
                self.begin(room, chunk);
            }
        }
        Ok(())
    }

    pub fn work_until(&mut self, what: &str, is_reached: impl Fn(&State) -> bool) -> Result<(), String> {
        let until = self.cluster.world.now().after(30 * SECOND);
        while !is_reached(self.state()) {
            if self.cluster.world.now() > until {
                return Err(format!(
                    "waited in vain for {what}; the rooms lack {:?}",
                    self.state().missing_in_sites()
                ));
            }
            self.work_for(REQUEST_EVERY)?;
        }
        Ok(())
    }

    /// Since the last call, no request of these rooms has failed or waited for longer.
    pub fn expect_waits(&mut self, rooms: &[usize], bound: Duration) -> Result<(), String> {
        for (room, guest) in self.guests.iter_mut().enumerate() {
            let waited = std::mem::take(&mut guest.longest_wait);
            if rooms.contains(&room) && (waited > bound || guest.error.is_some()) {
                return Err(format!(
                    "the guest in room {room} has waited for {waited:?}; error: {:?}",
                    guest.error
                ));
            }
        }
        Ok(())
    }

    pub fn expect_states(&mut self, expected: [SiteState; 2]) -> Result<(), String> {
        let reply = self.cluster.ask(HostRequest::Sites { probes: false }.into())?;
        match &reply {
            MdsReply::Hosts(reply) if matches!(&**reply, HostReply::Sites(stat) if stat.sites.iter().map(|site| site.state).eq(expected)) => {
                Ok(())
            }
            _ => Err(format!("the rooms should be {expected:?}: {reply:?}")),
        }
    }

    pub fn expect_winner(&mut self, room: usize) -> Result<(), String> {
        self.expect_states([0, 1].map(|other| if other == room { SiteState::Won } else { SiteState::Lost }))
    }

    /// The room of the master.
    pub fn master(&mut self) -> Result<usize, String> {
        let master = self.cluster.stat()?.mds.iter().position(|mds| mds.master).ok_or("no master")?;
        room_of(Place::Mds(master)).ok_or_else(|| "the witness is the master".into())
    }

    pub fn count_events(&mut self, text: &str) -> Result<usize, String> {
        Ok(self.cluster.events()?.iter().filter(|event| event.contains(text)).count())
    }

    /// All servers are sound, however far away.
    pub fn expect_no_blame(&mut self) -> Result<(), String> {
        let blames =
            |event: &String| event.contains("Where possible, it is not used") || event.contains("CS_SLOW");
        self.cluster.events()?.into_iter().find(blames).map_or(Ok(()), Err)
    }

    pub fn crash_chunk_servers(&mut self, room: usize) {
        self.expects_both = false;
        for n in (room..self.cluster.cs.len()).step_by(2) {
            self.cluster.crash(Place::Cs(n), CrashKind::Power);
        }
    }

    pub fn start_chunk_servers(&mut self, room: usize) {
        (room..self.cluster.cs.len()).step_by(2).for_each(|n| self.cluster.start(Place::Cs(n)));
    }

    /// Kills the guests, and lets the administrator open their disks.
    pub fn take_disks(&mut self) -> Result<(), String> {
        if std::mem::replace(&mut self.has_taken_disks, true) {
            return Ok(());
        }
        for room in 0..2 {
            let file = self.guests[room].file;
            self.guests[room].error = Some("it was killed".into());
            self.cluster.crash(Place::Client(room), CrashKind::Process);
            self.cluster.ask(MdsRequest::Revoke { file })?;
            let until = self.cluster.world.now().after(20 * SECOND);
            while let Err(why) =
                self.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })
            {
                if self.cluster.world.now() > until {
                    return Err(why);
                }
                self.cluster.run_for(SECOND / 2)?;
            }
        }
        Ok(())
    }

    /// Each block holds what was acknowledged last, or what was written after that. With `timeout`, a read that takes
    /// longer may wait.
    pub fn verify(&mut self, timeout: Option<Duration>) -> Result<(), String> {
        for (room, guest) in self.guests.iter().enumerate() {
            for (chunk, block) in guest.blocks.iter().enumerate().filter(|(_, block)| block.byte > 0) {
                let admin = self.cluster.admin;
                let read = self.cluster.wait_for("read", timeout.unwrap_or(20 * SECOND), |world, done| {
                    let call =
                        Call::Read { file: guest.file, offset: offset_of(chunk), len: BLOCK_BYTES, done };
                    world.message::<ClientCore>(admin, call);
                });
                let is_right = |byte: &u8| *byte == block.byte || block.is_written && *byte == block.byte + 1;
                match read {
                    Ok(Ok(data)) if data.len() == BLOCK_BYTES && data.iter().all(is_right) => {}
                    Err(_) if timeout.is_some() => {}
                    other => {
                        let found = other.map(|read| read.map(|data| data.first().copied()));
                        return Err(format!(
                            "chunk {chunk} of room {room} should hold {}: {found:?}",
                            block.byte
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Ends all faults. The rooms catch up by themselves, no server was blamed, and room `kept` alone has all data.
    pub fn finish(mut self, kept: usize) -> Result<(), String> {
        self.expects_both = false;
        self.cluster.world.heal_all();
        (0..=WITNESS).for_each(|n| self.cluster.start(Place::Mds(n)));
        (0..2).for_each(|room| self.start_chunk_servers(room));
        self.work_for(3 * SECOND)?;
        self.take_disks()?;
        self.work_until("both rooms to have all chunks", |state| {
            let is_whole =
                |view: mds::state::ChunkView| view.in_sync().count() == usize::from(view.policy.normal);
            state.missing_in_sites() == Some([0, 0])
                && state.cluster().two_sites().is_some_and(|sites| sites.lost().is_none())
                && mds::state::queries::all_chunks(state).all(is_whole)
        })?;
        self.expect_no_blame()?;
        self.crash_chunk_servers(1 - kept);
        self.verify(None)
    }
}
