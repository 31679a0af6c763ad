//! One round of probes: two witnesses ping the suspect and each other, and then the suspect tells of itself.

use super::evidence::Answers;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use shards::{ConnId, Timestamp};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use wire::cs_api::CsCommand;
use wire::progress::{PING_BYTES, PathState, Probe, ProbeReport, overdue_after};
use wire::{CsId, ShardIndex};

/// The steps of a probe, each with its own timeout: the connection, two of the handshake, the pings, and the report.
const STEPS: u32 = PING_BYTES.len() as u32 + 4;

pub(super) struct Round {
    id: u64,
    suspect: (CsId, ShardIndex),
    awaited: Vec<(CsId, ConnId)>,
    has_asked_suspect: bool,
    deadline: Timestamp,
    answers: Answers,
}

/// Up to two servers that are well, on two other hosts unless all are on one. They take turns, and those with
/// `suspect_disks` come last: two hung disks would otherwise excuse each other.
///
/// Two witnesses behind one broken link would blame the suspect's port. So the one that has `reached_by` it stays, and the
/// second is as far from the first as the locations allow.
fn witnesses(
    suspect: CsId,
    turn: u64,
    reached_by: Option<CsId>,
    suspect_disks: &BTreeSet<CsId>,
    registry: &CsRegistry,
    cx: &Context<'_>,
) -> Vec<(CsId, ConnId, SocketAddr)> {
    let others = cx.state.cluster().cs_list().filter(|(cs, record)| *cs != suspect && !record.dropped);
    let others = Vec::from_iter(others.map(|(cs, record)| (cs, record.host_id)));
    let mut hosts = Vec::from_iter(cx.state.cluster().cs(suspect).map(|record| record.host_id));
    let is_one_host = others.iter().all(|(_, host)| hosts.contains(host));
    let (behind, ahead) = others.split_at(turn as usize % others.len().max(1));
    let servers = registry.servers(cx);
    let mut in_turn = Vec::from_iter(ahead.iter().chain(behind).copied());
    let mut choose = |in_turn: &[(CsId, [u8; 16])]| {
        in_turn.iter().find_map(|&(cs, host)| {
            let is_apart = is_one_host || !hosts.contains(&host);
            let conn = registry
                .shard_conn(cs, ShardIndex(0))
                .filter(|_| is_apart && servers.fitness(cs).may_witness())?;
            hosts.push(host);
            Some((cs, conn, registry.shard_addr(cs, ShardIndex(0))?))
        })
    };
    // From the other site, a split or the distance would look like a fault of the suspect's port.
    let is_far = |cs: CsId| cx.state.cluster().two_sites().is_some_and(|sites| sites.are_apart(suspect, cs));
    in_turn.sort_by_key(|(cs, _)| (suspect_disks.contains(cs), is_far(*cs), Some(*cs) != reached_by));
    let Some(first) = choose(&in_turn) else { return Vec::new() };
    let location = |cs| cx.state.cluster().cs(cs).map_or("", |record| &record.location).split('.');
    let of_first = location(first.0);
    let nearness = |cs| location(cs).zip(of_first.clone()).take_while(|(one, other)| one == other).count();
    in_turn.retain(|(cs, _)| *cs != first.0);
    in_turn.sort_by_cached_key(|(cs, _)| (suspect_disks.contains(cs), nearness(*cs)));
    [first].into_iter().chain(choose(&in_turn)).collect()
}

impl Round {
    /// `writes`: the witnesses also try their disks. `None` if the suspect's address is unknown.
    pub fn begin(
        suspect: (CsId, ShardIndex),
        writes: bool,
        reached_by: Option<CsId>,
        suspect_disks: &BTreeSet<CsId>,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) -> Option<Round> {
        let target = registry.shard_addr(suspect.0, suspect.1)?;
        // A report for an earlier master must not count.
        let id = cx.io.random();
        let witnesses = witnesses(suspect.0, id, reached_by, suspect_disks, registry, cx);
        for (cs, conn, _) in &witnesses {
            let other = witnesses.iter().filter(|other| other.0 != *cs).map(|other| other.2);
            let targets = [target].into_iter().chain(other).collect();
            cx.command_cs(*conn, &CsCommand::Probe(Box::new(Probe { id, targets, writes })));
        }
        Some(Round {
            id,
            suspect,
            awaited: witnesses.iter().map(|(cs, conn, _)| (*cs, *conn)).collect(),
            has_asked_suspect: false,
            deadline: cx.now().after(overdue_after(registry.silence_timeout) * STEPS),
            answers: Answers { began: cx.now(), ..Answers::default() },
        })
    }

    pub fn awaits(&self, conn: ConnId, id: u64) -> bool {
        self.id == id && self.awaited.iter().any(|awaited| awaited.1 == conn)
    }

    pub fn answered(&mut self, conn: ConnId, report: ProbeReport) {
        if let Some(PathState::Works { .. }) = report.paths.first() {
            let witness = self.awaited.iter().find(|awaited| awaited.1 == conn).map(|awaited| awaited.0);
            self.answers.reached_by = self.answers.reached_by.or(witness);
        }
        self.awaited.retain(|awaited| awaited.1 != conn);
        if self.has_asked_suspect {
            self.answers.suspect = Some(report);
        } else {
            self.answers.witnesses.push(report);
        }
    }

    /// Returns the answers when the round has ended.
    pub fn advance(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) -> Option<Answers> {
        let now = cx.now();
        let may_answer =
            |(cs, conn): &(CsId, ConnId)| registry.shard_at(*conn).is_some() && registry.is_heard(*cs, now);
        if now < self.deadline && self.awaited.iter().any(may_answer) {
            return None;
        }
        if std::mem::replace(&mut self.has_asked_suspect, true) {
            return Some(std::mem::take(&mut self.answers));
        }
        // A witness that has not answered confirms nothing.
        self.answers.witnesses.extend(self.awaited.drain(..).map(|_| ProbeReport::default()));
        let (cs, shard) = self.suspect;
        if let Some(conn) = registry.shard_conn(cs, shard) {
            let probe = Probe { id: self.id, targets: Vec::new(), writes: false };
            cx.command_cs(conn, &CsCommand::Probe(Box::new(probe)));
            self.awaited.push((cs, conn));
            self.deadline = now.after(overdue_after(registry.silence_timeout));
        }
        None
    }
}
