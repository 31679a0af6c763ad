//! `backup create`. The snapshot of the last backup stays in the cluster, and the next one uploads what differs from it.
//!
//! That snapshot's name says which repository and which backup it belongs to, so the command keeps no other state.

use super::{CENTURY_S, KeyFile, Summary};
use crate::tables::human;
use crate::transfer::plan::{Plan, Purpose, list};
use crate::transfer::progress_bar;
use crate::transfer::site::{Site, about, plain_path};
use crate::transfer::stream::{self, Identity, Record};
use crate::transfer::tree::{self, Tree, parent_of};
use crate::{Context, Outcome, Paths};
use backup::manifest::{Contents, Entry, Node, Xattr};
use backup::{Manifest, Repository, Writer};
use clap::Args;
use client::ClientError;
use indicatif::ProgressBar;
use shards::input::warn;
use shards::text::{Civil, hex};
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use wire::mds_api::{FileKind, LeaseMode, MdsReply, MdsRequest, ReplicaPolicy, SnapshotInfo, Special};
use wire::property::{self, BACKUP_MAX_AGE, LAST_BACKUP, PropertyRequest};
use wire::{Feature, FileId, Status};

/// How long a request waits during an outage of the cluster.
const TIMEOUT: Duration = Duration::from_secs(600);
const READS_IN_FLIGHT: usize = 64;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster.
    pub path: String,
    /// A directory, or s3://BUCKET/PREFIX with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and perhaps AWS_ENDPOINT_URL.
    #[arg(long = "to", value_name = "REPOSITORY")]
    repository: String,
    #[command(flatten)]
    key: KeyFile,
    /// Upload at most this much data in a second, such as 50MB/s.
    #[arg(long, value_name = "SIZE", value_parser = crate::commands::mirror::parse_limit, allow_hyphen_values = true)]
    limit: Option<u64>,
    /// From now on 'health' warns if the last backup of the path is older; 0: never. [default: as it was]
    #[arg(long = "max-age", value_name = "TIME", value_parser = shards::input::seconds(0..=CENTURY_S / 10))]
    max_age_s: Option<u64>,
}

pub fn create(context: &Context, arguments: &Arguments) -> Outcome {
    let (path, site) = (plain_path(&arguments.path)?, Site::connect(context, "backup", TIMEOUT)?);
    let at = about(&path);
    let top = site.resolve(&path).map_err(at)?;
    if !matches!(top.kind, FileKind::File | FileKind::Directory) {
        return Err(format!("{path} is neither a regular file nor a directory"));
    }
    // First, so that backups that always fail are noticed too.
    if let Some(seconds) = arguments.max_age_s {
        site.level().require(Feature::BackupAges)?;
        set_property(&site, top.file, BACKUP_MAX_AGE, (seconds > 0).then_some(seconds)).map_err(at)?;
    }
    let repository =
        Repository::open_or_create(backup::store::open(&arguments.repository)?, &arguments.key.key_file)?;
    let prefix = format!("backup-{}-", hex(&repository.id()[..4]));
    let earlier: Vec<SnapshotInfo> = site
        .snapshots(top.file)
        .map_err(at)?
        .into_iter()
        .filter(|old| old.name.starts_with(&prefix))
        .collect();
    let base = find_base(&repository, &earlier, &prefix)?;
    let base_held = base.as_ref().map(|(snapshot, _)| site.hold(snapshot)).transpose().map_err(at)?;
    let is_base = |other: &&SnapshotInfo| base.as_ref().is_some_and(|(snapshot, _)| snapshot.id == other.id);
    earlier.iter().filter(|other| !is_base(other)).for_each(|other| delete_snapshot(&site, top.file, other));

    let id = shards::host::random_bytes();
    let name = name_of(&path, &id);
    let snapshot = site
        .freeze(top.file, top.file, &Identity { id, name: format!("{prefix}{name}") }, None)
        .map_err(at)?;
    let _held = site.hold(&snapshot).map_err(at)?;
    let head = Manifest::new(name, site.name.clone(), path.clone(), snapshot.created_ms, id);
    let manifest = upload(&site, &repository, head, &snapshot, base.as_ref(), arguments.limit)?;

    if site.level().has(Feature::BackupAges) {
        set_property(&site, top.file, LAST_BACKUP, Some(snapshot.created_ms / 1000)).map_err(at)?;
    }
    drop(base_held);
    base.iter().for_each(|(old, _)| delete_snapshot(&site, top.file, old));
    let summary = Summary::of(&manifest);
    let (data, uploaded) = (human(summary.data_bytes), human(summary.uploaded_bytes));
    let sentence = format!("Backup {} holds {path}: {data} of data, {uploaded} uploaded.", summary.name);
    context.tell(serde_json::json!(summary), &sentence)
}

/// The path as far as a name allows it, the time, and digits that tell apart two of one second.
fn name_of(path: &str, id: &[u8; 16]) -> String {
    let words: Vec<&str> = path
        .split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c))
        .filter(|word| !word.is_empty())
        .collect();
    let words = words.join("-");
    let words = Some(words[words.len().saturating_sub(64)..].trim_start_matches(['-', '.']))
        .filter(|words| !words.is_empty());
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(shards::host::unix_ms() / 1000);
    format!(
        "{}-{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{}",
        words.unwrap_or("root"),
        hex(&id[..3])
    )
}

/// The newest of these snapshots that has a backup.
fn find_base(
    repository: &Repository,
    earlier: &[SnapshotInfo],
    prefix: &str,
) -> Outcome<Option<(SnapshotInfo, Manifest)>> {
    for snapshot in earlier.iter().rev() {
        match repository.find(&snapshot.name[prefix.len()..]) {
            Ok(Some(manifest)) if manifest.snapshot == snapshot.id.0 => {
                return Ok(Some((snapshot.clone(), manifest)));
            }
            Ok(_) => {}
            Err(damaged @ backup::Error::Damaged { .. }) => {
                warn(&format!("{damaged}. This backup does not build on it"))
            }
            Err(other) => return Err(other.into()),
        }
    }
    Ok(None)
}

/// Another run may hold the snapshot. The next backup tries again.
fn delete_snapshot(site: &Site, file: FileId, snapshot: &SnapshotInfo) {
    if let Err(why) = site.delete_snapshot(file, snapshot.id) {
        warn(&format!("the snapshot '{}' stays: {why}", snapshot.name));
    }
}

fn set_property(site: &Site, file: FileId, name: &str, value: Option<u64>) -> client::Result<()> {
    let set = PropertyRequest::Set {
        file,
        name: name.into(),
        value: value.map(|value| value.to_string()),
        recursive: false,
    };
    match site.cluster.mds(MdsRequest::Properties(Box::new(set))) {
        // A tenant's own backup does not count for the administrator's.
        Err(error) if name == LAST_BACKUP && error.status() == Some(Status::Denied) => Ok(()),
        set => set.map(drop),
    }
}

fn upload(
    site: &Site,
    repository: &Repository,
    head: Manifest,
    snapshot: &SnapshotInfo,
    base: Option<&(SnapshotInfo, Manifest)>,
    limit: Option<u64>,
) -> Outcome<Manifest> {
    let new = list(site, snapshot.root)?;
    let old = base.map(|(snapshot, _)| list(site, snapshot.root)).transpose()?.unwrap_or_default();
    let plan =
        Plan::between(site, &old, &new, Purpose::Stream).map_err(|why| format!("{}: {why}", head.path))?;
    let base = base.map(|(_, manifest)| manifest);
    let series = format!("{} {}", head.cluster, head.path);
    let mut writer = Writer::begin(repository, base, &series, plan.data_bytes(), limit)?;

    let stored: HashMap<&str, &Entry> =
        base.iter().flat_map(|base| &base.entries).map(|entry| (&*entry.path, entry)).collect();
    let stored_at = |path: &str| {
        let first = stored
            .get(path)
            .and_then(|entry| if let Node::Link(to) = &entry.node { stored.get(&**to) } else { Some(entry) });
        first
            .and_then(|entry| entry.contents())
            .ok_or_else(|| format!("the last backup lacks '{path}', which its snapshot has"))
    };
    let (mut made, bar) = (HashMap::<&str, Contents>::new(), progress_bar(plan.data_bytes()));
    let mut store = |file: &tree::Entry, start: &Contents, changes| {
        let mut source = Reads { site, file, open: None, bar: &bar };
        writer.file(&entry_of(file, Node::Directory), file.attr.size_bytes, start, changes, &mut source)
    };
    for step in &plan.steps {
        let (Record::Make { node, .. }, Some(data)) = (&step.record, &step.data) else { continue };
        let contents = match node {
            stream::Node::File { from: Some(from), .. } => {
                store(data.file, stored_at(from)?, step.changes())?
            }
            stream::Node::Clone { of, .. } => store(data.file, &made[&**of], step.changes())?,
            _ => store(data.file, &Contents::default(), step.changes())?,
        };
        made.insert(&data.file.path, contents);
    }
    let (mut entries, mut settings) =
        (Vec::new(), settings(site, &new).map_err(about(&head.path))?.into_iter());
    for entry in new.entries() {
        let node = match (entry.attr.kind, &new.links_of(entry)[0]) {
            (_, first) if *first != entry.path => Node::Link(first.clone()),
            (FileKind::File, _) => match made.remove(&*entry.path) {
                Some(contents) => Node::File(contents),
                None => Node::File(store(entry, stored_at(&entry.path)?, &[])?),
            },
            (FileKind::Directory, _) => Node::Directory,
            (FileKind::Symlink, _) => Node::Symlink(entry.target.clone()),
            (FileKind::Special(Special::Fifo), _) => Node::Fifo,
            (FileKind::Special(Special::Socket), _) => Node::Socket,
            (FileKind::Special(Special::CharacterDevice { device }), _) => Node::CharacterDevice(device),
            (FileKind::Special(Special::BlockDevice { device }), _) => Node::BlockDevice(device),
        };
        entries
            .push(Entry { settings: settings.next().expect("one for each entry"), ..entry_of(entry, node) });
    }
    // Below the level that has holds, the chunks of a deleted snapshot would have read as holes.
    site.attr(MdsRequest::GetAttr { file: snapshot.root })
        .map_err(|_| format!("the snapshot '{}' was deleted", snapshot.name))?;
    Ok(writer.finish(Manifest { entries, ..head })?)
}

fn entry_of(entry: &tree::Entry, node: Node) -> Entry {
    let stream::Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs } = entry.attributes.clone();
    let xattrs = xattrs.into_iter().map(|(name, value)| Xattr(name, value)).collect();
    Entry { path: entry.path.clone(), node, mode, uid, gid, atime_ns, mtime_ns, xattrs, settings: Vec::new() }
}

/// For each entry, the properties of its live file, and its placement where that is not its directory's.
fn settings(site: &Site, tree: &Tree) -> client::Result<Vec<Vec<(String, String)>>> {
    let ask =
        |entry: &tree::Entry| MdsRequest::Properties(Box::new(PropertyRequest::Get { file: entry.origin }));
    let replies = site.all(tree.entries().iter().map(ask))?;
    let of_entry = |(entry, reply): (&tree::Entry, client::Result<MdsReply>)| {
        // The live file may have been removed since.
        let all = if let Ok(MdsReply::Properties(all)) = reply { all } else { Vec::new() };
        let is_kept =
            |name: &str| property::known(name).is_some() && ![LAST_BACKUP, BACKUP_MAX_AGE].contains(&name);
        let own = all.into_iter().filter(|property| !property.inherited && is_kept(&property.name));
        let mut settings: Vec<_> = own.map(|property| (property.name, property.value)).collect();
        let above = tree.get(parent_of(&entry.path)).filter(|_| !entry.path.is_empty());
        if above.is_none_or(|above| above.attr.replicas != entry.attr.replicas) {
            let ReplicaPolicy { normal, minimum, tier, domain } = entry.attr.replicas;
            let placement = [
                ("replicas", format!("{normal}:{minimum}")),
                ("tier", tier.to_string()),
                ("failure-domain", domain.to_string()),
            ];
            settings.extend(placement.map(|(name, value)| (name.into(), value)));
        }
        settings
    };
    Ok(tree.entries().iter().zip(replies).map(of_entry).collect())
}

/// A file of the snapshot. It is opened only if some of it is read.
struct Reads<'a> {
    site: &'a Site,
    file: &'a tree::Entry,
    open: Option<client::File>,
    bar: &'a ProgressBar,
}

impl backup::Source for Reads<'_> {
    fn read(
        &mut self,
        ranges: &[Range<u64>],
        take: &mut dyn FnMut(&[u8]) -> backup::Result<()>,
    ) -> backup::Result<()> {
        let failed = |error| backup::Error::Other(about(&self.file.path)(error));
        let file = match &mut self.open {
            Some(file) => file,
            none => {
                none.insert(self.site.cluster.open_id(self.file.attr.file, LeaseMode::Read).map_err(failed)?)
            }
        };
        let (mut ranges, mut reads) = (ranges.iter(), VecDeque::new());
        loop {
            for range in ranges.by_ref().take(READS_IN_FLIGHT - reads.len()) {
                let ((tell, hear), len) = (sync_channel(1), (range.end - range.start) as usize);
                // After an error nobody listens any more.
                file.submit_read(range.start, len, Box::new(move |read| drop(tell.send(read))));
                reads.push_back((len, hear));
            }
            let Some((len, read)) = reads.pop_front() else { return Ok(()) };
            let data =
                read.recv().unwrap_or(Err(ClientError::Closed("the client has stopped"))).map_err(failed)?;
            if data.len() != len {
                return Err(failed(ClientError::Io { detail: "the file ends too early".into() }));
            }
            take(&data)?;
            self.bar.inc(len as u64);
        }
    }
}
