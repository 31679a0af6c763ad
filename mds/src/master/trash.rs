//! Expiry of the trash. No wrong clock shortens the time for which an entry is kept (`server/clocks.rs`).

use crate::server::{Context, MAX_SKEW_MS, Waiter};
use crate::state::{Command, Op, TrashOp};
use shards::sabotage::{Sabotage, on};
use wire::ClientId;
use wire::property::TRASH;

/// An entry that had expired for longer when this server started shows an outage, or a wrong clock.
const MAX_OVERDUE_MS: u64 = 60_000;

/// Deletes some of the entries whose time is over. An open recovery may still need them.
pub fn expire(cx: &mut Context<'_>) {
    let until_ms = cx.earliest_ms() + if on(Sabotage::TrashExpiresEarly) { 60_000 } else { 0 };
    let was_overdue =
        |start_ms: u64| cx.state.namespace().trash().has_expired(start_ms.saturating_sub(MAX_OVERDUE_MS));
    if cx.state.namespace().trash().has_expired(until_ms)
        && cx.state.recovery().is_none()
        && !cx.clocks.unconfirmed_start_ms(cx.now()).is_some_and(was_overdue)
    {
        let op = Op::Trash(Box::new(TrashOp::Expire { until_ms }));
        let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
        let _ = cx.propose(&command, Waiter::Nobody); // The next call proposes it again.
    }
}

/// A command that may put files into the trash while the master's clock may be behind, with the latest time that it may be.
pub fn with_safe_time(command: &Command, cx: &Context<'_>) -> Option<Command> {
    let Command::Client { client, request, time_ms, op } = command else { return None };
    let removes = matches!(
        op,
        Op::Unlink { .. }
            | Op::Rename { .. }
            | Op::Enter { .. }
            | Op::Posix(_)
            | Op::Tenant(_)
            | Op::Frozen(_)
            | Op::Mirror(_)
    );
    let latest_ms = cx.latest_ms();
    let is_behind = latest_ms > time_ms + MAX_SKEW_MS as u64;
    (removes && is_behind && cx.state.namespace().properties().files_with(TRASH).next().is_some())
        .then(|| Command::Client { client: *client, request: *request, time_ms: latest_ms, op: op.clone() })
}
