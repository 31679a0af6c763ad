//! The deterministic metadata state machine: the same commands in the same order give the same state on every server.
//!
//! Invariants:
//! - nothing here reads a clock or draws a random number; both come inside commands;
//! - everything that is iterated has the same order on every server;
//! - a repeated request of a session gets the remembered answer and is not executed again;
//! - a chunk keeps at least one in-sync replica as long as it exists, unless it waits after a recovery;
//! - a chunk's epoch grows by one with every change of its set, when a lower minimum lets its writes go on, and when only
//!   one of several files that shared it is left. It also grows with each stage of erasure coding.
//!
//! | file | subject |
//! |---|---|
//! | `command` | log entries |
//! | `files`, `chunks`, `sessions`, `locks`, `clones`, `delegations`, `nodes`, `rights`, `level`, `admin` | what the commands do |
//! | `coding` | the bases of coded chunks, and their fragments |
//! | `redundancy` | the replicas and the encoding of a chunk that several files have |
//! | `sharers` | which files share a chunk |
//! | `families` | which chunks may share extents |
//! | `posix`, `links`, `acl`, `immutable`, `ranges` | hard links, ACLs, `chattr +i`, ranges that files share |
//! | `owners` | writer generations, and reservations for a handover |
//! | `recovery` | the state after a disaster |
//! | `marks`, `lost_found`, `salvage` | doubtful files, chunks without a file, and chunks that can't be read |
//! | `reclaim` | large files that are being deleted or truncated |
//! | `trash` | removed files that are kept for a time |
//! | `properties`, `quotas` | attributes that are inherited from above; what directories with a quota use |
//! | `tenants` | what a confined node's commands keep of the administrator's attributes |
//! | `drives` | the drives of the chunk servers |
//! | `config` | settings |
//! | `data`, `table`, `runs` | storage |
//! | `answer` | replies and effects |
//! | `frozen` | snapshots of files and directories |
//! | `snapshot` | raft's snapshots of the whole state |
//! | `stored` | the disk format of the types that the state shares with messages |

mod acl;
mod admin;
mod adoption;
mod answer;
mod chunks;
mod clones;
mod coding;
mod command;
pub mod config;
mod data;
mod delegations;
mod drives;
mod exports;
mod families;
mod files;
mod format_levels;
mod frozen;
mod immutable;
mod keys;
mod level;
mod links;
mod locks;
mod lost_found;
mod maintenance;
mod marks;
mod name_walk;
mod nodes;
mod owners;
mod posix;
mod properties;
mod quotas;
mod ranges;
mod reclaim;
mod recovery;
mod redundancy;
mod rights;
mod runs;
mod salvage;
mod sessions;
mod sharers;
mod snapshot;
mod stored;
mod table;
mod tenants;
mod tool_answers;
mod trash;

#[cfg(test)]
pub mod tests;

pub use admin::no_such_mds;
pub use answer::{ChunkView, Effect, Outcome, Refusal, Reply, SetOutcome};
pub use chunks::chunks_behind;
pub use coding::{
    BaseRecord, ChunkStep, CodingOp, Fragment, FragmentStep, Link, NO_SERVER, Outgrown, Sealed, Stage,
    Totals, Usage,
};
pub use command::{COMMAND_VERSION, Command, Internal, Op, Placement, SetAction, SetChange};
pub use data::LeaseRecord;
pub use exports::set_export;
pub use frozen::{FrozenOp, MirrorOp, NewRollback, NewSnapshot, changed_by};
pub use locks::{LockOp, Obstacle};
pub use lost_found::LostFile;
pub use maintenance::Maintenance;
pub use marks::MARK_XATTR;
pub use name_walk::NameWalk;
pub use nodes::{KEYLESS, NodeRecord};
pub use owners::OwnerOp;
pub use properties::SetProperty;
pub use quotas::{Footprint, Quota, Tree, TreeSize};
pub use recovery::{Finding, Rebirth, Recovery, RecoveryStep, Resolution, SKIPPED_EPOCHS};
pub use redundancy::Wish;
pub use rights::{RightsOp, ServerId};
pub use salvage::{AbandonedChunk, Replacement, SalvageOp};
pub use snapshot::{StateReader, StateWriter};
pub use tenants::TenantOp;
pub use trash::TrashOp;

use answer::{refuse, refuse_name};
use data::{Answer, Body, Data};
use rkyv::{Archive, Deserialize, Serialize};
use roaring::RoaringTreemap;
use shards::sorted::SortedMap;
use std::net::SocketAddr;
use stored::Stored;
use wire::license::SignedLicense;
use wire::mds_api::{
    CsStatus, DirEntry, Event, FailureDomain, FileAttr, MdsReply, MdsRequest, NO_XATTRS, ReplicaPolicy,
};
use wire::{ChunkId, ClientId, CsId, FileId, LeaseId, MdsId, ROOT, ShardIndex, Status};

/// Replication of a new cluster, as the administrator's guide describes it.
pub const DEFAULT_POLICY: ReplicaPolicy =
    ReplicaPolicy { normal: 1, minimum: 1, tier: 0, domain: FailureDomain::Host };
/// Messages show only the end of longer paths.
const LONGEST_PATH_BYTES: usize = 4096;
/// Answers remembered for each session.
const MOST_ANSWERS: usize = 512;
/// Deferred sharers that are entered after each command, for which a writer may wait, and at each tick.
const SHARERS_PER_COMMAND: u64 = 256;
const SHARERS_PER_TICK: u64 = 16_384;

/// Whether a CS is up, as far as the master knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    Active,
    Inactive,
    Offline,
}

/// A chunk server in the registry.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct CsRecord {
    /// Until the CS registers: the nonce of the request that made it ([`Op::NewCs`]).
    pub host_id: [u8; 16],
    pub host: String,
    /// room.row.rack, or empty.
    pub location: String,
    pub tier: u8,
    /// 0 until it registers for the first time.
    pub shards: u16,
    pub dropped: bool,
    /// It is to be dropped once it holds nothing.
    pub draining: bool,
}

impl CsRecord {
    pub fn status(&self, live: Liveness) -> CsStatus {
        match live {
            _ if self.dropped => CsStatus::Dropped,
            Liveness::Active => CsStatus::Active,
            Liveness::Inactive => CsStatus::Inactive,
            Liveness::Offline => CsStatus::Offline,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct MdsRecord {
    pub addr: SocketAddr,
    pub raft_addr: SocketAddr,
}

/// What repair should do next for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairStep {
    /// Propose this change (drop of an offline replica, return of a stale one, removal of a surplus one).
    Change(SetChange),
    /// Choose a new CS and propose AddLearner.
    Place,
    /// More replicas are in sync than wanted: choose one and propose its removal.
    Surplus,
    /// A learner is being filled: make sure its primary knows (`CsCommand::Repair`).
    Filling,
}

pub struct State {
    data: Data,
    /// Derived: which chunks have a replica on a CS.
    on_cs: SortedMap<CsId, RoaringTreemap>,
    /// Derived too.
    quotas: quotas::Quotas,
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        self.data.counters.applied = index;
        let mut effects = Vec::new();
        let reply = match command {
            Command::Client { client, request, time_ms, op } => {
                self.client_command(*client, *request, *time_ms, op, &mut effects)
            }
            Command::Internal { time_ms, op } => self.internal(*time_ms, op, &mut effects),
        };
        self.enter_sharers(SHARERS_PER_COMMAND);
        self.update_accounts();
        Outcome { reply, effects }
    }

    /// Works off some of what large commands have left. Every server calls it at each tick; it changes no answer of the log.
    pub fn advance_backlogs(&mut self) {
        self.enter_sharers(SHARERS_PER_TICK);
        self.advance_accounts();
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
        if client == ClientId(0) && self.remembers_answer_to(request) {
            return self.tool_command(request, now, op, effects);
        }
        if client == ClientId(0) || request == 0 {
            return self.run(client, now, op, effects);
        }
        let Some(session) = self.data.sessions.get(&client) else {
            return Refusal { status: Status::StaleHandle, detail: format!("session {client} has ended") }
                .into();
        };
        match session.answers.get(&request) {
            Some(Answer::Wire(reply)) => return Reply::Wire(reply.clone().load()),
            Some(Answer::Maps) => {
                // The sets may have changed since, and a fork may have replaced a shared chunk: what the file has now
                // answers the request as well.
                let Op::Allocate { file, first, count, .. } = op else { return Reply::Maps(Vec::new()) };
                return self.map(*file, *first, *count).map_or_else(Reply::from, Reply::Maps);
            }
            None => {}
        }
        let reply = self.run(client, now, op, effects);
        if effects.last() == Some(&Effect::RollbackBegun) {
            self.note_rollback_request(client, request);
        }
        if let Some(session) = self.data.sessions.get_mut(&client) {
            let answer = match &reply {
                Reply::Wire(reply) => Answer::of(reply),
                Reply::Maps(_) => Answer::Maps,
                Reply::Sets(_) => return reply,
            };
            session.answers.insert(request, answer);
            if session.answers.len() > MOST_ANSWERS {
                pop_first(&mut session.answers);
            }
        }
        reply
    }

    /// The same for a request without a session.
    fn tool_command(&mut self, request: u64, now: u64, op: &Op, effects: &mut Vec<Effect>) -> Reply {
        if let Some(reply) = self.answer_to_tool(request) {
            return Reply::Wire(reply);
        }
        let reply = self.run(ClientId(0), now, op, effects);
        if effects.last() == Some(&Effect::RollbackBegun) {
            self.note_rollback_request(ClientId(0), request);
        }
        if let Reply::Wire(reply) = &reply
            && !matches!(reply, MdsReply::Failed { .. })
        {
            self.data.tool_answers.insert(self.applied(), request, Answer::of(reply));
        }
        reply
    }

    fn run(&mut self, client: ClientId, now: u64, op: &Op, effects: &mut Vec<Effect>) -> Reply {
        if let Err(refusal) = self.check_mutable(client, op).and_then(|()| self.check_keys(op)) {
            return refusal.into();
        }
        let result = match op {
            Op::OpenSession { host, mount_point, nonce } => {
                let client = self.open_session(host, mount_point, *nonce);
                Ok(self.session_reply(client))
            }
            Op::Rights(op) => self.rights_op(now, op, effects),
            Op::Frozen(op) => self.frozen_op(now, op, effects),
            Op::SetProperty(set) => self.set_property(set, effects),
            Op::Posix(change) => self.posix_op(client, now, change, effects),
            Op::Mirror(op) => self.mirror_op(client, now, op, effects),
            Op::CloseSession => {
                self.end_session(client, false, effects);
                Ok(MdsReply::Done)
            }
            Op::Allocate { file, lease, first, count, placements } => {
                let newest = self.newest_chunk();
                match self.allocate(client, *file, *lease, *first, *count, placements, effects) {
                    Ok(views) => {
                        let new = views.iter().filter(|view| view.chunk > newest);
                        effects.extend(new.map(|view| Effect::ChunkBound { chunk: view.chunk }));
                        return Reply::Maps(views);
                    }
                    Err(refusal) => Err(refusal),
                }
            }
            Op::Tenant(op) => self.tenant_op(client, now, op, effects),
            Op::Rewrap(records) => self.rewrap(records),
            Op::Admin(op) => return self.internal(now, op, effects),
            Op::Locks(op) => self.lock_op(client, op, effects),
            Op::Owner(op) => self.owner_op(client, op, effects),
            Op::Trash(op) => self.trash_op(now, op, effects),
            Op::Adopt { keep } => self.adopt(client, keep, effects),
            Op::Revoke { file } => self.revoke(*file, effects),
            Op::Share { file, lease, lock } => self.share(client, *file, *lease, *lock),
            Op::NewCs { .. }
            | Op::SetPolicy { .. }
            | Op::SetPolicyBelow { .. }
            | Op::AddMds { .. }
            | Op::RemoveMds { .. }
            | Op::SetConfig { .. }
            | Op::LoadLicense { .. } => self.admin_op(now, op, effects),
            Op::AddNode(_) | Op::SetPassword(_) | Op::ChangeKey(_) | Op::TakeOut { .. } => {
                self.node_op(now, op, effects)
            }
            _ => self.file_op(client, now, op, effects),
        };
        match result {
            Ok(reply) => {
                self.confine_leases(op, &reply, effects);
                Reply::Wire(reply)
            }
            Err(refusal) => refusal.into(),
        }
    }

    /// Answers requests that only read the state (Lookup, GetAttr, ReadDir, ReadLink, GetXattr, ListXattr, Map,
    /// Resolve, Events, ListChunks, GetConfig). `None` for all others.
    pub fn query(&self, request: &MdsRequest) -> Option<Reply> {
        if let Some(result) = self.query_view(request) {
            return Some(result.map_or_else(Reply::from, Reply::Wire));
        }
        let result = match request {
            MdsRequest::Lookup { parent, name } => self.lookup(*parent, name).map(MdsReply::Attr),
            MdsRequest::GetAttr { file } => self.attr(*file).map(MdsReply::Attr),
            MdsRequest::Resolve { path } => self.resolve(path).map(MdsReply::Attr),
            MdsRequest::ResolveFrom { directory, path } => {
                self.resolve_from(*directory, path).map(MdsReply::Attr)
            }
            MdsRequest::ReadDir { directory, after, limit } => self
                .read_dir(*directory, after, *limit)
                .map(|(entries, more)| MdsReply::Entries { entries, more }),
            MdsRequest::ReadLink { file } => self.inode(*file).and_then(|inode| match &inode.body {
                Body::Symlink { target } => Ok(MdsReply::Link { target: target.to_string() }),
                _ => refuse(Status::InvalidArgument, "not a symbolic link"),
            }),
            MdsRequest::GetXattr { file, name } => {
                self.inode(*file).and_then(|inode| match inode.xattr(name) {
                    Some(value) => Ok(MdsReply::Xattr { value: value.clone() }),
                    None => refuse(Status::NoAttribute, name.clone()),
                })
            }
            MdsRequest::ListXattr { file } => self
                .inode(*file)
                .map(|inode| MdsReply::XattrNames { names: inode.xattr_names().cloned().collect() }),
            MdsRequest::Map { file, first, count } => match self.map(*file, *first, *count) {
                Ok(views) => return Some(Reply::Maps(views)),
                Err(refusal) => Err(refusal),
            },
            MdsRequest::ListChunks { after, limit } => {
                return Some(Reply::Maps(self.list_chunks(*after, (*limit).min(10_000))));
            }
            MdsRequest::Events { after, limit } => {
                let (events, last) = self.events(*after, *limit);
                Ok(MdsReply::Events { events, last })
            }
            // Opened only to look, without a lease, because another client writes to the file.
            MdsRequest::Open { file, .. } => self.inode(*file).map(|inode| MdsReply::Opened {
                attr: self.attr_of(*file, inode),
                lease: LeaseId(0),
                written_by: self.data_version(inode.last_writer),
                first: None,
            }),
            MdsRequest::RevokeStat { file, leases } => Ok(self.revoke_stat(*file, leases)),
            MdsRequest::Locks(request) => self.lock_query(request),
            MdsRequest::Owner(request) => self.ownership(request.file).map(MdsReply::Ownership),
            MdsRequest::Trash(request) => self.trash_query(request),
            MdsRequest::GetConfig => Ok(MdsReply::Config { settings: self.settings() }),
            _ => return None,
        };
        Some(match result {
            Ok(reply) => Reply::Wire(reply),
            Err(refusal) => refusal.into(),
        })
    }

    /// Index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.data.counters.applied
    }

    pub fn lookup(&self, parent: FileId, name: &str) -> Result<FileAttr, Refusal> {
        if let Some(found) = self.lookup_by_view(parent, name) {
            return found;
        }
        if name == ".." {
            let above = self.inode(parent)?.parent;
            return self.attr(if parent == ROOT { ROOT } else { above });
        }
        match self.entry(parent, name)? {
            Some(file) => self.attr(file),
            None => refuse_name(Status::NotFound, name),
        }
    }

    pub fn resolve(&self, path: &str) -> Result<FileAttr, Refusal> {
        self.resolve_from(ROOT, path)
    }

    /// Resolves a path as if `root` were the root.
    fn resolve_from(&self, root: FileId, path: &str) -> Result<FileAttr, Refusal> {
        let mut at = root;
        for name in path.split('/').filter(|n| !n.is_empty() && *n != ".") {
            if (at, name) != (root, "..") {
                at = self.lookup(at, name).or_else(|missing| self.at_snapshot(at, name).ok_or(missing))?.file;
            }
        }
        self.shown_attr(at)
    }

    pub fn read_dir(
        &self,
        directory: FileId,
        after: &str,
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool), Refusal> {
        self.directory(directory)?;
        let mut rest = self.entries(directory, after);
        let mut entries = Vec::new();
        for (name, file) in rest.by_ref().take(limit.clamp(1, 10_000) as usize) {
            let inode = self.inode(file)?;
            let mut attr = self.attr_of(file, inode);
            attr.mode &= !NO_XATTRS; // Clients can set any bit.
            if inode.xattr_names().next().is_none() {
                attr.mode |= NO_XATTRS;
            }
            entries.push(DirEntry { name: name.to_string(), attr });
        }
        Ok((entries, rest.next().is_some()))
    }

    /// Absolute path for messages. Control characters could forge lines of the event log, or command a terminal.
    pub fn path_of(&self, file: FileId) -> String {
        self.unmasked_path_of(file).replace(char::is_control, "?")
    }

    /// The same with its control characters, for a field that programs read.
    pub fn unmasked_path_of(&self, file: FileId) -> String {
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut at = file;
        while at != ROOT {
            if bytes > LONGEST_PATH_BYTES {
                names.push("…".to_string());
                break;
            }
            let Some(parent) = self.data.inodes.get(at).map(|i| i.parent) else {
                return format!("file {file}");
            };
            if !self.data.inodes.contains(parent) {
                return format!("file {file} (unlinked)");
            }
            let entry =
                || self.entries(parent, "").find(|(_, child)| *child == at).map(|(name, _)| name.to_string());
            let name = self.label_of_root(at, parent).or_else(entry).unwrap_or("?".into());
            bytes += name.len() + 1;
            let shown = if wire::name::is_escaped(&name) { name.replace('\0', "\\x") } else { name };
            names.push(shown);
            at = parent;
        }
        names.reverse();
        format!("/{}", names.join("/"))
    }

    /// Policy of a file or directory (for placement of its chunks).
    pub fn policy(&self, file: FileId) -> Result<ReplicaPolicy, Refusal> {
        Ok(self.inode(file)?.policy)
    }

    /// The policy of a file or directory that has a name.
    pub fn named_policy(&self, file: FileId) -> Option<ReplicaPolicy> {
        self.data.inodes.get(file).filter(|inode| inode.is_named(file)).map(|inode| inode.policy)
    }

    /// The policies of the files and directories that have names, from an id on.
    pub fn policies_from(&self, first: FileId) -> impl Iterator<Item = (FileId, ReplicaPolicy)> + '_ {
        let named = self.data.inodes.range(first).filter(|(file, inode)| inode.is_named(*file));
        named.filter(|(file, _)| self.placed_like(*file) == *file).map(|(file, inode)| (file, inode.policy))
    }

    pub fn root_policy(&self) -> ReplicaPolicy {
        self.policy(ROOT).unwrap_or(DEFAULT_POLICY)
    }

    pub fn file_count(&self) -> u64 {
        self.data.inodes.len()
    }

    pub fn chunk_count(&self) -> u64 {
        self.data.chunks.len()
    }

    /// The largest chunk id that was ever given, 0 if there was none.
    pub fn newest_chunk(&self) -> ChunkId {
        ChunkId(self.data.counters.next_chunk - 1)
    }

    pub fn cs(&self, cs: CsId) -> Option<&CsRecord> {
        self.data.small.cs.get(&cs)
    }

    /// Batches that a shard's journal is known to have held: an old copy of its directory has fewer.
    pub fn journal_batches(&self, cs: CsId, shard: ShardIndex) -> u64 {
        self.data.journals.get(&(cs, shard)).copied().unwrap_or(0)
    }

    pub fn cs_list(&self) -> Box<dyn Iterator<Item = (CsId, &CsRecord)> + '_> {
        Box::new(self.data.small.cs.iter().map(|(cs, record)| (*cs, record)))
    }

    pub fn mds_list(&self) -> Box<dyn Iterator<Item = (MdsId, &MdsRecord)> + '_> {
        Box::new(self.data.small.mds.iter().map(|(id, record)| (*id, record)))
    }

    pub fn events(&self, after: u64, limit: u32) -> (Vec<Event>, u64) {
        let found = self.data.events.range(after.saturating_add(1)..).take(limit.min(10_000) as usize);
        (found.map(|(_, e)| e.clone()).collect(), self.data.counters.next_event - 1)
    }

    pub fn license(&self) -> Option<&SignedLicense> {
        self.data.small.license.as_ref()
    }

    pub fn event(&self, number: u64) -> Option<&Event> {
        self.data.events.get(&number)
    }
}

/// Removes the entry with the smallest key.
fn pop_first<K: Ord + Copy, V: Clone>(map: &mut base::cow::CowMap<K, V>) {
    if let Some(first) = map.get_min().map(|(key, _)| *key) {
        map.remove(&first);
    }
}
