//! Fair shares of a shard (docs/internals/limits.md). A request waits first for the share of its file, and then for that of
//! its client. So the guests of one host don't queue behind each other, and a host gains nothing by having many.
//!
//! Invariant: waiting here is the same as waiting in the network. The writes under one lease keep their order, epoch and
//! lease are checked afterwards, and the shard drops the requests of a connection that has ended or was replaced.

mod shares;

use shards::{ConnId, Timestamp};
use shares::Shares;
use wire::{ClientId, DataMeta, Frame, Head, Kind, LeaseId, flags};

#[derive(Default)]
pub(super) struct Fairness {
    /// A lease stands for its file.
    of_files: Shares<(ClientId, LeaseId)>,
    of_clients: Shares<ClientId>,
}

/// The share that a request must wait for.
pub(super) enum Wait {
    ForFile(ClientId, LeaseId),
    ForClient(ClientId),
}

impl Fairness {
    /// Counts a client's read, write or discard. `None` if it may begin at once; else [`Fairness::hold`] must follow.
    #[inline]
    pub fn arrive(&mut self, client: ClientId, conn: ConnId, frame: &Frame, now: Timestamp) -> Option<Wait> {
        let lease = DataMeta::peek(&frame.meta).map(|(lease, _)| lease).unwrap_or_default();
        // Later reads of other clones of the chunk rely on the replica set that this one brings.
        let skips_file = frame.head.kind == Kind::Read && frame.head.has(flags::GRANT);
        if !skips_file && !self.of_files.passes((client, lease), conn, frame, now) {
            return Some(Wait::ForFile(client, lease));
        }
        (!self.of_clients.passes(client, conn, frame, now)).then_some(Wait::ForClient(client))
    }

    /// Keeps a request until [`Fairness::next`] returns it.
    pub fn hold(&mut self, wait: Wait, conn: ConnId, frame: Frame, now: Timestamp) {
        match wait {
            Wait::ForFile(client, lease) => self.of_files.hold((client, lease), conn, frame, now),
            Wait::ForClient(client) => self.of_clients.hold(client, conn, frame, now),
        }
    }

    #[inline]
    pub fn has_next(&self) -> bool {
        self.of_files.has_next() || self.of_clients.has_next()
    }

    /// A request whose turn has come. The shard answers it, or calls [`Fairness::ended`] itself.
    pub fn next(&mut self, now: Timestamp) -> Option<(ConnId, Frame)> {
        loop {
            if let Some((_, conn, frame)) = self.of_clients.next() {
                return Some((conn, frame));
            }
            let ((client, _), conn, frame) = self.of_files.next()?;
            if let Some(frame) = self.of_clients.arrive(client, conn, frame, now) {
                return Some((conn, frame));
            }
        }
    }

    /// The shard sends this answer.
    #[inline]
    pub fn ended(&mut self, conn: ConnId, answer: &Head, now: Timestamp) {
        self.of_files.ended(conn, answer, now);
        self.of_clients.ended(conn, answer, now);
    }

    pub fn tick(&mut self, now: Timestamp, is_stopping: bool) {
        self.of_files.tick(now, is_stopping);
        self.of_clients.tick(now, is_stopping);
    }

    /// Whether several clients use the shard.
    pub fn is_shared(&self) -> bool {
        self.of_clients.is_shared()
    }

    /// Requests that wait for their turn.
    pub fn waiting(&self) -> usize {
        self.of_files.waiting() + self.of_clients.waiting()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many requests of each (client, lease) the shard begins, if each sends 100 at once.
    fn begun(senders: &[(u64, u64)]) -> Vec<usize> {
        let (mut fairness, mut begun, now) = (Fairness::default(), vec![0; senders.len()], Timestamp(1));
        for request in 0..100 * senders.len() {
            let (client, lease) = senders[request % senders.len()];
            let meta = DataMeta { lease: LeaseId(lease), ..DataMeta::default() }.encode();
            let frame = Frame { meta, ..Frame::bare(Head::new(Kind::Write, request as u64)) };
            match fairness.arrive(ClientId(client), ConnId(client), &frame, now) {
                None => begun[request % senders.len()] += 1,
                Some(wait) => fairness.hold(wait, ConnId(client), frame, now),
            }
            while let Some((_, frame)) = fairness.next(now) {
                begun[frame.head.request as usize % senders.len()] += 1;
            }
        }
        begun
    }

    #[test]
    fn each_file_of_a_client_has_a_window_and_many_files_give_their_client_no_more() {
        assert_eq!(begun(&[(1, 1)]), [100]);
        assert_eq!(begun(&[(1, 1), (1, 2)]), [9, 8]);
        let all = begun(&[(2, 9), (1, 1), (1, 2), (1, 3), (1, 4)]);
        assert_eq!((all[0], all[1..].iter().sum::<usize>()), (9, 8));
    }
}
