//! The requests to the MDS that have no answer yet, by their numbers.
//!
//! Invariants:
//! - a request keeps its number when it is repeated, so a mutation that was executed but not answered gets its first
//!   answer while the session lives;
//! - changes are first sent in their order, and within the [`Window`]. One whose answer the master may have forgotten is not
//!   repeated unless it is idempotent: it fails;
//! - in the next session, nothing is repeated that would undo what others have done meanwhile: it fails;
//! - the MDS is told what was done already (a file closed, names made), and asked for leases, however long that takes:
//!   only callers that wait for it fail at their deadline.

use super::semantics::{
    grants_leases, is_change, is_idempotent, may_undo, must_arrive, names_client, set_client,
};
use super::window::{Hold, Rank, Window};
use crate::core::requests::RequestId;
use crate::error::{ClientError, Result};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::{MdsReply, MdsRequest};
use wire::{ClientId, FileId, Status};

/// Who gets the answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requester {
    Request(RequestId),
    /// The request has given up. Only the leases in the answer still matter.
    Abandoned,
    /// The process that this one has replaced.
    Predecessor,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Execution {
    /// At most the present connection has carried it.
    NotBefore,
    /// It was sent over a connection that has ended.
    Possible,
    /// The same in a session that has ended, so the MDS will not recognise the repetition.
    PossibleInLastSession,
}

pub struct MdsCall {
    request: MdsRequest,
    requester: Requester,
    began: Timestamp,
    sent: Option<Timestamp>,
    execution: Execution,
    /// `None` unless it is a change.
    rank: Option<Rank>,
    /// A connection that has ended has carried it in the present session.
    is_repetition: bool,
    /// Its refusal has cast doubt on the session, which was then found alive: a further refusal is final.
    has_doubted: bool,
    is_in_takeover_log: bool,
}

/// What becomes of a request whose timeout has passed.
pub enum Overdue {
    /// It is sent again, and those who wait on these files and directories fail.
    Continues(Vec<FileId>),
    /// It is sent again, because its answer may bring leases. The one who asked fails.
    Abandoned(Requester),
    Fails,
}

/// Whether a request is sent now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clearance {
    Send,
    Wait,
    /// It could be carried out a second time.
    Fail,
}

pub fn answer_forgotten() -> ClientError {
    ClientError::Io { detail: "the connection ended before the answer came: this may have been done".into() }
}

pub fn outcome_unknown() -> ClientError {
    ClientError::Io { detail: "the session ended before the answer came: this may have been done".into() }
}

impl MdsCall {
    pub fn request(&self) -> &MdsRequest {
        &self.request
    }

    pub fn requester(&self) -> Requester {
        self.requester
    }

    pub fn began(&self) -> Timestamp {
        self.began
    }

    pub fn sent(&self) -> Option<Timestamp> {
        self.sent
    }

    pub fn is_in_takeover_log(&self) -> bool {
        self.is_in_takeover_log
    }

    /// Notes that it is sent now. `record` may enter it into the takeover log, and says whether it has.
    pub fn send(&mut self, client: ClientId, now: Timestamp, record: impl FnOnce(&MdsRequest) -> bool) {
        set_client(&mut self.request, client);
        self.sent = Some(now);
        if !self.is_in_takeover_log && self.requester != Requester::Abandoned {
            self.is_in_takeover_log = record(&self.request);
        }
    }

    /// Programs were told that the names of an `Enter` exist, so it may not leave the window.
    fn hold(&self) -> Option<Hold> {
        let must_stay = matches!(self.request, MdsRequest::Enter { .. });
        (!is_idempotent(&self.request)).then_some(if must_stay {
            Hold::UntilAnswered
        } else {
            Hold::UntilOvertaken
        })
    }

    /// It was refused with `StaleHandle`. True: the session may be gone, and it is sent again once that is known.
    pub fn doubts_session(&mut self) -> bool {
        let doubts = !self.has_doubted && names_client(&self.request);
        if doubts {
            (self.has_doubted, self.sent) = (true, None);
        }
        doubts
    }

    pub fn overdue(&mut self, now: Timestamp) -> Overdue {
        let may_be_done = self.execution != Execution::NotBefore || self.sent.is_some();
        let overdue = match must_arrive(&self.request) {
            Some(files) => Overdue::Continues(files),
            None if grants_leases(&self.request) && may_be_done => {
                Overdue::Abandoned(std::mem::replace(&mut self.requester, Requester::Abandoned))
            }
            None => return Overdue::Fails,
        };
        self.began = now;
        overdue
    }

    /// What the requester is told. A name that is made again may be in its own way, and must not be taken for that of
    /// another program.
    pub fn for_requester(&self, result: Result<MdsReply>) -> Result<MdsReply> {
        let may_be_own = self.execution == Execution::PossibleInLastSession
            && matches!(self.request, MdsRequest::Create { .. });
        result.map_err(|why| {
            if may_be_own && why.status() == Some(Status::Exists) { outcome_unknown() } else { why }
        })
    }
}

#[derive(Default)]
pub struct MdsCalls {
    pending: BTreeMap<u64, MdsCall>,
    last_number: u64,
    window: Window,
    /// The changes that wait for the window.
    held_back: BTreeSet<u64>,
}

impl MdsCalls {
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn skip_numbers_to(&mut self, number: u64) {
        assert!(self.pending.is_empty() && number >= self.last_number, "numbers of requests only grow");
        self.last_number = number;
    }

    pub fn add(&mut self, request: MdsRequest, requester: Requester, now: Timestamp) -> u64 {
        let number = self.next_number();
        self.insert(number, request, requester, now);
        number
    }

    /// Queues a request of the predecessor under its own number.
    pub fn inherit(&mut self, number: u64, request: MdsRequest, now: Timestamp) {
        let call = self.insert(number, request, Requester::Predecessor, now);
        (call.execution, call.is_in_takeover_log) = (Execution::Possible, true);
        call.is_repetition = true;
    }

    fn insert(
        &mut self,
        number: u64,
        mut request: MdsRequest,
        requester: Requester,
        began: Timestamp,
    ) -> &mut MdsCall {
        let (execution, has_doubted, is_in_takeover_log) = (Execution::NotBefore, false, false);
        let (rank, is_repetition) = (is_change(&mut request).then(|| self.window.next_rank()), false);
        let call = MdsCall {
            request,
            requester,
            began,
            sent: None,
            execution,
            rank,
            is_repetition,
            has_doubted,
            is_in_takeover_log,
        };
        self.pending.insert(number, call);
        self.pending.get_mut(&number).expect("just inserted")
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut MdsCall> {
        self.pending.get_mut(&number)
    }

    /// `has_succeeded`: the master has carried it out.
    pub fn remove(&mut self, number: u64, has_succeeded: bool) -> Option<MdsCall> {
        let call = self.pending.remove(&number)?;
        self.held_back.remove(&number);
        if let Some(rank) = call.rank {
            self.window.end(rank);
            if has_succeeded {
                self.window.overtake(rank);
            }
        }
        Some(call)
    }

    /// A request that is cleared must be sent.
    pub fn clear_to_send(&mut self, number: u64) -> Clearance {
        let Some(call) = self.pending.get(&number) else { return Clearance::Wait };
        let Some(rank) = call.rank else { return Clearance::Send };
        let hold = call.hold();
        if hold.is_some() && !self.window.is_remembered(rank) {
            match call.sent {
                Some(_) => return Clearance::Wait, // The present connection has it.
                // A repetition changes nothing more, and tells of a lease that the session may hold.
                None if matches!(call.request, MdsRequest::Create { open: true, exclusive: false, .. }) => {}
                None if call.is_repetition => return Clearance::Fail,
                None => {}
            }
        }
        if !self.window.admits(rank) || self.held_back.first().is_some_and(|first| *first < number) {
            self.held_back.insert(number);
            return Clearance::Wait;
        }
        self.held_back.remove(&number);
        self.window.sent(rank);
        if let Some(hold) = hold {
            self.window.hold(rank, hold);
        }
        Clearance::Send
    }

    /// The oldest change that was held back, if the window has reached it.
    pub fn take_admitted(&mut self) -> Option<u64> {
        let rank = self.pending[self.held_back.first()?].rank.expect("only changes are held back");
        if self.window.admits(rank) { self.held_back.pop_first() } else { None }
    }

    /// The oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &MdsCall> {
        self.pending.values()
    }

    pub fn numbers(&self, holds: impl Fn(&MdsCall) -> bool) -> Vec<u64> {
        self.pending.iter().filter(|(_, call)| holds(call)).map(|(number, _)| *number).collect()
    }

    pub fn connection_ended(&mut self) {
        for call in self.pending.values_mut() {
            if call.sent.take().is_none() {
                continue;
            }
            call.is_repetition = true;
            if call.execution == Execution::NotBefore {
                call.execution = Execution::Possible;
            }
            // The master may have carried it out since it was overtaken.
            if let Some((rank, hold)) = call.rank.zip(call.hold()) {
                self.window.hold(rank, hold);
            }
        }
    }

    /// A new session has begun. Returns the requests that must fail in place of being sent in it.
    pub fn session_renewed(&mut self) -> Vec<u64> {
        self.pending.retain(|_, call| call.requester != Requester::Abandoned);
        self.window.clear();
        self.held_back.clear();
        self.pending.values_mut().for_each(|call| call.is_repetition = false);
        for call in self.pending.values_mut().filter(|call| call.execution == Execution::Possible) {
            call.execution = Execution::PossibleInLastSession;
        }
        self.numbers(|call| {
            let would_undo = call.execution != Execution::NotBefore && may_undo(&call.request);
            would_undo || matches!(call.request, MdsRequest::Enter { .. })
        })
    }

    /// This process has stood still, which no caller has waited for.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.pending.values_mut().for_each(|call| call.began = call.began.after(pause).min(now));
    }
}
