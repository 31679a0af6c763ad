//! A clone with snapshots that lives through all faults of a run, and a model of its space.

use super::site::{LONG, Site};
use crate::common::{Cluster, pattern, wait_until};
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::json;
use shards::sim::Rng;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const EXTENT: u64 = 64 << 10;
const EXTENTS: usize = 64;
const MAX_SNAPSHOTS: usize = 2;

/// For each extent, the number of the write that gave it its place.
type Extents = [Option<u64>; EXTENTS];

pub struct CountedDisk {
    cluster: Arc<Cluster>,
    template: Extents,
    live: Extents,
    snapshots: VecDeque<(String, Extents)>,
    writes: u64,
}

impl CountedDisk {
    pub fn new(site: &Site, rng: &mut Rng) -> CountedDisk {
        let mut disk = CountedDisk {
            cluster: site.cluster.clone(),
            template: [None; EXTENTS],
            live: [None; EXTENTS],
            snapshots: VecDeque::new(),
            writes: 0,
        };
        site.shell(&format!("p volume create /counted/template {} --parents", EXTENTS as u64 * EXTENT));
        (0..EXTENTS / 2).for_each(|_| disk.write("template", rng));
        disk.template = disk.live;
        site.shell("p clone /counted/template /counted/disk");
        disk
    }

    fn open(&self, name: &str) -> File {
        File::options().write(true).open(self.cluster.mnt("counted").join(name)).expect("opened")
    }

    fn write(&mut self, name: &str, rng: &mut Rng) {
        let extent = rng.below(EXTENTS as u64);
        let file = self.open(name);
        self.writes += 1;
        file.write_all_at(&pattern(self.writes, 16), extent * EXTENT).expect("written");
        file.sync_all().expect("synced");
        self.live[extent as usize] = Some(self.writes);
    }

    fn discard(&mut self, rng: &mut Rng) {
        let extent = rng.below(EXTENTS as u64);
        let file = self.open("disk");
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, extent * EXTENT, EXTENT).expect("discarded");
        file.sync_all().expect("synced");
        self.live[extent as usize] = None;
    }

    fn snapshot(&mut self) {
        let name = format!("after-{}", self.writes);
        self.cluster.admin(&["snapshot", "create", "/counted/disk", &name]);
        self.snapshots.push_back((name, self.live));
        if self.snapshots.len() > MAX_SNAPSHOTS {
            let (oldest, _) = self.snapshots.pop_front().expect("there are some");
            self.cluster.admin(&["snapshot", "delete", "-y", "--erase", "/counted/disk", &oldest]);
        }
    }

    pub fn change(&mut self, rng: &mut Rng) {
        (0..4).for_each(|_| self.write("disk", rng));
        self.snapshot();
        (0..4).for_each(|_| self.write("disk", rng));
        (0..3).for_each(|_| self.discard(rng));
    }

    pub fn verify(&self) {
        let places = |extents: &Extents| extents.iter().flatten().copied().collect::<BTreeSet<u64>>();
        let live = places(&self.live);
        let template = places(&self.template);
        let frozen: BTreeSet<u64> = self.snapshots.iter().flat_map(|(_, extents)| places(extents)).collect();
        let model =
            [live.len(), (&(&live - &template) - &frozen).len(), (&(&frozen - &template) - &live).len()];
        let model = json!(model.map(|extents| extents as u64 * EXTENT));
        wait_until(&format!("the used, own and snapshots' bytes are {model}"), LONG, || {
            let listed = self.cluster.json(&["volume", "list", "/counted/disk"])["volumes"][0].take();
            json!(["used_bytes", "own_bytes", "snapshots_bytes"].map(|key| &listed[key])) == model
        });
    }

    pub fn delete_snapshots(&self) {
        for (name, _) in &self.snapshots {
            self.cluster.admin(&["snapshot", "delete", "-y", "--erase", "/counted/disk", name]);
        }
    }
}
