//! A command that needs the medium. It returns one request to the medium after the other, and finally the reply.

use super::locks::JobId;
use super::order::Moment;
use super::reservation::Reservations;
use super::sense::Sense;
use super::{BlockSize, Reply};
use base::{Buf, BufMut};
use std::collections::VecDeque;

/// A request to the medium, in bytes.
#[derive(Clone, PartialEq, Debug)]
pub enum Medium {
    /// The answer must have exactly this length.
    Read { offset_bytes: u64, length_bytes: usize },
    /// Must be durable when answered.
    Write { offset_bytes: u64, data: Buf },
    /// Writes zeros that take no space; must be durable as well.
    Zero { offset_bytes: u64, length_bytes: u64 },
    /// Finds the first data, or hole, at or after the offset.
    Seek { offset_bytes: u64, hole: bool },
    /// Store the reservations.
    Keep(Box<Reservations>),
}

/// What the medium answers.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    Done,
    Data(Buf),
    /// `None`: there is none up to the end.
    Position(Option<u64>),
}

/// Why a request to the medium failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    NoSpace,
    /// Another gateway serves the unit now. The session must end, so that the initiator logs in there.
    Lost,
    /// The cluster, or a part of it, does not answer. The same request may succeed later.
    Away,
    Broken,
}

pub enum Step {
    Do(Medium),
    Done(Reply),
    /// Begin the command again, now that its session was confirmed.
    Again {
        cdb: [u8; 16],
        data: Buf,
    },
}

/// What to do with the answer of the medium.
#[derive(Debug)]
pub(super) enum Then {
    Next,
    /// As `Next`, for a change that must not be repeated after a failure: its condition may no longer hold.
    NextOnce,
    /// Answer with a reservation conflict.
    Conflict,
    /// Answer with this.
    Tell(Buf),
    /// Answer with the data.
    Return,
    /// The data must equal what the initiator sent: as a whole, or each block.
    Equals(Buf),
    EachEquals(Buf),
    /// Write the data back with those bits set that are set in what the initiator sent.
    Or {
        offset_bytes: u64,
        data: Buf,
    },
    /// Find out whether the block is mapped, and how many blocks after it are alike.
    Status {
        lba: u64,
        block: BlockSize,
        blocks: u64,
    },
    StatusEnd {
        lba: u64,
        block: BlockSize,
        blocks: u64,
    },
}

/// A command under way.
#[derive(Debug)]
pub struct Job {
    pub id: JobId,
    /// Whether other jobs may wait for its end. If not, [`super::LogicalUnit::end`] need not be called.
    pub claims: bool,
    /// Don't start it before its session was confirmed after this moment ([`super::LogicalUnit::stands`]).
    pub proof: Option<Moment>,
    /// It has changed reservations, so it can't be dropped although it has not started.
    pub has_effect: bool,
    /// A later write to the range of its [`Medium::Zero`] must not be refused for a quota.
    pub keeps_provision: bool,
    /// The medium has refused a request for lack of space.
    pub(super) lacks_space: bool,
    /// The command, if it must be begun again.
    pub(super) unread: Option<([u8; 16], Buf)>,
    pub(super) ops: VecDeque<(Medium, Then)>,
    /// For the request that is under way. It is left if that fails.
    pub(super) current: Option<Then>,
    pub(super) is_write: bool,
    /// Data that the command takes from the initiator.
    pub(super) taken_bytes: u64,
    pub(super) room_bytes: usize,
    pub(super) descriptor_sense: bool,
}

impl Job {
    fn fail(&self, sense: Sense) -> Step {
        Step::Done(Reply::check(sense, self.descriptor_sense))
    }

    /// The reply if the medium takes too long. The request under way may still take effect.
    pub fn overdue(&self) -> Reply {
        let next = self.ops.front().map(|(_, then)| then).filter(|_| self.has_effect);
        match self.current.as_ref().or(next) {
            Some(Then::NextOnce) => Reply::check(Sense::WRITE_FAILED, self.descriptor_sense),
            _ => Reply::busy(),
        }
    }

    /// The first step.
    pub fn start(&mut self) -> Step {
        match self.unread.take() {
            Some((cdb, data)) => Step::Again { cdb, data },
            None => self.go_on(),
        }
    }

    fn go_on(&mut self) -> Step {
        match self.ops.pop_front() {
            Some((medium, then)) => {
                self.current = Some(then);
                Step::Do(medium)
            }
            None => Step::Done(Reply { taken_bytes: self.taken_bytes, ..Reply::good(Buf::empty()) }),
        }
    }

    /// Takes the medium's answer and returns the next step.
    pub fn answered(&mut self, outcome: Result<Answer, Failure>) -> Step {
        let answer = match outcome {
            Ok(answer) => answer,
            Err(Failure::NoSpace) => {
                self.lacks_space = true;
                return self.fail(Sense::NO_SPACE);
            }
            // BUSY instead of an error: initiators repeat the command, and programs notice nothing.
            Err(Failure::Lost | Failure::Away) if !matches!(self.current, Some(Then::NextOnce)) => {
                return Step::Done(Reply::busy());
            }
            Err(_) if self.is_write => return self.fail(Sense::WRITE_FAILED),
            Err(_) => return self.fail(Sense::READ_FAILED),
        };
        match (self.current.take(), answer) {
            (Some(Then::Next | Then::NextOnce), _) => self.go_on(),
            (Some(Then::Conflict), _) => Step::Done(Reply::conflict()),
            (Some(Then::Tell(data)), _) => Step::Done(Reply::good(data)),
            (Some(Then::Return), Answer::Data(data)) => Step::Done(Reply::good(data)),
            (Some(Then::Equals(wanted)), Answer::Data(data)) => match differs(&data, &wanted) {
                Some(at) => self.fail(Sense::miscompare(at as u64)),
                None => self.go_on(),
            },
            (Some(Then::EachEquals(wanted)), Answer::Data(data)) => {
                let mut blocks = data.chunks(wanted.len().max(1)).enumerate();
                let first =
                    blocks.find_map(|(n, block)| differs(block, &wanted).map(|at| n * wanted.len() + at));
                match first {
                    Some(at) => self.fail(Sense::miscompare(at as u64)),
                    None => self.go_on(),
                }
            }
            (Some(Then::Or { offset_bytes, data }), Answer::Data(old)) => {
                let mut both = old.try_into_mut().unwrap_or_else(|old| BufMut::from_slice(&old));
                both.iter_mut().zip(data.iter()).for_each(|(byte, more)| *byte |= more);
                self.current = Some(Then::Next);
                Step::Do(Medium::Write { offset_bytes, data: both.freeze() })
            }
            (Some(Then::Status { lba, block, blocks }), Answer::Position(data)) => {
                let begin_bytes = lba * block.bytes_u64();
                match data {
                    Some(at) if at <= begin_bytes => {
                        self.current = Some(Then::StatusEnd { lba, block, blocks });
                        Step::Do(Medium::Seek { offset_bytes: begin_bytes, hole: true })
                    }
                    // A block with any data counts as mapped.
                    at => self.status(lba, at.map_or(blocks, |at| at / block.bytes_u64()), true),
                }
            }
            (Some(Then::StatusEnd { lba, block, blocks }), Answer::Position(hole)) => {
                self.status(lba, hole.map_or(blocks, |at| at.div_ceil(block.bytes_u64())), false)
            }
            _ => self.fail(Sense::INTERNAL),
        }
    }

    /// The answer to GET LBA STATUS: one descriptor.
    fn status(&self, lba: u64, end: u64, is_hole: bool) -> Step {
        let (end, is_hole) = if end <= lba { (lba + 1, false) } else { (end, is_hole) };
        let count = u32::try_from(end - lba).unwrap_or(u32::MAX);
        let mut out = vec![0, 0, 0, 20, 0, 0, 0, 0];
        out.extend(lba.to_be_bytes());
        out.extend(count.to_be_bytes());
        out.extend([u8::from(is_hole), 0, 0, 0]);
        out.truncate(self.room_bytes);
        Step::Done(Reply::good(Buf::metadata(&out)))
    }
}

/// Position of the first byte that differs or is missing.
fn differs(a: &[u8], b: &[u8]) -> Option<usize> {
    if a == b {
        return None;
    }
    Some(a.iter().zip(b).position(|(a, b)| a != b).unwrap_or(a.len().min(b.len())))
}
