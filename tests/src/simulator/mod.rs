//! A whole cluster in the simulator's world: the real MDS, CS and client code, random work, random faults, and proof
//! that nothing acknowledged was lost.
//!
//! One seed is one run: [`run`] builds the cluster, lets clients work while servers are killed, cut off, paused and
//! slowed down, then heals everything and checks:
//! - every read was linearizable, cell by cell ([`crate::registers`]), across crashes of clients and hand-overs of files;
//! - what was made or removed in the name space, and acknowledged, is so; of directories that a client fills, what was synced;
//! - the cluster heals: every chunk has all replicas in sync, every metadata server has the same, consistent state;
//! - the replicas of every chunk are equal, block by block, on their disks;
//! - the archive on the chunk servers gives the state of the metadata servers;
//! - the master's jobs come to rest, and have copied and taken no more than was needed (`background/`);
//! - no server stopped by itself, no client hangs.

mod addresses;
mod archive;
mod audit;
mod background;
mod bad_mds;
mod bad_replicas;
mod campaign;
mod checks;
mod cluster;
pub mod coding;
mod consistency;
mod direct_writes;
mod disasters;
mod domains;
mod fences;
mod filler;
mod first_writes;
mod full_cluster;
mod guests;
mod hard_disks;
mod heartbeats;
mod host_links;
mod hosts;
mod housekeeping;
mod keepers;
mod lane_races;
mod lanes;
mod late_writes;
mod leads;
mod limits;
mod locks;
mod maintenance;
mod mds_disks;
pub mod mutants;
pub mod near;
mod outages;
pub mod placement;
mod plan;
mod play;
mod prober;
mod progress;
mod rebuild_order;
mod rebuild_share;
mod rebuild_time;
mod redundancy;
mod related_clones;
mod rooms;
mod salvage;
pub mod scenarios;
mod shared_pages;
mod shared_reader;
mod sharers;
mod shrink;
mod sites;
mod small_clusters;
mod small_files;
mod snapshots;
mod space;
mod stage;
mod stale_copies;
mod steady;
mod stretches;
mod takeover;
mod tenants;
mod timed_guest;
mod turns;
mod upgrade;
mod watch;
mod workload;

pub use bad_replicas::scrub_meets_old_copy;
pub use campaign::{Totals, all_cores, campaign, run_caught};
use cluster::Cluster;
pub use disasters::{forced_quorum, outdated_copy};
pub use hosts::{extends_and_crashes, share_names};
pub use lane_races::{permits_are_recalled, sector_meets_block, write_arrives_late};
pub use limits::limits_are_held;
pub use mds_disks::{
    begins_to_encrypt, disk_of_master_hangs, disk_of_master_is_slow, disks_are_full, last_one_restarts,
    last_one_stalls, last_writes_are_lost, one_dies, removed_one_is_needed, snapshot_arrives_twice,
    snapshots_decay,
};
pub use plan::{Fault, Place, Plan, Shape, What};
pub use small_files::Unpacker;
use std::collections::BTreeMap;
use std::time::Duration;
pub use tenants::file_leaves_subtree;
pub use turns::in_turns;
pub use upgrade::upgrades;

/// How a seed is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Virtual time during which faults begin.
    pub chaos: Duration,
    /// Plans of [`Plan::harsh`].
    pub harsh: bool,
    /// Every plan is one of [`Plan::with_bad_replicas`], and not only two of seven.
    pub bad_replicas: bool,
    /// Plans of [`Plan::of_coding`], whatever the other options say of plans.
    pub coding: bool,
    /// Plans of [`Plan::of_background`], likewise.
    pub background: bool,
    /// Every plan that can has an encoding, and not only one in eight.
    pub encoded: bool,
    /// Only these faults of the plan. `None`: all.
    pub faults: Option<Vec<usize>>,
    /// Most runs spent on finding out which faults a failure needs. 0: none.
    pub shrink_runs: usize,
    /// A deliberate defect, to see whether the checks find it.
    pub mutant: Option<shards::mutant::Mutant>,
    /// So many chunk servers instead of those of the plan.
    pub servers: Option<usize>,
    /// Clients have so many lanes, whatever the plan says.
    pub lanes: Option<usize>,
    /// The cluster has a password, and its clients are confined to a directory.
    pub tenants: bool,
    /// Print everything that happens.
    pub trace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            chaos: Duration::from_secs(10),
            harsh: false,
            bad_replicas: false,
            coding: false,
            background: false,
            encoded: false,
            faults: None,
            shrink_runs: 0,
            mutant: None,
            servers: None,
            lanes: None,
            tenants: false,
            trace: false,
        }
    }
}

impl Options {
    /// What a seed means with these options.
    pub fn plan(&self, seed: u64) -> Plan {
        if self.coding {
            return Plan::of_coding(seed);
        }
        if self.background {
            return Plan::of_background(seed);
        }
        // Seven shares no factor with the other numbers by which seeds are divided into kinds.
        let mut plan = match (self.bad_replicas || matches!(seed % 7, 2 | 5), self.harsh) {
            (true, harsh) => Plan::with_bad_replicas(seed, self.chaos, harsh),
            (false, true) => Plan::harsh(seed, self.chaos),
            (false, false) => Plan::of_seed(seed, self.chaos),
        };
        plan.shape.cs = self.servers.map_or(plan.shape.cs, |servers| servers.max(plan.shape.cs));
        plan.shape.lanes = self.lanes.or(plan.shape.lanes);
        plan.choose_encoding(self.encoded);
        sites::choose(&mut plan, self.chaos);
        plan
    }
}

/// What a run did.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub trace: u64,
    pub events: u64,
    pub done_ops: u64,
    pub failed_ops: u64,
    /// Errors clients saw, by kind. They are allowed: outcomes stay open.
    pub errors: BTreeMap<String, u64>,
    pub faults: BTreeMap<&'static str, u64>,
    pub virtual_ms: u64,
    /// From the end of the faults until every replica was in sync.
    pub heal_ms: u64,
    /// Since the last start of each chunk server.
    pub cache_hits: u64,
    pub filled: Filled,
    /// Chunk servers that were left out for a while because they were slow.
    pub slow_rests: u64,
    /// Made in a row by clients that filled directories, and those that others looked at meanwhile.
    pub small_files: u64,
    pub small_files_seen: u64,
    /// Files of killed clients that others had without waiting for the end of a lease, as gateways do.
    pub taken_over: u64,
    /// Reads by clients that only looked at a file.
    pub looks: u64,
    /// Operations on names that several clients share, in rounds that were checked.
    pub shared_names: u64,
    /// Comparisons of snapshots, and of directories that were rolled back, with what they must hold.
    pub snapshot_checks: u64,
    /// What erasure coding has done, and the steps of its jobs that faults have waited for and hit.
    pub coding: coding::Counts,
    pub struck: BTreeMap<engine::JobStep, u64>,
    /// What the master's jobs have copied, and what the run needed.
    pub copied_bytes: u64,
    pub needed_bytes: u64,
}

/// `trace`, `errors` and `heal_ms`, which each run has for itself, stay as they are.
impl std::ops::AddAssign for Report {
    fn add_assign(&mut self, more: Report) {
        self.events += more.events;
        self.done_ops += more.done_ops;
        self.failed_ops += more.failed_ops;
        for (name, count) in more.faults {
            *self.faults.entry(name).or_default() += count;
        }
        more.coding.into_iter().for_each(|(name, count)| *self.coding.entry(name).or_default() += count);
        more.struck.into_iter().for_each(|(step, count)| *self.struck.entry(step).or_default() += count);
        self.virtual_ms += more.virtual_ms;
        self.cache_hits += more.cache_hits;
        self.filled += more.filled;
        self.slow_rests += more.slow_rests;
        self.small_files += more.small_files;
        self.small_files_seen += more.small_files_seen;
        self.taken_over += more.taken_over;
        self.looks += more.looks;
        self.shared_names += more.shared_names;
        self.snapshot_checks += more.snapshot_checks;
        self.copied_bytes += more.copied_bytes;
        self.needed_bytes += more.needed_bytes;
    }
}

/// How replicas were brought up to date.
#[derive(Clone, Copy, Debug, Default)]
pub struct Filled {
    pub catch_ups: u64,
    pub catch_up_bytes: u64,
    pub full_copies: u64,
    pub full_copy_bytes: u64,
}

impl std::ops::AddAssign for Filled {
    fn add_assign(&mut self, more: Filled) {
        self.catch_ups += more.catch_ups;
        self.catch_up_bytes += more.catch_up_bytes;
        self.full_copies += more.full_copies;
        self.full_copy_bytes += more.full_copy_bytes;
    }
}

/// A run that showed a defect.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    /// Of a plan of [`Plan::harsh`].
    pub harsh: bool,
    /// As [`Options::bad_replicas`].
    pub bad_replicas: bool,
    /// As [`Options::coding`], [`Options::background`] and [`Options::encoded`].
    pub coding: bool,
    pub background: bool,
    pub encoded: bool,
    /// As [`Options::tenants`].
    pub tenants: bool,
    /// As [`Options::servers`].
    pub servers: Option<usize>,
    pub why: String,
    /// The faults it needs, with their numbers in the plan; all if it was not shrunk.
    pub faults: Vec<(usize, Fault)>,
}

impl Failure {
    /// What repeats it.
    pub fn command(&self) -> String {
        let numbers: Vec<String> = self.faults.iter().map(|(n, _)| n.to_string()).collect();
        format!(
            "cargo run -p pstorage-tests --bin simulator -- --seed {}{}{}{}{}{}{}{} --faults {} --trace",
            self.seed,
            if self.coding { " --coding" } else { "" },
            if self.background { " --background" } else { "" },
            if self.encoded { " --encoded" } else { "" },
            if self.harsh { " --harsh" } else { "" },
            if self.tenants { " --tenants" } else { "" },
            if self.bad_replicas { " --bad-replicas" } else { "" },
            self.servers.map(|servers| format!(" --servers {servers}")).unwrap_or_default(),
            if numbers.is_empty() { "none".into() } else { numbers.join(",") }
        )
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "seed {}: {}", self.seed, self.why)?;
        for (n, fault) in &self.faults {
            writeln!(f, "  fault {n}: {fault}")?;
        }
        write!(f, "run it again: {}", self.command())
    }
}

/// Runs one seed. A panic of the product is a panic here; see [`run_caught`].
pub fn run(seed: u64, options: &Options) -> Result<Report, Failure> {
    run_plan(&options.plan(seed), options)
}

/// Runs a plan that need not be a seed's.
pub fn run_plan(plan: &Plan, options: &Options) -> Result<Report, Failure> {
    let _heap = shards::sim_heap::lease();
    shards::mutant::choose(options.mutant);
    let mut cluster = Cluster::new(plan.seed, &plan.shape, options);
    cluster.is_all_flash = plan.seed % 13 >= 9 && plan.shape.disks == plan::DiskKind::Ssd;
    let outcome = match &plan.images {
        Some(images) => coding::play(&mut cluster, plan, images, options),
        None if options.background => background::play(&mut cluster, plan, options),
        None => play::play(&mut cluster, plan, options),
    };
    let outcome = cluster.end_run(outcome);
    outcome.map_err(|why| Failure {
        seed: plan.seed,
        harsh: plan.shape.harsh,
        coding: options.coding,
        background: options.background,
        encoded: options.encoded,
        tenants: options.tenants,
        bad_replicas: options.bad_replicas,
        servers: options.servers,
        why,
        faults: plan.chosen(options),
    })
}
