//! What replication has asked of others: messages for the node to send, and the store's operations in progress.

use super::fragments;
use super::pace::DiskLoad;
use crate::handle::ChunkHandle;
use crate::records::Records;
use crate::scrub::Piece;
use crate::store::Ticket;
use shards::{ConnId, PushInPlace, Timestamp};
use std::net::SocketAddr;
use wire::cs_api::{ChunkReport, CsRequest};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, Frame, Head, Kind, Sequence, Status, flags};

/// Maximum number of chunks in one complaint about a replica, or one report of forks. The others follow in the next one.
pub(super) const MAX_REPORTED: usize = 1000;

/// A ticket is this plus the key of its purpose. Lower ones are free for other users of the store.
const FIRST_TICKET: u64 = 1 << 32;

/// Messages that the node must send for the state machine.
#[derive(Debug)]
pub enum Action {
    /// To the sender of the request on this connection.
    Reply(ConnId, Frame),
    /// To another chunk server's shard.
    ToPeer(SocketAddr, Frame),
    /// To the metadata service, repeated until it is answered. Boxed, because it is rare and long.
    ToMds(Box<CsRequest>),
}

/// Why an operation of the store was started.
pub(super) enum Purpose {
    /// It is late if the chunk was activated again since.
    OfPrimary {
        chunk: ChunkHandle,
        activation: u64,
        step: PrimaryStep,
    },
    /// A client's read at the primary.
    Read {
        conn: ConnId,
        head: Head,
        /// For the client's reads at secondaries.
        watermark: Sequence,
        /// When the request arrived, and when the store was asked.
        since: Timestamp,
        began: Timestamp,
    },
    /// A client's read at a secondary, with the watermark that the client knows.
    SecondaryRead {
        chunk: ChunkHandle,
        conn: ConnId,
        head: Head,
        watermark: Sequence,
        began: Timestamp,
    },
    /// A write from the primary.
    Forwarded {
        conn: ConnId,
        head: Head,
        began: Timestamp,
    },
    /// Recording the epoch of a Prepare.
    Prepare {
        conn: ConnId,
        head: Head,
    },
    Sums {
        conn: ConnId,
        head: Head,
    },
    Delete {
        chunk: ChunkId,
    },
    Fork {
        to: ChunkId,
    },
    /// A primary's offer of shared extents.
    Share {
        conn: ConnId,
        head: Head,
    },
    Scrub {
        piece: Piece,
    },
    /// An operation of a block repair here.
    Repair {
        chunk: ChunkId,
        request: u64,
    },
    /// Reading blocks for another replica's Fetch.
    Donate {
        conn: ConnId,
        head: Head,
    },
    /// A request for a fragment.
    Fragment {
        conn: ConnId,
        head: Head,
        began: Timestamp,
    },
    DataEnd {
        chunk: ChunkId,
        search: super::data_end::Search,
    },
    LostBlockScan(Box<super::lost_blocks::LostBlockScan>),
    /// Only its effect on the store matters, and the operation behind it meets the same errors.
    Preliminary,
}

impl Purpose {
    fn is_of_client(&self) -> bool {
        match self {
            Purpose::OfPrimary { step, .. } => matches!(step, PrimaryStep::Store { .. }),
            Purpose::Read { .. } | Purpose::SecondaryRead { .. } => true,
            Purpose::Forwarded { head, .. } => !head.has(flags::FILL),
            Purpose::Fragment { head, .. } => fragments::is_of_client(head),
            _ => false,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PrimaryStep {
    RecordEpoch,
    /// Storing blocks that were newer on another replica.
    StoreNewer,
    /// The local part of a write.
    Store {
        sequence: u64,
    },
    /// Reading data for other replicas. `give_up`: unreadable blocks become [`wire::BlockCrc::GONE`].
    ReadCopy {
        sequence: u64,
        give_up: bool,
        began: Timestamp,
    },
    /// Taking the extents that a thaw offers.
    TakeExtents {
        sequence: u64,
    },
    /// Finding the extents to offer to a learner.
    ListExtents {
        sequence: u64,
    },
}

pub(super) struct Outbox {
    actions: Vec<Action>,
    /// Where the last report of forks is in `actions`, unless those were taken since.
    forks_at: usize,
    purposes: Records<Purpose>,
    last_activation: u64,
    last_forward: u64,
}

impl Outbox {
    /// Forwards are numbered from `first_forward` on.
    pub fn new(first_forward: u64) -> Outbox {
        let (actions, purposes) = Default::default();
        Outbox { actions, forks_at: 0, purposes, last_activation: 1, last_forward: first_forward }
    }

    pub fn len(&self) -> usize {
        self.actions.len() + self.purposes.len()
    }

    fn in_progress(&self) -> impl Iterator<Item = &Purpose> {
        self.purposes.values().take(self.purposes.len())
    }

    /// Whether the store works for a client. Copies look for that, so that clients' requests need not count themselves.
    pub fn clients_wait(&self) -> bool {
        self.in_progress().any(Purpose::is_of_client)
    }

    pub fn disk_load(&self, is_flash: bool) -> DiskLoad {
        let mut load = DiskLoad { is_flash, ..DiskLoad::default() };
        for purpose in self.in_progress() {
            match purpose {
                Purpose::OfPrimary { step: PrimaryStep::ReadCopy { .. }, .. } => {
                    load.reads += 1;
                    load.pieces += 1;
                }
                Purpose::Forwarded { head, .. } | Purpose::Fragment { head, .. } if head.has(flags::FILL) => {
                    load.pieces += 1
                }
                other => load.clients_wait |= other.is_of_client(),
            }
        }
        load
    }

    pub fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    pub fn take_actions(&mut self, empty: Vec<Action>) -> Vec<Action> {
        assert!(empty.is_empty());
        std::mem::replace(&mut self.actions, empty)
    }

    #[inline(always)]
    pub fn ticket(&mut self, purpose: Purpose) -> Ticket {
        Ticket(FIRST_TICKET + self.purposes.insert_with(|_| purpose).0 as u64)
    }

    /// `None` for an operation that somebody else has asked the store for.
    #[inline]
    pub fn redeem(&mut self, ticket: Ticket) -> Option<Purpose> {
        Some(self.purposes.take(ticket.0.checked_sub(FIRST_TICKET)? as usize))
    }

    pub fn next_activation(&mut self) -> u64 {
        self.last_activation += 1;
        self.last_activation
    }

    /// A request id that is unique among all writes of this server.
    pub fn next_forward(&mut self) -> u64 {
        self.last_forward += 1;
        self.last_forward
    }

    #[inline]
    pub fn send_reply(&mut self, conn: ConnId, frame: Frame) {
        self.actions.push_in_place(Action::Reply(conn, frame));
    }

    pub fn reply(&mut self, conn: ConnId, head: &Head, kind: Kind, status: Status) {
        self.send_reply(conn, Frame::bare(head.reply(kind, status)));
    }

    #[inline]
    pub fn send(&mut self, peer: SocketAddr, frame: Frame) {
        self.actions.push_in_place(Action::ToPeer(peer, frame));
    }

    pub fn tell_mds(&mut self, request: CsRequest) {
        self.actions.push(Action::ToMds(Box::new(request)));
    }

    /// Adds a fork to the report that has not been sent yet, so that those of one journal write cause a single one.
    pub fn report_fork(&mut self, to: ChunkId, sequence: Option<Sequence>) {
        if let Some(Action::ToMds(request)) = self.actions.get_mut(self.forks_at)
            && let CsRequest::ForksMade(forks) = &mut **request
            && forks.len() < MAX_REPORTED
        {
            return forks.push((to, sequence));
        }
        self.forks_at = self.actions.len();
        self.tell_mds(CsRequest::ForksMade(vec![(to, sequence)]));
    }

    pub fn ask_set(&mut self, chunk: ChunkId) {
        self.tell_mds(CsRequest::AskSet { chunk });
    }

    /// For the cluster's event log, which puts the server's name in front.
    pub fn log_event(&mut self, severity: Severity, message: String) {
        self.tell_mds(CsRequest::Event { severity, message });
    }

    /// Adds the chunk to the previous complaint if that is the same, so that a broken connection causes a single one.
    pub fn suspect(&mut self, report: ChunkReport, suspect: CsId, why: &str) {
        let last =
            if let Some(Action::ToMds(last)) = self.actions.last_mut() { Some(&mut **last) } else { None };
        match last {
            Some(CsRequest::Suspect { chunks, cs, reason })
                if *cs == [suspect] && *reason == *why && chunks.len() < MAX_REPORTED =>
            {
                chunks.push(report)
            }
            _ => self.tell_mds(CsRequest::Suspect {
                chunks: vec![report],
                cs: vec![suspect],
                reason: why.into(),
            }),
        }
    }
}
