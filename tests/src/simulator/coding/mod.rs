//! Erasure coding in the simulator: short runs of their own ([`super::Options::coding`]), and what any run with an
//! encoding needs.
//!
//! | file | subject |
//! |---|---|
//! | `plan` | what a seed means |
//! | `work`, `contents` | clients that change, clone and read small images, and what each cell of those may hold |
//! | `faults` | faults that wait for a step of a job, and the loss of servers and of blocks |
//! | `checks` | the end of a run |
//! | `compression` | a scenario: the reads of a compressed base |
//! | `rebases` | a scenario: a disk and its snapshots lose servers at each step of a rebase |
//! | `lines` | scenarios: the chunks of one base are thawed, or get another encoding, amid faults |

mod checks;
pub(super) mod compression;
mod contents;
mod faults;
mod lines;
mod plan;
mod rebases;
mod work;

pub(super) use faults::Traps;
pub use faults::{Strike, Trap, Victim};
pub use lines::{
    LINE_SEEDS, clones_are_recoded, line_is_thawed, replica_lacks_the_source, thaw_meets_a_lost_map_page,
};
pub use plan::{Ending, Images, STEPS};
pub use rebases::reports::{conversions_need_no_scan, trims_reach_a_new_master};
pub use rebases::{REBASE_SEEDS, lost_base_is_left, overdue_rebase_gets_a_share, snapshots_are_rebased};
pub(super) use work::Work;

use super::cluster::Cluster;
use super::disasters::Disaster;
use super::plan::Plan;
use super::{Options, Report, play};
use engine::{CodingStats, CsShard, JobStep};
use mds::MdsNode;
use mds::state::State;
use shards::Timestamp;
use shards::sim::HostId;
use std::collections::BTreeMap;
use wire::coding::Encoding;
use wire::mds_api::MdsRequest;
use wire::property::{COMPRESSION, ENCODING, PropertyRequest};
use wire::{ChunkId, ROOT};

/// How often each thing has happened.
pub type Counts = BTreeMap<&'static str, u64>;

/// What the simulator has seen of erasure coding.
#[derive(Default)]
pub(super) struct Observed {
    /// Without those of the shards that run.
    counts: Counts,
    /// The steps that the jobs of each shard had taken after the last event.
    steps: Vec<u64>,
    /// The server at which the last event has begun a step.
    pub step: Option<(usize, JobStep)>,
    /// The steps at which a trap has sprung.
    pub struck: BTreeMap<JobStep, u64>,
}

impl Observed {
    fn count(&mut self, what: &'static str, times: u64) {
        *self.counts.entry(what).or_default() += times;
    }

    /// A shard ends.
    pub fn add(&mut self, stats: CodingStats) {
        self.count("seals", stats.seals);
        self.count("attaches", stats.attaches);
        self.count("rebases", stats.rebases);
        self.count("thaws", stats.thaws);
        self.count("offers of extents", stats.offers);
        self.count("rebuilds", stats.rebuilds);
        self.count("decoded blocks", stats.decoded_blocks);
        self.count("unpacked blocks", stats.unpacked_blocks);
        self.count("direct reads", stats.direct_reads);
    }
}

fn set_encoding(encoding: Option<Encoding>) -> MdsRequest {
    let value = Some(encoding.map_or("none".into(), |encoding| encoding.to_string()));
    let set = PropertyRequest::Set { file: ROOT, name: ENCODING.into(), value, recursive: false };
    MdsRequest::Properties(set.into())
}

impl Cluster {
    /// Gives all files the encoding of the shape, if it has one.
    pub(super) fn set_up_encoding(&mut self, idle_s: u64) -> Result<(), String> {
        if let Some(encoding) = self.shape.encoding {
            self.configure("mds.encode.min_size", 0)?;
            self.configure("mds.encode.after", idle_s)?;
            self.ask(set_encoding(Some(encoding)))?;
        }
        Ok(())
    }

    /// The state of the metadata server that has applied the most.
    pub(super) fn newest_state(&self) -> Option<&State> {
        let members = (0..self.mds.len()).filter(|n| !self.leaving.contains(n));
        let states = members.filter_map(|n| self.world.node::<MdsNode>(self.mds[n])?.state());
        states.max_by_key(|state| state.applied())
    }

    pub(super) fn coding_stats(&self, host: HostId) -> Option<CodingStats> {
        self.shape.encoding.and(self.world.node::<CsShard>(host)).map(|shard| *shard.coding_stats())
    }

    /// Notes whether the last event has begun a step of a job.
    pub(super) fn watch_jobs(&mut self) {
        let shards =
            self.cs.iter().enumerate().flat_map(|(n, cs)| cs.hosts.iter().map(move |host| (n, *host)));
        self.coded.step = None;
        self.coded.steps.resize(self.cs.len() * usize::from(self.shape.shards), 0);
        for ((n, host), seen) in shards.zip(&mut self.coded.steps) {
            if let Some(stats) = self.world.node::<CsShard>(host).map(CsShard::coding_stats)
                && std::mem::replace(seen, stats.steps) < stats.steps
            {
                self.coded.step = Some((n, stats.last_step));
            }
        }
        let Some(((_, (job, "end")), state)) =
            self.coded.step.and_then(|step| Some((step, self.newest_state()?)))
        else {
            return;
        };
        let is_shared = state
            .chunks()
            .coded()
            .bases(ChunkId(0))
            .any(|(base, _)| state.chunks().coded().users_of(base).nth(1).is_some());
        let is_outgrown = state
            .chunks()
            .ids_after(ChunkId(0))
            .any(|chunk| state.chunks().coded().outgrown(chunk).times > 0);
        let coded = state.chunks().coded();
        let is_recoded = coded.bases(ChunkId(0)).any(|(base, _)| coded.successors_of(base).next().is_some());
        if is_recoded {
            self.coded.counts.insert("runs that change a code", 1);
        }
        if is_shared {
            self.coded.counts.insert("runs with a shared base", 1);
        }
        if is_outgrown && job == "thaw" {
            self.coded.counts.insert("runs that thaw by overwriting", 1);
        }
    }

    /// Call it once, at the end of a run.
    pub(super) fn report_coding(&mut self, report: &mut Report) {
        for host in self.world.hosts() {
            self.coding_stats(host).into_iter().for_each(|stats| self.coded.add(stats));
        }
        report.coding = std::mem::take(&mut self.coded.counts);
        report.struck = std::mem::take(&mut self.coded.struck);
    }
}

/// Runs the faults that the options choose of the plan, heals everything, and checks.
pub(super) fn play(
    cluster: &mut Cluster,
    plan: &Plan,
    images: &Images,
    options: &Options,
) -> Result<Report, String> {
    cluster.set_up_servers()?;
    cluster.configure("mds.lease.timeout", 1000)?;
    cluster.configure("mds.wd.offline_tout", images.offline_ms)?;
    cluster.configure("mds.wd.max_offline_cs_hosts", 3)?;
    let (name, value) = ("chunk-size".to_string(), format!("{}M", plan.shape.chunk_bytes >> 20));
    cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
    if images.is_compressed {
        cluster.set_property(ROOT, COMPRESSION, "lz4")?;
    }
    cluster.create_images(plan.seed, images)?;
    let backup = (images.ending == Ending::Recovery).then(|| cluster.back_up()).transpose()?;
    cluster.set_up_encoding(images.idle_s)?;
    cluster.begin_work()?;
    if let Some(wait) = images.quorum_lost_at {
        cluster.disaster = Disaster::Strikes(cluster.world.now().after(wait));
        cluster.coded.count("forced quorums", 1);
    }

    let mut report = play::inflict(cluster, plan, options, plan::CHAOS)?;
    let end_of_chaos = cluster.world.now();
    cluster.heal_images()?;
    report.heal_ms = cluster.world.now().since(end_of_chaos).as_millis() as u64;
    cluster.check_images()?;
    if let Some(backup) = backup {
        cluster.recover_images(backup)?;
    }
    if images.ending == Ending::TooManyLost {
        cluster.jobs_end()?;
        cluster.leave_broken();
        cluster.lose_too_many_fragments()?;
    }
    cluster.report_work(&mut report);
    cluster.report_coding(&mut report);
    (report.trace, report.events) = (cluster.world.trace(), cluster.world.events());
    report.filled = cluster.filled();
    report.virtual_ms = cluster.world.now().since(Timestamp(0)).as_millis() as u64;
    Ok(report)
}
