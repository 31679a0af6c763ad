//! Chains: a large write leaves its primary only once. The primary sends the payload to the first secondary, which
//! passes it on to the next one while storing it. The other secondaries get a Forward without payload from the primary,
//! the announcement, and answer the primary directly.
//!
//! A payload that was passed on is stored only together with its announcement, and a new activation makes all earlier
//! announcements void. So a payload that comes late is never stored (docs/internals/chains.md).

use super::flights::{Flight, Flights, Peers};
use super::outbox::Outbox;
use super::set::secondaries;
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use shards::{Buf, ConnId, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::{ChunkId, CsId, DataMeta, Epoch, Frame, Head, Kind, flags};

/// A write from the primary, with its payload.
pub(super) struct Forward {
    pub conn: ConnId,
    pub head: Head,
    pub meta: DataMeta,
    pub payload: Buf,
}

/// Chunk, epoch and request of a Forward. Together they are unique.
type Name = (ChunkId, Epoch, u64);

fn name(head: &Head) -> Name {
    (head.chunk, head.epoch, head.request)
}

/// One half of a write whose other half has not come yet.
enum Half {
    Announced { conn: ConnId, head: Head, meta: DataMeta },
    Payload(Buf),
}

pub(super) struct Chains {
    from_bytes: usize,
    /// After this time without an answer the primary sends a write again, to each secondary directly, so a lost payload
    /// only costs time. This is a tenth of the time after which a replica counts as slow.
    timeout: Duration,
    /// For this long after that, large writes go to each secondary directly.
    rest: Duration,
    rests_until: Timestamp,
    halves: ByNumber<Name, (Half, Timestamp)>,
}

impl Chains {
    pub fn new(from_bytes: usize, slow_after: Duration) -> Chains {
        Chains {
            from_bytes,
            timeout: slow_after / 10,
            rest: slow_after * 6,
            rests_until: Timestamp(0),
            halves: ByNumber::default(),
        }
    }

    /// The member that gets the payload, if a write to these members uses a chain.
    pub fn takes(&self, bytes: usize, members: &Peers, now: Timestamp) -> Option<SocketAddr> {
        let takes = bytes >= self.from_bytes.max(1) && members.len() > 1 && now >= self.rests_until;
        takes.then(|| members[0])
    }

    pub fn remembered(&self) -> usize {
        self.halves.len()
    }

    /// The primary activates the chunk again, which invalidates earlier halves.
    pub fn forget(&mut self, chunk: ChunkId) {
        if !on(Mutant::TakeLatePasses) {
            self.halves.retain(|(of, ..), _| *of != chunk);
        }
    }

    /// Takes a Forward whose payload comes from another secondary. Returns the write if that has come.
    pub fn announced(&mut self, conn: ConnId, head: Head, meta: DataMeta, now: Timestamp) -> Option<Forward> {
        if let Some((Half::Payload(payload), _)) = self.halves.remove(&name(&head)) {
            return Some(Forward { conn, head, meta, payload });
        }
        self.halves.insert(name(&head), (Half::Announced { conn, head, meta }, now));
        None
    }

    /// Takes a payload from the previous secondary. Returns the write if it was announced.
    pub fn passed(&mut self, Frame { head, payload, .. }: Frame, now: Timestamp) -> Option<Forward> {
        if let Some((Half::Announced { conn, head, meta }, _)) = self.halves.remove(&name(&head)) {
            return Some(Forward { conn, head, meta, payload });
        }
        self.halves.insert(name(&head), (Half::Payload(payload), now));
        None
    }

    /// Forgets halves whose other half is lost, or whose primary is: a write that is still wanted is sent again.
    pub fn expire(&mut self, now: Timestamp) {
        self.halves.retain(|_, (_, since)| now.since(*since) < 2 * self.timeout);
    }

    /// Whether the first secondary of a chain has long stored a payload that another one lacks. Chains rest then.
    pub fn give_up_if_late(&mut self, flights: &Flights, now: Timestamp) -> bool {
        let is_late = |flight: &Flight| {
            let chained = flight.client().and_then(|write| write.chain.zip(write.times.as_ref()));
            chained.is_some_and(|(first, (began, _))| {
                !flight.waiting.contains(&first)
                    && !flight.waiting.is_empty()
                    && now.since(*began) >= self.timeout
            })
        };
        let is_late = flights.values().any(is_late);
        if is_late {
            self.rests_until = now.after(self.rest);
        }
        is_late
    }
}

/// Passes a payload on to the next secondary of its chain, if there is one.
pub(super) fn pass_on(out: &mut Outbox, me: CsId, write: &Forward) {
    if let Some(grant) = &write.meta.grant
        && let Some(primary) = grant.primary()
        && let Some(next) = secondaries(grant, primary.cs).skip_while(|r| r.cs != me).nth(1)
    {
        let head = Head { kind: Kind::Pass, flags: flags::ONE_WAY, ..write.head };
        out.send(next.addr, Frame { head, meta: Buf::empty(), payload: write.payload.clone() });
    }
}
