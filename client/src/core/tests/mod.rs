//! What the control node does when the metadata service and the chunk servers answer, refuse or are silent.

mod copies;
mod discards;
mod edges;
mod lanes;
mod leases;
mod names;
mod pending;
mod session;
mod sizes;
mod transfers;

use super::context::Context;
use super::file::{File, Op, Pages};
use super::requests::{self, Payload, Request, RequestId};
use super::transfers::Job;
use super::{ClientCore, events};
use crate::call::{Call, Done, OpenFile, WriteHow};
use crate::config::ClientConfig;
use crate::error::{ClientError, Result};
use shards::sim::TestIo;
use shards::{Buf, Event, Io, Node};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::auth::Credentials;
use wire::mds_api::{AttrChange, ChunkMap, FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, Frame, Grant, LeaseId, Replica, Role, Status};

const FILE: FileId = FileId(5);
const DIRECTORY: FileId = FileId(7);
const MASTER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 2510);
const SECOND: Duration = Duration::from_secs(1);

fn unknown() -> FileAttr {
    FileAttr::unknown(FILE, FileKind::File)
}

fn opened(lease: u64) -> Result<MdsReply> {
    Ok(MdsReply::Opened { attr: unknown(), lease: LeaseId(lease), written_by: LeaseId(0), first: None })
}

/// The same with the first chunk of the file, which is on one server.
fn opened_with_chunk(lease: u64) -> Result<MdsReply> {
    let first = Some(Box::new(first_chunk()));
    Ok(MdsReply::Opened { attr: unknown(), lease: LeaseId(lease), written_by: LeaseId(0), first })
}

fn first_chunk() -> ChunkMap {
    let replica = Replica { cs: CsId(1), addr: SocketAddr::new(MASTER.ip(), 20_000), role: Role::InSync };
    let grant = Grant { replicas: vec![replica], min_replicas: 1 };
    ChunkMap { index: 0, chunk: ChunkId(1), epoch: Epoch(1), grant, file: FILE, is_shared: false }
}

fn refusal(status: Status) -> Result<MdsReply> {
    Err(ClientError::refused(status, ""))
}

fn block() -> Buf {
    Buf::from_slice(&[1; 4096])
}

/// What a caller hears.
struct Heard<T>(Receiver<Result<T>>);

impl<T> Heard<T> {
    fn result(&self) -> Option<Result<T>> {
        self.0.try_recv().ok()
    }

    /// `None` while it waits.
    fn succeeded(&self) -> Option<bool> {
        self.result().map(|result| result.is_ok())
    }

    fn value(&self) -> T {
        self.result().expect("it has ended").expect("it has succeeded")
    }
}

fn listen<T: Send + 'static>() -> (Done<T>, Heard<T>) {
    let (tell, hear) = channel();
    (Box::new(move |result| drop(tell.send(result))), Heard(hear))
}

/// A control node whose servers the test plays.
struct Rig {
    core: ClientCore,
    io: TestIo,
}

impl Rig {
    /// It has no session.
    fn new() -> Rig {
        Rig {
            core: ClientCore::new(ClientConfig::new("c", Credentials::Open, vec![MASTER])),
            io: TestIo::new(1),
        }
    }

    /// Its session is sure for this long.
    fn in_session(seconds: u32) -> Rig {
        let mut rig = Rig::new();
        rig.open_session(1, seconds);
        rig
    }

    fn open_session(&mut self, client: u64, seconds: u32) {
        self.core.session.open_for_test(&mut self.io, MASTER, ClientId(client), seconds * SECOND);
        self.with(|cx| cx.lanes.follow_session(cx.io, cx.session, cx.config));
    }

    fn lose_session(&mut self) {
        self.core.session.lose_for_test(&mut self.io);
        self.with(|_| ());
    }

    fn renew_session(&mut self) {
        self.lose_session();
        self.open_session(2, 1000);
    }

    /// In a long session, it has opened the file and got this answer.
    fn with_open_file(mode: LeaseMode, answer: Result<MdsReply>) -> Rig {
        let mut rig = Rig::in_session(1000);
        rig.open(mode);
        rig.answer(answer);
        rig
    }

    /// Does something with the parts, and runs what has become ready.
    fn with<T>(&mut self, act: impl FnOnce(&mut Context) -> T) -> T {
        let mut cx = self.core.context(&mut self.io);
        let result = act(&mut cx);
        events::run_ready(&mut cx);
        result
    }

    fn call<T: Send + 'static>(&mut self, call: impl FnOnce(Done<T>) -> Call) -> Heard<T> {
        let (done, heard) = listen();
        self.core.handle(Event::Message(call(done)), &mut self.io);
        heard
    }

    fn request<T: Payload + Send + 'static>(&mut self, request: impl Into<Request>) -> Heard<T> {
        let (done, heard) = listen();
        self.with(|cx| requests::serve(cx, request, done));
        heard
    }

    fn open(&mut self, mode: LeaseMode) -> Heard<OpenFile> {
        self.call(|done| Call::Open { file: FILE, mode, done })
    }

    fn close(&mut self, mode: LeaseMode) -> Heard<()> {
        self.call(|done| Call::Close { file: FILE, mode, done })
    }

    fn read(&mut self, len: usize) -> Heard<Buf> {
        self.call(|done| Call::Read { file: FILE, offset: 0, len, done })
    }

    fn write(&mut self, offset: u64, data: Buf, may_wait: bool) -> Heard<()> {
        let how = WriteHow { may_wait, ..WriteHow::default() };
        self.call(|done| Call::Write { file: FILE, offset, data, how, done })
    }

    fn sync(&mut self) -> Heard<()> {
        self.call(|done| Call::Sync { file: FILE, done })
    }

    fn truncate_to_nothing(&mut self) -> Heard<FileAttr> {
        let change = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
        self.call(|done| Call::SetAttr { file: FILE, change, done })
    }

    fn ask(&mut self, request: MdsRequest) -> Heard<MdsReply> {
        self.call(|done| Call::Mds { request, done })
    }

    fn revoke(&mut self, lease: u64) {
        self.with(|cx| requests::loss::revoked(cx, &[LeaseId(lease)]));
    }

    fn file(&mut self) -> &mut File {
        &mut self.core.files[FILE]
    }

    fn set_size(&mut self, bytes: u64, is_tail_clean: bool) {
        self.file().size.learn(bytes);
        self.file().size.set_tail_clean(is_tail_clean);
    }

    /// A write has ended at `end`, at 7 ms of the wall clock.
    fn grow_to(&mut self, end: u64) {
        let now = self.io.now();
        self.file().size.written(end, now, 7_000_000);
    }

    /// A change of the first block that hangs until [`Rig::end_change`].
    fn begin_change(&mut self) -> Op {
        let op = self.file().changes.begin(true);
        assert!(self.file().changes.lock(op, 0..1, RequestId(0)));
        op
    }

    fn end_change(&mut self, op: Op) {
        self.with(|cx| {
            let changes = &mut cx.files[FILE].changes;
            cx.requests.wake_all([changes.unlock(op), changes.end(op)].concat(), Ok(()));
        });
    }

    /// The requests to the MDS that have no answer, the oldest first.
    fn asked(&self) -> Vec<&MdsRequest> {
        self.core.session.calls().map(|call| call.request()).collect()
    }

    fn asked_names(&self) -> Vec<&'static str> {
        self.asked().into_iter().map(Into::into).collect()
    }

    fn last_request(&self) -> u64 {
        *self.core.session.numbers().last().expect("a request is in flight")
    }

    fn mds_requests(&self) -> u64 {
        self.core.counters.stats.mds_requests
    }

    /// Answers the newest request to the MDS.
    fn answer(&mut self, result: Result<MdsReply>) {
        self.answer_to(self.last_request(), result);
    }

    fn answer_to(&mut self, number: u64, result: Result<MdsReply>) {
        self.with(|cx| cx.session.answer_for_test(number, result));
    }

    /// Leases that are being given back to the MDS.
    fn given_back(&self) -> Vec<LeaseId> {
        let released = |request: &MdsRequest| match request {
            MdsRequest::Release { leases, .. } => leases.iter().map(|released| released.lease).collect(),
            _ => Vec::new(),
        };
        self.asked().into_iter().flat_map(released).collect()
    }

    /// The ids of the parts of transfers, the oldest first.
    fn parts(&self) -> Vec<u64> {
        self.core.transfers.part_ids(|_| true)
    }

    /// A shard answers the only attempt.
    fn answer_attempt(&mut self, mut answer: Frame) {
        self.with(|cx| {
            let id = cx.transfers.parts().find_map(|part| part.attempt()).expect("an attempt is in flight");
            let flight = cx.lanes.own().links.cancel(id).expect("the lane has it");
            let end = flight.attempt.check(&mut answer);
            super::transfers::attempted(cx, flight.report(id, end));
        });
    }

    /// Lets time pass, and fires the timers. There are no ticks.
    fn pass(&mut self, time: Duration) {
        for id in self.io.advance(time) {
            self.core.handle(Event::Timer { id }, &mut self.io);
        }
    }

    /// Lets the timeout of the requests to the MDS pass.
    fn time_out(&mut self) {
        let timeout = self.core.config.io_timeout;
        self.io.advance(timeout);
        self.core.session.expire_for_test(&mut self.io, timeout);
        self.with(|_| ());
    }

    /// A tick for the transfers, after this time.
    fn tick_transfers(&mut self, time: Duration) {
        self.io.advance(time);
        self.core.timers.tick(self.io.now(), Duration::MAX);
        self.with(super::transfers::tick);
    }
}
