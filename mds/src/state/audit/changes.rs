//! Says what a command is about to change, from the state before it.
//!
//! No match on a command has a wildcard, so a new one does not compile until it is described, or listed as none of the
//! audit log's business. No description holds a key, a digest, a licence or the value of an extended attribute.
//!
//! Mounts, and the drivers that work on them, change ordinary files all the time. So a session's change of a name or a size
//! counts only if it concerns a volume. Commands have no session, and all their changes count.

use super::{Author, Record};
use crate::state::answer::Reply;
use crate::state::namespace::{Body, MARK_XATTR};
use crate::state::{
    Command, FenceOp, FrozenOp, Internal, MirrorOp, Op, RecoveryStep, RightsOp, SalvageOp, SetProperty,
    SiteOp, State, TenantOp, TrashOp, config, queries,
};
use wire::attribute::Attribute;
use wire::encryption::{ENCRYPTION_KEY, KEY_XATTR, KeyRecord};
use wire::mds_api::{
    AttachmentChange, AuditEntry, CLONE_ORIGIN_XATTR, FileKind, KeyStep, MIN_VOLUME_BYTES, MdsReply, Mirror,
    NameChange, PosixChange, RightsChange, VOLUME_XATTR, is_volume, is_volume_size, lies_below,
};
use wire::property::{BACKUP_FAULTS, LAST_BACKUP, NONE};
use wire::rights::Rights;
use wire::{ClientId, FileId, ROOT};

/// Names and values are cut to this length.
const MAX_TEXT_BYTES: usize = 1024;
/// A record has so many of the directories above its file, from the root down.
const MAX_LINEAGE: usize = 64;
/// A session's rename of a directory counts if a volume is among so many files below it, or if there are more.
const MAX_SEARCHED_FILES: usize = 64;
/// The records among which a step of `set-attr -R` looks for its first step.
const RECENT_RECORDS: usize = 64;

const DELETE: &str = "delete";
const RENAME: &str = "rename";
const SET_BELOW: &str = "set-attr-below";

/// Whether the master has to name the author of a command. The exceptions spare the frequent ones that cost.
pub fn may_be_recorded(command: &Command) -> bool {
    let Command::Client { client, op, .. } = command else { return true };
    match op {
        Op::Create { .. } => *client == ClientId(0),
        Op::SetAttr { change, .. } => change.size_bytes.is_some(),
        Op::Posix(change) => change.is_about_names(),
        Op::Rights(op) => !matches!(**op, RightsOp::OpenSession { .. }),
        op => !matches!(
            op,
            Op::OpenSession { .. }
                | Op::CloseSession
                | Op::Open { .. }
                | Op::Release { .. }
                | Op::Extend { .. }
                | Op::Allocate { .. }
                | Op::Settle { .. }
                | Op::Delegate { .. }
                | Op::Share { .. }
                | Op::Locks(_)
                | Op::Owner(_)
                | Op::ReturnChunks { .. }
                | Op::Account(_)
        ),
    }
}

#[derive(Clone)]
pub(in crate::state) struct Place {
    pub path: String,
    /// As in [`Record::lineages`].
    pub lineage: Vec<FileId>,
}

/// How to tell whether a change has taken effect.
#[derive(Default)]
enum Proof {
    /// The command has not failed.
    #[default]
    Reply,
    /// Nor does its reply list this name as refused.
    Entered(String),
    /// A command that fails may have restored some of its files, and one that succeeds may have purged none.
    LeftTrash(FileId),
}

#[derive(Default)]
pub(in crate::state) struct Change {
    action: &'static str,
    path: Option<Place>,
    target: Option<Place>,
    name: Option<String>,
    old: Option<String>,
    new: Option<String>,
    is_recursive: bool,
    proof: Proof,
    /// The file that loses its name, and may enter the trash.
    deleted: Option<FileId>,
}

impl Change {
    fn of_cluster(action: &'static str) -> Change {
        Change { action, ..Change::default() }
    }

    pub(super) fn at(action: &'static str, place: Place) -> Change {
        Change { action, path: Some(place), ..Change::default() }
    }

    fn to(self, target: Place) -> Change {
        Change { target: Some(target), ..self }
    }

    fn named(self, name: impl ToString) -> Change {
        Change { name: Some(name.to_string()), ..self }
    }

    fn was(self, old: impl ToString) -> Change {
        Change { old: Some(old.to_string()), ..self }
    }

    fn becomes(self, new: impl ToString) -> Change {
        Change { new: Some(new.to_string()), ..self }
    }

    fn recursive(self, is_recursive: bool) -> Change {
        Change { is_recursive, ..self }
    }

    /// The change as it has taken effect in the state after its command, if it has.
    pub(in crate::state) fn confirmed(self, reply: &Reply, state: &State) -> Option<Change> {
        let trash = state.namespace().trash();
        let is_done = match (&self.proof, reply) {
            (Proof::LeftTrash(file), _) => !trash.contains(*file),
            (_, Reply::Wire(MdsReply::Failed { .. })) => false,
            (Proof::Entered(name), Reply::Wire(MdsReply::Entered { refused, .. })) => {
                refused.iter().all(|refused| refused.name != *name)
            }
            _ => true,
        };
        let is_kept = self.deleted.is_some_and(|file| trash.contains(file));
        is_done.then(|| if is_kept { self.becomes("trash") } else { self })
    }

    pub(super) fn into_record(self, number: u64, time_ms: u64, author: &Author) -> Record {
        let [name, old, new] = [self.name, self.old, self.new]
            .map(|text| text.map(|text| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_string()));
        let [(path, lineage), (target, targets_lineage)] = [self.path, self.target]
            .map(|place| place.map_or((None, Vec::new()), |place| (Some(place.path), place.lineage)));
        let mut shown = author.shown.clone();
        if author.is_mount && ![DELETE, RENAME].contains(&self.action) {
            shown.user.clear();
        }
        let action = self.action.into();
        Record {
            entry: AuditEntry { number, time_ms, author: shown, action, path, target, name, old, new },
            authors_root: author.root,
            lineages: [lineage, targets_lineage],
            is_recursive: self.is_recursive,
        }
    }
}

pub(in crate::state) fn changes_of(state: &State, command: &Command, author: &Author) -> Vec<Change> {
    let is_of_session = matches!(command, Command::Client { client, .. } if *client != ClientId(0));
    let mut found = Changes { state, author, is_of_session, changes: Vec::new() };
    match command {
        Command::Client { op, .. } => found.op(op),
        Command::Internal { op, .. } => found.internal(op),
    }
    found.changes
}

struct Changes<'a> {
    state: &'a State,
    author: &'a Author,
    is_of_session: bool,
    changes: Vec<Change>,
}

/// A directory and a name in it.
type Name<'a> = (FileId, &'a str);

#[deny(clippy::wildcard_enum_match_arm)]
impl Changes<'_> {
    fn op(&mut self, op: &Op) {
        match op {
            Op::Create { parent, name, kind, .. } => self.create((*parent, name), *kind),
            Op::Unlink { parent, name, .. } => self.delete((*parent, name), Proof::Reply),
            Op::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } => {
                self.rename((*from_parent, from_name), (*to_parent, to_name), *exchange)
            }
            Op::Enter { directory, changes, .. } => self.enter(*directory, changes),
            Op::Clone { file, parent, name } => self.copy("clone", *file, (*parent, name)),
            Op::SetAttr { file, change } => {
                change.size_bytes.into_iter().for_each(|to| self.resize(*file, to))
            }
            Op::SetXattr { file, name, value, .. } => self.xattr(*file, name, Some(value)),
            Op::RemoveXattr { file, name } => self.xattr(*file, name, None),
            Op::SetPolicy { file, name, value, recursive } => self.policy(*file, name, value, *recursive),
            Op::SetPolicyBelow { name, value, directories, after } => {
                self.policy_below(directories, after, name, value)
            }
            Op::SetProperty(set) => self.property(set),
            Op::Revoke { file } if self.state.namespace().leases_of_file(*file).is_empty() => {}
            Op::Revoke { file } => self.add(self.on("revoke", *file)),
            Op::Rewrap(records) => {
                if let Some((file, record)) = records.first() {
                    let top = self.common_directory(records.iter().map(|(file, _)| *file)).unwrap_or(*file);
                    self.add(self.on("rotate-file-keys", top).named(key_name(record)));
                }
            }
            Op::Attachment { file, change } => self.attachment(*file, change),
            Op::Posix(change) => self.posix(change),
            Op::Frozen(op) => self.snapshot(op),
            Op::Trash(op) => self.trash(op),
            Op::Mirror(op) => match &**op {
                MirrorOp::Set { directory, expected, new, contents } => {
                    self.mirror(*directory, expected, new, *contents)
                }
                MirrorOp::Discard { parent, name } => {
                    self.add(Change::at("discard", self.place_of_name((*parent, name))).recursive(true))
                }
                MirrorOp::Stage { .. } | MirrorOp::Hold { .. } => {}
            },
            Op::Tenant(op) => match &**op {
                TenantOp::Clone { file, parent, name } => self.copy("clone", *file, (*parent, name)),
                TenantOp::Rename { from_parent, from_name, to_parent, to_name } => {
                    self.rename((*from_parent, from_name), (*to_parent, to_name), false)
                }
                TenantOp::SetProperty(set) => self.property(set),
                TenantOp::ShareChunks(_) => {}
            },

            Op::NewCs { host, .. } => self.add(Change::of_cluster("make-cs").becomes(host)),
            Op::AddMds { addr, .. } => self.add(Change::of_cluster("add-mds").becomes(addr)),
            Op::RemoveMds { id } => self.add(Change::of_cluster("rm-mds").named(format!("MDS#{id}"))),
            Op::SetConfig { key, value } if config::KEYS.iter().any(|known| known.name == key) => {
                let old = self.state.cluster().config_number(key);
                self.add(Change::of_cluster("set-config").named(key).was(old).becomes(value))
            }
            Op::SetConfig { .. } => {}
            Op::AddNode(new) => self.add(Change::of_cluster("auth-node").named(&new.name)),
            Op::TakeOut { node } if self.state.cluster().nodes().taken_out().contains(node) => {}
            Op::TakeOut { node } => self.add(Change::of_cluster("deauth-node").named(format!("node {node}"))),
            Op::SetPassword(_) => self.add(Change::of_cluster("passwd")),
            Op::ChangeKey(step) => self.add(Change::of_cluster("rotate-key").becomes(match step {
                KeyStep::Begin(_) => "started",
                KeyStep::Finish { .. } => "finished",
                KeyStep::Cancel => "cancelled",
            })),
            Op::LoadLicense { .. } => self.add(Change::of_cluster("load-license")),
            Op::Rights(op) => self.rights(op),
            Op::Admin(op) => self.internal(op),

            // Sessions, leases and data.
            Op::OpenSession { .. }
            | Op::CloseSession
            | Op::Adopt { .. }
            | Op::Open { .. }
            | Op::Release { .. }
            | Op::Extend { .. }
            | Op::Allocate { .. }
            | Op::ReturnChunks { .. }
            | Op::Settle { .. }
            | Op::Delegate { .. }
            | Op::Share { .. }
            | Op::Locks(_)
            | Op::Owner(_)
            | Op::Account(_) => {}
        }
    }

    fn internal(&mut self, op: &Internal) {
        let cluster = self.state.cluster();
        let change = Change::of_cluster;
        let of_cs = |cs, new| change("rm-cs").named(format!("CS#{cs}")).becomes(new);
        let found = match op {
            Internal::DropCs { cs, force } => of_cs(cs, if *force { "dropped by force" } else { "dropped" }),
            Internal::DrainCs { cs, draining } => of_cs(cs, if *draining { "draining" } else { "cancelled" }),
            Internal::SetMds { id, addr, .. } => {
                let old = cluster.mds_list().find(|(mds, _)| mds == id).map(|(_, mds)| mds.addr.to_string());
                Change { old, ..change("set-address").named(format!("MDS#{id}")).becomes(addr) }
            }
            Internal::RaiseLevel { level, .. } => change("upgrade").was(cluster.level()).becomes(level),
            Internal::StartMaintenance(host) => change("start-maintenance").named(&host.host),
            Internal::EndMaintenance { host, .. } => change("stop-maintenance").named(host),
            Internal::ExpireClients { clients } => {
                let hosts = clients.iter().filter_map(|client| self.state.leases().host_of(*client));
                let ended: Vec<Change> = hosts.map(|host| change("end-session").named(host)).collect();
                return self.changes.extend(ended);
            }
            Internal::Fence(op) => match &**op {
                FenceOp::Begin { host, .. } => change("fence").named(host),
                FenceOp::End { host, .. } => change("unfence").named(host),
                FenceOp::Complete { .. } => return,
            },
            Internal::Sites(op) => match &**op {
                SiteOp::SetWitness { mds, is_witness } => change("set-witness")
                    .named(format!("MDS#{mds}"))
                    .was(cluster.is_witness(*mds))
                    .becomes(is_witness),
                SiteOp::Prefer { site } => change("set-config")
                    .named(wire::mds_api::PREFERRED_SITE)
                    .was(cluster.preferred_site().unwrap_or(NONE))
                    .becomes(if site.is_empty() { NONE } else { site }),
                SiteOp::Place { .. } | SiteOp::Split { .. } | SiteOp::Rejoin { .. } => return,
            },
            Internal::Salvage(op) => match &**op {
                SalvageOp::Replace(replacement) => {
                    let file = self.state.chunk(replacement.chunk).map_or(ROOT, |view| view.file);
                    self.on("salvage", file).named(format!("chunk {}", replacement.chunk))
                }
                SalvageOp::Reclaim(_) => return,
            },
            Internal::Recovery(step) if **step == RecoveryStep::Finish => change("finish-recovery"),

            // The service does these by itself, or they only note something.
            Internal::Recovery(_)
            | Internal::Noop
            | Internal::RegisterCs { .. }
            | Internal::ChangeSets { .. }
            | Internal::Deleted { .. }
            | Internal::DeleteStrays { .. }
            | Internal::Event { .. }
            | Internal::BlocksGone { .. }
            | Internal::EndRevoked { .. }
            | Internal::Found(_)
            | Internal::Renewed { .. }
            | Internal::Forked { .. }
            | Internal::JournalsAt { .. }
            | Internal::BelievedTimeout { .. }
            | Internal::Stamped { .. }
            | Internal::Coding(_)
            | Internal::StillLost { .. }
            | Internal::SetDrives { .. }
            | Internal::SetExports { .. }
            | Internal::Space(_)
            | Internal::SetSeats { .. } => return,
        };
        self.add(found);
    }

    fn rights(&mut self, op: &RightsOp) {
        let table = self.state.cluster().rights();
        let change = Change::of_cluster;
        let text = |rights: Rights| {
            let path = self.state.namespace().unmasked_path_of(rights.root);
            format!("{} on {path}{}", rights.roles, if rights.read_only { ", read-only" } else { "" })
        };
        let found = match op {
            RightsOp::NewCs { host, .. } => change("make-cs").becomes(host),
            RightsOp::AddNode { new, .. } => change("auth-node").named(&new.name),
            RightsOp::Change(RightsChange::MakeToken { id, rights, .. }) => {
                change("make-token").named(id).becomes(text(*rights))
            }
            RightsOp::Change(RightsChange::RevokeToken { id }) => change("revoke-token").named(id),
            RightsOp::Change(RightsChange::SetNode { node, rights, .. }) => change("set-role")
                .named(format!("node {node}"))
                .was(text(table.rights_of(*node)))
                .becomes(text(*rights)),
            RightsOp::Change(RightsChange::SetPassword { rights }) => {
                change("set-role").named("password").was(text(table.password_rights())).becomes(text(*rights))
            }
            RightsOp::OpenSession { .. } | RightsOp::Owners { .. } => return,
        };
        self.add(found);
    }

    fn posix(&mut self, change: &PosixChange) {
        let namespace = self.state.namespace();
        match change {
            PosixChange::Link { file, parent, name } => self.copy("link", *file, (*parent, name)),
            PosixChange::RenameWhiteout { from_parent, from_name, to_parent, to_name, .. } => {
                self.rename((*from_parent, from_name), (*to_parent, to_name), false)
            }
            &PosixChange::SetImmutable { file, is_immutable } => {
                let old = namespace.is_immutable(file);
                if old != is_immutable {
                    self.add(self.on("set-attr", file).named("immutable").was(old).becomes(is_immutable));
                }
            }
            PosixChange::CreateUnnamed { .. }
            | PosixChange::SetFill { .. }
            | PosixChange::ShareChunks { .. } => {}
        }
    }

    fn snapshot(&mut self, op: &FrozenOp) {
        match op {
            FrozenOp::Create(new) | FrozenOp::Begin(new) => {
                self.add(self.on("create-snapshot", new.owner).named(&new.name))
            }
            FrozenOp::BeginForTenant(new) => self.add(self.on("create-snapshot", new.owner).named(&new.name)),
            FrozenOp::Delete { file, id } => {
                if let Some(taken) = self.state.snapshots().of(*file).iter().find(|taken| taken.id == *id) {
                    self.add(self.on("delete-snapshot", *file).named(&taken.name));
                }
            }
            FrozenOp::Rollback { file, to } => self.rollback(*file, *to),
            FrozenOp::BeginRollback(rollback) => match &rollback.mirror {
                Some((expected, new)) => self.mirror(rollback.file, expected, new, Some(rollback.to)),
                None => self.rollback(rollback.file, rollback.to),
            },
            FrozenOp::Step => {}
        }
    }

    fn trash(&mut self, op: &TrashOp) {
        let trash = self.state.namespace().trash();
        let (action, files): (_, Vec<(FileId, Option<Name>)>) = match op {
            TrashOp::Restore(entries) => {
                ("restore", entries.iter().map(|(file, to, name)| (*file, Some((*to, &**name)))).collect())
            }
            TrashOp::Purge(files) => ("purge", files.iter().map(|file| (*file, None)).collect()),
            TrashOp::Expire { .. } => return,
        };
        let files = files.into_iter().take(wire::mds_api::MAX_TRASH_BATCH);
        let files = files.filter_map(|(file, to)| Some((file, trash.get(file)?, to)));
        let (volumes, others): (Vec<_>, Vec<_>) =
            files.partition(|(file, removed, _)| self.is_volume(*file, &removed.name));
        // The first of the other files stands for all of them.
        let more = others.len().saturating_sub(1);
        let first = others.into_iter().take(1).map(|file| (file, more));
        for ((file, removed, to), more) in volumes.into_iter().map(|file| (file, 0)).chain(first) {
            let place = self.place_of_name(to.unwrap_or((removed.directory, &removed.name)));
            let name = (more > 0).then(|| format!("and {more} more"));
            self.add(Change { name, proof: Proof::LeftTrash(file), ..Change::at(action, place) });
        }
    }

    fn attachment(&mut self, file: FileId, change: &AttachmentChange) {
        let known = self.state.leases().attachments().of(file);
        let is_known =
            change.record().is_some_and(|record| known.iter().any(|old| old.key() == record.key()));
        let (action, host) = match change {
            AttachmentChange::Put(record) if !is_known => ("attach", &record.host),
            AttachmentChange::Remove(record) if is_known => ("detach", &record.host),
            AttachmentChange::Announce { host } => ("announce", host),
            AttachmentChange::CancelAnnouncement { host } => ("cancel-announcement", host),
            AttachmentChange::Put(_) | AttachmentChange::Remove(_) => return,
        };
        self.add(self.on(action, file).named(host));
    }
}

impl Changes<'_> {
    fn add(&mut self, change: Change) {
        self.changes.push(change);
    }

    fn on(&self, action: &'static str, file: FileId) -> Change {
        Change::at(action, self.place_of(file))
    }

    fn place_of(&self, file: FileId) -> Place {
        let namespace = self.state.namespace();
        let mut lineage: Vec<FileId> = namespace.counted_upwards(file).collect();
        lineage.reverse();
        lineage.truncate(MAX_LINEAGE);
        lineage.shrink_to_fit();
        let mut path =
            queries::path_in_trash(self.state, file).unwrap_or_else(|| namespace.unmasked_path_of(file));
        path.truncate(path.floor_char_boundary(8 * MAX_TEXT_BYTES));
        Place { path, lineage }
    }

    fn place_of_name(&self, (directory, name): Name) -> Place {
        let Place { path, mut lineage } = self.place_of(directory);
        lineage.extend(self.file_at((directory, name)));
        let name = name[..name.floor_char_boundary(MAX_TEXT_BYTES)].replace('\0', "\\x");
        Place { path: format!("{}/{name}", path.trim_end_matches('/')), lineage }
    }

    fn file_at(&self, (directory, name): Name) -> Option<FileId> {
        self.state.namespace().entry(directory, name).ok().flatten()
    }

    /// `None` unless it is a regular file.
    fn size_of(&self, file: FileId) -> Option<u64> {
        match self.state.namespace().get(file)?.body {
            Body::File { size_bytes, .. } => Some(size_bytes),
            _ => None,
        }
    }

    fn is_volume(&self, file: FileId, name: &str) -> bool {
        let has_xattr = |xattr: &str| self.state.namespace().has_xattr(file, xattr);
        self.size_of(file).is_some_and(|size_bytes| is_volume(name, size_bytes, has_xattr))
    }

    /// Whether a change of this file's name counts. A directory with a quota is a volume of the CSI driver.
    fn counts(&self, file: FileId, name: &str) -> bool {
        let namespace = self.state.namespace();
        let is_managed =
            |file, name: &str| self.is_volume(file, name) || namespace.properties().has_any(file);
        if !self.is_of_session || is_managed(file, name) {
            return true;
        }
        if !namespace.is_directory(file) {
            return false;
        }
        namespace.files_within(file, MAX_SEARCHED_FILES).is_none_or(|files| {
            let mut entries = files.into_iter().flat_map(|directory| namespace.entries(directory, ""));
            entries.any(|(name, file)| is_managed(file, name))
        })
    }

    /// The lowest file or directory that has all these at or below it.
    fn common_directory(&self, mut files: impl Iterator<Item = FileId>) -> Option<FileId> {
        let namespace = self.state.namespace();
        let first = files.next()?;
        Some(files.fold(first, |top, file| {
            namespace.upwards(top).find(|above| namespace.lies_in(file, *above)).unwrap_or(top)
        }))
    }

    fn create(&mut self, name: Name, kind: FileKind) {
        if !self.is_of_session && self.file_at(name).is_none() {
            let action = if kind == FileKind::Directory { "create-directory" } else { "create" };
            self.add(Change::at(action, self.place_of_name(name)));
        }
    }

    fn delete(&mut self, name: Name, proof: Proof) {
        if let Some(file) = self.file_at(name).filter(|file| self.counts(*file, name.1)) {
            let old = self.size_of(file).map(|size_bytes| size_bytes.to_string());
            self.add(Change {
                old,
                proof,
                deleted: Some(file),
                ..Change::at(DELETE, self.place_of_name(name))
            });
        }
    }

    fn rename(&mut self, from: Name, to: Name, is_exchange: bool) {
        if self.file_at(from) == self.file_at(to) {
            return;
        }
        if !is_exchange {
            self.delete(to, Proof::Reply);
        }
        for (from, to) in [(from, to)].into_iter().chain(is_exchange.then_some((to, from))) {
            let counts = |file: &FileId| self.counts(*file, from.1) || self.is_volume(*file, to.1);
            if let Some(file) = self.file_at(from).filter(counts) {
                let change = Change::at(RENAME, self.place_of_name(from)).to(self.place_of_name(to));
                self.add(change.recursive(self.state.namespace().is_directory(file)));
            }
        }
    }

    fn enter(&mut self, directory: FileId, changes: &[NameChange]) {
        for change in changes {
            match change {
                NameChange::Remove { name } => self.delete((directory, name), Proof::Entered(name.clone())),
                NameChange::Add(new) => {
                    let size_bytes = new.lease.size_bytes.max(self.size_of(new.lease.file)).unwrap_or(0);
                    if is_volume(&new.name, size_bytes, |_| false) {
                        let change = Change::at("create", self.place_of_name((directory, &new.name)));
                        self.add(Change {
                            proof: Proof::Entered(new.name.clone()),
                            ..change.becomes(size_bytes)
                        });
                    }
                }
            }
        }
    }

    fn copy(&mut self, action: &'static str, file: FileId, to: Name) {
        if self.counts(file, to.1) {
            self.add(self.on(action, file).to(self.place_of_name(to)));
        }
    }

    fn resize(&mut self, file: FileId, new: u64) {
        let namespace = self.state.namespace();
        let Some(old) = self.size_of(file).filter(|old| *old != new) else { return };
        // Finding the name may take a search of the directory.
        let may_be_volume =
            old >= MIN_VOLUME_BYTES && new < old || is_volume_size(old) || is_volume_size(new);
        if may_be_volume && queries::is_live_file(namespace, file) {
            let name = namespace.name_of(file);
            if self.is_volume(file, &name) || is_volume(&name, new, |_| false) {
                self.add(self.on("resize", file).was(old).becomes(new));
            }
        }
    }

    fn xattr(&mut self, file: FileId, name: &str, value: Option<&Vec<u8>>) {
        let old = self.state.namespace().get(file).and_then(|inode| inode.xattr(name));
        let found = match (name, value) {
            (KEY_XATTR, _) => {
                let [old, new] =
                    [old, value].map(|record| record.map_or(NONE.into(), |record| key_name(record)));
                self.on("set-attr", file).named(ENCRYPTION_KEY).was(old).becomes(new)
            }
            (MARK_XATTR, Some(_)) => self.on("mark", file),
            (MARK_XATTR, None) => self.on("accept", file),
            // They are part of a creation. Without them a file may be deleted unrecorded.
            (VOLUME_XATTR | CLONE_ORIGIN_XATTR, Some(_)) => return,
            (VOLUME_XATTR | CLONE_ORIGIN_XATTR, None) => self.on("remove-xattr", file).named(name),
            _ if self.is_of_session => return,
            (_, Some(_)) => self.on("set-xattr", file).named(name),
            (_, None) => self.on("remove-xattr", file).named(name),
        };
        self.add(found);
    }

    fn policy(&mut self, file: FileId, name: &str, value: &str, is_recursive: bool) {
        let Some(inode) = self.state.namespace().get(file) else { return };
        let Ok(attribute) = Attribute::parse(name, value) else { return };
        let mut changed = inode.policy;
        changed.set(attribute);
        let [old, new] = match attribute {
            Attribute::ChunkBytes(bytes) => [inode.chunk_bytes, bytes].map(|bytes| bytes.to_string()),
            Attribute::Replicas { .. } => {
                [inode.policy, changed].map(|policy| format!("{}:{}", policy.normal, policy.minimum))
            }
            Attribute::Tier(_) => [inode.policy, changed].map(|policy| policy.tier.to_string()),
            Attribute::FailureDomain(_) => [inode.policy, changed].map(|policy| policy.domain.to_string()),
            Attribute::PerDomain(_) => [inode.policy, changed].map(|policy| policy.per_domain_text()),
        };
        if old != new {
            self.add(self.on("set-attr", file).named(name).was(old).becomes(new));
        }
        if is_recursive {
            self.add(self.on(SET_BELOW, file).named(name).becomes(value).recursive(true));
        }
    }

    /// A large tree takes thousands of steps, of which the first one is recorded.
    fn policy_below(&mut self, directories: &[FileId], after: &str, name: &str, value: &str) {
        let Some(top) = self.common_directory(directories.iter().copied()) else { return };
        let place = self.place_of(top);
        let may_be_first = directories.len() == 1 && after.is_empty();
        let mut recent = self.state.audit.records.values().rev().take(RECENT_RECORDS);
        let earlier = recent.find(|record| record.entry.name.as_deref() == Some(name));
        let goes_on = earlier.is_some_and(|record| {
            let AuditEntry { action, author, new, path, .. } = &record.entry;
            let is_same =
                action == SET_BELOW && *author == self.author.shown && new.as_deref() == Some(value);
            let is_again = may_be_first && path.as_ref() == Some(&place.path);
            is_same && !is_again && record.paths()[0].is_some_and(|above| lies_below(&place.path, above))
        });
        if !goes_on {
            self.add(Change::at(SET_BELOW, place).named(name).becomes(value).recursive(true));
        }
    }

    fn property(&mut self, &SetProperty { file, ref name, ref value, recursive }: &SetProperty) {
        // Each backup sets these.
        if [LAST_BACKUP, BACKUP_FAULTS].contains(&name.as_str()) {
            return;
        }
        let namespace = self.state.namespace();
        let is_inherited = wire::property::known(name).is_some_and(|known| known.is_inherited);
        let own = namespace.properties().own(file, name);
        let new = value.as_deref().unwrap_or(NONE);
        if own != value.as_deref() {
            let old = match (own, namespace.property(file, name)) {
                (None, Some((_, above))) if is_inherited => format!("{above} (inherited)"),
                _ => own.unwrap_or(NONE).into(),
            };
            let change = self.on("set-attr", file).named(name).was(old).becomes(new);
            self.add(change.recursive(is_inherited && namespace.is_directory(file)));
        }
        if recursive && namespace.is_directory(file) {
            self.add(self.on(SET_BELOW, file).named(name).becomes(new).recursive(true));
        }
    }

    fn rollback(&mut self, file: FileId, to: FileId) {
        let change = self.on("rollback", file).recursive(true);
        self.add(match self.state.snapshots().of(file).iter().find(|taken| taken.root == to) {
            Some(taken) => change.named(&taken.name),
            None => change.to(self.place_of(to)),
        });
    }

    /// The rounds of a mirror change its contents and its time, and are not recorded.
    fn mirror(&mut self, directory: FileId, old: &Option<String>, new: &Option<String>, to: Option<FileId>) {
        let [was, becomes] = [old, new].map(|text| {
            let mirror = text.as_deref().and_then(Mirror::from_text);
            mirror.map_or(NONE.into(), |mirror| format!("{} ({})", mirror.role.name(), mirror.peer))
        });
        if was != becomes {
            self.add(self.on("mirror", directory).was(was).becomes(becomes).recursive(true));
        }
        if let (None, Some(to)) = (old, to) {
            self.rollback(directory, to);
        }
    }
}

fn key_name(record: &[u8]) -> String {
    KeyRecord::decode(record).map_or("?".into(), |record| record.name)
}
