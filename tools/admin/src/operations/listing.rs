//! The list of volumes, as `volume list`, `top`, the dashboard and the HTTP API show it: what the master knows of each
//! file, joined with what the daemons report of the attached ones.

use super::{by_files, resolve, resolve_file};
use crate::display::Mood;
use crate::mds_link::MdsLink;
use crate::{Error, Result};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, HashSet};
use wire::ask::{self, Space};
use wire::mds_api::{AttachedVolume, AttachmentRecord, AttachmentState, VolumeInfo};
use wire::space::FileSpace;
use wire::usage::MAX_FILES;
use wire::{FileId, ROOT};

/// Requests for one page: a million names.
const MAX_REQUESTS_PER_PAGE: usize = 50;

/// Rates and latencies are those of the last second, and null where nothing measures them.
#[derive(Clone, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Volume {
    /// It stays when the volume is renamed.
    pub id: u64,
    pub path: String,
    pub size_bytes: u64,
    /// The space of one replica, as du shows it.
    pub used_bytes: u64,
    /// The part of used_bytes that it has written since it was cloned, or since its last snapshot.
    pub own_bytes: u64,
    /// The rest, which a template, a clone or a snapshot has too.
    pub shared_bytes: u64,
    /// What only snapshots keep of it.
    pub snapshots_bytes: u64,
    /// The state of its worst chunk.
    #[schemars(extend("enum" = ["healthy", "standby", "degraded", "urgent", "blocked", "offline", "damaged", "unknown"]))]
    pub health: &'static str,
    /// The first of `hosts`.
    pub host: Option<String>,
    /// The hosts that have it open, then those where it is only attached.
    pub hosts: Vec<String>,
    /// vhost-user, nbd or ublk if it is attached.
    pub frontend: Option<String>,
    pub iops: Option<u64>,
    pub read_iops: Option<u64>,
    pub write_iops: Option<u64>,
    pub read_bytes_per_s: Option<u64>,
    pub write_bytes_per_s: Option<u64>,
    /// The mean of reads and writes.
    pub latency_us: Option<u64>,
    pub read_latency_us: Option<u64>,
    pub write_latency_us: Option<u64>,
    /// The share of the last second in which a request waited for the limits.
    pub throttled_percent: Option<u8>,
    /// All such time since the daemon's start.
    pub throttled_ms: Option<u64>,
    pub iops_limit: Option<u64>,
    /// Bytes per second.
    pub bandwidth_limit: Option<u64>,
    /// Its own snapshots.
    pub snapshots: u32,
    /// The snapshots that the directories above it have got since it was created.
    pub directory_snapshots: u32,
    /// primary, demoted or copy if it is mirrored.
    pub mirror_role: Option<&'static str>,
    /// The age of its copy.
    pub mirror_lag_s: Option<u64>,
    /// The age of its newest backup, or that of a directory above it.
    pub backup_age_s: Option<u64>,
    pub backup_overdue: bool,
    /// The attachments that the metadata records, also those of a dead host.
    pub attachments: Vec<Attachment>,
}

#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Attachment {
    pub host: String,
    pub frontend: String,
    pub socket: Option<String>,
    pub read_only: bool,
    #[schemars(extend("enum" = ["attached", "owned", "incoming", "fenced", "taken-over"]))]
    pub state: &'static str,
}

impl From<&AttachmentRecord> for Attachment {
    fn from(record: &AttachmentRecord) -> Attachment {
        Attachment {
            host: record.host.clone(),
            frontend: record.frontend.to_string(),
            socket: Some(record.socket.clone()).filter(|socket| !socket.is_empty()),
            read_only: record.is_read_only,
            state: record.state.into(),
        }
    }
}

impl Volume {
    fn new(
        top: &str,
        info: VolumeInfo,
        attachments: &[AttachedVolume],
        records: &[AttachmentRecord],
        space: FileSpace,
    ) -> Volume {
        let health = info.health();
        let mut hosts = info.hosts;
        let current = records.iter().filter(|record| record.state != AttachmentState::TakenOver);
        for host in
            attachments.iter().map(|attached| &attached.host).chain(current.map(|record| &record.host))
        {
            if !hosts.contains(host) {
                hosts.push(host.clone());
            }
        }
        let report = attachments.first().map(|attached| &attached.report);
        let load = report.map(|report| report.load);
        let per_s = load.map(|load| load.per_s).or(info.per_s);
        let iops = per_s.map(|per_s| per_s.reads.saturating_add(per_s.writes));
        let latency_us = load.zip(iops).and_then(|(load, iops)| {
            let reading = load.read_latency_us.saturating_mul(load.per_s.reads);
            reading.saturating_add(load.write_latency_us.saturating_mul(load.per_s.writes)).checked_div(iops)
        });
        // The space is of a later answer, and its parts must add up to the used bytes.
        let shared_bytes = space.shared_bytes().min(info.used_bytes);
        Volume {
            id: info.file.0,
            path: join(top, &info.path),
            size_bytes: info.size_bytes,
            used_bytes: info.used_bytes,
            own_bytes: info.used_bytes - shared_bytes,
            shared_bytes,
            snapshots_bytes: space.snapshots_bytes,
            health,
            host: hosts.first().cloned(),
            hosts,
            frontend: report.map(|report| report.frontend.to_string()),
            iops,
            read_iops: per_s.map(|per_s| per_s.reads),
            write_iops: per_s.map(|per_s| per_s.writes),
            read_bytes_per_s: per_s.map(|per_s| per_s.read_bytes),
            write_bytes_per_s: per_s.map(|per_s| per_s.write_bytes),
            latency_us,
            read_latency_us: load.filter(|load| load.per_s.reads > 0).map(|load| load.read_latency_us),
            write_latency_us: load.filter(|load| load.per_s.writes > 0).map(|load| load.write_latency_us),
            throttled_percent: load.map(|load| load.throttled_percent),
            throttled_ms: load.map(|load| load.total_throttled_ms),
            iops_limit: Some(info.limits.operations.per_s).filter(|limit| *limit != 0),
            bandwidth_limit: Some(info.limits.bytes.per_s).filter(|limit| *limit != 0),
            snapshots: info.snapshots,
            directory_snapshots: info.directory_snapshots,
            mirror_role: info.mirror.map(|mirror| mirror.role.name()),
            mirror_lag_s: info.mirror.map(|mirror| mirror.lag_s),
            backup_age_s: info.backup.age_s,
            backup_overdue: info.backup.is_overdue,
            attachments: records.iter().map(Attachment::from).collect(),
        }
    }

    /// `health` for people. Whether a chunk of a server that is down is standby or urgent only depends on whether it was
    /// used since, and a volume in "standby" seems to have stopped.
    pub fn health_text(&self) -> &'static str {
        match self.health {
            "standby" | "urgent" => "degraded",
            other => other,
        }
    }

    pub fn mood(&self) -> Mood {
        match self.health {
            "healthy" if !self.backup_overdue => Mood::Plain,
            "blocked" | "offline" | "damaged" => Mood::Bad,
            _ => Mood::Warn,
        }
    }
}

/// An absolute path, without empty names.
pub fn join(top: &str, below: &str) -> String {
    let names = top.split('/').chain(below.split('/')).filter(|name| !matches!(*name, "" | "."));
    format!("/{}", names.collect::<Vec<_>>().join("/"))
}

/// Of the volumes below a directory. A file with several names counts once.
#[derive(Clone, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Totals {
    pub volumes: u64,
    pub in_use: u64,
    pub unhealthy: u64,
    /// The sum of the sizes of the volumes.
    pub provisioned_bytes: u64,
    pub used_bytes: u64,
    /// This and the next two are sums over the volumes.
    pub own_bytes: u64,
    pub shared_bytes: u64,
    pub snapshots_bytes: u64,
    /// The nearest quota, or else the data that the cluster holds and can still take.
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// Provisioned bytes for each byte of capacity. Null if that is 0, or shared with volumes that are not counted here.
    pub overcommit: Option<f64>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Listing {
    pub volumes: Vec<Volume>,
    pub totals: Totals,
}

fn ask_all(link: &mut MdsLink, top: FileId) -> Result<Vec<VolumeInfo>> {
    let (mut all, mut next) = (Vec::new(), Some(String::new()));
    while let Some(after) = next {
        let page = link.ask(ask::ListVolumes { top, after, limit: u32::MAX })?;
        all.extend(page.volumes);
        next = page.next;
    }
    Ok(all)
}

fn ask_records(link: &mut MdsLink, top: FileId, after: FileId) -> Result<by_files::Page<AttachmentRecord>> {
    let (volumes, next) = link.ask(ask::ListAttachmentRecords { top, after, host: String::new() })?;
    let rows = volumes.into_iter().flat_map(|volume| std::iter::repeat(volume.file).zip(volume.records));
    Ok((rows.collect(), next))
}

fn ask_spaces(link: &mut MdsLink, files: &[FileId]) -> Result<HashMap<FileId, FileSpace>> {
    let mut all = HashMap::new();
    for files in files.chunks(MAX_FILES) {
        let spaces = link.ask(ask::FileSpaces { files: files.to_vec() })?;
        all.extend(files.iter().copied().zip(spaces));
    }
    Ok(all)
}

/// Sorted, and each once.
fn files_of(infos: &[VolumeInfo]) -> Vec<FileId> {
    Vec::from_iter(infos.iter().map(|info| info.file).collect::<BTreeSet<_>>())
}

/// Adds the attachments and the space. The cost follows the number of `infos`.
fn describe(link: &mut MdsLink, path: &str, top: FileId, infos: Vec<VolumeInfo>) -> Result<Vec<Volume>> {
    let files = files_of(&infos);
    let attachments = by_files::rows_of(top, &files, |top, after| {
        let (page, next) = link.ask(ask::ListAttached { top, after })?;
        Ok((page.into_iter().map(|attached| (attached.report.file, attached)).collect(), next))
    })?;
    let records = by_files::rows_of(top, &files, |top, after| ask_records(link, top, after))?;
    let spaces = ask_spaces(link, &files)?;
    let mut volumes = Vec::new();
    for info in infos {
        // In a directory the master lists every file that is linked outside, volume or not.
        if info.is_linked_outside
            && !info.path.is_empty()
            && !super::volumes::counts_as_volume(link, info.file, &info.path, info.size_bytes)?
        {
            continue;
        }
        let attached = attachments.get(&info.file).map_or(&[][..], Vec::as_slice);
        let records = records.get(&info.file).map_or(&[][..], Vec::as_slice);
        let space =
            *spaces.get(&info.file).ok_or(Error::IncompleteReply { what: "the space of a volume" })?;
        volumes.push(Volume::new(path, info, attached, records, space));
    }
    Ok(volumes)
}

/// A regular file of any size.
pub fn one(link: &mut MdsLink, path: &str) -> Result<Volume> {
    let file = resolve_file(link, path)?.file;
    let infos = ask_all(link, file)?;
    describe(link, path, file, infos)?.pop().ok_or(Error::IncompleteReply { what: "the volume" })
}

/// At most `limit` volumes behind the position `after`, and the position of the next page.
pub fn page(
    link: &mut MdsLink,
    path: &str,
    after: &str,
    limit: u32,
) -> Result<(Vec<Volume>, Option<String>)> {
    let top = resolve(link, path)?.file;
    let (mut infos, mut next) = (Vec::new(), Some(after.to_string()));
    for _ in 0..MAX_REQUESTS_PER_PAGE {
        let wanted = limit - infos.len() as u32;
        let Some(after) = next.take_if(|_| wanted > 0) else { break };
        let page =
            link.ask(ask::ListVolumes { top, after, limit: wanted }).map_err(|error| error.about(path))?;
        infos.extend(page.volumes);
        next = page.next;
    }
    Ok((describe(link, path, top, infos)?, next))
}

/// All volumes at or below a path.
pub fn all(link: &mut MdsLink, path: &str) -> Result<Listing> {
    let top = resolve(link, path)?.file;
    let infos = ask_all(link, top).map_err(|error| error.about(path))?;
    let volumes = describe(link, path, top, infos)?;
    let (mut totals, mut seen) = (Totals::default(), HashSet::new());
    for volume in volumes.iter().filter(|volume| seen.insert(volume.id)) {
        totals.volumes += 1;
        totals.in_use += u64::from(volume.host.is_some());
        totals.unhealthy += u64::from(volume.mood() != Mood::Plain);
        totals.provisioned_bytes = totals.provisioned_bytes.saturating_add(volume.size_bytes);
        totals.used_bytes = totals.used_bytes.saturating_add(volume.used_bytes);
        totals.own_bytes = totals.own_bytes.saturating_add(volume.own_bytes);
        totals.shared_bytes = totals.shared_bytes.saturating_add(volume.shared_bytes);
        totals.snapshots_bytes = totals.snapshots_bytes.saturating_add(volume.snapshots_bytes);
    }
    let mut is_sole_user = top == ROOT;
    (totals.capacity_bytes, totals.available_bytes) = match link.ask(ask::GetSpace { file: top })? {
        // A confined node is not told what the cluster holds.
        Space::Cluster(fs) if fs.files == 0 => (totals.used_bytes + fs.available_bytes, fs.available_bytes),
        Space::Cluster(fs) => (fs.used_bytes + fs.available_bytes, fs.available_bytes),
        Space::Quota { quota_bytes, available_bytes, .. } => {
            let properties = crate::properties::of(link, top)?;
            is_sole_user |= properties.iter().any(|property| property.name == wire::property::QUOTA);
            (quota_bytes, available_bytes)
        }
    };
    totals.overcommit = (is_sole_user && totals.capacity_bytes > 0)
        .then(|| totals.provisioned_bytes as f64 / totals.capacity_bytes as f64);
    Ok(Listing { volumes, totals })
}

/// What only snapshots keep of a file, or of the volumes below a directory.
pub fn snapshots_bytes(link: &mut MdsLink, path: &str) -> Result<u64> {
    let top = resolve(link, path)?.file;
    let files = files_of(&ask_all(link, top)?);
    Ok(ask_spaces(link, &files)?.values().map(|space| space.snapshots_bytes).fold(0, u64::saturating_add))
}

/// The path below `top` of a file that has a hard link outside the link's subtree; empty if `top` is that file.
pub fn linked_outside(link: &mut MdsLink, top: FileId) -> Result<Option<String>> {
    Ok(ask_all(link, top)?.into_iter().find(|info| info.is_linked_outside).map(|info| info.path))
}
