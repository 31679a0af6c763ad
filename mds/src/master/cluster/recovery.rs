//! The master's part in backups and recoveries: it connects [`crate::recovery`] to the network and to the log.

use crate::master::servers::registry::CsRegistry;
use crate::recovery::{self, Backups, Survey};
use crate::server::{Context, Requester, Waiter};
use crate::state::{ChunkView, Command, Internal, RecoveryStep, Refusal};
use shards::{ConnId, plural};
use wire::cs_api::CsCommand;
use wire::mds_api::MdsReply;
use wire::recovery::{Binding, CsMembership, InventoryPage};
use wire::{ChunkId, CsId, FileId, LeaseId, Status};

/// A broadcast of the membership sends so many ids at a time, which are 1 MB. Among 3,000 servers of four shards it has 144 MB.
const MAX_MEMBERSHIP_IDS: usize = 250_000;

#[derive(Default)]
pub struct Recovery {
    backups: Backups,
    /// While a recovery is open.
    survey: Option<Survey>,
    /// The membership with which the last broadcast began, and the shards that it has yet to reach.
    told: CsMembership,
    untold: Vec<ConnId>,
}

impl Recovery {
    pub fn tick(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        self.backups.forget_idle(cx.now());
        if cx.state.recovery().is_none() {
            self.survey = None;
            return;
        }
        let survey = self.survey.get_or_insert_default();
        let asks =
            |conn: &ConnId| registry.shard_at(*conn).is_some_and(|(cs, shard)| survey.asks(*conn, cs, shard));
        let first_lease = LeaseId(cx.state.recoveries().first_new_id());
        cx.command_all(&mut registry.conns().filter(asks), &CsCommand::TakeInventory { first_lease });
        for (conn, chunks) in survey.questions(&|cs, chunk| registry.conn_for(cs, chunk)) {
            cx.command_cs(conn, &CsCommand::FindDataEnds(chunks));
        }
        if let Some(step) = survey.step(cx.state, cx.now()) {
            let command = Command::internal(cx.wall_ms(), Internal::Recovery(Box::new(step)));
            if cx.propose(&command, Waiter::Nobody).is_err() {
                survey.step_refused();
            }
        }
    }

    /// Sends the membership to a shard that has just registered, with its newest bindings, or else goes on to broadcast it if
    /// it has changed.
    ///
    /// A recovered master's membership would pass for a complete one, so it first learns what the shards have recorded.
    pub fn tell_membership(&mut self, newcomer: Option<ConnId>, registry: &CsRegistry, cx: &mut Context<'_>) {
        if may_serve(cx).is_err() {
            return;
        }
        if let Some((conn, (cs, _))) = newcomer.and_then(|conn| Some((conn, registry.shard_at(conn)?))) {
            let is_here = |binding: &Binding| registry.conn_for(cs, binding.chunk) == Some(conn);
            let bindings: Vec<Binding> = recovery::newest_bindings(cx.state, cs).filter(is_here).collect();
            if !bindings.is_empty() {
                cx.command_cs(conn, &CsCommand::Bindings(bindings));
            }
        }
        let membership = recovery::membership(cx.state);
        if let Some(conn) = newcomer {
            return cx.command_cs(conn, &CsCommand::CsMembership(Box::new(membership)));
        }
        if self.untold.is_empty() && membership != self.told {
            (self.told, self.untold) = (membership.clone(), registry.conns().collect());
        }
        if !self.untold.is_empty() {
            let count = MAX_MEMBERSHIP_IDS.div_ceil(1 + membership.servers.len() + membership.removed.len());
            let next = self.untold.drain(..count.min(self.untold.len()));
            let mut registered = next.filter(|conn| registry.shard_at(*conn).is_some());
            cx.command_all(&mut registered, &CsCommand::CsMembership(Box::new(membership)));
        }
    }

    /// A chunk server has tried to register whose number the state does not know.
    pub fn meet_unknown(&mut self, cs: CsId, cx: &Context<'_>) {
        if cx.state.recovery().is_some() {
            self.survey.get_or_insert_default().meet_unknown(cs, cx.now());
        }
    }

    pub fn take_page(&mut self, conn: ConnId, page: InventoryPage, registry: &CsRegistry, cx: &Context<'_>) {
        if let (Some(survey), Some((cs, shard))) = (&mut self.survey, registry.shard_at(conn)) {
            survey.take_page(cs, shard, page, cx.now());
        }
    }

    pub fn take_data_end(&mut self, cs: CsId, chunk: ChunkId, end_bytes: u32, cx: &Context<'_>) {
        self.survey.iter_mut().for_each(|survey| survey.take_data_end(cs, chunk, end_bytes, cx.now()));
    }

    pub fn stat(&mut self, after: FileId, cx: &Context<'_>) -> MdsReply {
        MdsReply::Recovery(self.survey.get_or_insert_default().stat(cx.state, after).map(Box::new))
    }

    /// Closes the recovery, unless a server may still bring chunks. Returns false if the request has to wait for the survey.
    pub fn finish(&mut self, requester: Requester, is_late: bool, cx: &mut Context<'_>) -> bool {
        let survey = self.survey.get_or_insert_default();
        match survey.missing(cx.state).first() {
            Some(cs) => {
                let why =
                    format!("CS#{cs} has not listed its chunks: start it, or remove it (rm-cs -f {cs})");
                cx.refuse(requester, Status::Busy, why);
            }
            None if cx.state.chunks().coded().chunks_without_base().next().is_some() => {
                let why = format!(
                    "the base, or enough of its fragments, has not been found for {}: start all chunk servers, or \
                     delete the files that 'recovery' lists as waiting",
                    plural(cx.state.chunks().coded().chunks_without_base().count(), "coded chunk")
                );
                cx.refuse(requester, Status::Busy, why);
            }
            None if survey.is_complete(cx.state) => {
                cx.propose_for_admin(requester, Internal::Recovery(Box::new(RecoveryStep::Finish)))
            }
            None if is_late => {
                let why = "the chunks without a file are not all in /lost+found yet: start all chunk servers, and try again";
                cx.refuse(requester, Status::Busy, why.into());
            }
            None => return false,
        }
        true
    }

    pub fn backup_piece(&mut self, id: u64, piece: u64, cx: &Context<'_>) -> MdsReply {
        if piece == 0 {
            self.backups.begin(
                id,
                cx.state,
                (cx.state.applied(), cx.consensus.term()),
                cx.wall_ms(),
                cx.now(),
            );
        }
        match self.backups.piece(id, piece, cx.now()) {
            Some(piece) => MdsReply::BackupPiece(Box::new(piece)),
            None => {
                Refusal { status: Status::StaleHandle, detail: "the master has given up this backup".into() }
                    .into()
            }
        }
    }
}

/// Refuses clients until a recovered master knows which chunks the files have.
pub fn may_serve(cx: &Context<'_>) -> Result<(), Refusal> {
    match cx.state.recovery() {
        Some(open) if !open.is_serving => {
            let detail = "the recovered cluster waits for its chunk servers: see 'pstorage recovery'".into();
            Err(Refusal { status: Status::NotReady, detail })
        }
        _ => Ok(()),
    }
}

/// The records of which file a new chunk belongs to, and the shards that are to keep them.
pub fn bindings_for(
    view: &ChunkView,
    registry: &CsRegistry,
    cx: &Context<'_>,
) -> (Vec<Binding>, Vec<ConnId>) {
    let chunk = view.chunk;
    let witnesses = recovery::witnesses(view, cx.state, &|cs| registry.conn_for(cs, chunk).is_some());
    // The chunk that a file is created with is recorded with its second one: small files would flush the recovery records.
    let mut first_two = cx.state.chunks_of(view.file, 0).take(2);
    let first = first_two.next().filter(|first| first.index == 0 && !first.is_shared);
    let first = first.filter(|_| first_two.next().is_some_and(|second| second.chunk == chunk));
    let binding = |of: &ChunkView| Binding { chunk: of.chunk, file: view.file, index: of.index };
    let conns = witnesses.into_iter().filter_map(|cs| registry.conn_for(cs, chunk));
    (first.iter().chain([view]).map(binding).collect(), conns.collect())
}
