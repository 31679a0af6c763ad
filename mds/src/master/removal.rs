//! Removal of chunk servers: whether it is possible, its start and its end. The replicas are moved by repair
//! ([`crate::master::placement::Deviation`]).

use crate::master::Patience;
use crate::master::placement::{self, CsView};
use crate::server::Server;
use crate::state::{ChunkView, Command, Internal, Liveness, Refusal};
use shards::sorted::SortedMap as BTreeMap;
use shards::{ConnId, Io, Timestamp, plural};
use wire::mds_api::{FailureDomain, MdsReply, MdsRequest, RemovalStat};
use wire::{ChunkId, CsId, Head, Status};

impl Server {
    pub(crate) fn remove_cs(
        &mut self,
        conn: ConnId,
        head: Head,
        cs: CsId,
        force: bool,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        let now = io.now();
        if self.in_grace(io) && !patience.is_over(now) {
            // It is not known yet which servers are up.
            return self.await_servers(conn, head, MdsRequest::RemoveCs { cs, force }, patience, io);
        }
        if let Err(Refusal { status, detail }) = self.may_remove_cs(cs, force, now) {
            return self.refuse(conn, head, status, format!("{detail}. Nothing was changed"), io);
        }
        let op = match force {
            true => Internal::DropCs { cs, force: true },
            false => Internal::DrainCs { cs, draining: true },
        };
        self.propose_for(conn, head, op, io);
    }

    pub(crate) fn may_remove_cs(&self, cs: CsId, force: bool, now: Timestamp) -> Result<(), Refusal> {
        match force {
            true => self.can_drop(cs, now),
            false => self.can_drain(cs, now),
        }
    }

    pub(crate) fn cancel_removal(&mut self, conn: ConnId, head: Head, cs: CsId, io: &mut dyn Io) {
        let refusal = match self.state.cs(cs) {
            Some(r) if r.draining => {
                return self.propose_for(conn, head, Internal::DrainCs { cs, draining: false }, io);
            }
            Some(r) if r.dropped => format!("CS#{cs} has been removed: create a new server with make-cs"),
            Some(_) => format!("CS#{cs} is not being removed: there is nothing to cancel"),
            None => no_such(cs),
        };
        self.refuse(conn, head, Status::InvalidArgument, refusal, io);
    }

    fn propose_for(&mut self, conn: ConnId, head: Head, op: Internal, io: &mut dyn Io) {
        self.mutate(conn, head, &Command::internal(io.wall_ms(), op), io);
    }

    pub(crate) fn removal_stat(&self, cs: CsId) -> MdsReply {
        let (Some(record), Some(master)) = (self.state.cs(cs), &self.master) else {
            return Refusal { status: Status::NotFound, detail: no_such(cs) }.into();
        };
        MdsReply::Removal(RemovalStat {
            cs,
            draining: record.draining,
            dropped: record.dropped,
            replicas_left: self.state.replica_count(cs),
            without_place: master.repair.without_place(cs, &self.state),
        })
    }

    /// Drops servers that were to leave and hold nothing any more.
    pub(crate) fn drop_drained(&mut self, io: &mut dyn Io) {
        let empty = |(cs, r): (CsId, &crate::state::CsRecord)| {
            (r.draining && !r.dropped && self.state.replica_count(cs) == 0).then_some(cs)
        };
        let drained: Vec<CsId> = self.state.cs_list().filter_map(empty).collect();
        for cs in drained {
            self.propose_own(Internal::DropCs { cs, force: false }, io);
        }
    }

    /// Whether every chunk has a good replica on another server that is up.
    fn can_drop(&self, cs: CsId, now: Timestamp) -> Result<(), Refusal> {
        self.is_known(cs)?;
        let is_safe = |view: &ChunkView| {
            let mut others = view.in_sync().filter(|other| *other != cs);
            others.any(|other| self.liveness(other, now) == Liveness::Active)
        };
        let needs_it = |view: &ChunkView| view.in_sync().any(|other| other == cs) && !is_safe(view);
        match self.needed(cs, &needs_it) {
            None => Ok(()),
            Some((count, example)) => {
                let detail = format!(
                    "CS#{cs} holds the only good replica of {} (one is in {example}): that data would be lost. \
                     Remove the server without -f, so that it is drained first; if it is down, start it, or \
                     delete the affected files",
                    plural(count, "chunk")
                );
                Err(Refusal { status: Status::InvalidArgument, detail })
            }
        }
    }

    /// Whether everything it holds can go elsewhere.
    fn can_drain(&self, cs: CsId, now: Timestamp) -> Result<(), Refusal> {
        self.is_known(cs)?;
        let is_there = self.liveness(cs, now) == Liveness::Active;
        let is_last = |view: &ChunkView| view.in_sync().all(|other| other == cs);
        if !is_there && let Some((count, example)) = self.needed(cs, &is_last) {
            let detail = format!(
                "CS#{cs} is down and holds the only good replica of {} (one is in {example}): start it first",
                plural(count, "chunk")
            );
            return Err(Refusal { status: Status::InvalidArgument, detail });
        }
        let others: Vec<CsView> = self.candidates(now).into_iter().filter(|v| v.cs != cs).collect();
        self.has_room(cs, &others)?;
        self.has_domains(cs, &others)
    }

    fn is_known(&self, cs: CsId) -> Result<(), Refusal> {
        let detail = match self.state.cs(cs) {
            None => no_such(cs),
            Some(r) if r.dropped => format!("CS#{cs} has been removed already"),
            Some(_) => return Ok(()),
        };
        Err(Refusal { status: Status::NotFound, detail })
    }

    /// How many chunks of the server match, and the path of one of them.
    fn needed(&self, cs: CsId, is_so: &dyn Fn(&ChunkView) -> bool) -> Option<(usize, String)> {
        let chunks = self.state.chunks_on(cs, ChunkId(0)).filter_map(|c| self.state.chunk(c));
        let mut such = chunks.filter(is_so);
        let first = such.next()?;
        Some((1 + such.count(), self.state.path_of(first.file)))
    }

    fn has_room(&self, cs: CsId, others: &[CsView]) -> Result<(), Refusal> {
        // Other servers that are being removed need the same room.
        let leaving = self.state.cs_list().filter(|(other, r)| r.draining || *other == cs);
        let leaving = leaving.map(|(other, _)| self.bytes_to_move(other));
        let (used, shared) = leaving.fold((0, 0), |sum, of_one| (sum.0 + of_one.0, sum.1 + of_one.1));
        let moving = used + shared;
        let room: u64 = others.iter().map(CsView::room_bytes).sum();
        if self.state.replica_count(cs) == 0 || moving <= room {
            return Ok(());
        }
        let as_copies = match shared {
            0 => String::new(),
            _ => format!(" ({} MB elsewhere, where clones no longer share data)", moving >> 20),
        };
        let detail = format!(
            "CS#{cs}, with others that are being removed, holds {} MB{as_copies}, and the remaining servers have \
             free space for {} MB: add a chunk server, or delete data",
            used >> 20,
            room >> 20
        );
        Err(Refusal { status: Status::NoSpace, detail })
    }

    /// The bytes that the replicas on a server still fill, and those that clones among them save by sharing. A dead
    /// server does not report that it holds less and less.
    fn bytes_to_move(&self, cs: CsId) -> (u64, u64) {
        let Some(master) = &self.master else { return (0, 0) };
        let (space, chunks) = (master.registry.space(cs), self.state.replica_count(cs));
        let left = |bytes: u64| bytes / space.chunks.max(chunks).max(1) * chunks;
        (left(space.used_bytes()), left(space.shared_bytes))
    }

    /// Whether the others are in as many failure domains as its chunks need, or at least as many as there are now.
    fn has_domains(&self, cs: CsId, others: &[CsView]) -> Result<(), Refusal> {
        let views = self.cs_views();
        let Some(own) = views.get(&cs) else { return Ok(()) };
        let with_it: Vec<CsView> = others.iter().chain([own]).cloned().collect();
        let mut seen: BTreeMap<(FailureDomain, u8), u64> = BTreeMap::new();
        for view in self.state.chunks_on(cs, ChunkId(0)).filter_map(|c| self.state.chunk(c)) {
            *seen.entry((view.policy.domain, view.policy.normal)).or_default() += 1;
        }
        for ((domain, normal), chunks) in seen {
            let needed = usize::from(normal);
            let (without, with) = (placement::domains(others, domain), placement::domains(&with_it, domain));
            let name = domain.to_string();
            let why = if others.len() < needed {
                format!("{} can take replicas", plural(others.len(), "other chunk server"))
            } else if without < needed.min(with) {
                format!("the other chunk servers are in {} ({name})", plural(without, "failure domain"))
            } else {
                continue;
            };
            let detail = format!(
                "CS#{cs} holds {} with replicas={normal} and failure-domain={name}, and {why}: add a chunk \
                 server, or relax these attributes with set-attr (if every chunk has another good replica, -f \
                 removes the server at once)",
                plural(chunks, "chunk")
            );
            return Err(Refusal { status: Status::TooFewServers, detail });
        }
        Ok(())
    }
}

fn no_such(cs: CsId) -> String {
    format!("there is no CS#{cs}: 'pstorage stat' lists the chunk servers")
}
