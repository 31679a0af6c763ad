//! Decides which sends are zero-copy, and accounts for their memory (docs/decisions/023-zero-copy.md).
//!
//! A zero-copy send *lends* its memory to the kernel. It completes twice: with its result, when the socket has taken the
//! bytes, and with a notification, when the peer has acknowledged them or the socket has given up.
//!
//! Invariants:
//! - a send keeps its memory until its [`Loan`] is over, even if its connection or its loop ends;
//! - no send waits for a notification: above the limits it is a plain one.

use super::is_off;
use super::traffic::Traffic;
use io_uring::cqueue;
use nix::sys::resource::{Resource, getrlimit};

/// Enough for a full socket buffer of the usual 4 MiB, and the sends at both of its ends.
const MAX_CONNECTION_BYTES: usize = 16 << 20;
const MAX_LOOP_BYTES: usize = 64 << 20;
/// After the kernel has copied or refused, a connection sends this much plainly before it tries again. The cause may pass,
/// as a packet capture or a shortage of memory does.
const PAUSE_BYTES: usize = 1 << 30;
/// IORING_SEND_ZC_REPORT_USAGE. A kernel without it answers EINVAL.
const REPORT_USAGE: u16 = 1 << 3;
/// IORING_NOTIF_USAGE_ZC_COPIED.
const COPIED: i32 = 1 << 31;

/// The loans of a loop.
pub(super) struct Lender {
    lent_bytes: usize,
    /// 0: zero-copy is off.
    max_bytes: usize,
    flags: u16,
}

/// The loans of a connection.
#[derive(Default)]
pub(super) struct Account {
    lent_bytes: usize,
    pause_bytes: usize,
}

impl Account {
    pub fn is_settled(&self) -> bool {
        self.lent_bytes == 0
    }
}

/// One zero-copy submission.
pub(super) struct Loan {
    /// For its queue entry.
    pub flags: u16,
    bytes: usize,
    result: Option<i32>,
    /// Known once the kernel has released the memory.
    was_copied: Option<bool>,
}

impl Loan {
    pub fn awaits_result(&self) -> bool {
        self.result.is_none()
    }

    /// Records either completion.
    pub fn complete(&mut self, result: i32, flags: u32) {
        if cqueue::notif(flags) {
            self.was_copied = Some(result & COPIED != 0);
            return;
        }
        self.result = Some(result);
        if !cqueue::more(flags) {
            self.was_copied = Some(true);
        }
    }

    pub fn is_over(&self) -> bool {
        self.result.is_some() && self.was_copied.is_some()
    }
}

/// Whether this result of a zero-copy send leaves the connection fit for a plain one.
pub(super) fn is_refusal(result: i32) -> bool {
    use libc::{EFAULT, EINVAL, EMSGSIZE, ENOBUFS, ENOMEM, EOPNOTSUPP};
    matches!(-result, EINVAL | EOPNOTSUPP | ENOMEM | ENOBUFS | EMSGSIZE | EFAULT)
}

/// Lent pages count towards the locked memory of their user, unless that is root. So do rings, which the user's programs
/// must still be able to create.
fn share_of_locked_memory() -> usize {
    match getrlimit(Resource::RLIMIT_MEMLOCK) {
        Ok((bytes, _)) if !nix::unistd::geteuid().is_root() => (bytes / 4).try_into().unwrap_or(usize::MAX),
        _ => usize::MAX,
    }
}

impl Lender {
    pub fn new() -> Lender {
        let max_bytes = if is_off("PSTORAGE_ZERO_COPY") { 0 } else { MAX_LOOP_BYTES };
        let flags = REPORT_USAGE;
        #[cfg(test)]
        let flags = flags | tests::EXTRA_FLAGS.get();
        Lender { lent_bytes: 0, max_bytes: max_bytes.min(share_of_locked_memory()), flags }
    }

    /// `None`: send these bytes plainly.
    pub fn lend(&mut self, account: &mut Account, bytes: usize, traffic: &Traffic) -> Option<Loan> {
        if self.max_bytes == 0 || account.pause_bytes > 0 {
            account.pause_bytes = account.pause_bytes.saturating_sub(bytes);
            return None;
        }
        if account.lent_bytes + bytes > MAX_CONNECTION_BYTES || self.lent_bytes + bytes > self.max_bytes {
            traffic.over_limit.add(1);
            return None;
        }
        account.lent_bytes += bytes;
        self.lent_bytes += bytes;
        Some(Loan { flags: self.flags, bytes, result: None, was_copied: None })
    }

    /// Ends a loan that is over. There is no `account` if its connection has ended.
    pub fn settle(&mut self, loan: Loan, account: Option<&mut Account>, traffic: &Traffic) {
        let (result, was_copied) = loan.result.zip(loan.was_copied).expect("the loan is over");
        if is_refusal(result) {
            traffic.refused.add(1);
        } else if result > 0 && was_copied {
            traffic.kernel_copied.add(1);
            traffic.sent_copied.add(result as usize);
        } else if result > 0 {
            traffic.sent_zero_copy.add(result as usize);
        }
        if result == -libc::EINVAL && std::mem::take(&mut self.max_bytes) > 0 {
            tracing::debug!("no_zero_copy: the kernel does not report whether it copies");
        }
        self.lent_bytes -= loan.bytes;
        if let Some(account) = account {
            account.lent_bytes -= loan.bytes;
            if was_copied || is_refusal(result) {
                account.pause_bytes = PAUSE_BYTES;
            }
        }
    }
}

#[cfg(test)]
mod tests;
