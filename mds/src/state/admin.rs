//! Administration: policies, settings, registries, the event log, and the service's own commands.

use super::answer::{Effect, Refusal, Reply, refuse};
use super::data::{Body, MOST_CS};
use super::{CsRecord, Internal, MdsRecord, Op, State, config};
use shards::plural;
use std::net::SocketAddr;
use std::time::Duration;
use wire::attribute::Attribute;
use wire::cs_api::ChunkReport;
use wire::license::SignedLicense;
use wire::mds_api::{Event, MdsReply, Setting, Severity, setting_number};
use wire::{ChunkId, CsId, Feature, FileId, MdsId, Role, Status};

pub fn no_such_mds(id: MdsId) -> String {
    format!("there is no MDS#{id}: 'pstorage stat' lists the metadata servers")
}

const MOST_EVENTS: usize = 20_000;
/// How many files and chunks of files one command changes an attribute of: a few ms of work. Never change it: it
/// decides what an entry of the log does, and servers with another number would come to another state.
const MOST_AT_ONCE: usize = 1024;
/// The deletions that are forgotten when their server is dropped. The master sees to the rest. Never change it either.
const FORGOTTEN_AT_ONCE: usize = 16_384;

fn parse_attribute(name: &str, value: &str) -> Result<Attribute, Refusal> {
    Attribute::parse(name, value).or_else(|why| refuse(Status::InvalidArgument, why))
}

impl State {
    pub(super) fn admin_op(
        &mut self,
        now: u64,
        op: &Op,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        match op {
            Op::NewCs { nonce, host } => self.new_cs(*nonce, host),
            Op::SetPolicy { file, name, value, recursive } => {
                self.set_attribute(*file, parse_attribute(name, value)?, *recursive, effects)?;
                effects.push(Effect::PolicyChanged);
                Ok(MdsReply::Done)
            }
            Op::SetPolicyBelow { name, value, directories, after } => {
                let attribute = parse_attribute(name, value)?;
                let answer = self.change_below(attribute, directories, after, effects);
                effects.push(Effect::PolicyChanged);
                Ok(answer)
            }
            Op::AddMds { addr, raft_addr } => self.add_mds(now, *addr, *raft_addr, effects),
            Op::RemoveMds { id } => self.remove_mds(now, *id, effects),
            Op::SetConfig { key, value } => {
                config::check(key, value).or_else(|why| refuse(Status::InvalidArgument, why))?;
                if key == config::LEASE_TIMEOUT_MS {
                    self.data.small.believed_timeout_ms = self.believed_timeout().as_millis() as u64;
                }
                self.data.small.config.insert(key.clone(), value.clone());
                effects.push(Effect::ConfigChanged { key: key.clone() });
                self.log(now, "MDS", Severity::Info, format!("{key} was set to {value}"), effects);
                Ok(MdsReply::Done)
            }
            Op::LoadLicense { license, renew } => self.load_license(now, license, *renew, effects),
            other => refuse(Status::BadRequest, format!("{other:?} is not an administrator's operation")),
        }
    }

    fn new_cs(&mut self, nonce: [u8; 16], host: &str) -> Result<MdsReply, Refusal> {
        // The request is repeated, as the answer was lost.
        let is_same = |r: &CsRecord| r.host_id == nonce && r.shards == 0 && !r.dropped;
        if let Some((cs, _)) = self.data.small.cs.iter().find(|(_, record)| is_same(record)) {
            return Ok(MdsReply::NewCs { cs: *cs });
        }
        if self.data.counters.next_cs >= MOST_CS {
            return refuse(Status::NoSpace, "no more numbers for chunk servers");
        }
        let cs = CsId(self.data.counters.next_cs);
        self.data.counters.next_cs += 1;
        let record = CsRecord {
            host_id: nonce,
            host: host.into(),
            location: String::new(),
            tier: 0,
            shards: 0,
            dropped: false,
            draining: false,
        };
        self.data.small.cs.insert(cs, record);
        Ok(MdsReply::NewCs { cs })
    }

    fn add_mds(
        &mut self,
        now: u64,
        addr: SocketAddr,
        raft_addr: SocketAddr,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let known = self.data.small.mds.iter().find(|(_, r)| r.addr == addr).map(|(id, _)| *id);
        if let Some(id) = known {
            return refuse(
                Status::Exists,
                format!("{addr} is MDS#{id} already; if it was never started, remove it first (rm-mds {id})"),
            );
        }
        let id = MdsId(self.data.counters.next_mds);
        self.set_mds(id, MdsRecord { addr, raft_addr });
        effects.push(Effect::MdsChanged { id, removed: false });
        self.log(now, "MDS", Severity::Info, format!("MDS#{id} at {addr} was added"), effects);
        Ok(MdsReply::Mds { id })
    }

    fn remove_mds(&mut self, now: u64, id: MdsId, effects: &mut Vec<Effect>) -> Result<MdsReply, Refusal> {
        if self.data.small.mds.len() == 1 {
            return refuse(Status::InvalidArgument, "the last metadata server can't be removed");
        }
        let Some(gone) = self.data.small.mds.remove(&id) else {
            return refuse(Status::NotFound, no_such_mds(id));
        };
        effects.push(Effect::MdsChanged { id, removed: true });
        self.log(now, "MDS", Severity::Info, format!("MDS#{id} at {} was removed", gone.addr), effects);
        Ok(MdsReply::Done)
    }

    fn load_license(
        &mut self,
        now: u64,
        license: &SignedLicense,
        renew: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let (new, old) = (&license.license, self.data.small.license.as_ref().map(|l| &l.license));
        match old {
            _ if !renew => {}
            None => {
                return refuse(Status::NotFound, "there is no license to update: use load-license");
            }
            Some(old) if old.key_number != new.key_number => {
                let detail = format!(
                    "license {} is not a newer one of {}: use load-license to replace it",
                    new.key_number, old.key_number
                );
                return refuse(Status::InvalidArgument, detail);
            }
            Some(old) if old.issued_s >= new.issued_s => {
                let detail = format!("license {} is not newer than the installed one", new.key_number);
                return refuse(Status::InvalidArgument, detail);
            }
            Some(_) => {}
        }
        let message = format!("License {} of {} was loaded", new.key_number, new.owner);
        self.data.small.license = Some(license.clone());
        self.log(now, "MDS", Severity::Info, message, effects);
        Ok(MdsReply::Done)
    }

    fn set_mds(&mut self, id: MdsId, record: MdsRecord) {
        self.data.counters.next_mds = self.data.counters.next_mds.max(id.0 + 1);
        self.data.small.mds.insert(id, record);
    }

    pub(super) fn set_attribute(
        &mut self,
        file: FileId,
        attribute: Attribute,
        recursive: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.inode(file)?;
        let mut targets = vec![file];
        let mut changed = Vec::new();
        while let Some(at) = targets.pop() {
            let Some(inode) = self.data.inodes.get_mut(at) else { continue };
            // Clients that have the file open continue with the old chunk size.
            let is_open = !inode.leases().is_empty();
            let holds_chunks =
                matches!(&inode.body, Body::File { chunks, .. } if is_open || !chunks.is_empty());
            match attribute {
                Attribute::ChunkBytes(_) if holds_chunks && at == file => {
                    return refuse(
                        Status::InvalidArgument,
                        "the chunk size of a file with data, or that is open, can't change",
                    );
                }
                Attribute::ChunkBytes(_) if holds_chunks => {}
                Attribute::ChunkBytes(bytes) => inode.chunk_bytes = bytes,
                _ => attribute.change(&mut inode.policy),
            }
            match &inode.body {
                Body::Directory { .. } if recursive => {
                    targets.extend(self.entries(at, "").map(|(_, file)| file))
                }
                Body::File { chunks, .. } if chunks.len() > self.data.had_in_sync.len() as u64 => {
                    let is_its = |chunk: &ChunkId| {
                        self.data.chunks.get(*chunk).and_then(|record| chunks.get(record.index))
                            == Some(*chunk)
                    };
                    changed.extend(self.data.had_in_sync.keys().copied().filter(is_its));
                }
                Body::File { chunks, .. } => {
                    let lacks_some = |chunk: &ChunkId| self.data.had_in_sync.contains_key(chunk);
                    changed.extend(chunks.chunks().filter(lacks_some));
                }
                _ => {}
            }
        }
        for chunk in changed {
            self.policy_changed(chunk, effects);
        }
        Ok(())
    }

    /// Changes an attribute of up to [`MOST_AT_ONCE`] files and chunks below directories; the answer says what is left.
    /// A directory is changed before its entries: files that are made there meanwhile inherit the new attribute.
    fn change_below(
        &mut self,
        attribute: Attribute,
        directories: &[FileId],
        mut after: &str,
        effects: &mut Vec<Effect>,
    ) -> MdsReply {
        let mut directories = directories.to_vec();
        let (mut changed, mut room) = (0, MOST_AT_ONCE);
        while let Some(directory) = directories.pop() {
            let entries = self.entries(directory, std::mem::take(&mut after)).take(room);
            let entries: Vec<_> = entries.map(|(name, file)| (name.clone(), file)).collect();
            for (name, file) in entries {
                let look = |state: &State| state.data.inodes.get(file).map(|i| (i.policy, i.chunk_bytes));
                let before = look(self);
                // Refused where a file with data keeps its chunk size.
                let _ = self.set_attribute(file, attribute, false, effects);
                changed += u64::from(look(self) != before);
                let chunks = match self.data.inodes.get(file).map(|inode| &inode.body) {
                    Some(Body::Directory { .. }) => {
                        directories.push(file);
                        0
                    }
                    Some(Body::File { chunks, .. }) => chunks.len() as usize,
                    _ => 0,
                };
                room = room.saturating_sub(1 + chunks);
                if room == 0 {
                    directories.push(directory);
                    return MdsReply::SetBelow { changed, directories, after: name.to_string() };
                }
            }
        }
        MdsReply::SetBelow { changed, directories, after: String::new() }
    }

    pub(super) fn internal(&mut self, now: u64, op: &Internal, effects: &mut Vec<Effect>) -> Reply {
        match op {
            Internal::Noop => {}
            Internal::Coding(op) => self.coding_op(op, effects),
            Internal::Recovery(step) => {
                if let Err(refusal) = self.recovery_step(now, step, effects) {
                    return refusal.into();
                }
            }
            Internal::Salvage(op) => {
                if let Err(refusal) = self.salvage_op(now, op, effects) {
                    return refusal.into();
                }
            }
            Internal::RegisterCs { cs, host_id, host, location, tier, shards } => {
                let Some(record) = self.data.small.cs.get_mut(cs).filter(|r| !r.dropped) else {
                    let detail = format!("CS#{cs} was dropped or never created");
                    return Refusal { status: Status::StaleHandle, detail }.into();
                };
                (record.host_id, record.tier, record.shards) = (*host_id, *tier, *shards);
                (record.host, record.location) = (host.clone(), location.clone());
            }
            Internal::DropCs { cs, force } => return self.drop_cs(now, *cs, *force, effects),
            Internal::DrainCs { cs, draining } => return self.drain_cs(now, *cs, *draining, effects),
            Internal::ChangeSets { changes } => {
                return Reply::Sets(changes.iter().map(|c| self.change_set(c, effects)).collect());
            }
            Internal::Deleted { cs, chunks } => {
                for chunk in chunks {
                    self.data.pending_deletes.remove(&(*cs, *chunk));
                }
            }
            Internal::DeleteStrays { cs, chunks } => {
                // The state may have moved on since the master looked.
                let strays: Vec<ChunkId> =
                    chunks.iter().copied().filter(|c| self.is_stray(*cs, *c)).collect();
                self.must_delete(*cs, strays, effects);
            }
            Internal::BlocksGone { cs, chunk, first_block, blocks } => {
                if self.note_gone(*chunk, *first_block, *blocks) {
                    let message = self.gone_text(*cs, *chunk, *first_block, *blocks);
                    self.log(now, "CS", Severity::Err, message, effects);
                }
            }
            Internal::StillLost { chunk, epoch, lost } => {
                if self.replace_lost(*chunk, *epoch, lost) {
                    let message = format!("The lost blocks of chunk {chunk} were all written again");
                    self.log(now, "CS", Severity::Info, message, effects);
                }
            }
            Internal::SetDrives { cs, drives } => self.data.drives.set(*cs, (**drives).clone()),
            Internal::SetExports { export, started, stopped } => self.set_exports(export, started, stopped),
            Internal::EndRevoked { leases } => self.end_revoked(leases, effects),
            Internal::ExpireClients { clients } => {
                for client in clients {
                    self.end_session(*client, true, effects);
                }
            }
            Internal::Event { system, severity, message } => {
                self.log(now, system, *severity, message.clone(), effects);
            }
            Internal::SetMds { id, addr, raft_addr } => {
                self.set_mds(*id, MdsRecord { addr: *addr, raft_addr: *raft_addr });
            }
            Internal::Found(foundation) => self.found(now, foundation),
            Internal::Renewed { generation, nodes } => self.note_renewed(*generation, nodes),
            Internal::Forked { cs, to, sequence } => self.forked(*cs, *to, *sequence, effects),
            Internal::JournalsAt { journals } => {
                self.data.journals.extend(journals.iter().map(|(cs, shard, at)| ((*cs, *shard), *at)));
            }
            Internal::BelievedTimeout { timeout_ms } => self.data.small.believed_timeout_ms = *timeout_ms,
            Internal::RaiseLevel { level, id } => {
                self.raise_level(now, wire::FeatureLevel(*level), wire::ClusterId(*id), effects);
            }
            Internal::StartMaintenance(host) => self.start_maintenance(now, host, effects),
            Internal::EndMaintenance { host, until_ms } => {
                self.end_maintenance(now, host, *until_ms, effects)
            }
            Internal::Stamped { cs } => self.data.level.unstamped.retain(|other| !cs.contains(other)),
        }
        Reply::Wire(MdsReply::Done)
    }

    fn gone_text(&self, cs: CsId, chunk: ChunkId, first_block: u32, blocks: u32) -> String {
        let view = self.chunk(chunk);
        let place = view.and_then(|v| Some((self.attr(v.file).ok()?, v)));
        let where_in_file = place.map_or_else(String::new, |(attr, view)| {
            let block_bytes = wire::BLOCK_BYTES as u64;
            let start =
                u64::from(view.index) * u64::from(attr.chunk_bytes) + u64::from(first_block) * block_bytes;
            let end = start + u64::from(blocks) * block_bytes;
            let sharers = match self.files_of(chunk).len() {
                0..=1 => String::new(),
                files => format!("; 'pstorage explain {chunk}' names all {files} files that share them"),
            };
            format!(" ({}, bytes {start} to {end}{sharers})", self.path_of(view.file))
        });
        format!(
            "{blocks} blocks of chunk {chunk} from {first_block} on{where_in_file} are gone: they are damaged on CS#{cs}, \
             and no other replica is in sync. Reading them fails until they are written anew; restore them from a backup"
        )
    }

    fn drain_cs(&mut self, now: u64, cs: CsId, draining: bool, effects: &mut Vec<Effect>) -> Reply {
        let Some(record) = self.data.small.cs.get_mut(&cs).filter(|r| !r.dropped) else {
            return Refusal { status: Status::NotFound, detail: format!("there is no CS#{cs}") }.into();
        };
        if std::mem::replace(&mut record.draining, draining) == draining {
            return Reply::Wire(MdsReply::Done);
        }
        let left = self.replica_count(cs);
        let message = match draining {
            true => format!("CS#{cs} is being removed: {left} replicas have to go elsewhere"),
            false => format!("The removal of CS#{cs} was cancelled: {left} replicas are still there"),
        };
        self.log(now, "MDS", Severity::Info, message, effects);
        effects.push(Effect::PolicyChanged);
        Reply::Wire(MdsReply::Done)
    }

    /// Refused while the server holds in-sync replicas, or with `force` while it holds the only one of a chunk.
    pub(super) fn drop_cs(&mut self, now: u64, cs: CsId, force: bool, effects: &mut Vec<Effect>) -> Reply {
        let waits =
            |open: &super::Recovery| open.waiting_chunks > 0 || self.chunks_without_base().next().is_some();
        if !force && self.recovery().is_some_and(waits) {
            let detail = format!("CS#{cs} may hold chunks that the recovery waits for; nothing was dropped");
            return Refusal { status: Status::InvalidArgument, detail }.into();
        }
        let there: Vec<ChunkId> = self.chunks_on(cs, ChunkId(0)).collect();
        let needed = there.iter().filter_map(|c| self.chunk(*c)).filter(|view| {
            let in_sync = |other: CsId| view.role_of(other) == Some(Role::InSync);
            in_sync(cs) && (!force || view.in_sync().all(|other| other == cs))
        });
        let needed = needed.count();
        if needed > 0 {
            let detail = match force {
                true => {
                    format!(
                        "CS#{cs} holds the only good replica of {}; nothing was dropped",
                        plural(needed, "chunk")
                    )
                }
                false => format!("CS#{cs} still holds {}; nothing was dropped", plural(needed, "replica")),
            };
            return Refusal { status: Status::InvalidArgument, detail }.into();
        }
        let is_needed = |fragment: &ChunkId| self.is_needed(cs, *fragment, &|_| true);
        let bases = if force {
            self.fragments_on(cs).filter(is_needed).count() as u64
        } else {
            self.fragment_count(cs)
        };
        if bases > 0 {
            let detail = format!(
                "CS#{cs} holds needed fragments of {}; nothing was dropped",
                plural(bases, "coded chunk")
            );
            return Refusal { status: Status::InvalidArgument, detail }.into();
        }
        let Some(record) = self.data.small.cs.get_mut(&cs) else {
            return Refusal { status: Status::NotFound, detail: format!("there is no CS#{cs}") }.into();
        };
        (record.dropped, record.draining) = (true, false);
        self.note_lost(cs);
        self.lose_fragments(cs, effects);
        for chunk in there {
            let Some(view) = self.chunk(chunk) else { continue };
            let action = super::SetAction::Remove { cs, force: true };
            self.change_set(&super::SetChange { chunk, epoch: view.epoch, action }, effects);
        }
        let most = if self.level().has(Feature::SteppedDeletions) { FORGOTTEN_AT_ONCE } else { usize::MAX };
        let deletes: Vec<ChunkId> = self.pending_deletes(cs).take(most).collect();
        deletes.into_iter().for_each(|chunk| {
            self.data.pending_deletes.remove(&(cs, chunk));
        });
        effects.push(Effect::CsDropped { cs });
        self.log(now, "MDS", Severity::Info, format!("CS#{cs} was dropped"), effects);
        Reply::Wire(MdsReply::Done)
    }

    pub(super) fn log(
        &mut self,
        time_ms: u64,
        system: &str,
        severity: Severity,
        message: String,
        effects: &mut Vec<Effect>,
    ) {
        let number = self.data.counters.next_event;
        self.data.counters.next_event += 1;
        self.data.events.insert(number, Event { number, time_ms, system: system.into(), severity, message });
        if self.data.events.len() > MOST_EVENTS {
            super::pop_first(&mut self.data.events);
        }
        effects.push(Effect::Logged { event: number });
    }

    pub(super) fn is_stray(&self, cs: CsId, chunk: ChunkId) -> bool {
        let record = self.data.chunks.get(chunk);
        record.is_none_or(|r| r.replicas.iter().all(|(on, _)| on != cs))
            && !self.is_fork_of(cs, chunk)
            && !self.has_fragment(cs, chunk)
            && !self.is_kept(chunk)
    }

    /// Reported chunks that the CS must not hold; propose `Internal::DeleteStrays` for them.
    pub fn strays(&self, cs: CsId, report: &[ChunkReport]) -> Vec<ChunkId> {
        report.iter().filter(|r| self.is_stray(cs, r.chunk)).map(|r| r.chunk).collect()
    }

    /// Whether a reported chunk is newer than this state: the state is an old copy then, e.g. from a backup.
    pub fn is_behind(&self, report: &ChunkReport) -> bool {
        let known = self.data.chunks.get(report.chunk).filter(|known| !known.replicas.is_waiting());
        report.chunk > self.newest_chunk() || known.is_some_and(|known| report.epoch > known.epoch)
    }

    /// Chunks that the CS still has to delete. Sent a moment after it has registered, and repeated periodically.
    pub fn pending_deletes(&self, cs: CsId) -> Box<dyn Iterator<Item = ChunkId> + '_> {
        let from = self.data.pending_deletes.range((cs, ChunkId(0))..);
        Box::new(from.take_while(move |(on, _)| *on == cs).map(|(_, chunk)| *chunk))
    }

    /// Value of a configuration key in its own unit; see [`config`] for the keys. 0 for an unknown one.
    pub fn config_number(&self, key: &str) -> u64 {
        let Some(key) = config::find(key) else { return 0 };
        let set = self.data.small.config.get(key.name).and_then(|value| setting_number(key.unit, value));
        set.unwrap_or(key.default)
    }

    /// The longest `mds.lease.timeout` that a client may still use: a client that was cut off when it was lowered only
    /// knows the old value.
    pub fn believed_timeout(&self) -> Duration {
        let noted_ms = self.data.small.believed_timeout_ms;
        Duration::from_millis(self.config_number(config::LEASE_TIMEOUT_MS).max(noted_ms))
    }

    pub fn settings(&self) -> Vec<Setting> {
        config::KEYS.iter().map(|key| key.setting(self.config_number(key.name))).collect()
    }
}
