//! The file `usage`, in which each metadata server keeps the parts of the usage records that the state lists
//! (docs/internals/usage-records.md). A server writes the parts whose bytes the state has, reads the older ones once after its
//! start, and fetches from the other servers those that it lacks.
//!
//! Invariant: no part is believed or passed on unless it has its checksum, hour and offset.

use crate::master::files::usage::Selection;
use crate::server::Requester;
use crate::state::State;
use crate::state::usage::{Part, part};
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use shards::{Buf, Durability, FileHandle, Io, OpId, OpenHow, Timestamp};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use wire::MdsId;
use wire::mds_api::MdsReply;

pub const USAGE_OP: u64 = 0x0b << 56;
const FILE: &str = "usage";
/// Reads for queries and for other servers that may be in flight.
const MAX_IN_FLIGHT: usize = 64;
/// When all missing parts were asked for, the next round begins after this time.
const ASK_AGAIN: Duration = Duration::from_secs(10);

enum Work {
    Write(Part),
    Check(Part),
    Query(Part, Requester, Selection),
    Send(Part, MdsId),
    Punch,
}

pub enum Output {
    Reply(Requester, MdsReply),
    /// The part at this offset, or without bytes the request for it.
    ToPeer(Option<MdsId>, u64, Buf),
}

#[derive(Default)]
pub struct UsageFile {
    file: Option<FileHandle>,
    in_flight: ByNumber<u64, Work>,
    last_op: u64,
    /// The parts from this offset on are yet to be written or checked. `None` before the first tick.
    new_from: Option<u64>,
    /// The parts that the state had only listed at the start, and that are yet to be checked.
    old: std::ops::Range<u64>,
    missing: BTreeSet<u64>,
    /// The missing part to ask for next, and when.
    asking: (u64, Timestamp),
    /// The file has no data before this offset.
    punched: u64,
}

impl UsageFile {
    /// While the server starts.
    pub fn open(io: &mut dyn Io) -> UsageFile {
        let opened = io.open(FILE, OpenHow { create: true, direct: false, read_only: false });
        let file = opened.inspect_err(|error| tracing::error!(%error, "usage_file_not_opened")).ok();
        UsageFile { file, ..UsageFile::default() }
    }

    /// Begins one operation in the background. Returns a request for all other servers.
    pub fn tick(&mut self, state: &State, io: &mut dyn Io) -> Option<Output> {
        let usages = state.usages();
        let new_from = *self.new_from.get_or_insert_with(|| {
            self.old = 0..usages.bytes_from();
            self.old.end
        });
        if self.in_flight.values().all(|work| matches!(work, Work::Query(..) | Work::Send(..))) {
            let first = usages.first_part().map_or(usages.bytes_from(), |part| part.offset);
            if let Some(part) = usages.part_from(new_from) {
                self.new_from = Some(part.offset + 1);
                self.write_or_check(part, state, io);
            } else if let Some(part) =
                usages.part_from(self.old.start).filter(|part| part.offset < self.old.end)
            {
                self.old.start = part.offset + 1;
                self.write_or_check(part, state, io);
            } else if let Some(file) = self.file.filter(|_| first > self.punched) {
                io.punch(file, self.punched, first - self.punched, self.expect(Work::Punch));
                self.punched = first;
            }
        }
        self.ask_for_missing(state, io)
    }

    fn write_or_check(&mut self, part: &Part, state: &State, io: &mut dyn Io) {
        match state.usages().bytes_of(part) {
            Some(bytes) => self.write(part.clone(), Buf::from_slice(&bytes), io),
            None => _ = self.read(part, Work::Check(part.clone()), io),
        }
    }

    fn ask_for_missing(&mut self, state: &State, io: &mut dyn Io) -> Option<Output> {
        if io.now() < self.asking.1 || self.missing.is_empty() || on(Mutant::UsageStaysMissing) {
            return None;
        }
        let Some(&offset) = self.missing.range(self.asking.0..).next() else {
            self.asking = (0, io.now().after(ASK_AGAIN));
            return None;
        };
        self.asking.0 = offset + 1;
        let Some(part) = listed(state, offset) else {
            self.missing.remove(&offset);
            return None;
        };
        if state.usages().has_bytes_of(part) {
            self.write_or_check(part, state, io);
            return None;
        }
        Some(Output::ToPeer(None, offset, Buf::empty()))
    }

    pub fn query(
        &mut self,
        requester: Requester,
        part: Part,
        selection: Selection,
        state: &State,
        io: &mut dyn Io,
    ) -> Option<Output> {
        let refused = self.read(&part, Work::Query(part.clone(), requester, selection), io)?;
        let Work::Query(part, requester, selection) = refused else { unreachable!("it is the same work") };
        let detail = "too many queries of usage records are running: try again".into();
        let busy = || crate::state::Refusal { status: wire::Status::Busy, detail }.into();
        Some(Output::Reply(
            requester,
            if self.file.is_some() { busy() } else { selection.page_of_part(&part, None, state) },
        ))
    }

    /// Another server sends the part at this offset, or without bytes asks for it.
    pub fn on_peer(&mut self, from: MdsId, offset: u64, bytes: Buf, state: &State, io: &mut dyn Io) {
        let Some(part) = listed(state, offset) else { return };
        if bytes.is_empty() {
            self.read(part, Work::Send(part.clone(), from), io);
        } else if part::is_intact(part, &bytes) && self.missing.contains(&offset) {
            self.write(part.clone(), bytes, io);
        }
    }

    pub fn on_disk(&mut self, op: OpId, result: io::Result<Buf>, state: &State) -> Option<Output> {
        let intact = |part: &Part| result.as_ref().ok().filter(|bytes| part::is_intact(part, bytes)).cloned();
        match self.in_flight.remove(&op.0).expect("the operation is in flight") {
            Work::Punch => None,
            Work::Write(part) => {
                if let Err(error) = &result {
                    tracing::warn!(%error, hour = part.hour, "usage_records_not_written");
                    self.missing.insert(part.offset);
                }
                None
            }
            Work::Check(part) => {
                self.missing.extend(intact(&part).is_none().then_some(part.offset));
                None
            }
            Work::Send(part, to) => intact(&part).map(|bytes| Output::ToPeer(Some(to), part.offset, bytes)),
            Work::Query(part, requester, selection) => {
                let bytes = intact(&part);
                if bytes.is_none() {
                    self.missing.insert(part.offset);
                    self.asking = (part.offset, Timestamp(0));
                }
                Some(Output::Reply(requester, selection.page_of_part(&part, bytes.as_deref(), state)))
            }
        }
    }

    fn write(&mut self, part: Part, bytes: Buf, io: &mut dyn Io) {
        self.missing.remove(&part.offset);
        if let Some(file) = self.file {
            io.write(
                file,
                part.offset,
                vec![bytes],
                Durability::Durable,
                self.expect(Work::Write(part.clone())),
            );
        }
    }

    /// Returns the work if it can't begin.
    fn read(&mut self, part: &Part, work: Work, io: &mut dyn Io) -> Option<Work> {
        let has_room = self.in_flight.len() < MAX_IN_FLIGHT || matches!(work, Work::Check(_));
        let Some(file) = self.file.filter(|_| has_room) else { return Some(work) };
        io.read(file, part.offset, part.len as usize, self.expect(work));
        None
    }

    fn expect(&mut self, work: Work) -> OpId {
        self.last_op += 1;
        self.in_flight.insert(USAGE_OP | self.last_op, work);
        OpId(USAGE_OP | self.last_op)
    }
}

fn listed(state: &State, offset: u64) -> Option<&Part> {
    state.usages().part_from(offset).filter(|part| part.offset == offset)
}
