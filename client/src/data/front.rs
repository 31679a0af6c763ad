//! Front ends, which run on a lane's thread and exchange requests with it by plain calls, and the node of a lane that
//! has a thread of its own.

use super::lane::Lane;
use super::ports::Port;
use super::request::{Completion, LaneCall, LaneMessage, Op, Outcome, Post, Request};
use crate::call::{Call, Handle, WriteHow};
use crate::config::TICK;
use crate::{ClientCore, Volume};
use shards::faults::working_for;
use shards::ring::{Mailbox, Tenant};
use shards::{Event, Io, Node};
use std::any::Any;
use std::os::fd::RawFd;
use std::time::Duration;

/// How long a front end that stops lets requests wait before it [withdraws](Queue::withdraw) them.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// An event loop on a lane's thread, such as a virtqueue. The lane waits during its turns, so they must be short and
/// must never wait for the client.
pub trait FrontEnd: Send {
    /// Becomes readable when something arrives while the thread sleeps.
    fn descriptor(&self) -> RawFd;
    /// Does all pending work without waiting. Called after each batch of events, and at least ten times a second
    /// unless it is [idle](FrontEnd::is_idle).
    /// `is_called`: the descriptor was readable. False: the front end has ended, and is dropped; its requests go on.
    fn turn(&mut self, queue: &mut Queue<'_>, is_called: bool) -> bool;
    /// The thread has no more to do. If `is_idle`, nothing waits to be sent either, and the front end may look for work
    /// for some microseconds. True: there was some.
    fn linger(&mut self, _queue: &mut Queue<'_>, _is_idle: bool) -> bool {
        false
    }
    /// The thread is about to sleep: from now on, whatever arrives makes the descriptor readable. False: something has
    /// arrived already.
    fn sleep(&self) -> bool {
        true
    }
    /// The thread is awake and will call `turn` in any case.
    fn awake(&self) {}
    /// Whether only its descriptor can bring it work, once [`FrontEnd::sleep`] has returned true. An idle front end gets
    /// no turns until that is readable, so hundreds of them cost the lane nothing.
    fn is_idle(&self) -> bool {
        false
    }
    /// Front ends on other lanes watch the same file, and each arrival is to wake only one of those that take turns.
    fn takes_turns(&self) -> bool {
        false
    }
    /// The file to which a crash during its turns is attributed ([`shards::faults`]).
    fn file(&self) -> Option<wire::FileId> {
        None
    }
}

/// A node that runs a lane.
pub trait LaneHost {
    fn lane(&mut self) -> &mut Lane;
    /// Delivers what the lane has for the control node.
    fn deliver(&mut self, io: &mut dyn Io);
}

/// One front end's access to its lane.
pub struct Queue<'a> {
    host: &'a mut dyn LaneHost,
    io: &'a mut dyn Io,
    port: Port,
}

impl<'a> Queue<'a> {
    /// `port` comes from [`Lane::open_port`].
    pub fn new(host: &'a mut dyn LaneHost, io: &'a mut dyn Io, port: Port) -> Queue<'a> {
        Queue { host, io, port }
    }

    /// Begins a request. Its completion has the same `tag`, and may be there at once.
    #[inline(always)]
    pub fn submit(&mut self, volume: &Volume, tag: u64, request: Request) {
        match volume.op(request) {
            Ok(op) => self.submit_op(tag, op),
            Err(why) => self.host.lane().refuse(self.port, tag, why),
        }
    }

    /// The same on any open file: a write may extend it, and a read at its end is short.
    pub fn submit_to_file(&mut self, handle: Handle, tag: u64, request: Request, how: WriteHow) {
        self.submit_op(tag, Op { handle, request, how, is_device: false, keeps_chunks: false });
    }

    /// As [`Request::Zero`], but the chunks stay, so no quota refuses a later write to them.
    pub fn submit_zeroes(&mut self, volume: &Volume, tag: u64, offset: u64, len: u64) {
        match volume.zeroes(offset, len) {
            Ok(op) => self.submit_op(tag, op),
            Err(why) => self.host.lane().refuse(self.port, tag, why),
        }
    }

    /// Whether the lane's cached lease shows a committed size of at least `end`. If not, a write up to there may extend
    /// the file.
    pub(crate) fn is_known_to_reach(&mut self, handle: Handle, end: u64) -> bool {
        self.host.lane().is_known_to_reach(handle, end)
    }

    #[inline]
    fn submit_op(&mut self, tag: u64, op: Op) {
        let lane = self.host.lane();
        lane.submit(self.io, self.port, tag, op);
        if lane.needs_control() {
            self.host.deliver(self.io);
        }
    }

    #[inline]
    pub fn completion(&mut self) -> Option<Completion> {
        let Completion { tag, result } = self.brief_completion()?;
        let detached = |outcome| {
            if let Outcome::Data(data) = outcome { Outcome::Data(data.detached()) } else { outcome }
        };
        Some(Completion { tag, result: result.map(detached) })
    }

    /// Saves a copy for a front end that drops the data at once. A small read keeps the buffer of its whole batch alive.
    #[inline]
    pub fn brief_completion(&mut self) -> Option<Completion> {
        self.host.lane().ports.completion(self.port)
    }

    /// From now on, requests that have waited for `min_age` end with an [interruption](crate::ClientError::is_interruption),
    /// except changes that a chunk server may still carry out. A long write may be left done in part.
    pub fn withdraw(&mut self, min_age: Duration) {
        self.host.lane().ports.withdraw(self.port, min_age);
    }

    /// Requests whose completions were not taken yet.
    pub fn pending(&mut self) -> usize {
        self.host.lane().ports.pending(self.port)
    }
}

/// A lane other than that of the control node.
pub struct LaneNode {
    lane: Lane,
    to_control: Post<Call>,
}

impl LaneNode {
    /// `lane` comes from [`ClientCore::new_lane`].
    pub fn new(lane: Lane, to_control: Post<Call>) -> LaneNode {
        LaneNode { lane, to_control }
    }
}

impl LaneHost for LaneNode {
    fn lane(&mut self) -> &mut Lane {
        &mut self.lane
    }

    fn deliver(&mut self, _: &mut dyn Io) {
        while let Some(message) = self.lane.outbox.pop_front() {
            (self.to_control)(Call::Lane(LaneCall(message)));
        }
    }
}

impl Node for LaneNode {
    type Message = LaneMessage;

    fn handle(&mut self, event: Event<LaneMessage>, io: &mut dyn Io) {
        match event {
            Event::Timer { id } if self.lane.on_hedge_timer(io, id) => {}
            Event::Start | Event::Timer { .. } => {
                self.lane.tick(io);
                io.set_timer(io.now().after(TICK), self.lane.timer(0));
            }
            Event::Frame { conn, frame } => self.lane.on_frame(io, conn, frame),
            Event::Closed { conn, why } => self.lane.on_closed(io, conn, why),
            Event::Message(message) => self.lane.on_message(io, message.0),
            Event::Shutdown => {
                self.lane.stop();
                io.stop(Ok(()));
            }
            Event::Accepted { conn, .. } => io.close(conn),
            Event::Connected { .. } | Event::Disk { .. } => {}
        }
        self.deliver(io);
    }

    fn as_any(&mut self) -> Option<&mut dyn Any> {
        Some(self)
    }
}

/// The way to a lane's thread ([`crate::Cluster::lanes`]).
#[derive(Clone)]
pub struct LaneHandle(pub(crate) LaneMailbox);

#[derive(Clone)]
pub(crate) enum LaneMailbox {
    Control(Mailbox<Call>),
    Own(Mailbox<LaneMessage>),
}

impl LaneHandle {
    /// Runs a front end on the lane's thread until one of them ends.
    pub fn host(&self, front: Box<dyn FrontEnd>) {
        let subject = front.file().map_or(0, |file| file.0);
        let tenant = Box::new(Hosted { front, subject, port: None, submitted: 0 });
        match &self.0 {
            LaneMailbox::Control(mailbox) => mailbox.lodge(tenant),
            LaneMailbox::Own(mailbox) => mailbox.lodge(tenant),
        }
    }
}

/// A front end as the ring sees it.
struct Hosted {
    front: Box<dyn FrontEnd>,
    subject: u64,
    port: Option<Port>,
    /// The port's count of requests when the ring last looked for idle front ends.
    submitted: u64,
}

fn host_in(node: Option<&mut dyn Any>) -> &mut dyn LaneHost {
    let node = node.expect("a node with a lane shows itself");
    match node.is::<ClientCore>() {
        true => node.downcast_mut::<ClientCore>().expect("just checked"),
        false => node.downcast_mut::<LaneNode>().expect("the only other node with a lane"),
    }
}

impl Hosted {
    fn port(&mut self, host: &mut dyn LaneHost) -> Port {
        *self.port.get_or_insert_with(|| host.lane().open_port())
    }
}

impl Tenant for Hosted {
    fn descriptor(&self) -> RawFd {
        self.front.descriptor()
    }

    fn turn(&mut self, node: Option<&mut dyn Any>, io: &mut dyn Io, is_called: bool) -> bool {
        let host = host_in(node);
        let port = self.port(host);
        let _subject = working_for(self.subject);
        let goes_on = self.front.turn(&mut Queue::new(host, io, port), is_called);
        if !goes_on {
            host.lane().close_port(port);
            // The control node has allocated the data of the first reads of each connection.
            shards::share_free_buffers();
        }
        goes_on
    }

    fn linger(&mut self, node: Option<&mut dyn Any>, io: &mut dyn Io, is_idle: bool) -> bool {
        let host = host_in(node);
        let port = self.port(host);
        let _subject = working_for(self.subject);
        host.lane().ports.has_completions(port) || self.front.linger(&mut Queue::new(host, io, port), is_idle)
    }

    fn sleep(&self, node: Option<&mut dyn Any>) -> bool {
        !self.port.is_some_and(|port| host_in(node).lane().ports.has_completions(port)) && self.front.sleep()
    }

    fn awake(&self) {
        self.front.awake();
    }

    fn takes_turns(&self) -> bool {
        self.front.takes_turns()
    }

    fn rest(&mut self, node: Option<&mut dyn Any>) -> bool {
        let Some(port) = self.port else { return false };
        let lane = host_in(node).lane();
        // A busy queue is often empty for a moment, and would lose its polling.
        let was_used = std::mem::replace(&mut self.submitted, lane.ports.submitted(port)) != self.submitted;
        let is_unused = !was_used && lane.ports.pending(port) == 0 && self.front.is_idle();
        // A request may have arrived before `sleep`, and wait for its disk's budget.
        is_unused && self.front.sleep() && self.front.is_idle()
    }
}
