//! Limits and quotas at the master: it tells clients the limits of their files, refuses what would exceed a quota, and
//! knows the busiest files (docs/internals/limits.md).
//!
//! A note with a file's limits precedes the answer that opens the file, gives it a chunk, or ends `set-attr`. Notes get
//! lost with a connection, so each report of a client is answered with one too.

use super::tree_sizes::TreeSizes;
use crate::master::clients::sessions::Sessions;
use crate::master::clients::shares::Shares;
use crate::server::{Context, Requester};
use crate::state::{Effect, Footprint, Op, Outcome, Quota, Refusal, Reply, State, TrashOp, Tree, queries};
use shards::numbers::ByNumber;
use shards::{Buf, ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{
    ClientNote, FsStat, MAX_SHARED_CHUNKS, MdsReply, MdsRequest, MirrorRequest, PosixChange, SnapshotRequest,
    TrashRequest,
};
use wire::property::{
    BANDWIDTH_BURST, BANDWIDTH_BURST_LIMIT, BANDWIDTH_LIMIT, BANDWIDTH_LIMIT_PER_GB, IOPS_BURST,
    IOPS_BURST_LIMIT, IOPS_LIMIT, IOPS_LIMIT_PER_GB, TOTAL_BANDWIDTH_LIMIT, TOTAL_IOPS_LIMIT, TRASH,
};
use wire::usage::{AllLimits, BusyFile, FileCounts, Limits, MAX_FILES, Rate, Throughput, UsageReply};
use wire::{BLOCK_BYTES, ClientId, FileId, Frame, Kind, Status};

/// A client reports every second, unless it is idle.
const REPORT_LASTS: Duration = Duration::from_millis(2500);
const BUSIEST_FILES: usize = 20;

#[derive(Default)]
pub struct LimitWatch {
    /// What proposals will add to a file or directory once they are applied, with their log indexes.
    promised: Vec<(u64, Growth)>,
    /// Files that were told a largest size. They hear at once when a quota gets space back.
    bounded: ByNumber<FileId, (ClientId, ConnId)>,
    releases: u64,
    sizes: TreeSizes,
    shares: Shares,
    /// A client may remember a limit that no property holds any more.
    has_changed: bool,
    /// Counts per second.
    reports: ByNumber<ClientId, (Timestamp, Vec<(FileId, FileCounts)>)>,
}

#[derive(Clone, Copy)]
pub struct Growth {
    at: FileId,
    bytes: u64,
}

/// Whether a limit or quota holds for what is created in a directory.
pub fn restrains(state: &State, directory: FileId) -> bool {
    let is_set = |name| state.namespace().property_number(directory, name).is_some_and(|limit| limit > 0);
    let limits = [
        IOPS_LIMIT,
        BANDWIDTH_LIMIT,
        IOPS_LIMIT_PER_GB,
        BANDWIDTH_LIMIT_PER_GB,
        TOTAL_IOPS_LIMIT,
        TOTAL_BANDWIDTH_LIMIT,
    ];
    limits.into_iter().any(is_set) || has_quota(state, directory)
}

fn has_open(state: &State, client: ClientId, file: FileId) -> bool {
    state.namespace().leases_of_file(file).iter().any(|lease| lease.client == client)
}

pub fn has_quota(state: &State, file: FileId) -> bool {
    state.quotas_over(file).next().is_some()
}

/// The directories whose sizes decide whether a request fits.
fn trees_of(request: &MdsRequest, state: &State) -> Vec<Tree> {
    let moved = |file: FileId, to: FileId| {
        let is_new = |quota: Quota| state.quotas_over(file).all(|over| over != quota);
        (state.namespace().is_directory(file) && state.quotas_over(to).any(is_new))
            .then_some(Tree::Moved(file))
    };
    let restored = |file, to| match has_quota(state, file) {
        true => vec![Tree::Contents(to), Tree::Files(to), Tree::Files(file)],
        false => Vec::new(),
    };
    match request {
        MdsRequest::Rename { from_parent, from_name, to_parent, to_name, .. } if from_parent != to_parent => {
            let entries = [(*from_parent, from_name), (*to_parent, to_name)];
            let files =
                entries.into_iter().filter_map(|(parent, name)| Some(state.lookup(parent, name).ok()?.file));
            let differ = !state.quotas_over(*from_parent).eq(state.quotas_over(*to_parent));
            let enters =
                has_quota(state, *to_parent) || matches!(request, MdsRequest::Rename { exchange: true, .. });
            files
                .filter(|file| differ && enters && state.namespace().is_directory(*file))
                .map(Tree::Moved)
                .collect()
        }
        MdsRequest::Posix(request) => {
            request.change.as_rename(request.client).map_or_else(Vec::new, |rename| trees_of(&rename, state))
        }
        MdsRequest::Trash(request) => match &**request {
            TrashRequest::Restore(entries) => {
                entries.iter().filter_map(|e| moved(e.file, e.directory)).collect()
            }
            _ => Vec::new(),
        },
        MdsRequest::Snapshot(request) => match **request {
            SnapshotRequest::Rollback { file, to, .. } => restored(file, to),
            _ => Vec::new(),
        },
        MdsRequest::Mirror(request) => match **request {
            MirrorRequest::Set { directory, contents: Some(to), .. } => restored(directory, to),
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

/// `room`: `None` without a quota.
fn grow_within(
    at: FileId,
    room: Option<u64>,
    bytes: impl FnOnce() -> u64,
) -> Result<Option<Growth>, Refusal> {
    let Some(room) = room else { return Ok(None) };
    match bytes() {
        0 => Ok(None),
        bytes if bytes <= room => Ok(Some(Growth { at, bytes })),
        bytes => {
            let detail = format!("disk quota exceeded: {bytes} bytes are needed, and {room} are left");
            Err(Refusal { status: Status::QuotaExceeded, detail })
        }
    }
}

impl LimitWatch {
    /// Returns false while the request has to wait, because a large tree is being measured for it.
    pub fn measure(&mut self, request: &MdsRequest, state: &State, now: Timestamp) -> bool {
        let trees = if state.quotas().is_any_set() { trees_of(request, state) } else { Vec::new() };
        self.sizes.measure(&trees, state, now)
    }

    fn room_in(&self, quota: Quota, state: &State) -> u64 {
        let is_inside =
            |growth: &Growth| state.quotas_over(growth.at).any(|q| q.directory == quota.directory);
        let promised = self.promised.iter().filter(|(_, growth)| is_inside(growth));
        promised.fold(quota.quota_bytes.saturating_sub(quota.used_bytes), |room, (_, growth)| {
            room.saturating_sub(growth.bytes)
        })
    }

    /// What the tightest quota over a file leaves.
    fn room(&self, file: FileId, state: &State) -> Option<u64> {
        state.quotas_over(file).map(|quota| self.room_in(quota, state)).min()
    }

    pub fn limits_of(&self, file: FileId, state: &State) -> Limits {
        self.all_limits_of(file, state).own
    }

    /// In place of a client's shares, the result has the whole limits of the directories.
    fn all_limits_of(&self, file: FileId, state: &State) -> AllLimits {
        const INHERITED: [&str; 8] = [
            IOPS_LIMIT,
            IOPS_LIMIT_PER_GB,
            IOPS_BURST,
            IOPS_BURST_LIMIT,
            BANDWIDTH_LIMIT,
            BANDWIDTH_LIMIT_PER_GB,
            BANDWIDTH_BURST,
            BANDWIDTH_BURST_LIMIT,
        ];
        let mut values = [None; INHERITED.len()];
        let mut shares = Vec::new();
        for at in state.namespace().upwards(file) {
            let mut total = Throughput::default();
            for (name, value) in state.namespace().properties().of(at) {
                let number = || value.parse::<u64>().unwrap_or(0);
                match (name, INHERITED.iter().position(|known| *known == name)) {
                    (_, Some(nth)) => _ = values[nth].get_or_insert_with(number),
                    (TOTAL_IOPS_LIMIT, _) => total.operations = number(),
                    (TOTAL_BANDWIDTH_LIMIT, _) => total.bytes = number(),
                    _ => {}
                }
            }
            shares.extend((total != Throughput::default()).then_some((at, total)));
        }
        shares.reverse();
        let footprint = queries::footprint(state.namespace(), file);
        let gib = footprint.size_bytes.div_ceil(1 << 30).max(1);
        let values = values.map(|value| value.unwrap_or(0));
        let [(operations, most_operations), (bytes, most_bytes)] = [0, 4].map(|first| {
            let [fixed, per_gb, burst, ceiling] = std::array::from_fn(|nth| values[first + nth]);
            match [fixed, per_gb.saturating_mul(gib)].into_iter().filter(|limit| *limit > 0).min() {
                // A ceiling holds for the burst, and never lowers the limit.
                Some(per_s) => {
                    (Rate { per_s, burst }, if ceiling > 0 && burst > 0 { ceiling.max(per_s) } else { 0 })
                }
                None => Default::default(),
            }
        });
        let max_size = self.room(file, state).map(|room| footprint.bytes().saturating_add(room));
        let own = Limits {
            operations,
            bytes,
            max_size: max_size.filter(|max_size| *max_size < footprint.chunks_bytes),
        };
        AllLimits { own, ceiling: Throughput { operations: most_operations, bytes: most_bytes }, shares }
    }

    /// Refuses an operation that would exceed a quota. Otherwise returns what it adds below one.
    pub fn admit(&self, op: &Op, state: &State) -> Result<Option<Growth>, Refusal> {
        match op {
            // Without placements it only forks a chunk that a clone or snapshot shares: that is an overwrite.
            Op::Allocate { file, placements, .. } | Op::AllocateBeside { file, placements, .. }
                if !placements.is_empty() =>
            {
                self.fit(*file, None, state, || {
                    let chunk_bytes = state.attr(*file).map_or(0, |attr| u64::from(attr.chunk_bytes));
                    let last =
                        placements.iter().map(|placement| u64::from(placement.index)).max().unwrap_or(0);
                    let before = queries::footprint(state.namespace(), *file);
                    let after = Footprint {
                        size_bytes: before.size_bytes.max(last * chunk_bytes + BLOCK_BYTES as u64),
                        chunks_bytes: before.chunks_bytes + placements.len() as u64 * chunk_bytes,
                    };
                    after.bytes() - before.bytes()
                })
            }
            Op::Clone { file, parent, .. } if !state.namespace().is_directory(*file) => {
                self.fit(*parent, None, state, || self.sizes.bytes(Tree::Contents(*file), state))?;
                self.fit_live(*parent, state, || queries::footprint(state.namespace(), *file).bytes())
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, exchange, .. }
                if from_parent != to_parent =>
            {
                let bytes = |parent: &FileId, name| {
                    state
                        .lookup(*parent, name)
                        .map_or(0, |attr| self.sizes.bytes(Tree::Moved(attr.file), state))
                };
                let (moved, other) = (|| bytes(from_parent, from_name), || bytes(to_parent, to_name));
                // A file that is replaced goes on counting in the trash.
                let is_freed =
                    || *exchange || state.namespace().property_number(*to_parent, TRASH).unwrap_or(0) == 0;
                let added = || moved().saturating_sub(if is_freed() { other() } else { 0 });
                let there = self.fit(*to_parent, Some(*from_parent), state, added)?;
                if !exchange || there.is_some() {
                    return Ok(there);
                }
                self.fit(*from_parent, Some(*to_parent), state, || other().saturating_sub(moved()))
            }
            Op::Posix(change) => self.admit_posix(change, state),
            Op::Trash(op) => match &**op {
                TrashOp::Restore(entries) => self.admit_restore(entries, state),
                _ => Ok(None),
            },
            _ => Ok(None),
        }
    }

    /// An entry that counts where it was removed needs room only if it comes back elsewhere. Those that are kept outside the
    /// quota have to fit together.
    fn admit_restore(
        &self,
        entries: &[(FileId, FileId, String)],
        state: &State,
    ) -> Result<Option<Growth>, Refusal> {
        let mut growth = None;
        let mut returning = ByNumber::<FileId, u64>::default();
        for &(file, directory, _) in entries {
            let Some(bytes) = state.quotas().kept_bytes_of(file) else {
                let bytes = || self.sizes.bytes(Tree::Moved(file), state);
                growth = growth.or(self.fit(directory, Some(file), state, bytes)?);
                continue;
            };
            for quota in state.quotas_over(directory) {
                let sum = returning.entry(quota.directory).or_default();
                *sum = sum.saturating_add(bytes);
                growth = grow_within(directory, Some(self.room_in(quota, state)), || *sum)?.or(growth);
            }
        }
        Ok(growth)
    }

    fn admit_posix(&self, change: &PosixChange, state: &State) -> Result<Option<Growth>, Refusal> {
        match *change {
            // The charge moves here when the other names are removed.
            PosixChange::Link { file, parent, .. } => {
                self.fit(parent, Some(file), state, || queries::footprint(state.namespace(), file).bytes())
            }
            PosixChange::CreateUnnamed { parent, .. } if restrains(state, parent) => {
                let detail = "a file without a name would have no quota and no limits".into();
                Err(Refusal { status: Status::NotSupported, detail })
            }
            PosixChange::ShareChunks { from, to, offset, end, .. } => self.fit(to, None, state, || {
                let Ok(chunk_bytes) = state.attr(to).map(|attr| u64::from(attr.chunk_bytes)) else {
                    return 0;
                };
                let first = offset / chunk_bytes;
                let count = end.div_ceil(chunk_bytes).saturating_sub(first).min(MAX_SHARED_CHUNKS) as u32;
                let within = |file| {
                    state.map(file, first as u32, count).map_or(0, |views| views.len() as u64 * chunk_bytes)
                };
                let before = queries::footprint(state.namespace(), to);
                let chunks_bytes = before.chunks_bytes - within(to) + within(from);
                Footprint { size_bytes: before.size_bytes.max(end), chunks_bytes }
                    .bytes()
                    .saturating_sub(before.bytes())
            }),
            _ => match change.as_rename(ClientId(0)).as_ref().and_then(Op::from_request) {
                Some((_, rename)) => self.admit(&rename, state),
                None => Ok(None),
            },
        }
    }

    /// Refuses a rollback that would exceed a quota.
    pub fn admit_rollback(&self, request: &SnapshotRequest, state: &State) -> Result<(), Refusal> {
        let SnapshotRequest::Rollback { file, to, .. } = *request else { return Ok(()) };
        let added =
            |tree| self.sizes.bytes(tree, state).saturating_sub(self.sizes.bytes(Tree::Files(file), state));
        self.fit(file, None, state, || added(Tree::Contents(to)))?;
        self.fit_live(file, state, || added(Tree::Files(to))).map(drop)
    }

    /// Data that comes back from a snapshot is counted already, but can then be overwritten. So the live files alone have
    /// to fit too, or clones of one snapshot could take any space.
    fn fit_live(
        &self,
        at: FileId,
        state: &State,
        bytes: impl FnOnce() -> u64,
    ) -> Result<Option<Growth>, Refusal> {
        let room_in = |quota: Quota| self.room_in(Quota { used_bytes: quota.live_bytes, ..quota }, state);
        grow_within(at, state.quotas_over(at).map(room_in).min(), bytes)
    }

    /// Checks the quotas over `at` that do not count the bytes already, as those over `from` do.
    fn fit(
        &self,
        at: FileId,
        from: Option<FileId>,
        state: &State,
        bytes: impl FnOnce() -> u64,
    ) -> Result<Option<Growth>, Refusal> {
        let is_new = |quota: &Quota| from.is_none_or(|from| state.quotas_over(from).all(|q| q != *quota));
        let room = state.quotas_over(at).filter(is_new).map(|quota| self.room_in(quota, state)).min();
        grow_within(at, room, bytes)
    }

    pub fn proposed(&mut self, index: u64, growth: Growth) {
        self.promised.push((index, growth));
    }

    /// A command was applied, and `requester` is about to get its answer.
    pub fn applied(
        &mut self,
        index: u64,
        requester: Option<Requester>,
        outcome: &Outcome,
        sessions: &Sessions,
        cx: &mut Context<'_>,
    ) {
        let state = cx.state;
        self.promised.retain(|(promised_at, _)| *promised_at > index);
        for effect in &outcome.effects {
            match effect {
                Effect::LimitsChanged { below } => {
                    self.has_changed = true;
                    for (client, files) in queries::leased_below(state, *below) {
                        sessions
                            .conn_of(client)
                            .into_iter()
                            .for_each(|conn| self.tell((client, conn), &files, cx));
                    }
                }
                Effect::SessionEnded { client } => drop(self.reports.remove(client)),
                _ => {}
            }
        }
        if std::mem::replace(&mut self.releases, state.quotas().releases()) != self.releases {
            let mut files: Vec<FileId> = self.bounded.keys().copied().collect();
            files.sort_unstable();
            for file in files {
                let to =
                    self.bounded.remove(&file).filter(|_| !state.namespace().leases_of_file(file).is_empty());
                to.into_iter().for_each(|to| self.tell(to, &[file], cx));
            }
        }
        let file = match &outcome.reply {
            Reply::Wire(MdsReply::Opened { attr, .. } | MdsReply::Created { attr, lease: Some(_), .. }) => {
                Some(attr.file)
            }
            Reply::Maps(views) => views.first().map(|view| view.file).filter(|file| has_quota(state, *file)),
            _ => None,
        };
        if let Some((requester, file)) = requester.zip(file) {
            let mut holders = state.namespace().leases_of_file(file).iter().map(|lease| lease.client);
            let client = holders.find(|client| sessions.conn_of(*client) == Some(requester.conn));
            self.tell((client.unwrap_or_default(), requester.conn), &[file], cx);
        }
        self.tell_shares(sessions, cx);
    }

    pub fn tick(&mut self, sessions: &Sessions, cx: &mut Context<'_>) {
        self.shares.tick(&|client, file| has_open(cx.state, client, file), cx.now());
        self.tell_shares(sessions, cx);
    }

    /// Tells the clients whose shares have changed for the sake of another.
    pub fn tell_shares(&mut self, sessions: &Sessions, cx: &mut Context<'_>) {
        for (client, directory, share) in self.shares.take_pending_changes() {
            sessions.tell(client, &ClientNote::Share { directory, share: Box::new(share) }, cx);
        }
    }

    /// Sends the limits of these files, unless the cluster has none.
    pub fn tell(&mut self, to: (ClientId, ConnId), files: &[FileId], cx: &mut Context<'_>) {
        let state = cx.state;
        if !self.has_changed && state.namespace().properties().is_empty() {
            return;
        }
        for files in files.chunks(MAX_FILES) {
            self.send(to, files.iter().map(|file| (*file, self.all_limits_of(*file, state))).collect(), cx);
        }
    }

    fn send(
        &mut self,
        (client, conn): (ClientId, ConnId),
        files: Vec<(FileId, AllLimits)>,
        cx: &mut Context<'_>,
    ) {
        let state = cx.state;
        let (mut plain, mut others) = (Vec::new(), Vec::new());
        for (file, mut limits) in files {
            match limits.own.max_size {
                Some(_) if !state.namespace().leases_of_file(file).is_empty() => {
                    self.bounded.insert(file, (client, conn))
                }
                _ => self.bounded.remove(&file),
            };
            for share in &mut limits.shares {
                let has_open = |client, file| has_open(state, client, file);
                share.1 = self.shares.share_of(*share, (client, file), &has_open, cx.now());
            }
            match limits == limits.own.into() {
                true => plain.push((file, limits.own)),
                false => others.push((file, limits)),
            }
        }
        let plain = (!plain.is_empty()).then_some(ClientNote::Limits(plain));
        for note in plain.into_iter().chain((!others.is_empty()).then_some(ClientNote::AllLimits(others))) {
            let head = cx.net.unasked(Kind::ClientNote);
            cx.net.send_to_client(conn, Frame::new(head, &wire::encode!(&note), Buf::empty()), cx.io);
        }
    }

    pub fn reported(
        &mut self,
        requester: Requester,
        client: ClientId,
        interval_ms: u32,
        mut files: Vec<(FileId, FileCounts)>,
        is_new_master: bool,
        cx: &mut Context<'_>,
    ) {
        let (state, sender) = (cx.state, cx.net.sender(requester.conn));
        files.truncate(MAX_FILES);
        files.retain(|(file, _)| sender.sees(state, *file));
        let per_s = |count: &mut u64| *count = count.saturating_mul(1000).div_ceil(interval_ms.max(1).into());
        for (_, FileCounts { reads, writes, read_bytes, write_bytes }) in &mut files {
            [reads, writes, read_bytes, write_bytes].into_iter().for_each(per_s);
        }
        let mut limits: Vec<_> =
            files.iter().map(|(file, _)| (*file, self.all_limits_of(*file, state))).collect();
        let mut used = BTreeMap::<FileId, (FileId, Throughput)>::new();
        for ((file, counts), (_, limits)) in files.iter().zip(&limits) {
            for (directory, _) in &limits.shares {
                let (_, sum) = used.entry(*directory).or_insert((*file, Throughput::default()));
                sum.operations = sum.operations.saturating_add(counts.reads).saturating_add(counts.writes);
                sum.bytes = sum.bytes.saturating_add(counts.read_bytes).saturating_add(counts.write_bytes);
            }
        }
        used.into_iter().for_each(|(directory, (file, sum))| {
            self.shares.note_use(directory, (client, file), sum, cx.now())
        });
        // The last shares hold until all busy clients have reported.
        limits.retain(|(_, limits)| !is_new_master || limits.shares.is_empty());
        // Whatever this master knows of: the last limit may have been removed under another one.
        self.send((client, requester.conn), limits, cx);
        if state.leases().session_exists(client) {
            files.truncate(BUSIEST_FILES);
            self.reports.insert(client, (cx.now(), files));
        }
        cx.reply(requester, &MdsReply::Done);
    }

    /// Per second, if it is among the busiest files of a client that has it open.
    pub fn load_of(&self, file: FileId, cx: &Context<'_>) -> Option<FileCounts> {
        let reports = cx
            .state
            .namespace()
            .leases_of_file(file)
            .iter()
            .filter_map(|lease| self.reports.get(&lease.client));
        let current =
            reports.filter(|(at, _)| cx.now().since(*at) < REPORT_LASTS).flat_map(|(_, files)| files);
        current.filter(|(of, _)| *of == file).map(|(_, counts)| *counts).max_by_key(FileCounts::weight)
    }

    pub fn busiest_files(&self, cx: &Context<'_>) -> MdsReply {
        let state = cx.state;
        let current = self.reports.iter().filter(|(_, (at, _))| cx.now().since(*at) < REPORT_LASTS);
        let mut all: Vec<(ClientId, FileId, FileCounts)> = Vec::new();
        for (client, (_, files)) in current {
            all.extend(files.iter().map(|(file, counts)| (*client, *file, *counts)));
        }
        let mut busiest = Vec::new();
        while busiest.len() < BUSIEST_FILES
            && let Some(at) = (0..all.len()).max_by_key(|at| (all[*at].2.weight(), all[*at].1))
        {
            let (client, file, per_s) = all.swap_remove(at);
            let (path, host) =
                (state.path_of(file), state.leases().host_of(client).unwrap_or_default().into());
            busiest.push(BusyFile { file, path, client, host, per_s, limits: self.limits_of(file, state) });
        }
        MdsReply::Usage(Box::new(UsageReply::BusiestFiles(busiest)))
    }

    /// What `df` shows for a file; `fs` is the whole cluster's.
    pub fn space(&self, file: FileId, fs: FsStat, state: &State) -> MdsReply {
        let Some(Quota { quota_bytes, used_bytes, .. }) = state.quotas_over(file).next() else {
            return MdsReply::Fs(fs);
        };
        let available_bytes = self.room(file, state).unwrap_or(0).min(fs.available_bytes);
        MdsReply::Usage(Box::new(UsageReply::Quota { quota_bytes, used_bytes, available_bytes }))
    }
}
