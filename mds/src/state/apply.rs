//! Applies log entries: runs each request once, and hands the function of an entry the parts that it uses.
//!
//! Invariant: a repeated request of a session gets the remembered answer and is not executed again.

use super::State;
use super::answer::{Effect, Outcome, Refusal, Reply};
use super::audit::{Author, changes_of};
use super::command::{Command, Internal, Op};
use crate::state::cluster::{MdsRecord, site_op};
use crate::state::format::stored::Stored;
use crate::state::leases::Answer;
use crate::state::ops::{Committed, NewFile, Rebirth, Tables, nanoseconds, parse_attribute};
use crate::state::{config, ops, queries};
use shards::mutant::{Mutant, on};
use wire::FileId;
use wire::mds_api::MdsReply;
use wire::{ClientId, ClusterId, FeatureLevel, MdsId};

/// Deferred sharers that are entered after each command, for which a writer may wait, and at each tick.
const SHARERS_PER_COMMAND: u64 = 256;
const SHARERS_PER_TICK: u64 = 16_384;
/// While many files have deferred sharers, a command enters about as many as a step of a snapshot can add.
const EXTRA_ROUNDS: usize = 9;

impl State {
    /// Applies a command, and records its changes in the audit log if its entry has an author.
    pub fn apply_by(&mut self, index: u64, command: &Command, author: Option<&Author>) -> Outcome {
        let Some(author) = author.filter(|_| !self.is_repeated(command) || on(Mutant::RepeatsAreRecorded))
        else {
            return self.apply(index, command);
        };
        let changes = changes_of(self, command, author);
        let outcome = self.apply(index, command);
        let (Command::Client { time_ms, .. } | Command::Internal { time_ms, .. }) = *command;
        for change in changes {
            if let Some(change) = change.confirmed(&outcome.reply, self) {
                let max_bytes = self.cluster.config_number(config::AUDIT_SIZE_MB) << 20;
                self.audit.push(time_ms, author, change, max_bytes);
            }
        }
        outcome
    }

    fn is_repeated(&self, command: &Command) -> bool {
        let &Command::Client { client, request, ref op, .. } = command else { return false };
        request != 0 && self.earlier_answer(client, request, op).is_some()
    }

    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        self.applied = index;
        let mut effects = Vec::new();
        let reply = match command {
            Command::Client { client, request, time_ms, op } => {
                self.client_command(*client, *request, *time_ms, op, &mut effects)
            }
            Command::Internal { time_ms, op } => {
                self.internal(*time_ms, op, &mut effects).unwrap_or_else(Reply::from)
            }
        };
        self.recoveries.set_waiting_chunks(self.chunks.waiting_count());
        self.chunks.enter_sharers(SHARERS_PER_COMMAND);
        for _ in 0..EXTRA_ROUNDS {
            if self.chunks.has_long_backlog() {
                self.chunks.enter_sharers(SHARERS_PER_COMMAND);
            }
        }
        self.sort_sharers();
        self.quotas.update(&mut self.namespace, &mut self.chunks, &self.leases, &self.snapshots);
        let mut schedules = self.namespace.properties_mut().take_schedule_changes();
        schedules.append(&mut self.snapshots.take_changed());
        let mut space = self.chunks.take_changed();
        let has_grown = |file: &FileId| {
            let is_resized = matches!(command, Command::Client { op: Op::SetAttr { change, .. }, .. } if change.size_bytes.is_some());
            (is_resized || self.namespace.stored_space(*file).is_none())
                && queries::space::is_counted(self, *file)
        };
        space.extend(resized_by(command).filter(has_grown).map(|file| (file, super::ALL_INDEXES)));
        let entry = |(parent, name)| self.namespace.entry(parent, name).ok().flatten();
        let moved = names_given_by(command).into_iter().flatten().filter_map(entry).collect();
        let mut base_policies = self.namespace.properties_mut().take_latest_policy_changes();
        if let Command::Client { op: Op::SetPolicy { file, .. }, .. } = command {
            base_policies.push(*file);
        }
        Outcome { reply, effects, changes: super::Changes { schedules, space, moved, base_policies } }
    }

    pub(super) fn tables<'a>(&'a mut self, effects: &'a mut Vec<Effect>) -> Tables<'a> {
        let State { namespace, chunks, leases, snapshots, cluster, recoveries, usages, .. } = self;
        Tables { namespace, chunks, leases, snapshots, cluster, recoveries, usages, effects }
    }

    fn sort_sharers(&mut self) {
        self.chunks.sort_sharers(|file| self.snapshots.policy_of(&self.namespace, file));
    }

    /// Works off some of what large commands have left. Every server calls it at each tick; it changes no answer of the log.
    pub fn advance_backlogs(&mut self) {
        self.chunks.enter_sharers(SHARERS_PER_TICK);
        self.chunks.count_by_site(self.cluster.two_sites().map(super::TwoSites::of_servers));
        self.sort_sharers();
        self.quotas.advance(&mut self.namespace, &mut self.chunks, &self.leases, &self.snapshots);
        let members = self.chunks.take_changed_members();
        let trees = self.namespace.properties_mut().take_policy_changes();
        self.policy_index = std::mem::take(&mut self.policy_index).advanced(members, trees, self);
    }

    /// Turns a copy of the state into that of a cluster with one metadata server, whose chunks all wait. `committed`: the
    /// state before the log entries that are not known to be committed. Returns the server's number.
    pub fn recover(&mut self, index: u64, rebirth: &Rebirth, committed: &State) -> MdsId {
        self.applied = index;
        let committed = Committed {
            next_file: committed.namespace.next_id(),
            next_lease: committed.leases.next_id(),
            chunks: &committed.chunks,
        };
        // No server is there to carry out effects.
        let me = ops::begin_recovery(&mut self.tables(&mut Vec::new()), rebirth, &committed);
        self.quotas.update(&mut self.namespace, &mut self.chunks, &self.leases, &self.snapshots);
        me
    }

    /// Runs a request once; a repetition gets the first answer.
    fn client_command(
        &mut self,
        client: ClientId,
        request: u64,
        now: u64,
        op: &Op,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        let is_of_tool = client == ClientId(0);
        let is_remembered =
            if is_of_tool { queries::remembers_answer_to(self, request) } else { request != 0 };
        if !is_remembered {
            return self.run(client, now, op, effects).unwrap_or_else(Reply::from);
        }
        if let Some(reply) = self.earlier_answer(client, request, op) {
            return reply;
        }
        let reply = self.run(client, now, op, effects).unwrap_or_else(Reply::from);
        if effects.last() == Some(&Effect::RollbackBegun) {
            self.snapshots.note_rollback_request(client, request);
        }
        match (&reply, is_of_tool) {
            (Reply::Sets(_), _) | (Reply::Maps(_) | Reply::Wire(MdsReply::Failed { .. }), true) => {}
            (Reply::Wire(reply), true) => {
                self.leases.tool_answers_mut().insert(self.applied, request, Answer::of(reply))
            }
            (Reply::Wire(reply), false) => self.leases.remember_answer(client, request, Answer::of(reply)),
            (Reply::Maps(_), false) => self.leases.remember_answer(client, request, Answer::Maps),
        }
        reply
    }

    /// The reply to a request that must not run: it has run before, or its session has ended.
    fn earlier_answer(&self, client: ClientId, request: u64, op: &Op) -> Option<Reply> {
        if client == ClientId(0) {
            return self.leases.tool_answers().answer_to(request).map(Reply::Wire);
        }
        if let Err(refusal) = self.leases.check_session(client) {
            return Some(refusal.into());
        }
        Some(match (self.leases.remembered_answer(client, request)?, op) {
            (Answer::Wire(reply), _) => Reply::Wire(reply.clone().load()),
            // The sets may have changed since, and a fork may have replaced a shared chunk: what the file has now answers
            // the request as well.
            (
                Answer::Maps,
                Op::Allocate { file, first, count, .. } | Op::AllocateBeside { file, first, count, .. },
            ) => self.map(*file, *first, *count).map_or_else(Reply::from, Reply::Maps),
            (Answer::Maps, _) => Reply::Maps(Vec::new()),
        })
    }

    pub(super) fn run(
        &mut self,
        client: ClientId,
        now_ms: u64,
        op: &Op,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, Refusal> {
        let tables = &mut self.tables(effects);
        let now = nanoseconds(now_ms);
        tables.leases.check_not_fenced(client)?;
        ops::check_allowed(tables.namespace, tables.leases, client, op)?;
        let reply = match op {
            Op::OpenSession { host, mount_point, nonce } => {
                Ok(ops::session_reply(tables.cluster, tables.leases.open_session(host, mount_point, *nonce)?))
            }
            Op::CloseSession => {
                ops::end_session(tables, client, false);
                Ok(MdsReply::Done)
            }
            Op::Adopt { keep } => ops::adopt(tables, client, keep),
            Op::Open { file, mode, reclaim } => ops::open_file(tables, client, *file, *mode, *reclaim),
            Op::Release { leases: released } => ops::release_leases(tables, client, released),
            Op::Extend { file, lease, size_bytes, mtime_ns } => ops::extend_file(
                tables.namespace,
                tables.leases,
                client,
                *file,
                *lease,
                *size_bytes,
                *mtime_ns,
            ),
            Op::Settle { lease } => ops::settle(tables.namespace, tables.leases, client, lease),
            Op::Share { file, lease, lock } => {
                tables.leases.share(tables.namespace, client, *file, *lease, *lock)
            }
            Op::Revoke { file } => ops::revoke(tables.namespace, tables.leases, *file, tables.effects),
            Op::Locks(op) => ops::lock_op(tables, client, op),
            Op::Owner(op) => ops::owner_op(tables, client, now_ms, op),
            Op::Attachment { file, change } => {
                ops::change_attachment(tables.namespace, tables.leases, client, now_ms, *file, change)
            }

            &Op::Create {
                parent,
                ref name,
                kind,
                mode,
                uid,
                gid,
                ref symlink_target,
                exclusive,
                open,
                ref first,
            } => {
                let new =
                    NewFile { parent, name, kind, mode, uid, gid, symlink_target, exclusive, open, first };
                ops::create_file(tables, client, new, now)
            }
            Op::Unlink { parent, name, directory } => ops::unlink(tables, *parent, name, *directory, now),
            Op::Rename { .. } => ops::rename_op(tables, op, now),
            Op::Clone { file, parent, name } => ops::clone_file(
                tables.namespace,
                tables.chunks,
                tables.leases,
                *file,
                *parent,
                name,
                now,
                tables.effects,
            )
            .map(MdsReply::Attr),
            Op::SetAttr { file, change } => ops::set_attr(tables, client, *file, change, now),
            Op::SetXattr { file, name, value, create_only, replace_only } => {
                ops::set_xattr(tables.namespace, *file, name, value, *create_only, *replace_only, now)
            }
            Op::RemoveXattr { file, name } => ops::remove_xattr(tables.namespace, *file, name, now),
            Op::Rewrap(records) => ops::rewrap(tables.namespace, records),
            Op::Delegate { directory, replicas } => ops::delegate(tables, client, *directory, replicas),
            Op::Enter { directory, changes, times_ns } => {
                ops::enter_changes(tables, client, *directory, changes, *times_ns, now)
            }
            Op::Posix(change) => ops::posix_op(tables, client, now, change),
            Op::Tenant(op) => ops::tenant_op(tables, client, now, op),
            Op::Trash(op) => ops::trash_op(tables, now_ms, op),
            Op::Frozen(op) => ops::frozen_op(tables, now_ms, op),
            Op::Mirror(op) => ops::mirror_op(tables, client, now_ms, op),
            Op::Allocate { file, lease, first, count, placements }
            | Op::AllocateBeside { file, lease, first, count, placements, .. } => {
                let beside = if let Op::AllocateBeside { beside, .. } = op { &beside[..] } else { &[] };
                let newest = tables.chunks.newest();
                let views =
                    ops::allocate(tables, client, *file, *lease, (*first, *count), placements, beside)?;
                let new = views.iter().filter(|view| view.chunk > newest);
                tables.effects.extend(new.map(|view| Effect::ChunkBound { chunk: view.chunk }));
                return Ok(Reply::Maps(views));
            }
            Op::ReturnChunks { file, lease, chunks: returned } => {
                ops::return_chunks(tables, client, *file, *lease, returned)
            }

            Op::Account(files) => {
                for &(file, figures) in files {
                    ops::record(
                        tables.namespace,
                        tables.snapshots,
                        tables.usages,
                        now_ms,
                        file,
                        Some(figures),
                    );
                }
                Ok(MdsReply::Done)
            }
            Op::SetProperty(set) => ops::set_property(tables.namespace, set, tables.effects),
            Op::SetPolicy { file, name, value, recursive } => ops::set_policy(
                tables.namespace,
                tables.chunks,
                tables.snapshots,
                *file,
                parse_attribute(tables.cluster.rules(), name, value)?,
                *recursive,
                tables.effects,
            ),
            Op::SetPolicyBelow { name, value, directories, after } => Ok(ops::set_policy_below(
                tables.namespace,
                tables.chunks,
                tables.snapshots,
                parse_attribute(tables.cluster.rules(), name, value)?,
                directories,
                after,
                tables.effects,
            )),
            Op::NewCs { nonce, host } => tables.cluster.new_cs(*nonce, host).map(|cs| MdsReply::NewCs { cs }),
            Op::AddMds { addr, raft_addr } => {
                tables.cluster.add_mds(now_ms, *addr, *raft_addr, tables.effects)
            }
            Op::RemoveMds { id } => tables.cluster.remove_mds(now_ms, *id, tables.effects),
            Op::SetConfig { key, value } => tables.cluster.set_config(now_ms, key, value, tables.effects),
            Op::LoadLicense { license, renew } => {
                tables.cluster.load_license(now_ms, license, *renew, tables.effects)
            }
            Op::AddNode(new) => ops::add_node(tables.cluster, now_ms, new, tables.effects)
                .and_then(|node| ops::admitted(tables.cluster, node, new)),
            Op::SetPassword(digest) => ops::change_password(tables.cluster, now_ms, digest, tables.effects),
            Op::ChangeKey(step) => ops::change_cluster_key(tables.cluster, now_ms, step, tables.effects),
            Op::TakeOut { node } => ops::take_out_node(tables.cluster, now_ms, *node, tables.effects),
            Op::Rights(op) => ops::rights_op(tables, now_ms, op),
            Op::Admin(op) => return self.internal(now_ms, op, effects),
        }?;
        ops::confine_leases(tables, op, &reply);
        Ok(Reply::Wire(reply))
    }

    fn internal(&mut self, now: u64, op: &Internal, effects: &mut Vec<Effect>) -> Result<Reply, Refusal> {
        let tables = &mut self.tables(effects);
        match op {
            Internal::Noop => {}
            Internal::Space(op) => ops::space_op(tables, now, op),
            Internal::ChangeSets { changes } => {
                let outcomes = changes.iter().map(|change| ops::change_set(tables, change));
                return Ok(Reply::Sets(outcomes.collect()));
            }
            Internal::Forked { cs, to, sequence } => ops::forked(tables, *cs, *to, *sequence),
            Internal::Deleted { cs, chunks: ids } => tables.chunks.end_deletions(*cs, ids),
            Internal::DeleteStrays { cs, chunks: ids } => {
                ops::delete_strays(tables.chunks, tables.cluster, *cs, ids, tables.effects)
            }
            Internal::BlocksGone { cs, chunk, first_block, blocks } => {
                ops::lose_blocks(tables, now, *cs, *chunk, *first_block, *blocks)
            }
            Internal::StillLost { chunk, epoch, lost } => {
                ops::replace_lost(tables.chunks, tables.cluster, now, *chunk, *epoch, lost, tables.effects)
            }
            Internal::Coding(op) => ops::coding_op(tables, now, op),
            Internal::Salvage(op) => ops::salvage_op(tables, now, op)?,
            Internal::Recovery(step) => ops::recovery_step(tables, now, step)?,

            Internal::EndRevoked { leases: ids } => ops::end_revoked(tables, ids),
            Internal::Fence(op) => ops::fence_op(tables, now, op)?,
            Internal::ExpireClients { clients } => {
                for client in clients {
                    ops::end_session(tables, *client, true);
                }
            }
            Internal::SetExports { export, started, stopped } => {
                ops::set_exports(tables.namespace, export, started, stopped)
            }

            Internal::RegisterCs { cs, host_id, host, location, tier, shards } => {
                tables.cluster.register_cs(*cs, *host_id, host, location, *tier, *shards)?;
                ops::follow_hosts(tables, now)
            }
            Internal::DrainCs { cs, draining } => {
                ops::drain_cs(tables.chunks, tables.cluster, now, *cs, *draining, tables.effects)?
            }
            Internal::DropCs { cs, force } => ops::drop_cs(tables, now, *cs, *force)?,
            Internal::SetDrives { cs, drives } => tables.cluster.drives_mut().set(*cs, (**drives).clone()),
            Internal::SetSeats { ring_positions } => {
                tables.cluster.set_ring_positions(ring_positions, tables.effects)
            }
            Internal::Sites(op) => site_op(tables.cluster, now, op, tables.effects)?,
            Internal::Ran(now) => tables.cluster.running_time_mut().note(*now),
            Internal::JournalsAt { journals } => tables.cluster.note_journals(journals),
            Internal::Stamped { cs } => tables.cluster.note_stamped(cs),
            &Internal::SetMds { id, addr, raft_addr } => {
                tables.cluster.set_mds(id, MdsRecord { addr, raft_addr })
            }
            Internal::StartMaintenance(host) => tables.cluster.start_maintenance(now, host, tables.effects),
            Internal::EndMaintenance { host, until_ms } => {
                tables.cluster.end_maintenance(now, host, *until_ms, tables.effects)
            }
            Internal::Found(foundation) => tables.cluster.nodes_mut().found(now, foundation),
            Internal::Renewed { generation, nodes } => {
                tables.cluster.nodes_mut().note_renewed(*generation, nodes)
            }
            Internal::BelievedTimeout { timeout_ms } => tables.cluster.set_believed_timeout(*timeout_ms),
            Internal::RaiseLevel { level, id } => ops::raise_level(
                tables.namespace,
                tables.chunks,
                tables.cluster,
                now,
                FeatureLevel(*level),
                ClusterId(*id),
                tables.effects,
            ),
            Internal::Event { system, severity, message } => {
                tables.cluster.log(now, system, *severity, message.clone(), tables.effects)
            }
        }
        Ok(Reply::Wire(MdsReply::Done))
    }
}

/// The names that a rename may give to other files: both, if it exchanges them.
fn names_given_by(command: &Command) -> Option<[(FileId, &str); 2]> {
    let Command::Client { op, .. } = command else { return None };
    match op {
        Op::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            Some([(*from_parent, from_name), (*to_parent, to_name)])
        }
        Op::Tenant(op) => match &**op {
            super::TenantOp::Rename { from_parent, from_name, to_parent, to_name } => {
                Some([(*from_parent, from_name), (*to_parent, to_name)])
            }
            _ => None,
        },
        _ => None,
    }
}

/// The files that a command may make larger, although they get no chunk.
fn resized_by(command: &Command) -> impl Iterator<Item = FileId> {
    let (one, released) = match command {
        Command::Client { op: Op::SetAttr { file, .. } | Op::Extend { file, .. }, .. } => {
            (Some(*file), &[][..])
        }
        Command::Client { op: Op::Release { leases }, .. } => (None, &leases[..]),
        _ => (None, &[][..]),
    };
    one.into_iter().chain(released.iter().map(|lease| lease.file))
}
