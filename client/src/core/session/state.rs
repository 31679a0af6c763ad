//! Whether the client has a session, and until when it may rely on its leases.
//!
//! ```text
//! Connecting ──▶ Valid ◀──▶ InDoubt ◀── Connecting (a successor of a process)
//!                 ▲ │          │
//!                 │ ▼          │
//!                 Lost ◀───────┘
//! ```
//! Invariant: the client's id changes only by way of `Lost`, where all leases are given up.

use shards::Timestamp;
use std::time::Duration;
use wire::ClientId;

/// A session is trusted for its timeout less this part of it, because two clocks may differ by 3 %.
const DRIFT_PART: u32 = 32;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SessionState {
    /// There has been no session yet.
    #[default]
    Connecting,
    /// `confirmed`: when the newest probe that the master has answered was sent.
    Valid { client: ClientId, confirmed: Timestamp },
    /// The session may have ended without the clock showing it: the host has slept, or the process is new.
    InDoubt { client: ClientId },
    /// `since`: when it ended, or when callers that wait for the next one were last failed.
    Lost { since: Timestamp },
}

impl SessionState {
    pub fn enter(&mut self, next: SessionState) {
        use SessionState::*;
        let is_legal = match (*self, next) {
            (_, Connecting) | (Connecting, Lost { .. }) | (Lost { .. }, InDoubt { .. }) => false,
            (Connecting | Lost { .. }, _) | (_, Lost { .. }) => true,
            (Valid { .. } | InDoubt { .. }, Valid { .. } | InDoubt { .. }) => self.client() == next.client(),
        };
        assert!(is_legal, "a session can't go from {self:?} to {next:?}");
        *self = next;
    }

    pub fn client(self) -> Option<ClientId> {
        match self {
            SessionState::Valid { client, .. } | SessionState::InDoubt { client } => Some(client),
            SessionState::Connecting | SessionState::Lost { .. } => None,
        }
    }

    /// The time from which the master may have ended the session.
    pub fn valid_until(self, lease_timeout: Duration) -> Timestamp {
        match self {
            SessionState::Valid { confirmed, .. } => {
                confirmed.after(lease_timeout - lease_timeout / DRIFT_PART)
            }
            _ => Timestamp(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_clock_does_not_trust_a_session_that_has_ended() {
        let (sent, timeout) = (Timestamp(5_000_000_000), Duration::from_secs(10));
        let until = SessionState::Valid { client: ClientId(1), confirmed: sent }.valid_until(timeout);
        // What this clock shows when the master's, which is 3 % faster, has counted the whole timeout.
        let ended_there = sent.after(timeout * 100 / 103);
        assert!(sent.after(Duration::from_secs(9)) < until && until <= ended_there);
    }

    #[test]
    #[should_panic(expected = "a session can't go from InDoubt")]
    fn leases_do_not_pass_to_another_session() {
        let mut state = SessionState::InDoubt { client: ClientId(1) };
        state.enter(SessionState::Valid { client: ClientId(2), confirmed: Timestamp(0) });
    }
}
