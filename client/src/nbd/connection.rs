//! A connection after its negotiation, on a data lane: the lane's thread reads a request, sends it to the chunk server
//! and writes the reply. It never waits for the client.

use super::bitmap::{Bitmap, Selected};
use super::intake::{Intake, Item};
use super::protocol::{self, Agreed, Answer, Command, Errno, Offer};
use super::replies::Replies;
use super::resize::Resizer;
use super::server::Access;
use crate::call::SeekFor;
use crate::data::{Budget, BudgetShare, DRAIN_TIMEOUT};
use crate::{Completion, FrontEnd, Outcome, Polling, Queue, Request, Volume};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use shards::descriptors::{is_closed, is_gone};
use shards::kept_connection::RestFlag;
use shards::{BLOCK_BYTES, Buf, BufMut, splice};
use smallvec::SmallVec;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

/// The most requests that are read in one turn: the lane has other work too.
const MAX_REQUESTS_PER_TURN: usize = 64;
/// Lets a large reply leave in one call.
const SEND_BUFFER_BYTES: usize = 2 << 20;
/// WRITE_ZEROES with NO_HOLE writes this much at a time.
const ZEROS_BYTES: u64 = 1 << 20;
/// A client that has sent its last request and takes no reply for this long gets none: later connections wait for it.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a request in flight waits for.
#[derive(Clone, Copy)]
enum Waiting {
    Result,
    /// WRITE_ZEROES with NO_HOLE, whose next piece begins here.
    Zeros {
        next: u64,
    },
    /// BLOCK_STATUS: the first hole in its range and, if the range begins with one, the data behind that.
    Hole,
    Data,
}

struct InFlight {
    request: protocol::Request,
    waiting: Waiting,
    /// What a write carries, for the next process.
    payload: Buf,
}

/// How a connection has ended in this process.
pub enum End {
    Closed(io::Result<()>),
    /// The next process continues it with these bytes, which hold all requests that have no answer yet.
    HandedOver(Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Open,
    /// The socket is full.
    Blocked {
        since: Instant,
    },
    /// Replies are dropped.
    Broken,
}

/// What a negotiation has led to.
pub struct Terms {
    pub offer: Offer,
    pub agreed: Agreed,
    pub bitmaps: Arc<Vec<Bitmap>>,
    pub selected: Selected,
    /// See [`super::Export::for_reconnecting_clients`].
    pub client_reconnects: bool,
    pub access: Access,
    pub is_fenced: bool,
    /// Of a kept connection, which is at rest unless it has `unanswered` requests.
    pub rest: Option<RestFlag>,
    /// See [`End::HandedOver`].
    pub unanswered: Vec<u8>,
}

pub struct Connection {
    socket: OwnedFd,
    /// Holds only the socket. The lane polls for input, and this turns "writable" into input too.
    epoll: Epoll,
    interest: EpollFlags,
    volume: Volume,
    agreed: Agreed,
    bitmaps: Arc<Vec<Bitmap>>,
    selected: Selected,
    resizer: Resizer,
    /// A RESIZE in progress. Later requests wait for it, because they may use the new size.
    resizing: Option<(protocol::Request, Receiver<Result<(), Errno>>)>,
    intake: Intake,
    /// The intake may have requests that the last turn did not take.
    has_backlog: bool,
    /// Requests in flight by their tags, and the unused tags.
    requests: Vec<Option<InFlight>>,
    free_tags: Vec<usize>,
    /// Counts each request until its reply is sent.
    budget: BudgetShare,
    /// What `budget` counts for a payload that is still arriving.
    partial_bytes: usize,
    access: Access,
    client_reconnects: bool,
    replies: Replies,
    output: Output,
    polling: Polling,
    rest: Option<RestFlag>,
    is_at_rest: bool,
    zeros: Buf,
    outcome: io::Result<()>,
    ended: SyncSender<End>,
}

impl Connection {
    /// The receiver learns when the connection and all its requests have ended.
    pub fn new(
        socket: OwnedFd,
        volume: Volume,
        resizer: Resizer,
        Terms { offer, agreed, bitmaps, selected, client_reconnects, access, is_fenced, rest, unanswered }: Terms,
    ) -> io::Result<(Connection, Receiver<End>)> {
        // Only root may exceed net.core.wmem_max. A smaller buffer costs speed only.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER_BYTES));
        // `splice` has no MSG_DONTWAIT.
        fcntl(&socket, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let (ended, receiver) = sync_channel(1);
        // Any context permits BLOCK_STATUS.
        let permitted = Agreed { allocation: agreed.allocation || selected != 0, ..agreed };
        let mut intake = Intake::new(socket.as_raw_fd(), offer, permitted);
        let is_at_rest = unanswered.is_empty();
        if !is_at_rest {
            intake.begin_with(unanswered);
        }
        if is_fenced {
            intake.refuse_all(Errno::Io);
        }
        let connection = Connection {
            intake,
            socket,
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            interest: EpollFlags::empty(),
            budget: volume.budget().share(),
            volume,
            agreed,
            bitmaps,
            selected,
            resizer,
            resizing: None,
            has_backlog: true,
            requests: Vec::new(),
            free_tags: Vec::new(),
            partial_bytes: 0,
            access,
            client_reconnects,
            replies: Replies::default(),
            output: Output::Open,
            polling: Polling::default(),
            rest,
            is_at_rest,
            zeros: Buf::empty(),
            outcome: Ok(()),
            ended,
        };
        Ok((connection, receiver))
    }

    fn has_window(&self) -> bool {
        (self.budget.has_room() || self.partial_bytes > 0)
            && self.resizing.is_none()
            && !self.intake.has_stopped()
    }

    /// Call this before the socket is read. In a handover, the next process gets the requests that have not begun to arrive.
    fn leave_rest(&mut self) {
        let Some(rest) = &self.rest else { return };
        self.is_at_rest = self.is_at_rest && !rest.try_leave();
        if self.is_at_rest || rest.is_handing_over() {
            self.intake.stop();
        }
    }

    fn try_rest(&mut self) {
        if !self.is_at_rest
            && self.budget.bytes() == 0
            && self.intake.is_between_requests()
            && self.intake.is_open()
        {
            self.is_at_rest = true;
            self.rest.iter().for_each(RestFlag::rest);
        }
    }

    /// What the next process has to carry out, if this one can stop here. A request may wait for hours, as for space, and
    /// chunk servers refuse this process's writes once the next has begun.
    fn unanswered(&self) -> Option<Vec<u8>> {
        let is_due = !self.is_at_rest && self.rest.as_ref().is_some_and(RestFlag::is_handing_over);
        // A reply about bitmaps is sent in pieces.
        let is_between_replies = self.replies.is_empty() && self.selected == 0;
        if !(is_due && is_between_replies && self.resizing.is_none() && self.intake.is_open()) {
            return None;
        }
        let mut bytes = Vec::new();
        for InFlight { request, waiting, payload } in self.requests.iter().flatten() {
            bytes.extend(protocol::request_header(*request, matches!(waiting, Waiting::Zeros { .. })));
            bytes.extend_from_slice(payload);
        }
        bytes.extend(self.intake.not_passed_on()?);
        Some(bytes)
    }

    fn take_requests(&mut self, lane: &mut Queue<'_>) {
        self.has_backlog = true;
        self.intake.resized(self.volume.size());
        for _ in 0..MAX_REQUESTS_PER_TURN {
            if !self.has_window() {
                return;
            }
            if self.partial_bytes > 0 {
                self.budget.refund(std::mem::take(&mut self.partial_bytes));
            }
            match self.intake.next() {
                Ok(Some(Item::Request { request, payload, forbids_hole, wants_one })) => {
                    if request.command == Command::BlockStatus {
                        self.tell_bitmaps(request, wants_one);
                    }
                    self.begin(lane, request, payload, forbids_hole);
                }
                Ok(Some(Item::Refused { why: Errno::Shutdown, .. })) if self.client_reconnects => {}
                Ok(Some(Item::Refused { cookie, why })) => {
                    // A client that agreed on structured replies needs one for a failed read too.
                    let answer =
                        if self.agreed.structured { Answer::NoData(why) } else { Answer::Failed(why) };
                    self.budget.charge(Budget::REQUEST_BYTES);
                    self.reply(cookie, answer, Buf::empty(), Budget::REQUEST_BYTES);
                }
                Ok(None) => {
                    self.partial_bytes = self.intake.partial_bytes();
                    self.budget.charge(self.partial_bytes);
                    return self.has_backlog = false;
                }
                Err(error) => self.outcome = Err(error),
            }
        }
    }

    fn begin(&mut self, lane: &mut Queue<'_>, request: protocol::Request, data: Buf, forbids_hole: bool) {
        self.budget.charge(cost_bytes(request));
        let (offset, len) = (request.offset_bytes, u64::from(request.length_bytes));
        let is_allowed = match request.command {
            Command::Resize => self.access.may_resize,
            Command::Write | Command::Trim | Command::WriteZeroes => self.access.may_write,
            _ => true,
        };
        if !is_allowed {
            return self.answer(request, Answer::Failed(Errno::NotPermitted), Buf::empty());
        }
        let (submitted, waiting) = match request.command {
            Command::Resize => {
                return self.resizing = Some((request, self.resizer.begin(&self.volume, offset)));
            }
            // The last bitmap has ended the reply.
            Command::BlockStatus if !self.agreed.allocation => {
                return self.budget.refund(cost_bytes(request));
            }
            // A flush has nothing to do: writes are durable when they are answered.
            command if len == 0 || matches!(command, Command::Flush | Command::Disconnect) => {
                return self.answer(request, Answer::Done, Buf::empty());
            }
            Command::Read => {
                if is_worth_splicing(offset, len as usize) {
                    splice::expect();
                }
                (Request::Read { offset, len: len as usize }, Waiting::Result)
            }
            Command::Write => (Request::Write { offset, data }, Waiting::Result),
            Command::BlockStatus => (seek(request, SeekFor::Hole), Waiting::Hole),
            Command::WriteZeroes if forbids_hole => self.write_zeros(offset, offset + len),
            _ => (Request::Zero { offset, len }, Waiting::Result),
        };
        self.submit(lane, request, submitted, waiting);
    }

    /// Sends a piece of the reply for each selected bitmap. The piece about allocation follows, if that is selected.
    fn tell_bitmaps(&mut self, request: protocol::Request, wants_one: bool) {
        for (index, bitmap) in self.bitmaps.iter().enumerate().filter(|(n, _)| self.selected >> n & 1 == 1) {
            let extents = bitmap.extents(request.offset_bytes, request.length_bytes, wants_one);
            let is_last = self.selected >> index == 1 && !self.agreed.allocation;
            let data = Buf::from_slice(&protocol::bitmap_status(request.cookie, index, &extents, is_last));
            let cost_bytes = Budget::REQUEST_BYTES + data.len();
            self.budget.charge(cost_bytes);
            self.replies.push(SmallVec::new(), data, cost_bytes);
        }
    }

    fn finish_resize(&mut self) {
        let Some((request, result)) = &self.resizing else { return };
        let answer = match result.try_recv() {
            Err(TryRecvError::Empty) => return,
            Ok(Ok(())) => Answer::Done,
            Ok(Err(why)) => Answer::Failed(why),
            Err(TryRecvError::Disconnected) => Answer::Failed(Errno::Io),
        };
        self.answer(*request, answer, Buf::empty());
        self.resizing = None;
    }

    fn write_zeros(&mut self, offset: u64, end: u64) -> (Request, Waiting) {
        if self.zeros.is_empty() {
            self.zeros = BufMut::zeroed(ZEROS_BYTES as usize).freeze();
        }
        let next = end.min((offset / ZEROS_BYTES + 1) * ZEROS_BYTES);
        (
            Request::Write { offset, data: self.zeros.slice(0..(next - offset) as usize) },
            Waiting::Zeros { next },
        )
    }

    fn submit(
        &mut self,
        lane: &mut Queue<'_>,
        request: protocol::Request,
        submitted: Request,
        waiting: Waiting,
    ) {
        let tag = self.free_tags.pop().unwrap_or(self.requests.len());
        let payload = match (&submitted, request.command) {
            (Request::Write { data, .. }, Command::Write) if self.rest.is_some() => data.clone(),
            _ => Buf::empty(),
        };
        let in_flight = Some(InFlight { request, waiting, payload });
        match self.requests.get_mut(tag) {
            Some(entry) => *entry = in_flight,
            None => self.requests.push(in_flight),
        }
        lane.submit(&self.volume, tag as u64, submitted);
    }

    fn complete(&mut self, lane: &mut Queue<'_>, Completion { tag, result }: Completion) {
        let InFlight { request, waiting, .. } = self.requests[tag as usize].take().expect("it is in flight");
        self.free_tags.push(tag as usize);
        let protocol::Request { command, offset_bytes: offset, length_bytes, .. } = request;
        let end = offset + u64::from(length_bytes);
        let status = |until: Option<u64>, is_hole| Answer::Status {
            length_bytes: (until.unwrap_or(end).min(end) - offset) as u32,
            is_hole,
        };
        let is_structured =
            command == Command::BlockStatus || command == Command::Read && self.agreed.structured;
        let answer = match (waiting, result) {
            (_, Err(error)) if error.is_interruption() => {
                // The client repeats the request only when the connection has ended.
                self.intake.client_closed();
                return self.budget.refund(cost_bytes(request));
            }
            (_, Err(error)) => {
                tracing::warn!(?command, offset, length_bytes, %error, "nbd_request_failed");
                if is_structured {
                    Answer::NoData(Errno::of(&error))
                } else {
                    Answer::Failed(Errno::of(&error))
                }
            }
            (_, Ok(Outcome::Data(data))) => {
                let structured = Answer::Data { offset_bytes: offset, length_bytes };
                return self.answer(request, if is_structured { structured } else { Answer::Done }, data);
            }
            (Waiting::Zeros { next }, _) if next < end => {
                let (submitted, waiting) = self.write_zeros(next, end);
                return self.submit(lane, request, submitted, waiting);
            }
            (Waiting::Hole, Ok(Outcome::Found(Some(hole)))) if hole > offset => status(Some(hole), false),
            (Waiting::Hole, _) => {
                return self.submit(lane, request, seek(request, SeekFor::Data), Waiting::Data);
            }
            // There was no hole, or a write has filled it since.
            (_, Ok(Outcome::Found(Some(data)))) if data <= offset => status(None, false),
            (_, Ok(Outcome::Found(data))) => status(data, true),
            (_, Ok(Outcome::Done)) => Answer::Done,
        };
        self.answer(request, answer, Buf::empty());
    }

    fn answer(&mut self, request: protocol::Request, answer: Answer, data: Buf) {
        self.reply(request.cookie, answer, data, cost_bytes(request));
    }

    fn reply(&mut self, cookie: u64, answer: Answer, data: Buf, cost_bytes: usize) {
        self.replies.push(protocol::answer(cookie, answer), data, cost_bytes);
    }

    /// Sends replies until the socket is full.
    fn send_replies(&mut self) {
        while !self.replies.is_empty() && self.output != Output::Broken {
            match self.replies.send(self.socket.as_fd()) {
                Ok(()) => self.output = Output::Open,
                Err(nix::Error::EAGAIN | nix::Error::EINTR) if self.output != Output::Open => return,
                Err(nix::Error::EAGAIN | nix::Error::EINTR) => {
                    return self.output = Output::Blocked { since: Instant::now() };
                }
                Err(error) => {
                    tracing::debug!(%error, "nbd_client_gone");
                    self.output = Output::Broken;
                    self.intake.client_closed();
                }
            }
            while let Some(cost_bytes) = self.replies.pop_sent() {
                self.budget.refund(cost_bytes);
                self.polling.answered();
            }
        }
        self.budget.refund(self.replies.clear());
    }

    /// Polls only for what the next turn would act on: the socket stays readable while the window is full.
    fn update_interest(&mut self) -> nix::Result<()> {
        let mut interest = EpollFlags::empty();
        if self.intake.is_open() {
            interest |= if self.has_window() { EpollFlags::EPOLLIN } else { EpollFlags::EPOLLRDHUP };
        }
        interest.set(EpollFlags::EPOLLOUT, matches!(self.output, Output::Blocked { .. }));
        let mut event = EpollEvent::new(interest, 0);
        match std::mem::replace(&mut self.interest, interest) {
            before if before == interest => Ok(()),
            before if before.is_empty() => self.epoll.add(&self.socket, event),
            // Epoll reports a hangup whatever the interest.
            _ if interest.is_empty() => self.epoll.delete(&self.socket),
            _ => self.epoll.modify(&self.socket, &mut event),
        }
    }
}

impl FrontEnd for Connection {
    fn descriptor(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }

    fn turn(&mut self, lane: &mut Queue<'_>, is_called: bool) -> bool {
        // Before the window opens again.
        if !self.has_window() && self.intake.is_open() && is_called && is_closed(&self.socket) {
            self.intake.client_closed();
        }
        while let Some(completion) = lane.completion() {
            self.complete(lane, completion);
        }
        self.finish_resize();
        if is_called || self.has_backlog {
            self.leave_rest();
            self.intake.wake();
            self.take_requests(lane);
        }
        if self.intake.is_aborted() {
            let is_gone = self.output == Output::Broken || is_gone(&self.socket);
            lane.withdraw(if is_gone { Duration::ZERO } else { DRAIN_TIMEOUT });
            // No event follows for what the intake still holds.
            self.has_backlog = !self.intake.has_ended();
        }
        if let Output::Blocked { since } = self.output
            && !self.intake.is_open()
            && since.elapsed() > LAST_REPLY_TIMEOUT
        {
            self.output = Output::Broken;
        }
        if is_called || !matches!(self.output, Output::Blocked { .. }) {
            self.send_replies();
        }
        if let Err(error) = self.update_interest() {
            (self.outcome, self.output) = (Err(error.into()), Output::Broken);
            self.intake.client_closed();
        }
        self.try_rest();
        if let Some(bytes) = self.unanswered() {
            let _ = self.ended.send(End::HandedOver(bytes)); // `serve` waits for it.
            return false;
        }
        // Other connections may hold the budget for long, and requests that get no reply need not be read.
        let is_read = self.intake.has_ended()
            || self.intake.is_aborted() && !self.has_window() && is_gone(&self.socket);
        let has_ended = is_read && self.budget.bytes() == 0;
        if has_ended {
            let _ = self.ended.send(End::Closed(std::mem::replace(&mut self.outcome, Ok(())))); // `serve` waits for it.
        }
        !has_ended
    }

    fn linger(&mut self, _: &mut Queue<'_>, is_idle: bool) -> bool {
        // With requests in flight the lane sleeps: the chunk server's answer should not wait for the end of a poll.
        if !self.polling.expects_request() || !is_idle || self.budget.bytes() > 0 || self.intake.has_stopped()
        {
            return false;
        }
        let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_PEEK);
        let has_request = self.polling.poll(|| recv(socket, &mut [0], flags) == Ok(1));
        self.has_backlog |= has_request;
        has_request
    }

    fn sleep(&self) -> bool {
        !(self.has_backlog && self.has_window())
    }

    fn is_idle(&self) -> bool {
        self.budget.bytes() == 0 && !self.has_backlog && self.interest.contains(EpollFlags::EPOLLIN)
    }

    fn file(&self) -> Option<wire::FileId> {
        Some(self.volume.file())
    }
}

fn cost_bytes(request: protocol::Request) -> usize {
    let carries = matches!(request.command, Command::Read | Command::Write);
    Budget::REQUEST_BYTES + if carries { request.length_bytes as usize } else { 0 }
}

/// Whether the data of a read is likely to be one whole payload, and a large one.
fn is_worth_splicing(offset: u64, len: usize) -> bool {
    (splice::MIN_PAYLOAD_BYTES..=wire::MAX_IO_BYTES).contains(&len)
        && (offset as usize | len).is_multiple_of(BLOCK_BYTES)
}

fn seek(request: protocol::Request, what: SeekFor) -> Request {
    Request::Seek {
        within: request.offset_bytes..request.offset_bytes + u64::from(request.length_bytes),
        what,
    }
}
