//! The queues of a loop's ring, and the descriptor by which it enters the kernel.

use io_uring::{CompletionQueue, IoUring, SubmissionQueue, Submitter, cqueue, squeue};

pub(super) struct Queues<'ring> {
    pub submitter: Submitter<'ring>,
    submissions: SubmissionQueue<'ring>,
    completions: CompletionQueue<'ring>,
}

impl<'ring> Queues<'ring> {
    /// Registers the ring's descriptor, so that no system call has to look it up. A refusal costs only that time.
    pub fn of(ring: &'ring mut IoUring) -> Queues<'ring> {
        let (mut submitter, submissions, completions) = ring.split();
        if let Err(error) = submitter.register_ring_fd() {
            tracing::debug!(%error, "ring_not_registered");
        }
        Queues { submitter, submissions, completions }
    }

    /// Moves entries to the submission queue; false if it is full.
    ///
    /// # Safety
    /// The memory that an entry points to must stay valid until its completion.
    #[inline]
    pub unsafe fn push(&mut self, entries: &mut Vec<squeue::Entry>) -> bool {
        if entries.is_empty() {
            return true;
        }
        self.submissions.sync();
        let count = entries.len().min(self.submissions.capacity() - self.submissions.len());
        // SAFETY: the caller keeps the entries' memory.
        unsafe { self.submissions.push_multiple(&entries[..count]) }.expect("so many fit");
        self.submissions.sync();
        entries.drain(..count);
        entries.is_empty()
    }

    /// Submits without waiting, and makes no system call if the kernel has nothing to do.
    pub fn submit(&mut self) -> std::io::Result<usize> {
        self.submissions.sync();
        if self.submissions.is_empty() && !self.submissions.cq_overflow() {
            return Ok(0);
        }
        self.submitter.submit()
    }

    /// Takes all completions that are there.
    pub fn reap(&mut self, handle: impl FnMut(cqueue::Entry)) {
        // On recent kernels a wait may post only as many completions as it has asked for. The first of a batch would get a
        // iteration and a send of its own.
        if self.submissions.taskrun() {
            let _ = self.submitter.submit(); // If the ring has failed, the next wait reports it.
        }
        self.completions.sync();
        self.completions.by_ref().for_each(handle);
        self.completions.sync();
    }
}

impl Drop for Queues<'_> {
    /// The registration would keep the ring, and with it the locks of its files, until the thread has ended.
    fn drop(&mut self) {
        let _ = self.submitter.unregister_ring_fd(); // It may not be registered.
    }
}
