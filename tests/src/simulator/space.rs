//! Scenarios of counted space and usage records (docs/internals/space.md, usage-records.md), against a model.

use super::cluster::Cluster;
use super::placement::{cluster_of, create, write};
use super::plan::Place;
use client::Call;
use mds::MdsNode;
use shards::sim::{CrashKind, Rng};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, SnapshotId, SnapshotRequest};
use wire::space::FileSpace;
use wire::usage::records::{HOUR_MS, RecordKey, RecordQuery, UsageRecord};
use wire::usage::{UsageReply, UsageRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

const SERVERS: usize = 3;
const SECOND: Duration = Duration::from_secs(1);
const EXTENT: usize = wire::extents::EXTENT_BYTES as usize;
/// Three chunks of two map pages each. Only every eighth extent is used, so that writes meet.
const EXTENTS: usize = 192;
const USED_EVERY: usize = 8;

/// For each extent that holds data, the number of the write that has last changed it.
type Contents = Vec<Option<u64>>;

struct Disk {
    file: FileId,
    live: Contents,
    snapshots: Vec<(SnapshotId, Contents)>,
}

struct Disks {
    cluster: Cluster,
    random: Rng,
    /// The first is the template.
    disks: Vec<Disk>,
    /// Counts writes and snapshots, and so names them.
    made: u64,
}

fn new_image(cluster: &mut Cluster, name: &str) -> Result<FileId, String> {
    let file = create(cluster, name)?;
    let len = (EXTENTS * EXTENT) as u64;
    cluster.admin("grow", |done| Call::Zero { file, offset: 0, len, keep_size: false, done })?;
    Ok(file)
}

fn usage(cluster: &mut Cluster, request: UsageRequest) -> Result<UsageReply, String> {
    match cluster.ask(MdsRequest::Usage(Box::new(request)))? {
        MdsReply::Usage(reply) => Ok(*reply),
        other => Err(format!("usage: {other:?}")),
    }
}

fn restart_master(cluster: &mut Cluster) {
    if let Some(master) = cluster.master() {
        cluster.crash(Place::Mds(master), CrashKind::Power);
        cluster.start(Place::Mds(master));
    }
}

impl Disks {
    fn new(seed: u64) -> Result<Disks, String> {
        let mut cluster = cluster_of(seed, SERVERS, 1 << 30)?;
        cluster.configure("mds.lease.timeout", 30_000)?;
        let (name, value) = ("chunk-size".into(), "4M".into());
        cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
        let file = new_image(&mut cluster, "template")?;
        let template = Disk { file, live: vec![None; EXTENTS], snapshots: Vec::new() };
        let mut all = Disks { cluster, random: Rng::new(seed), disks: vec![template], made: 0 };
        (0..12).try_for_each(|_| all.write(0))?;
        for name in ["a", "b"] {
            let clone = all.cluster.open_clone(file, name)?;
            all.disks.push(Disk { file: clone, live: all.disks[0].live.clone(), snapshots: Vec::new() });
        }
        Ok(all)
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    fn write(&mut self, disk: usize) -> Result<(), String> {
        let extent = self.below(EXTENTS / USED_EVERY) * USED_EVERY;
        self.write_extent(disk, extent)
    }

    fn write_extent(&mut self, disk: usize, extent: usize) -> Result<(), String> {
        self.made += 1;
        self.disks[disk].live[extent] = Some(self.made);
        let len = if self.random.one_in(3) { EXTENT } else { BLOCK_BYTES };
        write(&mut self.cluster, self.disks[disk].file, extent * EXTENT, len, 1)
    }

    fn discard(&mut self, disk: usize) -> Result<(), String> {
        let count = *self.random.pick(&[1, 16, 64]);
        let first = self.below(EXTENTS / count.max(USED_EVERY)) * count.max(USED_EVERY);
        self.disks[disk].live[first..][..count].fill(None);
        let (file, offset, len) = (self.disks[disk].file, (first * EXTENT) as u64, (count * EXTENT) as u64);
        self.cluster.admin("discard", |done| Call::Zero { file, offset, len, keep_size: true, done })
    }

    fn snapshot(&mut self, disk: usize) -> Result<(), String> {
        self.made += 1;
        let Disk { file, live, snapshots } = &mut self.disks[disk];
        let (id, name) = (SnapshotId(u128::from(self.made).to_le_bytes()), format!("s{}", self.made));
        snapshots.push((id, live.clone()));
        let create = SnapshotRequest::Create { file: *file, source: *file, name, id, created_ms: None };
        self.cluster.ask(MdsRequest::Snapshot(Box::new(create))).map(drop)
    }

    fn delete_snapshot(&mut self, disk: usize) -> Result<(), String> {
        let nth = self.below(self.disks[disk].snapshots.len());
        let (id, _) = self.disks[disk].snapshots.remove(nth);
        let delete = SnapshotRequest::Delete { client: ClientId::default(), file: self.disks[disk].file, id };
        self.cluster.ask(MdsRequest::Snapshot(Box::new(delete))).map(drop)
    }

    /// The chunk servers write a change back, and lose their power before any master has heard of it.
    fn lose_power_unheard(&mut self, disk: usize) -> Result<(), String> {
        self.write_extent(disk, 1)?;
        self.check()?;
        let extent = 2 + self.below(USED_EVERY - 2);
        self.write_extent(disk, extent)?;
        let servers = || (0..SERVERS).flat_map(|n| [Place::Mds(n), Place::Cs(n)]);
        (0..SERVERS).for_each(|n| _ = self.cluster.crash(Place::Mds(n), CrashKind::Process));
        self.cluster.run_for(3 * SECOND)?;
        (0..SERVERS).for_each(|n| _ = self.cluster.crash(Place::Cs(n), CrashKind::Power));
        servers().for_each(|place| self.cluster.start(place));
        self.cluster.run_for(5 * SECOND)
    }

    fn expected(&self, disk: usize) -> FileSpace {
        let writes = |contents: &Contents| contents.iter().flatten().copied().collect::<BTreeSet<u64>>();
        let (live, template) = (writes(&self.disks[disk].live), writes(&self.disks[0].live));
        let frozen: BTreeSet<u64> =
            self.disks[disk].snapshots.iter().flat_map(|(_, then)| writes(then)).collect();
        let beyond = |these: &BTreeSet<u64>, others| (&(these - others) - &template).len();
        let [used_bytes, own_bytes, snapshots_bytes] =
            [live.len(), beyond(&live, &frozen), beyond(&frozen, &live)].map(|count| (count * EXTENT) as u64);
        FileSpace { used_bytes, own_bytes, snapshots_bytes }
    }

    /// The reported space must equal the model's within a minute, and stay so.
    fn check(&mut self) -> Result<(), String> {
        let expected = [1, 2].map(|disk| self.expected(disk));
        let mut agreed = 0;
        for waited in 0.. {
            self.cluster.run_for(SECOND)?;
            let files = vec![self.disks[1].file, self.disks[2].file];
            let UsageReply::Spaces(mut found) = usage(&mut self.cluster, UsageRequest::Spaces { files })?
            else {
                return Err("the master has not told the space".into());
            };
            // A file with a chunk shows one block at least.
            for space in found.iter_mut().filter(|space| space.used_bytes == BLOCK_BYTES as u64) {
                (space.used_bytes, space.own_bytes) = (0, 0);
            }
            agreed = if found == expected { agreed + 1 } else { 0 };
            match (agreed, waited) {
                (4.., _) => break,
                (_, 60..) => return Err(format!("the space is {found:?}, and not {expected:?}")),
                _ => {}
            }
        }
        Ok(())
    }
}

/// After writes, discards, snapshots, their deletion and kills, each clone has the used, own and snapshots' bytes of a model.
pub fn space_equals_the_model(seed: u64) -> Result<(), String> {
    let mut all = Disks::new(seed)?;
    for round in 0..5 {
        for _ in 0..14 {
            let disk = 1 + all.below(2);
            match all.below(10) {
                0 => all.discard(disk)?,
                1 | 2 => all.snapshot(disk)?,
                _ => all.write(disk)?,
            }
        }
        match round {
            1 => restart_master(&mut all.cluster),
            3 => all.lose_power_unheard(1)?,
            _ => {}
        }
        all.check()?;
        for disk in [1, 2] {
            if round > 1 && !all.disks[disk].snapshots.is_empty() {
                all.delete_snapshot(disk)?;
            }
        }
        all.check()?;
    }
    Ok(())
}

fn all_records(cluster: &mut Cluster, path: &str) -> Result<Vec<UsageRecord>, String> {
    let mut records = Vec::new();
    let mut next = Some(RecordKey::default());
    while let Some(after) = next {
        let query = RecordQuery { top: ROOT, path: path.into(), after, end_hour: u32::MAX };
        let UsageReply::Records(page) = usage(cluster, UsageRequest::Records(Box::new(query)))? else {
            return Err("the master has not told the records".into());
        };
        page.damaged_hour.map_or(Ok(()), |hour| Err(format!("the records of hour {hour} can't be read")))?;
        records.extend(page.records);
        next = page.next;
    }
    Ok(records)
}

/// Each write is in one record, although masters die and the volume is deleted. A metadata server that was down for hours
/// gets those records from the others, and old ones expire.
pub fn usage_counts_once(seed: u64) -> Result<(), String> {
    const HOURS: u64 = 5;
    const WRITES: u64 = 20;
    let mut cluster = cluster_of(seed, SERVERS, 1 << 30)?;
    cluster.configure("mds.lease.timeout", 30_000)?;
    cluster.configure("mds.usage.keep_days", 1)?;
    let file = new_image(&mut cluster, "a")?;
    new_image(&mut cluster, "a.idle")?;
    let absent = seed as usize % SERVERS;
    // Only servers that start with a new time believe it at once.
    let set_clocks = |cluster: &mut Cluster, hours: u64| {
        let all = || (0..SERVERS).flat_map(|n| [Place::Mds(n), Place::Cs(n)]);
        all().for_each(|place| _ = cluster.crash(place, CrashKind::Power));
        let hosts: Vec<_> = cluster.world.hosts().collect();
        hosts
            .into_iter()
            .for_each(|host| cluster.world.set_wall_offset_ms(host, (hours * HOUR_MS + 600_000) as i64));
        all()
            .filter(|place| hours >= HOURS || *place != Place::Mds(absent))
            .for_each(|place| cluster.start(place));
    };
    for hour in 0..HOURS {
        set_clocks(&mut cluster, hour);
        (0..WRITES).try_for_each(|_| write(&mut cluster, file, 0, BLOCK_BYTES, 1))?;
        if hour + 1 < HOURS {
            // Now and then the kill meets the request with the counts.
            cluster.run_for(Duration::from_millis(1000 * (hour % 2) * (seed % 30) + seed % 7))?;
            restart_master(&mut cluster);
            cluster.run_for(32 * SECOND)?;
        }
    }
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    cluster.admin("remove", |done| Call::Unlink { parent: ROOT, name: "a".into(), done })?;
    cluster.start(Place::Mds(absent));
    cluster.run_for(20 * SECOND)?;
    restart_master(&mut cluster);

    let records = all_records(&mut cluster, "/a")?;
    let bytes: u64 = records.iter().map(|record| record.activity.requests.write_bytes).sum();
    let hours: BTreeSet<u32> = records.iter().map(|record| record.key.hour).collect();
    let is_right =
        |record: &UsageRecord| record.key.path == "/a" && record.size_bytes == (EXTENTS * EXTENT) as u64;
    if bytes != HOURS * WRITES * BLOCK_BYTES as u64
        || hours.len() != records.len()
        || !records.iter().all(is_right)
    {
        return Err(format!("the records of {HOURS} hours with {WRITES} writes each are {records:?}"));
    }
    let idle = all_records(&mut cluster, "/")?.len() - records.len();
    if idle < HOURS as usize {
        return Err(format!("an idle volume has {idle} records in {HOURS} hours"));
    }
    let host = cluster.mds[absent];
    let usages = cluster
        .world
        .node::<MdsNode>(host)
        .and_then(MdsNode::state)
        .ok_or("it does not run")?
        .usages()
        .clone();
    for part in std::iter::successors(usages.first_part(), |part| usages.part_from(part.offset + 1)) {
        let bytes =
            cluster.world.disk(host).peek("usage", part.offset, part.len as usize).unwrap_or_default();
        if !mds::state::usage::part::is_intact(part, &bytes) {
            return Err(format!("the server that was down lacks the records of hour {}", part.hour));
        }
    }

    set_clocks(&mut cluster, HOURS + 25);
    cluster.run_for(20 * SECOND)?;
    if all_records(&mut cluster, "/a")?.len() != records.len() {
        return Err("records have expired by the clocks alone".into());
    }
    cluster.stand_still(25 * 3600 * SECOND)?;
    match &all_records(&mut cluster, "/a")?[..] {
        [] => Ok(()),
        old => Err(format!("these records have not expired: {old:?}")),
    }
}
