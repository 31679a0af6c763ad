//! Forks: chunk servers copy a chunk that clones share before one of the clones writes to it.

use super::registry::CsRegistry;
use super::sets::leave_out;
use crate::server::Context;
use crate::state::{ChunkView, Internal};
use shards::ConnId;
use wire::cs_api::CsCommand;
use wire::{ChunkId, CsId, Role};

/// Repeats requests for unfinished forks: servers may have been away, or connected to another master.
pub fn repeat_forks(registry: &CsRegistry, cx: &mut Context<'_>) {
    let forks: Vec<ChunkId> = cx.state.forks().collect();
    forks.into_iter().for_each(|to| ask_for_fork(to, registry, cx));
}

/// Sends a fork to the servers that have not made it yet, and to the primary of the original, which they wait for.
pub fn ask_for_fork(to: ChunkId, registry: &CsRegistry, cx: &mut Context<'_>) {
    if registry.is_old_copy() {
        return;
    }
    let Some((from, missing)) = cx.state.fork(to) else { return };
    let Some(view) = cx.state.chunk(from) else { return };
    let command = CsCommand::Fork { set: registry.chunk_set(&view, cx.state), to };
    let asked = missing.iter().copied().chain(view.primary().filter(|cs| !missing.contains(cs)));
    let conns: Vec<ConnId> = asked.filter_map(|cs| registry.conn_for(cs, from)).collect();
    conns.into_iter().for_each(|conn| cx.command_cs(conn, &command));
    leave_out_who_is_gone(&view, &missing, registry, cx);
}

/// Follows a Repair: tells the primary from which chunks its learner may take extents.
pub fn tell_relatives(view: &ChunkView, conn: ConnId, cx: &mut Context<'_>) {
    let Some((primary, learner)) = view.primary().zip(view.with_role(Role::Learner).next()) else { return };
    let relatives = cx.state.lenders(view.chunk, primary, learner);
    if !relatives.is_empty() {
        cx.command_cs(conn, &CsCommand::Relatives { chunk: view.chunk, epoch: view.epoch, relatives });
    }
}

/// Neither a fork nor a write waits for a server that is gone: the server is dropped from the set of the original
/// if the set can spare it. In the grace time it may be on its way back, also if this master has closed its session.
fn leave_out_who_is_gone(view: &ChunkView, awaited: &[CsId], registry: &CsRegistry, cx: &mut Context<'_>) {
    let now = cx.now();
    if registry.in_grace(now) {
        return;
    }
    let is_dead = |cs: &CsId| registry.is_gone(*cs, view.chunk, now);
    // One that was found slow may hang, if others have made the fork. (Repair relieves slow primaries.)
    let is_late = view.in_sync().any(|cs| !awaited.contains(&cs)) && !view.in_sync().any(|cs| is_dead(&cs));
    let hangs = |cs: &CsId| is_late && view.primary() != Some(*cs) && registry.is_slow(*cs, now);
    let is_gone = |cs: &CsId| is_dead(cs) || hangs(cs);
    // Others also wait for the watermark of the primary, even if that has made the fork.
    let is_awaited = |cs: &CsId| awaited.contains(cs) || view.primary() == Some(*cs);
    let cs: Vec<CsId> = view.in_sync().filter(|cs| is_awaited(cs) && is_gone(cs)).collect();
    if cs.is_empty() {
        return;
    }
    let candidates = registry.servers(cx).candidates();
    let Some(change) = leave_out(view, cs, registry, || &candidates, now) else { return };
    cx.propose_own(Internal::ChangeSets { changes: vec![change] });
}
