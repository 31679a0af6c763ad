//! Chains: a large write leaves its primary only once. The primary sends the payload to the first secondary, which
//! passes it on to the next one while storing it. The other secondaries get a Forward without payload from the primary,
//! the announcement, and answer the primary directly.
//!
//! A payload that was passed on is stored only together with its announcement, and a new activation makes all earlier
//! announcements void. So a payload that comes late is never stored (docs/internals/chains.md).

use super::flights::{Flight, Peers};
use super::{Action, Replication, secondaries};
use crate::store::Store;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap as BTreeMap;
use shards::{Buf, ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::data::first_mismatch;
use wire::{ChunkId, DataMeta, Epoch, Frame, Head, Kind, Status, flags};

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
    patience: Duration,
    /// For this long after that, large writes go to each secondary directly.
    rest: Duration,
    rests_until: Timestamp,
    halves: BTreeMap<Name, (Half, Timestamp)>,
}

impl Chains {
    pub fn new(from_bytes: usize, slow_after: Duration) -> Chains {
        Chains {
            from_bytes,
            patience: slow_after / 10,
            rest: slow_after * 6,
            rests_until: Timestamp(0),
            halves: BTreeMap::new(),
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
        if !on(Sabotage::TakeLatePasses) {
            self.halves.retain(|(of, ..), _| *of != chunk);
        }
    }
}

impl Replication {
    /// A Forward whose payload comes from another secondary.
    pub(super) fn on_announced(
        &mut self,
        conn: ConnId,
        head: Head,
        meta: DataMeta,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        store.announce(head.chunk, meta.sequence);
        match self.chains.halves.remove(&name(&head)) {
            Some((Half::Payload(payload), _)) => self.join(conn, head, meta, payload, store, io),
            _ => {
                let half = Half::Announced { conn, head, meta };
                self.chains.halves.insert(name(&head), (half, io.now()));
            }
        }
    }

    /// A payload from the previous secondary in the chain.
    pub(super) fn on_pass(&mut self, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let Frame { head, payload, .. } = frame;
        match self.chains.halves.remove(&name(&head)) {
            Some((Half::Announced { conn, head, meta }, _)) => {
                self.join(conn, head, meta, payload, store, io)
            }
            _ => {
                self.chains.halves.insert(name(&head), (Half::Payload(payload), io.now()));
            }
        }
    }

    fn join(
        &mut self,
        conn: ConnId,
        head: Head,
        meta: DataMeta,
        payload: Buf,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        if head.epoch != self.epoch_of(head.chunk, store) && !on(Sabotage::TakeLatePasses) {
            return self.reply(conn, &head, Kind::Stored, Status::OldEpoch);
        }
        if first_mismatch(&payload, &meta.crcs).is_some() {
            // The primary has it undamaged, and will send it again.
            return tracing::warn!(chunk = head.chunk.0, "payload damaged on its way along a chain");
        }
        self.store_forward(conn, head, meta, payload, store, io);
    }

    /// Passes a payload on to the next secondary of the chain, if there is one.
    pub(super) fn pass_on(&mut self, head: &Head, meta: &DataMeta, payload: &Buf) {
        let Some((grant, primary)) = meta.grant.as_ref().and_then(|g| Some((g, g.primary()?))) else {
            return;
        };
        let mut next = secondaries(grant, primary.cs).skip_while(|r| r.cs != self.me).skip(1);
        if let Some(next) = next.next() {
            let head = Head { kind: Kind::Pass, flags: flags::ONE_WAY, ..*head };
            let frame = Frame { head, meta: Buf::empty(), payload: payload.clone() };
            self.actions.push(Action::ToPeer(next.addr, frame));
        }
    }

    /// Activates chunks again if a chain is late, and forgets halves whose other half did not arrive.
    pub(super) fn review_chains(&mut self, now: Timestamp, store: &mut Store, io: &mut dyn Io) {
        let patience = self.chains.patience;
        // The other half is lost, or the primary is: if the write is still wanted, it is sent again.
        self.chains.halves.retain(|_, (_, since)| now.since(*since) < 2 * patience);
        // Late: the first secondary has stored the payload, and another one has not.
        let is_late = |flight: &Flight| {
            let has_it = flight.chain.is_some_and(|first| !flight.waiting.contains(&first));
            let began = flight.times.as_ref().map(|(began, _)| *began);
            has_it && !flight.waiting.is_empty() && began.is_some_and(|began| now.since(began) >= patience)
        };
        let late = self.busy_primaries().filter(|(_, _, p)| p.is_active() && p.flights.values().any(is_late));
        for chunk in late.map(|(chunk, ..)| chunk).collect::<Vec<_>>() {
            tracing::info!(%chunk, "a chain is late: sending again to each secondary");
            self.chains.rests_until = now.after(self.chains.rest);
            self.activate(chunk, store, io);
        }
    }
}
