//! Scheduling of large reads for disks that report completions only when they have nothing left to do.
//!
//! Some virtual disks (Firecracker's) do not report requests one by one, but all together when their queue is empty. If
//! every request were submitted immediately, all answers would come at once, and the disk would be idle while they are
//! checked and sent and the next requests arrive. So once a disk is known to behave like this, new reads wait until
//! those in flight have completed, and are then submitted as one batch: half of the requests are at the disk while the
//! other half is on its way to the clients and back. Even an idle disk gets the reads of an iteration together, because each
//! batch costs an exit to the hypervisor and an interrupt. With other disks, reads never wait
//! (docs/decisions/002-when-the-ring-submits.md).
//!
//! Batches are short: the first answers are then sent while the disk reads the rest.

use std::collections::VecDeque;

/// Fewer reads than this are not a batch: they say nothing about the disk, and no read waits for them.
const SMALLEST_BATCH: usize = 4;
/// How many more batches must have completed at once than piece by piece before reads are held back. The difference is
/// counted up to twice this number.
const PROOF: u32 = 16;
/// A batch ends at this size. It has at least two reads, so that a disk can show that it reports them one by one.
const MAX_BATCH_BYTES: usize = 3 << 20;

/// The large reads of one disk.
pub(super) struct ReadBatches<R> {
    under_way: usize,
    under_way_bytes: usize,
    /// Reads completed since the completions were last taken.
    ended: usize,
    ended_bytes: usize,
    /// Batches that completed at once, minus those that did not.
    at_once: u32,
    /// Reads are never held back.
    off: bool,
    /// With their sizes.
    held: VecDeque<(R, usize)>,
    /// How many of the held reads may be submitted now.
    due: usize,
}

impl<R> ReadBatches<R> {
    pub fn new(off: bool) -> Self {
        ReadBatches {
            under_way: 0,
            under_way_bytes: 0,
            ended: 0,
            ended_bytes: 0,
            at_once: 0,
            off,
            held: VecDeque::new(),
            due: 0,
        }
    }

    fn is_proven(&self) -> bool {
        self.at_once >= PROOF && !self.off
    }

    pub fn is_idle(&self) -> bool {
        self.under_way == 0 && self.ended == 0 && self.held.is_empty()
    }

    /// Returns the read if it may be submitted now; otherwise keeps it for the next batch.
    pub fn admit(&mut self, read: R, bytes: usize) -> Option<R> {
        if self.is_proven() {
            self.held.push_back((read, bytes));
            return None;
        }
        self.under_way += 1;
        self.under_way_bytes += bytes;
        Some(read)
    }

    pub fn ended(&mut self, bytes: usize) {
        self.under_way_bytes -= bytes;
        self.under_way -= 1;
        self.ended += 1;
        self.ended_bytes += bytes;
    }

    /// To be called when all available completions have been taken.
    pub fn check(&mut self) {
        let was_full = std::mem::take(&mut self.ended_bytes) >= MAX_BATCH_BYTES;
        match (std::mem::take(&mut self.ended), self.under_way) {
            (0, _) => {}
            (SMALLEST_BATCH.., 0) => self.at_once = (self.at_once + 1).min(2 * PROOF),
            // A batch that its size has ended counts too, or nothing would renew the proof.
            (2.., 0) if was_full => self.at_once = (self.at_once + 1).min(2 * PROOF),
            (_, 0) => {}
            _ => self.at_once = self.at_once.saturating_sub(1),
        }
        self.due = if self.under_way > 0 && self.is_proven() { 0 } else { self.held.len() };
    }

    /// To be called when the node has started all reads of an iteration.
    pub fn iteration_ends(&mut self) {
        if self.under_way < SMALLEST_BATCH {
            self.due = self.held.len();
        }
    }

    /// The next held read that may be submitted now.
    pub fn next(&mut self) -> Option<R> {
        if self.under_way_bytes >= MAX_BATCH_BYTES && self.under_way > 1 && self.is_proven() {
            self.due = 0;
        }
        self.due = self.due.checked_sub(1)?;
        let (read, bytes) = self.held.pop_front().expect("only held reads are due");
        self.under_way += 1;
        self.under_way_bytes += bytes;
        Some(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes `ended` reads in flight at once, and returns how many held reads follow.
    fn end(batches: &mut ReadBatches<u32>, ended: usize) -> usize {
        (0..ended).for_each(|_| batches.ended(4096));
        batches.check();
        std::iter::from_fn(|| batches.next()).count()
    }

    /// Starts `reads` in one iteration, and returns how many are submitted at its end.
    fn iteration(batches: &mut ReadBatches<u32>, reads: usize) -> usize {
        assert!(
            (0..reads as u32).all(|n| batches.admit(n, 4096).is_none()),
            "a read goes before its iteration ends"
        );
        batches.iteration_ends();
        std::iter::from_fn(|| batches.next()).count()
    }

    /// A disk that is known to report reads in batches of 32.
    fn proven() -> ReadBatches<u32> {
        let mut batches = ReadBatches::new(false);
        for _ in 0..PROOF {
            assert_eq!((0..32).filter_map(|n| batches.admit(n, 4096)).count(), 32);
            assert_eq!(end(&mut batches, 32), 0);
        }
        batches
    }

    #[test]
    fn reads_go_in_turns_once_the_disk_reports_batches() {
        let mut batches = proven();
        assert_eq!(iteration(&mut batches, SMALLEST_BATCH - 1), SMALLEST_BATCH - 1);
        assert_eq!(iteration(&mut batches, 10), 10, "so few are no batch to wait for");
        assert_eq!([iteration(&mut batches, 6), iteration(&mut batches, 1)], [0, 0], "they wait");
        assert_eq!(end(&mut batches, SMALLEST_BATCH + 9), 7);
        assert_eq!([end(&mut batches, 7), iteration(&mut batches, 1)], [0, 1]);
    }

    #[test]
    fn large_reads_go_two_at_a_time_only_while_they_complete_together() {
        for bytes in [MAX_BATCH_BYTES / 2, 4 * MAX_BATCH_BYTES] {
            let mut batches = proven();
            assert!((0..10).all(|n| batches.admit(n, bytes).is_none()));
            assert_eq!([iteration(&mut batches, 0), iteration(&mut batches, 0)], [2, 0]);
            let mut end_large = |ended| {
                (0..ended).for_each(|_| batches.ended(bytes));
                end(&mut batches, 0) + iteration(&mut batches, 0)
            };
            assert_eq!([end_large(2), end_large(1), end_large(1)], [2, 1, 5]);
        }
    }

    #[test]
    fn a_disk_that_reports_one_by_one_gets_each_read_at_once() {
        let mut batches = ReadBatches::new(false);
        assert_eq!((0..32).filter_map(|n| batches.admit(n, 4096)).count(), 32);
        for n in 0..1000 {
            assert_eq!(end(&mut batches, 1), 0);
            assert_eq!(batches.admit(n, 4096), Some(n));
        }
    }

    #[test]
    fn what_waits_goes_when_the_disk_turns_out_to_report_one_by_one() {
        let mut batches = proven();
        assert_eq!([iteration(&mut batches, 8), iteration(&mut batches, 24)], [8, 0]);
        assert_eq!(end(&mut batches, 1), 24);
    }
}
