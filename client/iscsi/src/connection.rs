//! One connection of an initiator, which is its whole session: a login, then commands in order, limited by windows.
//!
//! The driver receives into [`Connection::room`] and calls [`Connection::filled`]. After that, and after each
//! [`Connection::complete`], it carries out what [`Connection::next_action`] returns, until there is nothing left.
//!
//! Invariants:
//! - commands begin in order of their CmdSN; old numbers and those outside the window are ignored (RFC 7143, 4.2.2.1);
//! - the window never shrinks, and at most [`WINDOW_COMMANDS`] commands are under way;
//! - the payload of commands under way takes at most [`Connection::window_bytes`]; further commands wait;
//! - a command is executed once all its data has arrived, and gets one answer, or none if it was aborted;
//! - an abort, a reset or a logout is answered after the driver has completed all commands that it ends.

use crate::assembler::{Assembler, AssemblyError, Digests, Land, Piece};
use crate::login::{
    self, Catalog, Challenge, LoggedIn, Login, MAX_RECEIVE_BYTES, Parameters, Refusal, Step, TargetInfo,
};
use crate::pdu::{
    Command, DataOut, HEAD_BYTES, Head, LogoutReason, Manage, ManageResult, NO_TAG, Numbers, Order,
    RejectReason, Request, Residual, Response, TaskAttribute, is_before, padding_bytes,
};
use crate::scsi::sense::{Attention, Sense};
use crate::scsi::{BlockSize, MAX_TRANSFER_BYTES, Reply, Status, blocks_read, lun_number};
use crate::text::{self, MAX_TEXT_BYTES, Text};
use base::numbers::ByNumber;
use base::{Buf, BufMut};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use thiserror::Error;

/// Commands that an initiator may have under way.
pub const WINDOW_COMMANDS: u32 = 128;
/// Most bytes of payload that commands under way may take.
pub const WINDOW_BYTES: usize = 64 << 20;
/// What each command counts in addition to its payload.
const COMMAND_COST_BYTES: usize = 4096;
/// Transfer tag of a text that continues in the next PDU.
const TEXT_TRANSFER: u32 = 1;
/// Transfer tag of [`Connection::ping`]. Its answer needs no handling: that anything arrives is what matters.
const PING_TRANSFER: u32 = 2;
/// Transfer tag of [`Connection::probe`].
const PROBE_TRANSFER: u32 = 3;
/// Takes the CmdSN of a command that was aborted before its turn.
const NOTHING: Request =
    Request::Nop { order: Order { immediate: false, cmd_sn: 0 }, task: NO_TAG, lun: 0, transfer: NO_TAG };

/// Why a connection must be closed. The initiator then logs in again.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ConnectionError {
    #[error(transparent)]
    Assembly(#[from] AssemblyError),
    #[error("the initiator breaks the protocol: {0}")]
    Protocol(&'static str),
}

use ConnectionError::Protocol;

/// Bytes to send, in three parts.
#[derive(Clone, PartialEq, Debug)]
pub struct Outgoing {
    /// Includes its digest.
    pub head: Vec<u8>,
    pub data: Buf,
    /// The padding of the data, and its digest.
    pub tail: Vec<u8>,
}

impl Outgoing {
    pub fn bytes(&self) -> usize {
        self.head.len() + self.data.len() + self.tail.len()
    }
}

/// A command to execute. Its reply goes to [`Connection::complete`].
#[derive(Clone, PartialEq, Debug)]
pub struct Task {
    pub task: u32,
    pub lun: u64,
    pub cdb: [u8; 16],
    pub data: Buf,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reset {
    /// CLEAR TASK SET: only ends the commands of all initiators.
    TaskSet(u64),
    Lun(u64),
    Target,
    /// Also closes all connections to the target.
    TargetCold,
}

#[derive(Clone, Debug)]
pub enum Action {
    Send(Outgoing),
    /// The login was refused, and the initiator has been told.
    Refused(Refusal),
    /// The session begins. An older session of the same nexus must end.
    LoggedIn(LoggedIn),
    Execute(Task),
    /// Reset units, and end the commands of other sessions ([`Connection::clear`]). When none of them runs any more, call
    /// [`Connection::reset_done`].
    Reset {
        task: u32,
        what: Reset,
    },
    /// The initiator has answered [`Connection::probe`].
    Stands,
    /// Close the connection once everything is sent.
    End,
}

/// How far a command is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Its turn has not come.
    Waiting,
    /// Its data is arriving.
    Collecting,
    Running,
}

/// Data of a write that the target has requested (R2T).
#[derive(Clone, Copy, Debug)]
struct Transfer {
    tag: u32,
    data_sn: u32,
    end_bytes: usize,
}

struct TaskState {
    command: Command,
    stage: Stage,
    aborted: bool,
    /// Another initiator has ended it. Once its data is here, it gets this answer in place of running.
    cleared: Option<Attention>,
    /// What it counts against [`Connection::window_bytes`]; 0 while it waits.
    cost_bytes: usize,
    /// Data received so far. `None` while the next part is being received into it.
    data: Option<BufMut>,
    received_bytes: usize,
    transfer: Option<Transfer>,
    r2t_sn: u32,
}

/// An answer that must wait until some commands have ended.
struct Deferred {
    waits_for: HashSet<u32>,
    then: After,
}

#[derive(Clone, Copy)]
enum After {
    Managed { task: u32 },
    Reset { task: u32, what: Reset },
    Logout { task: u32 },
}

/// The full feature phase, which follows the login.
struct Session {
    parameters: Parameters,
    cid: u16,
    /// `None`: a discovery session.
    target: Option<Arc<TargetInfo>>,
    initiator: String,
    /// The account that the initiator has proven.
    user: Option<String>,
    /// Requests that arrived before one with a lower CmdSN. They have no data.
    held: ByNumber<u32, Request>,
    /// By the tag that the initiator chose. It can have only few under way, so colliding tags would do no harm.
    tasks: ByNumber<u32, TaskState>,
    /// Tasks whose turn has not come, in order.
    waiting: VecDeque<u32>,
    used_bytes: usize,
    /// Number of tasks that were admitted and have not ended.
    active: usize,
    /// Whether one of them is an ordered command.
    ordered: bool,
    next_transfer: u32,
    deferred: Vec<Deferred>,
    /// Text received so far from PDUs with more to come; and the rest of an answer longer than a PDU.
    text: Vec<u8>,
    text_left: VecDeque<u8>,
}

enum Phase {
    Login(Login),
    Full(Box<Session>),
    /// After a logout or a refused login. Input is ignored.
    Ended,
}

pub struct Connection {
    assembler: Assembler,
    head: Head,
    phase: Phase,
    numbers: Numbers,
    /// For what is sent; the assembler has those for what is received.
    digests: Digests,
    actions: VecDeque<Action>,
    /// Bytes of payload that commands under way may take, if there are several.
    pub window_bytes: usize,
}

impl Connection {
    /// `tsih`: the target's number for the session, not 0.
    pub fn new(challenge: Challenge, tsih: u16) -> Connection {
        Connection {
            assembler: Assembler::new(MAX_TEXT_BYTES),
            head: Head([0; HEAD_BYTES]),
            phase: Phase::Login(Login::new(challenge, tsih)),
            numbers: Numbers::default(),
            digests: Digests::default(),
            actions: VecDeque::new(),
            window_bytes: WINDOW_BYTES,
        }
    }

    /// Where to receive the next bytes; never empty.
    pub fn room(&mut self) -> &mut [u8] {
        self.assembler.room()
    }

    /// Handles `bytes` that were received into [`Connection::room`].
    pub fn filled(&mut self, bytes: usize, catalog: &dyn Catalog) -> Result<(), ConnectionError> {
        let mut piece = self.assembler.filled(bytes)?;
        if let Piece::Head(head) = piece {
            self.head = head;
            let land = if head.data_bytes() > 0 { Some(self.place(&head)?) } else { None };
            piece = self.assembler.land(land)?;
        }
        match piece {
            Piece::Pdu(land) => self.pdu(land, catalog),
            Piece::Nothing | Piece::Head(_) => Ok(()),
        }
    }

    /// What the driver must do next, if anything.
    pub fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Sends a question that every initiator answers, to notice a dead connection. Does nothing before the login.
    pub fn ping(&mut self) {
        if matches!(self.phase, Phase::Full(_)) {
            self.send(Response::Ping { transfer: PING_TRANSFER }, Buf::empty());
        }
    }

    /// Asks whether the initiator still uses this session. Wait for [`Action::Stands`] before asking again.
    pub fn probe(&mut self) {
        self.send(Response::Ping { transfer: PROBE_TRANSFER }, Buf::empty());
    }

    /// Number of commands not answered yet.
    pub fn tasks(&self) -> usize {
        match &self.phase {
            Phase::Full(session) => session.tasks.len(),
            _ => 0,
        }
    }

    /// Chooses where the data of a PDU is received.
    fn place(&mut self, head: &Head) -> Result<Land, ConnectionError> {
        let bytes = head.data_bytes();
        let anywhere = || Land { buf: BufMut::scratch(bytes), offset_bytes: 0, bytes };
        let Phase::Full(session) = &mut self.phase else { return Ok(anywhere()) };
        match Request::decode(head) {
            // If the window has room for all data of the command, immediate data goes into the final buffer.
            Ok(Request::Command(command)) if command.writes && session.target.is_some() => {
                let expected = command.expected_bytes as usize;
                let fits = expected <= MAX_TRANSFER_BYTES
                    && (expected == bytes
                        || (session.waiting.is_empty()
                            && session.used_bytes + expected <= self.window_bytes));
                Ok(if fits && bytes <= expected {
                    Land { buf: BufMut::scratch(expected), offset_bytes: 0, bytes }
                } else {
                    anywhere()
                })
            }
            Ok(Request::DataOut(data)) => {
                let Some(state) = session.tasks.get_mut(&data.task) else { return Ok(anywhere()) };
                if !state.is_in_order(&data, bytes)? {
                    self.fail_transfer(data.task);
                    return Ok(anywhere());
                }
                let buf = state.data.take().ok_or(Protocol("data for a command that wants none"))?;
                Ok(Land { buf, offset_bytes: state.received_bytes, bytes })
            }
            _ => Ok(anywhere()),
        }
    }

    fn pdu(&mut self, land: Option<Land>, catalog: &dyn Catalog) -> Result<(), ConnectionError> {
        let request = Request::decode(&self.head);
        match &mut self.phase {
            Phase::Ended => Ok(()),
            Phase::Login(login) => match request {
                Ok(Request::Login(head)) => {
                    let text = land.as_ref().map_or(&[][..], |land| &land.buf);
                    self.login(&head, text, catalog);
                    Ok(())
                }
                _ => {
                    let refused =
                        login.interrupted().ok_or(Protocol("something else than a login comes first"))?;
                    self.login_step(refused);
                    Ok(())
                }
            },
            Phase::Full(session) => match request {
                Err(reason) => {
                    self.reject(reason);
                    Ok(())
                }
                Ok(Request::Login(_)) => Err(Protocol("a second login")),
                Ok(Request::DataOut(data)) => {
                    let len = self.head.data_bytes();
                    let Some(state) = session.tasks.get_mut(&data.task) else { return Ok(()) };
                    match land {
                        Some(land) => state.data = Some(land.buf),
                        None if state.is_in_order(&data, 0)? => {}
                        None => {
                            self.fail_transfer(data.task);
                            return Ok(());
                        }
                    }
                    self.data_out(&data, len)
                }
                Ok(request) => self.ordered(request, land, catalog),
            },
        }
    }

    fn login(&mut self, head: &crate::pdu::LoginHead, text: &[u8], catalog: &dyn Catalog) {
        let Phase::Login(login) = &mut self.phase else { return };
        // A login does not use up its number: the first command that is not immediate has it again.
        self.numbers.exp_cmd_sn = head.cmd_sn;
        self.numbers.max_cmd_sn = head.cmd_sn.wrapping_add(WINDOW_COMMANDS - 1);
        let step = login.request(head, text, catalog);
        self.login_step(step);
    }

    fn login_step(&mut self, step: Step) {
        match step {
            Step::Answer(response, text) => self.send(response, Buf::metadata(&text)),
            Step::Refuse(response, refusal) => {
                self.send(response, Buf::empty());
                self.phase = Phase::Ended;
                self.actions.extend([Action::Refused(refusal), Action::End]);
            }
            Step::Finish(response, text, done) => {
                self.send(response, Buf::metadata(&text));
                self.digests = done.parameters.digests;
                self.assembler.digests = done.parameters.digests;
                self.assembler.most_bytes = MAX_RECEIVE_BYTES as usize;
                self.phase = Phase::Full(Box::new(Session::new(&done)));
                self.actions.push_back(Action::LoggedIn(done));
            }
        }
    }

    /// Handles requests in order of their CmdSN.
    fn ordered(
        &mut self,
        request: Request,
        land: Option<Land>,
        catalog: &dyn Catalog,
    ) -> Result<(), ConnectionError> {
        let Order { immediate, cmd_sn } = order_of(&request);
        if immediate {
            self.request(request, land, catalog)?;
            return self.release_held(catalog);
        }
        let Numbers { exp_cmd_sn, max_cmd_sn, .. } = self.numbers;
        if is_before(cmd_sn, exp_cmd_sn) || is_before(max_cmd_sn, cmd_sn) {
            return Ok(());
        }
        if cmd_sn != exp_cmd_sn {
            // We have refused a request, and the initiator will use its number again. No data is kept until then, as
            // it would not count against the window.
            if land.is_some() {
                return Err(Protocol("data comes with a request whose turn has not come"));
            }
            if let Phase::Full(session) = &mut self.phase {
                session.held.insert(cmd_sn, request);
            }
            return Ok(());
        }
        self.numbers.exp_cmd_sn = exp_cmd_sn.wrapping_add(1);
        self.request(request, land, catalog)?;
        self.release_held(catalog)
    }

    /// Handles the requests that came early, as far as their turn has come.
    fn release_held(&mut self, catalog: &dyn Catalog) -> Result<(), ConnectionError> {
        while let Phase::Full(session) = &mut self.phase
            && let Some(next) = session.held.remove(&self.numbers.exp_cmd_sn)
        {
            self.numbers.exp_cmd_sn = self.numbers.exp_cmd_sn.wrapping_add(1);
            self.request(next, None, catalog)?;
        }
        Ok(())
    }

    fn request(
        &mut self,
        request: Request,
        land: Option<Land>,
        catalog: &dyn Catalog,
    ) -> Result<(), ConnectionError> {
        let Phase::Full(session) = &mut self.phase else { return Ok(()) };
        match request {
            Request::Nop { task: NO_TAG, transfer, .. } => {
                if transfer == PROBE_TRANSFER {
                    self.actions.push_back(Action::Stands);
                }
                Ok(())
            }
            Request::Nop { task, lun, .. } => {
                let most = session.parameters.max_send_bytes as usize;
                let data = land.map_or(Buf::empty(), |land| land.buf.freeze());
                let data = data.slice(0..data.len().min(most));
                self.send(Response::Nop { task, lun }, data);
                Ok(())
            }
            Request::Command(_) | Request::Manage { .. } if session.target.is_none() => {
                self.reject(RejectReason::ProtocolError);
                Ok(())
            }
            // The window does not limit immediate requests. They are refused before they abort anything.
            Request::Manage { .. } | Request::Logout { .. }
                if session.deferred.len() >= WINDOW_COMMANDS as usize =>
            {
                self.reject(RejectReason::ImmediateReject);
                Ok(())
            }
            Request::Command(command) => self.command(command, land),
            Request::Manage { task, lun, what, order } => {
                self.manage(task, lun, what, order.cmd_sn);
                Ok(())
            }
            Request::Text { task, transfer, more, .. } => {
                let text = land.map_or(Buf::empty(), |land| land.buf.freeze());
                self.text(task, transfer, more, &text, catalog)
            }
            Request::Logout { task, reason, .. } => {
                match reason {
                    LogoutReason::Connection { cid } if cid != session.cid => {
                        self.send(Response::Logout { task, result: 1 }, Buf::empty());
                    }
                    LogoutReason::Session | LogoutReason::Connection { .. } => {
                        let waits_for = session.abort(|_| true);
                        self.defer(waits_for, After::Logout { task });
                    }
                    // Needs a higher error recovery level.
                    LogoutReason::Recovery => self.send(Response::Logout { task, result: 2 }, Buf::empty()),
                }
                Ok(())
            }
            Request::Login(_) | Request::DataOut(_) => Ok(()),
        }
    }

    // Commands.

    fn command(&mut self, command: Command, land: Option<Land>) -> Result<(), ConnectionError> {
        let Phase::Full(session) = &mut self.phase else { return Ok(()) };
        let received_bytes = match &land {
            Some(land) if command.writes => land.bytes,
            _ => 0,
        };
        if session.tasks.contains_key(&command.task) {
            self.reject(RejectReason::TaskInProgress);
            return Ok(());
        }
        if session.tasks.len() >= 2 * WINDOW_COMMANDS as usize {
            self.reject(RejectReason::ImmediateReject);
            return Ok(());
        }
        if command.writes && !command.is_final {
            return Err(Protocol("unsolicited data, though InitialR2T=Yes was agreed on"));
        }
        if received_bytes > 0
            && (!session.parameters.immediate_data
                || received_bytes > session.parameters.first_burst_bytes as usize
                || received_bytes > command.expected_bytes as usize)
        {
            return Err(Protocol("more immediate data than was agreed on"));
        }
        let state = TaskState {
            command,
            stage: Stage::Waiting,
            aborted: false,
            cleared: None,
            cost_bytes: 0,
            data: land.map(|land| land.buf).filter(|_| command.writes),
            received_bytes,
            transfer: None,
            r2t_sn: 0,
        };
        session.tasks.insert(command.task, state);
        match command.attribute {
            TaskAttribute::HeadOfQueue => session.waiting.push_front(command.task),
            TaskAttribute::Simple | TaskAttribute::Ordered => session.waiting.push_back(command.task),
        }
        self.admit();
        Ok(())
    }

    /// Begins the waiting commands whose turn has come.
    fn admit(&mut self) {
        loop {
            let Phase::Full(session) = &mut self.phase else { return };
            let Some(&task) = session.waiting.front() else { return };
            let Some(state) = session.tasks.get_mut(&task) else { return };
            let command = state.command;
            let turn = match command.attribute {
                TaskAttribute::HeadOfQueue => true,
                TaskAttribute::Simple => !session.ordered,
                TaskAttribute::Ordered => session.active == 0,
            };
            let cost_bytes = COMMAND_COST_BYTES + payload_bytes(&command, session.target.as_deref());
            if !turn || (session.active > 0 && session.used_bytes + cost_bytes > self.window_bytes) {
                return;
            }
            state.cost_bytes = cost_bytes;
            session.waiting.pop_front();
            session.used_bytes += cost_bytes;
            session.active += 1;
            session.ordered |= command.attribute == TaskAttribute::Ordered;
            self.begin(task);
        }
    }

    fn begin(&mut self, task: u32) {
        let Phase::Full(session) = &mut self.phase else { return };
        let Some(state) = session.tasks.get_mut(&task) else { return };
        let expected = state.command.expected_bytes as usize;
        if !state.command.writes || expected == 0 {
            return self.run(task);
        }
        if expected > MAX_TRANSFER_BYTES {
            return self.complete(task, Reply::check(Sense::INVALID_FIELD, false));
        }
        if state.data.as_ref().is_none_or(|data| data.len() < expected) {
            let mut data = BufMut::scratch(expected);
            if let Some(first) = state.data.take() {
                let bytes = state.received_bytes;
                data[..bytes].copy_from_slice(&first[..bytes]);
            }
            state.data = Some(data);
        }
        self.collect(task);
    }

    /// Requests the next data of a write, or executes the command if all data is there.
    fn collect(&mut self, task: u32) {
        let Phase::Full(session) = &mut self.phase else { return };
        let Some(state) = session.tasks.get_mut(&task) else { return };
        let left = state.command.expected_bytes as usize - state.received_bytes;
        if left == 0 {
            return self.run(task);
        }
        let wanted = left.min(session.parameters.max_burst_bytes as usize);
        session.next_transfer = match session.next_transfer.wrapping_add(1) {
            NO_TAG => 0,
            next => next,
        };
        let tag = session.next_transfer;
        state.stage = Stage::Collecting;
        state.transfer = Some(Transfer { tag, data_sn: 0, end_bytes: state.received_bytes + wanted });
        let ready = Response::Ready {
            task,
            lun: state.command.lun,
            transfer: tag,
            r2t_sn: state.r2t_sn,
            offset_bytes: state.received_bytes as u32,
            wanted_bytes: wanted as u32,
        };
        state.r2t_sn += 1;
        self.send(ready, Buf::empty());
    }

    fn data_out(&mut self, data: &DataOut, bytes: usize) -> Result<(), ConnectionError> {
        let Phase::Full(session) = &mut self.phase else { return Ok(()) };
        let Some(state) = session.tasks.get_mut(&data.task) else { return Ok(()) };
        let Some(transfer) = &mut state.transfer else { return Err(Protocol("data that nobody asked for")) };
        state.received_bytes += bytes;
        transfer.data_sn += 1;
        let complete = state.received_bytes == transfer.end_bytes;
        match (complete, data.is_final) {
            (true, true) => {
                state.transfer = None;
                self.collect(data.task);
                Ok(())
            }
            (false, false) => Ok(()),
            // The final flag is missing on the last data, or came too early.
            (true, false) | (false, true) => {
                self.fail_transfer(data.task);
                Ok(())
            }
        }
    }

    /// Fails a write whose data did not come as requested. Further data for it is ignored.
    fn fail_transfer(&mut self, task: u32) {
        self.complete(task, Reply::check(Sense::DATA_PHASE, false));
    }

    fn run(&mut self, task: u32) {
        let Phase::Full(session) = &mut self.phase else { return };
        let Some(state) = session.tasks.get_mut(&task) else { return };
        state.stage = Stage::Running;
        if let Some(why) = state.cleared {
            return self.complete(task, Reply::check(Sense::attention(why), false));
        }
        let data = state.data.take().map_or(Buf::empty(), BufMut::freeze);
        let Command { lun, cdb, .. } = state.command;
        self.actions.push_back(Action::Execute(Task { task, lun, cdb, data }));
    }

    /// Ends a command and sends its reply.
    pub fn complete(&mut self, task: u32, reply: Reply) {
        let Phase::Full(session) = &mut self.phase else { return };
        let Some(state) = session.end(task) else { return };
        if !state.aborted {
            self.answer(&state.command, reply);
        }
        self.settle(task);
        self.admit();
    }

    fn answer(&mut self, command: &Command, reply: Reply) {
        let Command { task, expected_bytes, reads, .. } = *command;
        let residual = Residual::between(expected_bytes, reply.data.len() as u64 + reply.taken_bytes);
        let wanted = if reads { expected_bytes as usize } else { 0 };
        let bytes = reply.data.len().min(wanted);
        let ends_with_data = reply.status == Status::Good && reply.sense.is_empty() && bytes > 0;
        let data_count = self.data_in(task, &reply.data.slice(0..bytes), ends_with_data.then_some(residual));
        if ends_with_data {
            return;
        }
        let mut sense = Vec::new();
        if !reply.sense.is_empty() {
            sense.extend((reply.sense.len() as u16).to_be_bytes());
            sense.extend(reply.sense);
        }
        let response = Response::Command { task, status: reply.status as u8, residual, data_count };
        self.send(response, Buf::metadata(&sense));
    }

    /// Sends the data of a read. Returns the number of PDUs.
    fn data_in(&mut self, task: u32, data: &Buf, ends: Option<Residual>) -> u32 {
        let Phase::Full(session) = &self.phase else { return 0 };
        let (most, burst) =
            (session.parameters.max_send_bytes as usize, session.parameters.max_burst_bytes as usize);
        let (mut sent, mut data_sn) = (0, 0);
        while sent < data.len() {
            let burst_left = burst - sent % burst;
            let bytes = (data.len() - sent).min(most).min(burst_left);
            let is_last = sent + bytes == data.len();
            let response = Response::DataIn {
                task,
                is_final: is_last || bytes == burst_left,
                ends: ends.filter(|_| is_last),
                data_sn,
                offset_bytes: sent as u32,
            };
            self.send(response, data.slice(sent..sent + bytes));
            sent += bytes;
            data_sn += 1;
        }
        data_sn
    }

    // Task management, and the end.

    /// `own_sn`: the CmdSN of this request.
    fn manage(&mut self, task: u32, lun: u64, what: Manage, own_sn: u32) {
        let Phase::Full(session) = &mut self.phase else { return };
        let has_unit =
            lun_number(lun).zip(session.target.as_ref()).is_some_and(|(n, t)| t.blocks.contains_key(&n));
        let of_unit = |command: &Command| is_same_lun(command.lun, lun);
        let (waits_for, then) = match what {
            Manage::AbortTask { task: other, cmd_sn } if !session.tasks.contains_key(&other) => {
                // A command that has yet to come, or to get its turn, counts as received (RFC 7143, 11.6.1).
                let Numbers { exp_cmd_sn, max_cmd_sn, .. } = self.numbers;
                if is_before(cmd_sn, exp_cmd_sn)
                    || is_before(max_cmd_sn, cmd_sn)
                    || !is_before(cmd_sn, own_sn)
                {
                    return self.managed(task, ManageResult::NoSuchTask);
                }
                session.held.insert(cmd_sn, NOTHING);
                return self.managed(task, ManageResult::Done);
            }
            Manage::AbortTask { task: other, .. } => {
                (session.abort(|command| command.task == other), After::Managed { task })
            }
            Manage::AbortTaskSet | Manage::ClearTaskSet | Manage::ResetLun if !has_unit => {
                return self.managed(task, ManageResult::NoSuchLun);
            }
            Manage::AbortTaskSet => (session.abort(of_unit), After::Managed { task }),
            Manage::ClearTaskSet => {
                (session.abort(of_unit), After::Reset { task, what: Reset::TaskSet(lun) })
            }
            Manage::ResetLun => (session.abort(of_unit), After::Reset { task, what: Reset::Lun(lun) }),
            Manage::ResetTarget => (session.abort(|_| true), After::Reset { task, what: Reset::Target }),
            Manage::ResetTargetCold => {
                (session.abort(|_| true), After::Reset { task, what: Reset::TargetCold })
            }
            Manage::Reassign => return self.managed(task, ManageResult::NoReassignment),
            Manage::Unsupported => return self.managed(task, ManageResult::Unsupported),
        };
        self.defer(waits_for, then);
        self.admit();
    }

    /// Another session has reset this unit, or all, or cleared its task set. The commands that the driver has not got yet
    /// will not run. They are answered with the attention, so that their initiator need not wait for a timeout.
    pub fn clear(&mut self, lun: Option<u16>, why: Attention) {
        let Phase::Full(session) = &mut self.phase else { return };
        let is_meant = |field: u64| lun.is_none() || lun_number(field) == lun;
        for state in session.tasks.values_mut().filter(|state| is_meant(state.command.lun)) {
            state.cleared = Some(why);
        }
        let mut unbegun = Vec::new();
        self.actions.retain(|action| match action {
            Action::Execute(task) if is_meant(task.lun) => {
                unbegun.push(task.task);
                false
            }
            _ => true,
        });
        unbegun.into_iter().for_each(|task| self.complete(task, Reply::check(Sense::attention(why), false)));
    }

    /// The medium does not answer: the commands that wait behind those that do run get BUSY, and not a timeout of their own.
    pub fn refuse_waiting(&mut self) {
        let Phase::Full(session) = &mut self.phase else { return };
        for task in std::mem::take(&mut session.waiting) {
            self.complete(task, Reply::busy());
        }
    }

    fn managed(&mut self, task: u32, result: ManageResult) {
        self.send(Response::Manage { task, result }, Buf::empty());
    }

    /// The driver calls this when it has done what [`Action::Reset`] asked for.
    pub fn reset_done(&mut self, task: u32, result: ManageResult) {
        self.managed(task, result);
    }

    fn defer(&mut self, waits_for: HashSet<u32>, then: After) {
        if waits_for.is_empty() {
            return self.after(then);
        }
        if let Phase::Full(session) = &mut self.phase {
            session.deferred.push(Deferred { waits_for, then });
        }
    }

    /// Sends the answers that waited for this command to end.
    fn settle(&mut self, ended: u32) {
        let Phase::Full(session) = &mut self.phase else { return };
        for deferred in &mut session.deferred {
            deferred.waits_for.remove(&ended);
        }
        let done = session.deferred.extract_if(.., |deferred| deferred.waits_for.is_empty());
        let done: Vec<After> = done.map(|deferred| deferred.then).collect();
        done.into_iter().for_each(|then| self.after(then));
    }

    fn after(&mut self, then: After) {
        match then {
            After::Managed { task } => self.managed(task, ManageResult::Done),
            After::Reset { task, what } => self.actions.push_back(Action::Reset { task, what }),
            After::Logout { task } => {
                self.send(Response::Logout { task, result: 0 }, Buf::empty());
                self.phase = Phase::Ended;
                self.actions.push_back(Action::End);
            }
        }
    }

    // Texts.

    fn text(
        &mut self,
        task: u32,
        transfer: u32,
        more: bool,
        part: &[u8],
        catalog: &dyn Catalog,
    ) -> Result<(), ConnectionError> {
        let Phase::Full(session) = &mut self.phase else { return Ok(()) };
        if session.text.len() + part.len() > MAX_TEXT_BYTES {
            return Err(Protocol("a text without end"));
        }
        session.text.extend_from_slice(part);
        if more {
            let response = Response::Text { task, is_final: false, more: false, transfer: TEXT_TRANSFER };
            self.send(response, Buf::empty());
            return Ok(());
        }
        let goes_on = transfer == TEXT_TRANSFER && !session.text_left.is_empty();
        if !goes_on {
            let text = std::mem::take(&mut session.text);
            let pairs = text::parse(&text).map_err(|_| Protocol("a text without keys and values"))?;
            let mut out = Text::default();
            let mut is_told = false;
            for (key, value) in pairs {
                match key {
                    // Answer it once only: the list may be long.
                    "SendTargets" if std::mem::replace(&mut is_told, true) => {}
                    "SendTargets" => session.send_targets(value, catalog, &mut out),
                    "MaxRecvDataSegmentLength" => match login::segment_bytes(value) {
                        Some(bytes) => session.parameters.max_send_bytes = bytes,
                        None => out.add(key, "Reject"),
                    },
                    "InitiatorAlias" => {}
                    _ if login::is_parameter(key) => out.add(key, "Reject"),
                    _ => out.add(key, "NotUnderstood"),
                }
            }
            session.text_left = out.into_bytes().into();
        }
        let most = session.parameters.max_send_bytes as usize;
        let now: Vec<u8> = session.text_left.drain(..session.text_left.len().min(most)).collect();
        let is_last = session.text_left.is_empty();
        let transfer = if is_last { NO_TAG } else { TEXT_TRANSFER };
        self.send(Response::Text { task, is_final: is_last, more: !is_last, transfer }, Buf::metadata(&now));
        Ok(())
    }

    // Sending.

    fn reject(&mut self, reason: RejectReason) {
        let head = self.head;
        self.send(Response::Reject { reason }, Buf::metadata(&head.0));
    }

    fn send(&mut self, response: Response, data: Buf) {
        if let Phase::Full(session) = &self.phase {
            // One slot for each command that is not under way; slots that were granted are never taken back.
            let free = WINDOW_COMMANDS.saturating_sub(session.tasks.len() as u32 + session.held.len() as u32);
            let max = self.numbers.exp_cmd_sn.wrapping_add(free).wrapping_sub(1);
            if is_before(self.numbers.max_cmd_sn, max) {
                self.numbers.max_cmd_sn = max;
            }
        }
        let Head(mut head) = response.encode(&self.numbers);
        head[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
        let mut head = head.to_vec();
        if self.digests.head {
            let crc = crc32c::crc32c(&head);
            head.extend(crc.to_le_bytes());
        }
        let mut tail = vec![0; padding_bytes(data.len())];
        if self.digests.data && !data.is_empty() {
            let crc = crc32c::crc32c_append(crc32c::crc32c(&data), &tail);
            tail.extend(crc.to_le_bytes());
        }
        if response.has_status() {
            self.numbers.stat_sn = self.numbers.stat_sn.wrapping_add(1);
        }
        self.actions.push_back(Action::Send(Outgoing { head, data, tail }));
    }
}

/// A unit has several addresses.
fn is_same_lun(one: u64, other: u64) -> bool {
    one == other || lun_number(one).is_some_and(|number| lun_number(other) == Some(number))
}

fn order_of(request: &Request) -> Order {
    match request {
        Request::Nop { order, .. }
        | Request::Manage { order, .. }
        | Request::Text { order, .. }
        | Request::Logout { order, .. } => *order,
        Request::Command(command) => command.order,
        // These have no place in the order.
        Request::Login(_) | Request::DataOut(_) => Order { immediate: true, cmd_sn: 0 },
    }
}

impl TaskState {
    /// Whether the data is the next part of the requested transfer.
    fn is_in_order(&self, data: &DataOut, bytes: usize) -> Result<bool, ConnectionError> {
        let transfer = self.transfer.ok_or(Protocol("data that nobody asked for"))?;
        Ok(data.transfer == transfer.tag
            && data.data_sn == transfer.data_sn
            && data.offset_bytes as usize == self.received_bytes
            && self.received_bytes + bytes <= transfer.end_bytes)
    }
}

impl Session {
    fn new(done: &LoggedIn) -> Session {
        Session {
            parameters: done.parameters.clone(),
            cid: done.cid,
            target: done.target.clone(),
            initiator: done.nexus.initiator.to_string(),
            user: done.user.clone(),
            held: ByNumber::default(),
            tasks: ByNumber::default(),
            waiting: VecDeque::new(),
            used_bytes: 0,
            active: 0,
            ordered: false,
            next_transfer: 0,
            deferred: Vec::new(),
            text: Vec::new(),
            text_left: VecDeque::new(),
        }
    }

    /// Removes a command and frees its share of the window.
    fn end(&mut self, task: u32) -> Option<TaskState> {
        let state = self.tasks.remove(&task)?;
        match state.stage {
            Stage::Waiting if state.cost_bytes == 0 => self.waiting.retain(|t| *t != task),
            _ => {
                self.used_bytes -= state.cost_bytes;
                self.active -= 1;
                self.ordered &= state.command.attribute != TaskAttribute::Ordered;
            }
        }
        Some(state)
    }

    /// Aborts commands. Returns those that are running and must be waited for.
    fn abort(&mut self, is_meant: impl Fn(&Command) -> bool) -> HashSet<u32> {
        let is_early =
            |request: &&mut Request| matches!(&**request, Request::Command(command) if is_meant(command));
        self.held.values_mut().filter(is_early).for_each(|request| *request = NOTHING);
        let meant: Vec<u32> =
            self.tasks.iter().filter(|(_, state)| is_meant(&state.command)).map(|(task, _)| *task).collect();
        let mut running = HashSet::new();
        for task in meant {
            match self.tasks.get_mut(&task) {
                Some(state) if state.stage == Stage::Running => {
                    state.aborted = true;
                    running.insert(task);
                }
                _ => drop(self.end(task)),
            }
        }
        running
    }

    fn send_targets(&self, wanted: &str, catalog: &dyn Catalog, out: &mut Text) {
        let all = catalog.targets();
        let ours = self.target.as_ref().map(|target| target.name.as_str());
        let is_meant = |name: &str| match wanted {
            "All" => ours.is_none(),
            "" => ours == Some(name),
            one => name.eq_ignore_ascii_case(one),
        };
        let is_shown = |target: &TargetInfo| target.is_shown_to(&self.initiator, self.user.as_deref());
        for target in all.iter().filter(|target| is_meant(&target.name) && is_shown(target)) {
            out.add("TargetName", &target.name);
            target.portals.iter().for_each(|(portal, group)| {
                out.add("TargetAddress", format_args!("{portal},{group}"));
            });
        }
    }
}

/// Memory that the payload of a command may take: what is sent or received, or what the command has to read, if that is
/// more (VERIFY reads blocks and sends none).
fn payload_bytes(command: &Command, target: Option<&TargetInfo>) -> usize {
    let block = lun_number(command.lun).and_then(|lun| target?.blocks.get(&lun)).unwrap_or(&BlockSize::B4096);
    let read_bytes = blocks_read(&command.cdb).saturating_mul(block.bytes() as usize);
    read_bytes.max(command.expected_bytes as usize).min(MAX_TRANSFER_BYTES)
}

#[cfg(test)]
mod tests;
