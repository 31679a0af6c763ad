//! The block device behind a LUN (SPC-4, SBC-3). All connections to it share one [`LogicalUnit`].
//!
//! [`LogicalUnit::begin`] answers a command, or returns a [`Job`], which asks for one request to the medium after the
//! other. The caller must call [`LogicalUnit::end`] when a job has its reply. Nothing here blocks or does I/O.
//!
//! - [`cdb`]: commands; [`sense`]: errors; [`inquiry`], [`mode`]: how the unit describes itself;
//! - [`provisioning`]: free space; [`reservation`]: who may use the unit; [`locks`]: locks on blocks; [`order`]:
//!   commands that must not take effect late; [`job`]: steps on the medium.
//!
//! Writes are durable when they are answered, so there is no write cache, FUA changes nothing, and SYNCHRONIZE CACHE has
//! nothing to do. Unmapped blocks read as zeros.

pub mod cdb;
pub mod inquiry;
pub mod job;
pub mod locks;
pub mod mode;
pub mod order;
pub mod provisioning;
pub mod reservation;
pub mod sense;

use crate::Nexus;
use base::{Buf, BufMut};
use cdb::{Blocks, Command, Compare, PersistentIn, PersistentOut};
use inquiry::{Identity, Paths};
use job::Then;
use locks::{Claim, Locks};
use mode::Modes;
use order::{ChangeOrder, Moment};
use provisioning::Room;
use reservation::{Access, Refused, Reservations, Told};
use sense::{Attention, Sense};
use std::collections::{HashMap, VecDeque};

pub use cdb::blocks_read;
pub use job::{Answer, Failure, Job, Medium, Step};
pub use locks::JobId;

/// Longest read, write or comparison.
pub const MAX_TRANSFER_BYTES: usize = 8 << 20;
/// Most blocks of one COMPARE AND WRITE.
const MAX_COMPARE_BLOCKS: u8 = 128;
/// Most bytes of one WRITE SAME: as many as of a write, because initiators compare the two limits.
const MAX_SAME_BYTES: u64 = MAX_TRANSFER_BYTES as u64;
/// WRITE SAME writes in pieces of this size.
const SAME_PIECE_BYTES: usize = 1 << 20;
/// Most bytes of one UNMAP.
const MAX_UNMAP_BYTES: u64 = 512 << 20;
/// Most ranges of one UNMAP. With more, writes between them would have to wait for all.
const MAX_UNMAP_RANGES: usize = 1;
/// The medium frees space in pieces of this size.
const UNMAP_GRAIN_BYTES: u32 = 64 << 10;
/// The medium writes whole blocks of this size; smaller writes read first.
const PHYSICAL_BLOCK_BYTES: u32 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockSize {
    B512,
    B4096,
}

impl BlockSize {
    pub fn from_bytes(bytes: u32) -> Option<BlockSize> {
        match bytes {
            512 => Some(BlockSize::B512),
            4096 => Some(BlockSize::B4096),
            _ => None,
        }
    }

    pub fn bytes(self) -> u32 {
        match self {
            BlockSize::B512 => 512,
            BlockSize::B4096 => 4096,
        }
    }

    pub fn bytes_u64(self) -> u64 {
        self.bytes().into()
    }
}

/// The page of block limits without its header: how much one command may do.
fn limits(block: BlockSize) -> Vec<u8> {
    let in_blocks = |bytes: u64| (bytes / block.bytes_u64()) as u32;
    // WRITE SAME accepts a length of 0 (no WSNZ).
    let mut out = vec![0, MAX_COMPARE_BLOCKS];
    out.extend(((PHYSICAL_BLOCK_BYTES / block.bytes()) as u16).to_be_bytes());
    for number in [
        in_blocks(MAX_TRANSFER_BYTES as u64),
        in_blocks(1 << 20),
        0,
        in_blocks(MAX_UNMAP_BYTES),
        MAX_UNMAP_RANGES as u32,
        in_blocks(UNMAP_GRAIN_BYTES.into()),
        // The unmap granularity is aligned to block 0.
        1 << 31,
    ] {
        out.extend(number.to_be_bytes());
    }
    out.extend((MAX_SAME_BYTES / block.bytes_u64()).to_be_bytes());
    out.resize(60, 0);
    out
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    Good = 0,
    CheckCondition = 2,
    Busy = 8,
    ReservationConflict = 0x18,
}

/// How a command ended.
#[derive(Clone, PartialEq, Debug)]
pub struct Reply {
    pub status: Status,
    /// Sense data, encoded.
    pub sense: Vec<u8>,
    pub data: Buf,
    /// Data that the command took from the initiator.
    pub taken_bytes: u64,
}

impl Reply {
    pub fn good(data: Buf) -> Reply {
        Reply { status: Status::Good, sense: Vec::new(), data, taken_bytes: 0 }
    }

    pub fn check(sense: Sense, descriptors: bool) -> Reply {
        Reply {
            status: Status::CheckCondition,
            sense: sense.encode(descriptors),
            data: Buf::empty(),
            taken_bytes: 0,
        }
    }

    pub fn busy() -> Reply {
        Reply { status: Status::Busy, ..Reply::good(Buf::empty()) }
    }

    fn conflict() -> Reply {
        Reply { status: Status::ReservationConflict, ..Reply::good(Buf::empty()) }
    }
}

/// How a command goes on.
pub enum Begun {
    Done(Reply),
    Run(Job),
    /// As `Run`, but only after [`LogicalUnit::end`] of another job has returned its id.
    Wait(Job),
}

/// The requests of a command to the medium, before they become a job.
#[derive(Default)]
struct Work {
    ops: VecDeque<(Medium, Then)>,
    claim: Option<Claim>,
    is_write: bool,
    keeps_provision: bool,
    taken_bytes: u64,
    room_bytes: usize,
    undo: Option<Box<Undo>>,
}

/// What takes back a change of reservations for which there is no space.
struct Undo {
    before: Reservations,
    was_stored: bool,
    told: Told,
}

impl Work {
    fn op(medium: Medium, then: Then) -> Work {
        Work { ops: VecDeque::from([(medium, then)]), ..Work::default() }
    }
}

enum Outcome {
    Data(Vec<u8>),
    Work(Work),
    Conflict,
}

/// The properties of a unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnitConfig {
    pub identity: Identity,
    pub block: BlockSize,
    pub size_bytes: u64,
    pub read_only: bool,
}

pub struct LogicalUnit {
    config: UnitConfig,
    paths: Paths,
    room: Room,
    modes: Modes,
    /// Holder of the old kind of reservation (SPC-2), which ends with its session or a reset.
    reserved_by: Option<Nexus>,
    reservations: Reservations,
    is_stored: bool,
    /// The job that stores them. Other commands about them begin when it has ended, so that none builds on a change that
    /// is taken back.
    storing: Option<(JobId, Option<Box<Undo>>)>,
    /// Sessions, and the unit attentions that they have yet to get.
    sessions: HashMap<Nexus, VecDeque<Attention>>,
    locks: Locks,
    order: ChangeOrder,
    next_job: u64,
}

impl LogicalUnit {
    pub fn new(config: UnitConfig, paths: Paths, reservations: Reservations) -> LogicalUnit {
        LogicalUnit {
            config,
            paths,
            room: Room::default(),
            modes: Modes::default(),
            reserved_by: None,
            reservations,
            is_stored: true,
            storing: None,
            sessions: HashMap::new(),
            locks: Locks::default(),
            order: ChangeOrder::default(),
            next_job: 0,
        }
    }

    pub fn config(&self) -> &UnitConfig {
        &self.config
    }

    pub fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// A session began.
    pub fn connect(&mut self, nexus: &Nexus) {
        self.sessions.insert(nexus.clone(), VecDeque::from([Attention::PowerOn]));
        if self.room.is_low() {
            self.tell(nexus, Attention::RoomIsLow);
        }
        self.order.connect(nexus);
    }

    /// A session ended.
    pub fn disconnect(&mut self, nexus: &Nexus) {
        self.sessions.remove(nexus);
        self.order.disconnect(nexus);
        if self.reserved_by.as_ref() == Some(nexus) {
            self.reserved_by = None;
        }
    }

    /// LUN RESET: modes and the SPC-2 reservation are dropped, persistent reservations stay.
    pub fn reset(&mut self) {
        self.reserved_by = None;
        self.modes = Modes::default();
        self.tell_all_but(None, Attention::Reset);
    }

    /// Sets the size of the unit.
    pub fn resize(&mut self, size_bytes: u64) {
        if self.config.size_bytes != size_bytes {
            self.config.size_bytes = size_bytes;
            self.tell_all_but(None, Attention::CapacityChanged);
        }
    }

    /// Updates the space of the cluster. Initiators are warned when it falls below the mark, or when they log in later.
    pub fn set_room(&mut self, room: Room) {
        let got_low = room.is_low() && !self.room.is_low();
        self.room = room;
        if got_low {
            self.tell_all_but(None, Attention::RoomIsLow);
        }
    }

    /// Updates the paths after gateways came or went.
    pub fn set_paths(&mut self, paths: Paths) {
        if self.paths != paths {
            self.paths = paths;
            self.tell_all_but(None, Attention::PathsChanged);
        }
    }

    /// Confirms a session: its initiator has answered a question that was asked after `at`, which is a [`Job::proof`].
    pub fn stands(&mut self, nexus: &Nexus, at: Moment) {
        self.order.stands(nexus, at);
    }

    fn tell(&mut self, nexus: &Nexus, what: Attention) {
        if let Some(attentions) = self.sessions.get_mut(nexus)
            && !attentions.contains(&what)
        {
            attentions.push_back(what);
        }
    }

    fn tell_all_but(&mut self, nexus: Option<&Nexus>, what: Attention) {
        let others: Vec<Nexus> = self.sessions.keys().filter(|n| Some(*n) != nexus).cloned().collect();
        others.iter().for_each(|other| self.tell(other, what));
    }

    fn blocks(&self) -> u64 {
        self.config.size_bytes / self.config.block.bytes_u64()
    }

    fn check(&self, sense: Sense) -> Reply {
        Reply::check(sense, self.modes.descriptor_sense)
    }

    /// Begins a command. `data`: what the initiator sent with it.
    pub fn begin(&mut self, nexus: &Nexus, cdb: &[u8; 16], data: Buf) -> Begun {
        let command = match Command::parse(cdb) {
            Ok(command) => command,
            Err(sense) => return Begun::Done(self.check(sense)),
        };
        let told_at_once = matches!(
            command,
            Command::Inquiry { .. } | Command::ReportLuns { .. } | Command::RequestSense { .. }
        );
        // Comparing names is slow, as they are long. It is done only while an attention is pending.
        if !told_at_once
            && self.sessions.values().any(|attentions| !attentions.is_empty())
            && let Some(what) = self.sessions.get_mut(nexus).and_then(VecDeque::pop_front)
        {
            return Begun::Done(self.check(Sense::attention(what)));
        }
        if self.storing.is_some() && is_persistent(&command) {
            let job = Job { claims: true, unread: Some((*cdb, data)), ..self.new_job(Work::default()) };
            let holds = self.locks.claim(job.id, Claim::ALL);
            assert!(!holds, "the job that stores reservations has a claim");
            return Begun::Wait(job);
        }
        if changes_settings(&command)
            && let Some(proof) = self.order.set(nexus)
        {
            let job = self.new_job(Work::default());
            return Begun::Run(Job { proof: Some(proof), unread: Some((*cdb, data)), ..job });
        }
        if !self.may(nexus, &command) {
            return Begun::Done(Reply::conflict());
        }
        match self.perform(nexus, &command, data) {
            Ok(Outcome::Data(mut data)) => {
                data.truncate(room_of(&command));
                Begun::Done(Reply::good(Buf::metadata(&data)))
            }
            Ok(Outcome::Work(work)) => self.job(nexus, work, changes_medium(&command)),
            Ok(Outcome::Conflict) => Begun::Done(Reply::conflict()),
            Err(sense) => Begun::Done(self.check(sense)),
        }
    }

    fn new_job(&mut self, work: Work) -> Job {
        self.next_job += 1;
        Job {
            id: JobId(self.next_job),
            claims: false,
            proof: None,
            has_effect: false,
            keeps_provision: work.keeps_provision,
            lacks_space: false,
            unread: None,
            ops: work.ops,
            current: None,
            is_write: work.is_write,
            taken_bytes: work.taken_bytes,
            room_bytes: work.room_bytes,
            descriptor_sense: self.modes.descriptor_sense,
        }
    }

    fn job(&mut self, nexus: &Nexus, mut work: Work, changes: bool) -> Begun {
        if work.ops.is_empty() && work.claim.is_none() {
            return Begun::Done(Reply { taken_bytes: work.taken_bytes, ..Reply::good(Buf::empty()) });
        }
        let (mut claim, undo) = (work.claim.take(), work.undo.take());
        let mut job = self.new_job(work);
        (job.claims, job.has_effect) = (claim.is_some(), claim == Some(Claim::ALL));
        if matches!(job.ops.front(), Some((Medium::Keep(_), _))) {
            self.storing = Some((job.id, undo));
        }
        if let Some(claim) = claim.as_mut().filter(|_| changes) {
            let care = self.order.change(nexus, &claim.blocks);
            claim.exclusive |= care.exclusive;
            job.proof = care.proof;
        }
        match claim.is_none_or(|claim| self.locks.claim(job.id, claim)) {
            true => Begun::Run(job),
            false => Begun::Wait(job),
        }
    }

    /// Ends a job. Returns the waiting jobs that may run now.
    pub fn end(&mut self, job: &Job) -> Vec<JobId> {
        match self.storing.take_if(|(storing, _)| *storing == job.id) {
            Some(_) if job.ops.is_empty() && job.current.is_none() => self.is_stored = true,
            // After any other failure the change may have been stored, so it stays.
            Some((_, Some(undo))) if job.lacks_space => {
                (self.reservations, self.is_stored) = (undo.before, undo.was_stored);
                for (nexus, what) in undo.told {
                    self.sessions
                        .get_mut(&nexus)
                        .into_iter()
                        .for_each(|pending| pending.retain(|known| *known != what));
                }
            }
            _ => {}
        }
        self.locks.release(job.id)
    }

    /// Whether reservations allow this command to the initiator.
    fn may(&self, nexus: &Nexus, command: &Command) -> bool {
        let access = access_of(command);
        if let Some(holder) = &self.reserved_by {
            // The two kinds of reservations exclude each other, also for the holder (SPC-2, 5.5.1).
            if is_persistent(command) {
                return false;
            }
            // Others may send RELEASE, which then changes nothing.
            if holder != nexus {
                return access == Access::Free && *command != Command::TestUnitReady;
            }
        }
        if matches!(command, Command::Reserve | Command::Release) {
            return self.reservations.registrants.is_empty();
        }
        self.reservations.allows(nexus, access)
    }

    fn perform(&mut self, nexus: &Nexus, command: &Command, data: Buf) -> Result<Outcome, Sense> {
        let block = self.config.block;
        if changes_medium(command) && (self.config.read_only || self.modes.write_protected) {
            return Err(Sense::WRITE_PROTECTED);
        }
        let nothing = || Ok(Outcome::Data(Vec::new()));
        match *command {
            Command::TestUnitReady | Command::StartStop | Command::PreventAllow => nothing(),
            Command::RequestSense { descriptors, .. } => {
                let told = self.sessions.get_mut(nexus).and_then(VecDeque::pop_front);
                Ok(Outcome::Data(told.map_or(Sense::NONE, Sense::attention).encode(descriptors)))
            }
            Command::Inquiry { page: None, .. } => Ok(Outcome::Data(self.config.identity.standard())),
            Command::Inquiry { page: Some(page), .. } => {
                let found = self.config.identity.page(page, nexus.group, block);
                Ok(Outcome::Data(found.ok_or(Sense::INVALID_FIELD)?))
            }
            // The target answers this, as it knows all LUNs.
            Command::ReportLuns { .. } => Err(Sense::INTERNAL),
            Command::ReadCapacity10 => {
                let last = u32::try_from(self.blocks() - 1).unwrap_or(u32::MAX);
                Ok(Outcome::Data([last.to_be_bytes(), block.bytes().to_be_bytes()].concat()))
            }
            Command::ReadCapacity16 { .. } => {
                let mut out = (self.blocks() - 1).to_be_bytes().to_vec();
                out.extend(block.bytes().to_be_bytes());
                let per_physical = (PHYSICAL_BLOCK_BYTES / block.bytes()).trailing_zeros() as u8;
                // Thin provisioned (LBPME); unmapped blocks read as zeros (LBPRZ).
                out.extend([0, per_physical, 0xc0, 0]);
                out.resize(32, 0);
                Ok(Outcome::Data(out))
            }
            Command::GetLbaStatus { lba, room_bytes } => {
                let blocks = self.blocks();
                if lba >= blocks {
                    return Err(Sense::OUT_OF_RANGE);
                }
                let seek = Medium::Seek { offset_bytes: lba * block.bytes_u64(), hole: false };
                let work = Work::op(seek, Then::Status { lba, block, blocks });
                Ok(Outcome::Work(Work { room_bytes, ..work }))
            }
            Command::ModeSense { header, control, page, subpage, no_blocks, .. } => {
                let blocks = (!no_blocks).then(|| (self.blocks(), block));
                let sense = self.modes.sense(
                    header,
                    control,
                    (page, subpage),
                    blocks,
                    self.config.read_only,
                    &self.room,
                )?;
                Ok(Outcome::Data(sense))
            }
            Command::LogSense { page, subpage, .. } => Ok(Outcome::Data(self.room.log(page, subpage)?)),
            Command::ModeSelect { header, list_bytes } => {
                let modes = self.modes.select(header, &data, list_bytes)?;
                if modes != self.modes {
                    self.modes = modes;
                    self.tell_all_but(Some(nexus), Attention::ModeChanged);
                }
                Ok(Outcome::Work(Work { taken_bytes: list_bytes as u64, ..Work::default() }))
            }
            Command::Read { blocks } => {
                let (offset_bytes, length_bytes) = self.transfer(blocks)?;
                if length_bytes == 0 {
                    return nothing();
                }
                Ok(Outcome::Work(Work::op(Medium::Read { offset_bytes, length_bytes }, Then::Return)))
            }
            Command::Prefetch { blocks } | Command::SynchronizeCache { blocks } => {
                self.range(blocks)?;
                nothing()
            }
            Command::Write { blocks } => Ok(Outcome::Work(self.write(blocks, data, Compare::Nothing)?)),
            Command::OrWrite { blocks } => Ok(Outcome::Work(self.or_write(blocks, data)?)),
            Command::WriteAndVerify { blocks, compare } => {
                if compare == Compare::OneBlock {
                    return Err(Sense::INVALID_FIELD);
                }
                Ok(Outcome::Work(self.write(blocks, data, compare)?))
            }
            Command::Verify { blocks, compare } => self.verify(blocks, data, compare),
            Command::CompareAndWrite { blocks } => self.compare_and_write(blocks, &data),
            Command::Unmap { list_bytes } => self.unmap(&data, list_bytes),
            Command::WriteSame { blocks, no_data, unmap } => self.write_same(blocks, no_data, unmap, &data),
            Command::PersistentIn { what, room_bytes } => {
                let mut told = match what {
                    PersistentIn::Keys => self.reservations.keys(),
                    PersistentIn::Reservation => self.reservations.reservation(),
                    PersistentIn::Capabilities => self.reservations.capabilities(),
                    PersistentIn::FullStatus => self.reservations.full_status(),
                };
                if self.is_stored {
                    return Ok(Outcome::Data(told));
                }
                // Whoever sees that a node is shut out relies on it, also when another gateway takes over.
                told.truncate(room_bytes);
                Ok(Outcome::Work(self.store(Then::Tell(Buf::metadata(&told)))))
            }
            Command::PersistentOut { what, scope_and_kind, list_bytes } => {
                self.persist(nexus, what, scope_and_kind, &data, list_bytes)
            }
            Command::Reserve => {
                self.reserved_by = Some(nexus.clone());
                Ok(Outcome::Work(Work { claim: Some(Claim::ALL), ..Work::default() }))
            }
            Command::Release => {
                if self.reserved_by.as_ref() == Some(nexus) {
                    self.reserved_by = None;
                }
                nothing()
            }
            Command::ReportCommands { which, timeouts, .. } => {
                Ok(Outcome::Data(cdb::report(which, timeouts)?))
            }
            // ABORT TASK, ABORT TASK SET, CLEAR TASK SET, LUN RESET and TARGET RESET are supported.
            Command::ReportManagement { .. } => Ok(Outcome::Data(vec![0xda, 0, 0, 0])),
            Command::ReportPortGroups { extended, .. } => Ok(Outcome::Data(self.paths.port_groups(extended))),
        }
    }

    /// Offset and length of blocks in bytes, if they are within the unit.
    fn range(&self, Blocks { lba, count }: Blocks) -> Result<(u64, u64), Sense> {
        let end = lba.checked_add(count).filter(|end| *end <= self.blocks());
        if end.is_none() {
            return Err(Sense::OUT_OF_RANGE);
        }
        let block = self.config.block.bytes_u64();
        Ok((lba * block, count * block))
    }

    /// As `range`, for blocks that are transferred at once, whose length is limited.
    fn transfer(&self, blocks: Blocks) -> Result<(u64, usize), Sense> {
        let (offset_bytes, length_bytes) = self.range(blocks)?;
        let length_bytes = usize::try_from(length_bytes).ok().filter(|l| *l <= MAX_TRANSFER_BYTES);
        Ok((offset_bytes, length_bytes.ok_or(Sense::INVALID_FIELD)?))
    }

    fn claim(blocks: Blocks, exclusive: bool) -> Option<Claim> {
        Some(Claim { blocks: blocks.lba..blocks.lba + blocks.count, exclusive })
    }

    fn write(&self, blocks: Blocks, data: Buf, compare: Compare) -> Result<Work, Sense> {
        let (offset_bytes, length_bytes) = self.transfer(blocks)?;
        let block = self.config.block.bytes() as usize;
        // If the initiator sent less than the command says, only whole blocks are written.
        let have = data.len().min(length_bytes) / block * block;
        let mut work = Work { taken_bytes: length_bytes as u64, is_write: true, ..Work::default() };
        if have > 0 {
            let data = data.slice(0..have);
            work.ops.push_back((Medium::Write { offset_bytes, data: data.clone() }, Then::Next));
            if compare == Compare::All {
                work.ops.push_back((Medium::Read { offset_bytes, length_bytes: have }, Then::Equals(data)));
            }
            work.claim = Self::claim(blocks, false);
        }
        Ok(work)
    }

    fn or_write(&self, blocks: Blocks, data: Buf) -> Result<Work, Sense> {
        let mut work = self.write(blocks, data, Compare::Nothing)?;
        if let Some((Medium::Write { offset_bytes, data }, _)) = work.ops.pop_front() {
            let read = Medium::Read { offset_bytes, length_bytes: data.len() };
            work.ops.push_back((read, Then::Or { offset_bytes, data }));
            work.claim = Self::claim(blocks, true);
        }
        Ok(work)
    }

    fn verify(&self, blocks: Blocks, data: Buf, compare: Compare) -> Result<Outcome, Sense> {
        let (offset_bytes, length_bytes) = self.transfer(blocks)?;
        let block = self.config.block.bytes() as usize;
        let sent = match compare {
            Compare::Nothing => 0,
            Compare::All => length_bytes,
            Compare::OneBlock => block.min(length_bytes),
        };
        if length_bytes == 0 {
            return Ok(Outcome::Data(Vec::new()));
        }
        if data.len() < sent {
            return Err(Sense::INVALID_FIELD);
        }
        let then = match compare {
            Compare::Nothing => Then::Next,
            Compare::All => Then::Equals(data.slice(0..sent)),
            Compare::OneBlock => Then::EachEquals(data.slice(0..sent)),
        };
        let work = Work::op(Medium::Read { offset_bytes, length_bytes }, then);
        Ok(Outcome::Work(Work { taken_bytes: sent as u64, ..work }))
    }

    fn compare_and_write(&self, blocks: Blocks, data: &Buf) -> Result<Outcome, Sense> {
        let (offset_bytes, length_bytes) = self.transfer(blocks)?;
        if blocks.count > u64::from(MAX_COMPARE_BLOCKS) {
            return Err(Sense::INVALID_FIELD);
        }
        if data.len() != 2 * length_bytes {
            return Err(Sense::INVALID_FIELD);
        }
        if length_bytes == 0 {
            return Ok(Outcome::Data(Vec::new()));
        }
        let (old, new) = (data.slice(0..length_bytes), data.slice(length_bytes..2 * length_bytes));
        let ops = VecDeque::from([
            (Medium::Read { offset_bytes, length_bytes }, Then::Equals(old)),
            (Medium::Write { offset_bytes, data: new }, Then::NextOnce),
        ]);
        let taken_bytes = 2 * length_bytes as u64;
        let claim = Self::claim(blocks, true);
        Ok(Outcome::Work(Work { ops, claim, is_write: true, taken_bytes, ..Work::default() }))
    }

    fn unmap(&self, list: &[u8], list_bytes: usize) -> Result<Outcome, Sense> {
        let mut work = Work { taken_bytes: list_bytes as u64, is_write: true, ..Work::default() };
        if list_bytes == 0 {
            return Ok(Outcome::Work(work));
        }
        if list_bytes < 8 || list.len() < list_bytes {
            return Err(Sense::LIST_LENGTH);
        }
        let bytes = usize::from(u16::from_be_bytes([list[2], list[3]]));
        let mut ranges = list[8..list_bytes].chunks_exact(16).take(bytes / 16);
        if ranges.len() > MAX_UNMAP_RANGES {
            return Err(Sense::INVALID_PARAMETER);
        }
        let Some(range) = ranges.next() else { return Ok(Outcome::Work(work)) };
        let lba = u64::from_be_bytes(range[..8].try_into().expect("8 bytes"));
        let count = u64::from(u32::from_be_bytes(range[8..12].try_into().expect("4 bytes")));
        let (offset_bytes, length_bytes) = self.range(Blocks { lba, count })?;
        if length_bytes > MAX_UNMAP_BYTES {
            return Err(Sense::INVALID_PARAMETER);
        }
        if length_bytes > 0 {
            work.ops.push_back((Medium::Zero { offset_bytes, length_bytes }, Then::Next));
            work.claim = Self::claim(Blocks { lba, count }, false);
        }
        Ok(Outcome::Work(work))
    }

    fn write_same(
        &self,
        mut blocks: Blocks,
        no_data: bool,
        unmap: bool,
        data: &Buf,
    ) -> Result<Outcome, Sense> {
        if blocks.count == 0 {
            // 0 means up to the end of the unit. Beyond the end, 1 makes `range` refuse it.
            blocks.count = self.blocks().saturating_sub(blocks.lba).max(1);
        }
        let (offset_bytes, length_bytes) = self.range(blocks)?;
        let block = self.config.block.bytes() as usize;
        if length_bytes > MAX_SAME_BYTES || (!no_data && data.len() != block) {
            return Err(Sense::INVALID_FIELD);
        }
        let taken_bytes = if no_data { 0 } else { block as u64 };
        let claim = Self::claim(blocks, false);
        let mut work = Work { taken_bytes, claim, is_write: true, ..Work::default() };
        if no_data || base::is_zero(data) {
            // Zeros take no space, whether the initiator asks to unmap or not.
            work.keeps_provision = !unmap;
            work.ops.push_back((Medium::Zero { offset_bytes, length_bytes }, Then::Next));
            return Ok(Outcome::Work(work));
        }
        // Other data must be written even if the initiator asks to unmap, as reads must return it.
        let piece_bytes = SAME_PIECE_BYTES.min(length_bytes as usize);
        let mut piece = BufMut::scratch(piece_bytes);
        piece.chunks_exact_mut(block).for_each(|part| part.copy_from_slice(data));
        let piece = piece.freeze();
        let mut done = 0;
        while done < length_bytes {
            let bytes = (length_bytes - done).min(piece_bytes as u64);
            let data = piece.slice(0..bytes as usize);
            work.ops.push_back((Medium::Write { offset_bytes: offset_bytes + done, data }, Then::Next));
            done += bytes;
        }
        Ok(Outcome::Work(work))
    }

    fn persist(
        &mut self,
        nexus: &Nexus,
        what: PersistentOut,
        scope_and_kind: u8,
        list: &[u8],
        list_bytes: usize,
    ) -> Result<Outcome, Sense> {
        let before = self.reservations.clone();
        let (then, told) = match self.reservations.change(nexus, what, scope_and_kind, list, list_bytes) {
            Ok(told) => match what {
                PersistentOut::Reserve | PersistentOut::Release | PersistentOut::RegisterAndIgnore => {
                    (Then::Next, told)
                }
                // The change is in effect already, so the repeated command would get a conflict.
                _ => (Then::NextOnce, told),
            },
            Err(Refused::Conflict) if self.is_stored => return Ok(Outcome::Conflict),
            Err(Refused::Conflict) => (Then::Conflict, Told::new()),
            Err(Refused::Sense(sense)) => return Err(sense),
        };
        told.iter().for_each(|(nexus, what)| self.tell(nexus, *what));
        let was_stored = self.is_stored;
        self.is_stored &= before == self.reservations;
        // Also if nothing has changed now: storing may have failed the last time.
        let work = if self.is_stored {
            Work { claim: Some(Claim::ALL), ..Work::default() }
        } else {
            self.store(then)
        };
        let undo = Some(Box::new(Undo { before, was_stored, told }));
        Ok(Outcome::Work(Work { taken_bytes: list_bytes as u64, is_write: true, undo, ..work }))
    }

    /// Stores the reservations, then does this.
    fn store(&self, then: Then) -> Work {
        let keep = Medium::Keep(Box::new(self.reservations.clone()));
        Work { claim: Some(Claim::ALL), ..Work::op(keep, then) }
    }
}

/// How much data the initiator takes.
fn room_of(command: &Command) -> usize {
    match *command {
        Command::RequestSense { room_bytes, .. }
        | Command::Inquiry { room_bytes, .. }
        | Command::ReportLuns { room_bytes, .. }
        | Command::ReadCapacity16 { room_bytes }
        | Command::ModeSense { room_bytes, .. }
        | Command::LogSense { room_bytes, .. }
        | Command::PersistentIn { room_bytes, .. }
        | Command::ReportCommands { room_bytes, .. }
        | Command::ReportManagement { room_bytes }
        | Command::ReportPortGroups { room_bytes, .. } => room_bytes,
        _ => usize::MAX,
    }
}

fn is_persistent(command: &Command) -> bool {
    matches!(command, Command::PersistentIn { .. } | Command::PersistentOut { .. })
}

/// Whether it changes reservations or modes.
fn changes_settings(command: &Command) -> bool {
    matches!(
        command,
        Command::PersistentOut { .. } | Command::Reserve | Command::Release | Command::ModeSelect { .. }
    )
}

fn changes_medium(command: &Command) -> bool {
    matches!(
        command,
        Command::Write { .. }
            | Command::WriteAndVerify { .. }
            | Command::WriteSame { .. }
            | Command::Unmap { .. }
            | Command::CompareAndWrite { .. }
            | Command::OrWrite { .. }
    )
}

fn access_of(command: &Command) -> Access {
    match command {
        _ if changes_medium(command) => Access::Write,
        Command::Read { .. }
        | Command::Verify { .. }
        | Command::Prefetch { .. }
        | Command::GetLbaStatus { .. }
        | Command::ModeSense { .. } => Access::Read,
        Command::SynchronizeCache { .. } => Access::Write,
        Command::ModeSelect { .. } | Command::StartStop | Command::Reserve => Access::Manage,
        _ => Access::Free,
    }
}

/// Answers for a LUN without a unit.
pub fn no_unit(cdb: &[u8; 16]) -> Reply {
    match Command::parse(cdb) {
        Ok(Command::Inquiry { page: None, room_bytes }) => {
            let mut out = vec![inquiry::NO_UNIT, 0, 6, 2, 31];
            out.resize(36, 0);
            out.truncate(room_bytes);
            Reply::good(Buf::metadata(&out))
        }
        Ok(Command::RequestSense { descriptors, room_bytes }) => {
            let mut out = Sense::NO_SUCH_UNIT.encode(descriptors);
            out.truncate(room_bytes);
            Reply::good(Buf::metadata(&out))
        }
        _ => Reply::check(Sense::NO_SUCH_UNIT, false),
    }
}

/// Answers REPORT LUNS. `None` if it is another command.
pub fn report_luns(cdb: &[u8; 16], luns: impl Iterator<Item = u16>) -> Option<Reply> {
    let Ok(Command::ReportLuns { select, room_bytes }) = Command::parse(cdb) else { return None };
    let list: Vec<u8> = match select {
        0 | 2 => luns.flat_map(|lun| lun_field(lun).to_be_bytes()).collect(),
        // Well-known units: there are none.
        1 => Vec::new(),
        _ => return Some(Reply::check(Sense::INVALID_FIELD, false)),
    };
    let mut out = (list.len() as u32).to_be_bytes().to_vec();
    out.resize(8, 0);
    out.extend(list);
    out.truncate(room_bytes);
    Some(Reply::good(Buf::metadata(&out)))
}

/// The number of a LUN as PDUs have it: peripheral addressing below 256, flat above.
pub(crate) fn lun_field(lun: u16) -> u64 {
    let address = if lun < 256 { lun } else { 0x4000 | lun & 0x3fff };
    u64::from(address) << 48
}

/// The reverse of [`lun_field`]. `None`: no unit can have this address.
pub fn lun_number(field: u64) -> Option<u16> {
    let [a, b, rest @ ..] = field.to_be_bytes();
    match (a >> 6, rest) {
        (_, rest) if rest != [0; 6] => None,
        (0, _) if a == 0 => Some(b.into()),
        (1, _) => Some(u16::from_be_bytes([a & 0x3f, b])),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
