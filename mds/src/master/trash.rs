//! Expiry of the trash.

use crate::server::{Context, Waiter};
use crate::state::{Command, Op, TrashOp};
use shards::sabotage::{Sabotage, on};
use wire::ClientId;

/// Deletes some of the entries whose time is over. An open recovery may still need them.
pub fn expire(cx: &mut Context<'_>) {
    let time_ms = cx.wall_ms() + if on(Sabotage::TrashExpiresEarly) { 60_000 } else { 0 };
    if cx.state.has_expired_trash(time_ms) && cx.state.recovery().is_none() {
        let op = Op::Trash(Box::new(TrashOp::Expire { until_ms: time_ms }));
        let command = Command::Client { client: ClientId(0), request: 0, time_ms, op };
        let _ = cx.propose(&command, Waiter::Nobody); // The next call proposes it again.
    }
}
