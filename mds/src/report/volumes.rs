//! The list of volumes, a page at a time, and their metrics. No index of volumes is kept: a page is a stretch of a walk
//! through the names.

use super::Report;
use super::base_state::worse;
use super::chunk_state::{Condition, Surroundings};
use crate::master::files::limits::LimitWatch;
use crate::state::{NameWalk, Refusal, queries};
use ::metrics::Figures;
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::mds_api::{ChunkState, FileAttr, FileKind, VolumeInfo, VolumeMirror, VolumePage, is_volume};
use wire::{FileId, ROOT, Status};

/// The work for one page: about 10 ms. A chunk that the page has met already counts 1.
const WORK_PER_PAGE: usize = 320_000;
const WORK_PER_NAME: usize = 16;
const WORK_PER_CHUNK: usize = 16;
const WORK_PER_VOLUME: usize = 128;
/// A volume is not split between pages. The state of a larger one is not known unless these show a problem.
const MAX_CHUNKS_PER_VOLUME: usize = 100_000;
/// So that a page fits into a frame, whatever the names.
const MAX_TEXT_BYTES: usize = 1 << 20;

/// What [`wire::mds_api::MdsRequest::ListVolumes`] asks for.
pub struct VolumeQuery<'a> {
    pub top: FileId,
    pub after: &'a str,
    pub limit: u32,
    /// The root of the sender's subtree.
    pub root: FileId,
}

impl VolumeQuery<'_> {
    pub fn of_cluster(after: &str) -> VolumeQuery<'_> {
        VolumeQuery { top: ROOT, after, limit: u32::MAX, root: ROOT }
    }
}

pub fn page(report: &Report, limits: &LimitWatch, query: &VolumeQuery) -> Result<VolumePage, Refusal> {
    let state = report.cx.state;
    let top = state.attr(query.top)?;
    report.with_surroundings(|around| {
        let mut lister =
            Lister { report, limits, around, root: query.root, work: 0, shared: Default::default() };
        match top.kind {
            FileKind::File => {
                Ok(VolumePage { volumes: vec![lister.describe(&top, String::new())], next: None })
            }
            FileKind::Directory => Ok(lister.walk(query)),
            FileKind::Symlink | FileKind::Special(_) => {
                let detail = "it is neither a regular file nor a directory".into();
                Err(Refusal { status: Status::InvalidArgument, detail })
            }
        }
    })
}

struct Lister<'a, 'r, 'c, 's> {
    report: &'a Report<'r, 'c>,
    limits: &'a LimitWatch,
    around: &'a Surroundings<'s>,
    root: FileId,
    work: usize,
    /// The state of the shared chunks that this page has met, and whether they have lost blocks.
    shared: shards::numbers::ByNumber<wire::ChunkId, (ChunkState, bool)>,
}

impl Lister<'_, '_, '_, '_> {
    fn walk(&mut self, query: &VolumeQuery) -> VolumePage {
        let state = self.report.cx.state;
        let mut walk = NameWalk::new(state, query.top, query.after);
        let (mut volumes, mut text_bytes) = (Vec::<VolumeInfo>::new(), 0);
        while let Some(file) = walk.next() {
            self.work += WORK_PER_NAME;
            let is_listed = |attr: &FileAttr| {
                let has_xattr = |name: &str| state.namespace().has_xattr(file, name);
                attr.kind == FileKind::File
                    && (is_volume(walk.name(), attr.size_bytes, has_xattr) || self.is_linked_outside(attr))
            };
            if let Some(attr) = state.attr(file).ok().filter(is_listed) {
                // Only this tells that the full page is not the last.
                if volumes.len() >= query.limit.max(1) as usize {
                    return VolumePage { next: volumes.last().map(|last| last.path.clone()), volumes };
                }
                let volume = self.describe(&attr, walk.path());
                text_bytes += volume.path.len() + volume.hosts.iter().map(String::len).sum::<usize>();
                volumes.push(volume);
            }
            if self.work >= WORK_PER_PAGE || text_bytes >= MAX_TEXT_BYTES {
                return VolumePage { volumes, next: Some(walk.path()) };
            }
        }
        VolumePage { volumes, next: None }
    }

    fn describe(&mut self, attr: &FileAttr, path: String) -> VolumeInfo {
        let (cx, file) = (self.report.cx, attr.file);
        let state = cx.state;
        self.work += WORK_PER_VOLUME;
        let clients = state
            .namespace()
            .leases_of_file(file)
            .iter()
            .map(|lease| lease.client)
            .chain(state.leases().reserved_by(file))
            .chain(queries::first_standby(state.leases(), file));
        let hosts: BTreeSet<&str> = clients.filter_map(|client| state.leases().host_of(client)).collect();
        let (chunk_state, is_lossy) = self.condition(file);
        VolumeInfo {
            file,
            path,
            size_bytes: attr.size_bytes,
            used_bytes: attr.allocated_bytes,
            state: chunk_state,
            is_damaged: is_lossy || state.namespace().marks().contains(file),
            hosts: hosts.into_iter().map(String::from).collect(),
            per_s: self.limits.load_of(file, cx),
            limits: self.limits.limits_of(file, state),
            snapshots: state.snapshots().of(file).len() as u32,
            directory_snapshots: self.directory_snapshots(file),
            mirror: queries::mirror_over(state, file)
                .map(|mirror| VolumeMirror { role: mirror.role, lag_s: mirror.lag_s(cx.wall_ms()) }),
            is_linked_outside: self.is_linked_outside(attr),
            backup: super::backups::of_volume(state, file, cx.wall_ms()),
        }
    }

    fn is_linked_outside(&self, attr: &FileAttr) -> bool {
        let state = self.report.cx.state;
        attr.links > 1
            && self.root != ROOT
            && !state.snapshots().is_frozen(attr.file)
            && state.namespace().directories_of(attr.file).any(|directory| {
                !queries::is_live_within(state.namespace(), state.snapshots(), directory, self.root)
            })
    }

    /// The worst state of a file's chunks, and whether one has lost blocks.
    fn condition(&mut self, file: FileId) -> (Option<ChunkState>, bool) {
        let (report, state) = (self.report, self.report.cx.state);
        let chunks = state.namespace().chunk_count_of(file);
        if chunks == 0 || report.is_large_and_healthy() {
            return (Some(ChunkState::Healthy), false);
        }
        // The chunks of servers that have yet to find a new master would count as offline.
        if report.servers.phase().awaits_servers() && report.servers.tally().status == "unknown" {
            return (None, false);
        }
        let (mut worst, mut is_lossy) = (ChunkState::Healthy, false);
        for chunk in state.namespace().chunk_ids_of(file).take(MAX_CHUNKS_PER_VOLUME) {
            let (chunk_state, lacks_blocks) = self.shared.get(&chunk).copied().unwrap_or_else(|| {
                let view = state.chunk(chunk).expect("a file's chunks exist");
                let condition = Condition::of(&view, self.around);
                self.shared.extend(view.is_shared.then_some((chunk, (condition.state, condition.lossy))));
                self.work += WORK_PER_CHUNK - 1;
                (condition.state, condition.lossy)
            });
            (worst, is_lossy) = (worse(worst, chunk_state), is_lossy || lacks_blocks);
            self.work += 1;
        }
        let is_known = worst != ChunkState::Healthy || chunks <= MAX_CHUNKS_PER_VOLUME as u64;
        (is_known.then_some(worst), is_lossy)
    }

    fn directory_snapshots(&self, file: FileId) -> u32 {
        let (state, mut count) = (self.report.cx.state, 0);
        for directory in state.namespace().upwards(file).skip(1) {
            // Ids grow, and a snapshot's root gets its id when the snapshot is taken.
            let taken = state.snapshots().of(directory);
            count += taken.len() - taken.partition_point(|taken| taken.root < file);
            if directory == self.root {
                break;
            }
        }
        count as u32
    }
}

/// All volumes of the cluster, as of the last complete walk. One begins when the metrics are asked for, and goes on at the
/// slow ticks if a page is not enough.
#[derive(Default)]
pub struct VolumeScan {
    complete: Option<Arc<Tally>>,
    /// With its position.
    unfinished: Option<(Tally, String)>,
}

#[derive(Default)]
struct Tally {
    /// A file with several names counts once.
    files: BTreeSet<FileId>,
    size_bytes: u64,
    used_bytes: u64,
    snapshots_bytes: u64,
    volumes: Vec<(VolumeInfo, wire::space::FileSpace)>,
}

impl VolumeScan {
    /// Where the walk in progress goes on.
    pub fn position(&self) -> Option<&str> {
        self.unfinished.as_ref().map(|(_, after)| after.as_str())
    }

    pub fn add(&mut self, page: VolumePage, state: &crate::state::State) {
        let mut tally = self.unfinished.take().unwrap_or_default().0;
        for volume in page.volumes {
            if tally.files.insert(volume.file) {
                tally.size_bytes = tally.size_bytes.saturating_add(volume.size_bytes);
                tally.used_bytes = tally.used_bytes.saturating_add(volume.used_bytes);
                let space = state.namespace().space_of(volume.file);
                tally.snapshots_bytes = tally.snapshots_bytes.saturating_add(space.snapshots_bytes);
                tally.volumes.push((volume, space));
            }
        }
        match page.next {
            Some(after) => self.unfinished = Some((tally, after)),
            None => self.complete = Some(Arc::new(tally)),
        }
    }

    /// The rows of 20,000 volumes take long to write, so the thread that answers the scrape does that.
    pub fn metrics(&self, f: &mut Figures) {
        if let Some(tally) = self.complete.clone() {
            f.add_later(move |f| tally.metrics(f));
        }
    }
}

impl Tally {
    fn metrics(&self, f: &mut Figures) {
        let help = "Space that only the snapshots of all volumes keep";
        f.gauge("cluster_volumes_snapshots_bytes", help, &[], self.snapshots_bytes);
        f.gauge("cluster_volumes", "Volumes", &[], self.files.len() as u64);
        f.gauge("cluster_provisioned_bytes", "Sum of the sizes of all volumes", &[], self.size_bytes);
        f.gauge("cluster_volumes_used_bytes", "Space that all volumes use", &[], self.used_bytes);
        for (volume, space) in &self.volumes {
            // Two names must not become one label, or Prometheus refuses the whole scrape.
            let path = format!("/{}", volume.path.replace('\\', r"\\"));
            let labels = [("path", path.as_str())];
            f.gauge("cluster_volume_size_bytes", "Size of a volume", &labels, volume.size_bytes);
            f.gauge("cluster_volume_used_bytes", "Space that a volume uses", &labels, volume.used_bytes);
            f.gauge(
                "cluster_volume_own_bytes",
                "Space that a volume does not share",
                &labels,
                space.own_bytes,
            );
            let help = "Space that only the snapshots of a volume keep";
            f.gauge("cluster_volume_snapshots_bytes", help, &labels, space.snapshots_bytes);
            let snapshots = u64::from(volume.snapshots) + u64::from(volume.directory_snapshots);
            f.gauge("cluster_volume_snapshots", "Snapshots that hold a volume", &labels, snapshots);
            let (health, hosts) = (volume.health(), volume.hosts.join(","));
            // Clients know a volume by this number, whatever its path is by now.
            let file = volume.file.0.to_string();
            let info = [labels[0], ("health", health), ("host", hosts.as_str()), ("file", file.as_str())];
            f.gauge("cluster_volume_status", "1, with a volume's health and host as labels", &info, 1);
            if let Some(mirror) = volume.mirror {
                f.gauge("cluster_volume_mirror_lag_seconds", "Age of a volume's copy", &labels, mirror.lag_s);
            }
        }
    }
}
