//! A stand-in for a host's daemon, or for a tool: a session that passes requests on, reports its disks every second, and
//! pauses them for snapshots.

use crate::fleet::CLUSTER;
use crate::meter::UNCOUNTED;
use shards::{Buf, Event, Io, Node, TimerId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::Sender;
use std::time::Duration;
use wire::auth::Credentials;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{Peer, Rules};
use wire::mds_api::{
    ClientNote, LeaseMode, MdsReply, MdsRequest, ReleasedLease, VolumeFrontend, VolumeReport, VolumeRequest,
};
use wire::usage::{FileCounts, UsageRequest};
use wire::{ClientId, FileId, Frame, Head, Kind, LeaseId, decode, encode};

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The first so many disks of a daemon have a load.
pub const BUSY_DISKS: usize = 4;
pub const LOAD: FileCounts =
    FileCounts { reads: 100, writes: 100, read_bytes: 1 << 20, write_bytes: 1 << 20 };

pub enum Order {
    Ask(Box<MdsRequest>),
    /// Like `Ask`, for a read that is not counted.
    Look(Box<MdsRequest>),
    Serve(FileId, LeaseId),
}

pub struct Daemon {
    master: SocketAddr,
    host: String,
    dialer: Option<Dialer>,
    client: ClientId,
    requests: u64,
    /// The request whose reply is passed on.
    awaited: Option<u64>,
    disks: BTreeMap<FileId, LeaseId>,
    /// The first is that of its session.
    replies: Sender<MdsReply>,
}

impl Daemon {
    pub fn new(master: SocketAddr, host: String, replies: Sender<MdsReply>) -> Daemon {
        let disks = BTreeMap::new();
        Daemon { master, host, dialer: None, client: ClientId(0), requests: 0, awaited: None, disks, replies }
    }

    fn send(&self, number: u64, request: &MdsRequest, io: &mut dyn Io) {
        let frame = Frame::new(Head::new(Kind::MdsRequest, number), &encode!(request), Buf::empty());
        io.send(self.dialer.as_ref().expect("it has started").conn(), frame.into_raw());
    }

    fn ask(&mut self, request: &MdsRequest, io: &mut dyn Io) -> u64 {
        self.requests += 1;
        self.send(self.requests, request, io);
        self.requests
    }

    fn report(&self, io: &mut dyn Io) {
        let client = self.client;
        self.send(UNCOUNTED, &MdsRequest::KeepAlive { client, generation: 0, counts: None }, io);
        if !self.disks.is_empty() {
            let files: Vec<FileId> = self.disks.keys().copied().collect();
            self.send(UNCOUNTED, &usage_report(client, &files), io);
            self.send(UNCOUNTED, &disk_report(client, files), io);
        }
    }

    fn on_note(&mut self, note: ClientNote, io: &mut dyn Io) {
        let client = self.client;
        let request = match note {
            ClientNote::Settle { file } if self.disks.contains_key(&file) => {
                MdsRequest::Settle { client, lease: ReleasedLease::unchanged(file, self.disks[&file]) }
            }
            ClientNote::GoOn { file } if self.disks.contains_key(&file) => open(client, file),
            _ => return,
        };
        self.ask(&request, io);
    }

    fn on_reply(&mut self, number: u64, reply: MdsReply, io: &mut dyn Io) -> Result<(), String> {
        match &reply {
            MdsReply::Session { client, .. } => {
                self.client = *client;
                io.set_timer(io.now().after(REPORT_EVERY), TimerId(0));
            }
            MdsReply::Opened { attr, lease, .. } => {
                _ = self.disks.entry(attr.file).and_modify(|old| *old = *lease)
            }
            MdsReply::Failed { detail, .. } if self.awaited != Some(number) => return Err(detail.clone()),
            // The answers to its reports, which have the number of a look.
            MdsReply::Alive { .. } => return Ok(()),
            MdsReply::Done | MdsReply::Volumes(_) if number == UNCOUNTED => return Ok(()),
            _ => {}
        }
        match self.awaited.take_if(|awaited| *awaited == number) {
            Some(_) => self.replies.send(reply).map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }

    fn on_frame(&mut self, frame: Frame, io: &mut dyn Io) -> Result<(), String> {
        match self.dialer.as_mut().expect("it has started").on_frame(io, frame, &Rules::default()) {
            Dialed::Open(_) => {
                let host = self.host.clone();
                let request =
                    MdsRequest::OpenSession { host, mount_point: "volumed".into(), nonce: io.random() };
                self.awaited = Some(self.ask(&request, io));
            }
            Dialed::Frame(frame) if frame.head.kind == Kind::MdsReply => {
                self.on_reply(frame.head.request, decode!(MdsReply, &frame.meta)?, io)?
            }
            Dialed::Frame(frame) if frame.head.kind == Kind::ClientNote => {
                self.on_note(decode!(ClientNote, &frame.meta)?, io)
            }
            Dialed::Failed(failed) => return Err(failed.reason),
            _ => {}
        }
        Ok(())
    }
}

impl Node for Daemon {
    type Message = Order;

    fn handle(&mut self, event: Event<Order>, io: &mut dyn Io) {
        match event {
            Event::Start => {
                let credentials = &Credentials::Open;
                let caller = Caller {
                    credentials,
                    cluster: CLUSTER,
                    cluster_info: Default::default(),
                    peer: Peer::Tool,
                };
                self.dialer = Some(Dialer::dial(io, self.master, caller, Callee::Mds));
            }
            Event::Message(Order::Ask(request)) => self.awaited = Some(self.ask(&request, io)),
            Event::Message(Order::Look(request)) => {
                self.awaited = Some(UNCOUNTED);
                self.send(UNCOUNTED, &request, io);
            }
            Event::Message(Order::Serve(file, lease)) => _ = self.disks.insert(file, lease),
            Event::Timer { id } => {
                io.set_timer(io.now().after(REPORT_EVERY), id);
                self.report(io);
            }
            Event::Frame { frame, .. } => {
                let handled = self.on_frame(Frame::decode(frame).expect("the master has made it"), io);
                handled.unwrap_or_else(|why| panic!("the daemon of {}: {why}", self.host));
            }
            Event::Closed { why, .. } => panic!("the daemon of {} has lost the master: {why}", self.host),
            _ => {}
        }
    }
}

pub fn open(client: ClientId, file: FileId) -> MdsRequest {
    MdsRequest::Open { client, file, mode: LeaseMode::Write, reclaim: LeaseId(0) }
}

pub fn usage_report(client: ClientId, files: &[FileId]) -> MdsRequest {
    let files = files.iter().take(BUSY_DISKS).map(|file| (*file, LOAD)).collect();
    MdsRequest::Usage(Box::new(UsageRequest::Report { client, interval_ms: 1000, files }))
}

pub fn disk_report(client: ClientId, files: Vec<FileId>) -> MdsRequest {
    let report = |file: &FileId| VolumeReport {
        file: *file,
        frontend: VolumeFrontend::VhostUser,
        address: "/run/disk.sock".into(),
        is_read_only: false,
        is_in_use: true,
        load: Default::default(),
        slowest: Vec::new(),
        refused_resize: None,
    };
    VolumeRequest::Report { client, volumes: files.iter().map(report).collect(), writable: files }.into()
}
