//! A client with several lanes as one node: the real control node and lanes, with a front end on each lane.
//!
//! Reads and writes go to a lane chosen at random. Messages between control node and lanes keep their order and take a
//! random time, as between threads.

use client::call::{Handle, HandoverCall};
use client::data::{LaneHost, LaneMessage, LaneNode, Port};
use client::{Call, ClientCore, Done, OpenFile, Outcome, Queue, Request, WriteHow};
use shards::sim::Rng;
use shards::{Event, Io, Node, TimerId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use wire::FileId;

/// Timers of mailboxes carry this, and the number of the lane that the mailbox belongs to.
const MAILBOX_TIMERS: u64 = 0x7f << 56;

#[derive(Default)]
struct Mail {
    to_control: VecDeque<Call>,
    /// By the number of the lane.
    to_lanes: BTreeMap<usize, VecDeque<LaneMessage>>,
    /// Of the last `open` of each file.
    handles: BTreeMap<FileId, Handle>,
}

#[derive(Clone, Default)]
struct SharedMail(Arc<Mutex<Mail>>);

impl SharedMail {
    fn get(&self) -> MutexGuard<'_, Mail> {
        self.0.lock().expect("one thread")
    }
}

pub struct LanedClient {
    control: ClientCore,
    /// Lane 1 comes first.
    others: Vec<LaneNode>,
    ports: Vec<Port>,
    /// For each lane: the timer of its mailbox is set.
    is_woken: Vec<bool>,
    mail: SharedMail,
    /// By tag.
    waiting: BTreeMap<u64, Done<Outcome>>,
    last_tag: u64,
    /// No write of the open file is buffered, as with a virtual machine: buffered ones recall all permits.
    is_direct: bool,
    rng: Rng,
}

impl LanedClient {
    pub fn new(mut control: ClientCore, lanes: usize) -> LanedClient {
        let mail = SharedMail::default();
        let mut ports = vec![control.lane().open_port()];
        let mut others = Vec::new();
        for number in 1..lanes {
            let mut lane = control.new_lane().expect("few lanes");
            ports.push(lane.open_port());
            let (down, up) = (mail.clone(), mail.clone());
            control
                .lane_started(Box::new(move |m| down.get().to_lanes.entry(number).or_default().push_back(m)));
            others.push(LaneNode::new(lane, Box::new(move |call| up.get().to_control.push_back(call))));
        }
        let (is_woken, waiting, rng) = (vec![false; lanes], BTreeMap::new(), Rng::new(0));
        LanedClient { control, others, ports, is_woken, mail, waiting, last_tag: 0, is_direct: true, rng }
    }

    fn queue<'a>(&'a mut self, lane: usize, io: &'a mut dyn Io) -> Queue<'a> {
        let host: &mut dyn LaneHost = match lane {
            0 => &mut self.control,
            _ => &mut self.others[lane - 1],
        };
        Queue::new(host, io, self.ports[lane])
    }

    fn submit(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        request: Request,
        how: WriteHow,
        done: Done<Outcome>,
    ) {
        let handle = self.mail.get().handles[&file];
        self.last_tag += 1;
        let (tag, lane) = (self.last_tag, self.rng.below(self.ports.len() as u64) as usize);
        self.waiting.insert(tag, done);
        self.queue(lane, io).submit_to_file(handle, tag, request, how);
    }

    fn on_call(&mut self, io: &mut dyn Io, call: Call) {
        let is_open = |file: &FileId| self.mail.get().handles.contains_key(file);
        let call = match call {
            Call::Read { file, offset, len, done } if is_open(&file) => {
                let data = |outcome| match outcome {
                    Outcome::Data(data) => data,
                    other => panic!("a read ended with {other:?}"),
                };
                let done = Box::new(move |read: client::Result<Outcome>| done(read.map(data)));
                return self.submit(io, file, Request::Read { offset, len }, WriteHow::default(), done);
            }
            Call::Write { file, offset, data, how, done } if is_open(&file) => {
                let how = WriteHow { may_wait: how.may_wait && !self.is_direct, ..how };
                let done = Box::new(move |written: client::Result<Outcome>| done(written.map(drop)));
                return self.submit(io, file, Request::Write { offset, data }, how, done);
            }
            Call::Open { file, mode, done } => {
                self.is_direct = !self.rng.one_in(4);
                Call::Open { file, mode, done: self.noting_handle(done) }
            }
            Call::Handover(HandoverCall::Open { file, yields, done }) => {
                Call::Handover(HandoverCall::Open { file, yields, done: self.noting_handle(done) })
            }
            Call::Handover(HandoverCall::OpenAsTarget { file, since, done }) => {
                Call::Handover(HandoverCall::OpenAsTarget { file, since, done: self.noting_handle(done) })
            }
            other => other,
        };
        self.mail.get().to_control.push_back(call);
    }

    fn noting_handle(&self, done: Done<OpenFile>) -> Done<OpenFile> {
        let mail = self.mail.clone();
        Box::new(move |opened| {
            mail.get().handles.extend(opened.iter().map(|opened| (opened.handle.file, opened.handle)));
            done(opened);
        })
    }

    /// Handles the messages that are in a lane's mailbox now.
    fn wake(&mut self, io: &mut dyn Io, lane: usize) {
        self.is_woken[lane] = false;
        if lane == 0 {
            let calls = std::mem::take(&mut self.mail.get().to_control);
            return calls.into_iter().for_each(|call| self.control.handle(Event::Message(call), io));
        }
        let messages = self.mail.get().to_lanes.remove(&lane).unwrap_or_default();
        messages.into_iter().for_each(|message| self.others[lane - 1].handle(Event::Message(message), io));
    }

    fn after_event(&mut self, io: &mut dyn Io) {
        for lane in 0..self.ports.len() {
            while let Some(completion) = self.queue(lane, io).completion() {
                self.waiting.remove(&completion.tag).expect("a request completes once")(completion.result);
            }
            let has_mail = match lane {
                0 => !self.mail.get().to_control.is_empty(),
                _ => self.mail.get().to_lanes.contains_key(&lane),
            };
            if has_mail && !std::mem::replace(&mut self.is_woken[lane], true) {
                // Now and then a thread has to wait for a core.
                let longest_us = if self.rng.one_in(50) { 20_000 } else { 100 };
                let wait = Duration::from_micros(self.rng.below(longest_us));
                io.set_timer(io.now().after(wait), TimerId(MAILBOX_TIMERS | lane as u64));
            }
        }
    }
}

impl Node for LanedClient {
    type Message = Call;

    fn handle(&mut self, event: Event<Call>, io: &mut dyn Io) {
        let owner = self.others.iter_mut().position(|node| match &event {
            Event::Frame { conn, .. } | Event::Closed { conn, .. } => node.lane().owns(*conn),
            Event::Timer { id } => node.lane().owns_timer(*id),
            _ => false,
        });
        match (event, owner.map(|at| &mut self.others[at])) {
            (Event::Start, _) => {
                self.rng = Rng::new(io.random());
                self.control.handle(Event::Start, io);
                self.others.iter_mut().for_each(|node| node.handle(Event::Start, io));
            }
            (Event::Message(call), _) => self.on_call(io, call),
            (Event::Frame { conn, frame }, Some(node)) => node.handle(Event::Frame { conn, frame }, io),
            (Event::Closed { conn, why }, Some(node)) => node.handle(Event::Closed { conn, why }, io),
            (Event::Timer { id }, Some(node)) => node.handle(Event::Timer { id }, io),
            (Event::Timer { id }, None) if id.0 >> 56 == MAILBOX_TIMERS >> 56 => {
                self.wake(io, (id.0 ^ MAILBOX_TIMERS) as usize);
            }
            (event, _) => self.control.handle(event, io),
        }
        self.after_event(io);
    }
}
