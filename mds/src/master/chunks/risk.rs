//! The share of the disks' time that a copy gets while clients use them. It grows as redundancy falls. A chunk server
//! knows by itself when writes wait for a copy, which then does not yield at all.

use super::repair::Repair;
use crate::server::Context;
use crate::state::{ChunkView, config, queries};
use shards::ConnId;
use wire::cs_api::CsCommand;
use wire::{ChunkId, Role};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Risk {
    /// The chunk has all its replicas, and only moves.
    Complete,
    Degraded,
    /// One more failure would lose the chunk.
    LastCopy,
}

impl Risk {
    fn of(in_sync: usize, normal: usize) -> Risk {
        match in_sync {
            _ if in_sync >= normal => Risk::Complete,
            2.. => Risk::Degraded,
            _ => Risk::LastCopy,
        }
    }

    fn percent(self, setting: u64) -> u8 {
        let percent = match self {
            Risk::Complete => setting / 2,
            Risk::Degraded => setting,
            Risk::LastCopy => setting * 2,
        };
        percent.clamp(1, 100) as u8
    }
}

/// Follows a Repair.
pub fn tell_primary(view: &ChunkView, repair: &Repair, conn: ConnId, cx: &mut Context<'_>) {
    if let Some(learner) = view.with_role(Role::Learner).next() {
        let (cluster, in_sync) = (cx.state.cluster(), Vec::from_iter(view.in_sync()));
        let copies = match queries::gains_spread(cluster, view, &[learner]) {
            true => queries::spread(cluster, &view.policy, &in_sync),
            false => in_sync.len(),
        };
        let risk = Risk::of(copies, view.policy.normal.into());
        tell_share(view.chunk, risk, repair.copies_to(learner), conn, cx);
    }
}

/// `copies`: how many go to the receiver's disk.
pub fn tell_share(chunk: ChunkId, risk: Risk, copies: usize, conn: ConnId, cx: &mut Context<'_>) {
    let percent = risk.percent(cx.state.cluster().config_number(config::COPY_SHARE_PERCENT));
    let copies = copies.clamp(1, u16::MAX.into()) as u16;
    cx.command_cs(conn, &CsCommand::CopyShare { chunk, percent, copies });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_grows_as_replicas_go() {
        for (setting, shares) in [(25, [12, 25, 50]), (1, [1, 1, 2]), (100, [50, 100, 100])] {
            assert_eq!([3, 2, 1].map(|in_sync| Risk::of(in_sync, 3).percent(setting)), shares);
        }
    }
}
