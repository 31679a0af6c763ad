//! Which replica gets an attempt.

use super::attempt::Attempt;
use wire::Replica;

/// `None` if no replica can serve it.
pub(super) fn choose(attempt: &Attempt) -> Option<Replica> {
    attempt.map.grant.primary().copied()
}
