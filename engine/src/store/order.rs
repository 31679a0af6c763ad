//! How far a replica has *all* writes of a chunk. A write that waits for a map page, a lock, free space or its payload is
//! overtaken by later ones, so the highest sequence in the journal says nothing about the lower ones once the journal's
//! end is lost. Each record therefore names the sequence up to which no write lacks a record before it.
//!
//! Invariant: [`Order::complete_after`] is below every write of the chunk that is known here and has not passed its last
//! record to the journal.

use super::{Ticket, WriteVersion};
use wire::{ChunkId, Sequence};

/// A write that has not passed its last record to the journal.
struct Pending {
    chunk: ChunkId,
    sequence: Sequence,
    /// `None` while the write is only announced.
    ticket: Option<Ticket>,
    /// The highest sequence that may count once this write is in the journal: its own, or that of a later write.
    ceiling: Sequence,
}

/// Usually empty between two requests.
#[derive(Default)]
pub(super) struct Order {
    pending: Vec<Pending>,
}

impl Order {
    /// The write will be submitted later, perhaps after some with higher sequences.
    pub fn announce(&mut self, chunk: ChunkId, sequence: Sequence) {
        self.pending.push(Pending { chunk, sequence, ticket: None, ceiling: Sequence(0) });
    }

    /// The announced writes of a chunk will not come. None of them was acknowledged.
    pub fn withdraw(&mut self, chunk: ChunkId) {
        self.pending.retain(|write| write.chunk != chunk || write.ticket.is_some());
    }

    pub fn submit(&mut self, chunk: ChunkId, version: &WriteVersion, ticket: Ticket) {
        let WriteVersion { sequence, is_partial, .. } = *version;
        if sequence == Sequence(0) {
            return; // Epochs and repairs have no place in the order.
        }
        let ceiling = if is_partial { Sequence(0) } else { sequence };
        let mut unlisted = Some(ticket);
        for write in
            self.pending.iter_mut().filter(|write| write.chunk == chunk && write.sequence <= sequence)
        {
            write.ceiling = write.ceiling.max(ceiling);
            if write.sequence == sequence && write.ticket.is_none() {
                write.ticket = unlisted.take();
            }
        }
        if unlisted.is_some() {
            self.pending.push(Pending { chunk, sequence, ticket: unlisted, ceiling });
        }
    }

    /// The sequence up to which the journal has all writes of the chunk, once it has the last record of this one.
    pub fn complete_after(&self, chunk: ChunkId, ticket: Ticket) -> Sequence {
        let (mut ceiling, mut below_others) = (Sequence(0), Sequence(u64::MAX));
        for write in self.pending.iter().filter(|write| write.chunk == chunk) {
            match write.ticket == Some(ticket) {
                true => ceiling = write.ceiling,
                false => below_others = below_others.min(Sequence(write.sequence.0.saturating_sub(1))),
            }
        }
        ceiling.min(below_others)
    }

    /// The write has passed its last record to the journal, or has failed. After a failure the primary reconciles.
    pub fn remove(&mut self, ticket: Ticket) {
        if let Some(at) = self.pending.iter().position(|write| write.ticket == Some(ticket)) {
            self.pending.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;

    const CHUNK: ChunkId = ChunkId(1);

    #[test]
    fn in_any_order_the_records_name_exactly_the_longest_prefix() {
        for seed in 0..200 {
            let (mut rng, mut order) = (Rng::new(seed), Order::default());
            let (mut announced, mut submitted, mut stored) = (Vec::new(), Vec::new(), Vec::new());
            let (mut next, mut complete) = (1, 0);
            order.announce(ChunkId(2), Sequence(1));
            while stored.len() < 12 {
                let take =
                    |list: &mut Vec<u64>, rng: &mut Rng| list.remove(rng.below(list.len() as u64) as usize);
                match rng.below(3) {
                    0 if next <= 12 => {
                        order.announce(CHUNK, Sequence(next));
                        announced.push(next);
                        next += 1;
                    }
                    1 if !announced.is_empty() => {
                        let n = take(&mut announced, &mut rng);
                        order.submit(
                            CHUNK,
                            &WriteVersion { sequence: Sequence(n), ..WriteVersion::default() },
                            Ticket(n),
                        );
                        submitted.push(n);
                    }
                    2 if !submitted.is_empty() => {
                        let n = take(&mut submitted, &mut rng);
                        complete = complete.max(order.complete_after(CHUNK, Ticket(n)).0);
                        order.remove(Ticket(n));
                        stored.push(n);
                        assert_eq!(
                            complete,
                            (1..).take_while(|n| stored.contains(n)).count() as u64,
                            "seed {seed}"
                        );
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn a_partial_write_counts_only_once_a_later_one_does() {
        let mut order = Order::default();
        order.submit(
            CHUNK,
            &WriteVersion { sequence: Sequence(4), is_partial: true, ..WriteVersion::default() },
            Ticket(4),
        );
        assert_eq!(order.complete_after(CHUNK, Ticket(4)), Sequence(0));
        order.submit(CHUNK, &WriteVersion { sequence: Sequence(9), ..WriteVersion::default() }, Ticket(9));
        assert_eq!(order.complete_after(CHUNK, Ticket(9)), Sequence(3));
        order.remove(Ticket(9));
        assert_eq!(order.complete_after(CHUNK, Ticket(4)), Sequence(9));
    }
}
