//! Runs in which the feature level rises in the middle of the faults, and a chunk server of another cluster of the same
//! name then tries to take the place of a real one.

use super::cluster::Cluster;
use super::plan::Place;
use super::{Options, Plan, play};
use engine::{CsShard, CsShardConfig};
use shards::Timestamp;
use shards::sim::{CrashKind, HostId};
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{MdsReply, MdsRequest};
use wire::{ClusterId, ClusterInfo, FeatureLevel};

/// The administrator repeats `upgrade --finalize` this often: it is refused while anything is down.
const FINALIZE_EVERY: Duration = Duration::from_millis(500);
const FINALIZE: MdsRequest = MdsRequest::Finalize { level: FeatureLevel::NEWEST };

pub(super) struct Upgrade {
    /// What servers are created with.
    pub cluster_info: ClusterInfo,
    finalize_at: Option<Timestamp>,
    /// They may exit.
    pub intruders: Vec<HostId>,
}

impl Default for Upgrade {
    /// A new cluster.
    fn default() -> Upgrade {
        Upgrade {
            cluster_info: ClusterInfo::of_new_cluster([2; 16]),
            finalize_at: None,
            intruders: Vec::new(),
        }
    }
}

/// The usual plan of a seed, on a cluster that begins at the oldest level. With `has_identity` the intruder has the
/// cluster's own identity, so that nothing protects against it and the run must fail.
pub fn upgrades(seed: u64, has_identity: bool) -> Result<(), String> {
    let options = Options::default();
    let plan = Plan::of_seed(seed, options.chaos);
    let mut cluster = Cluster::new(seed, &plan.shape, &options);
    let wait = Duration::from_millis(cluster.world.rng().between(1000, 12_000));
    cluster.upgrade.cluster_info.level = FeatureLevel::OLDEST;
    cluster.upgrade.finalize_at = Some(cluster.world.now().after(wait));
    play::play(&mut cluster, &plan, &options)?;
    cluster.run_for(Duration::from_secs(3))?;
    cluster.upgrade.finalize_at = None;
    let MdsReply::Versions(versions) = cluster.ask(MdsRequest::Versions)? else {
        return Err("no versions".into());
    };
    if versions.cluster_info.level != FeatureLevel::NEWEST {
        return Err(format!("the level has not risen: {versions:?}"));
    }
    let own = versions.cluster_info.id.ok_or("the cluster has no identity")?;
    cluster.intrude(if has_identity { own } else { ClusterId::of_new_cluster([4; 16]) })
}

impl Cluster {
    pub(super) fn finalize_when_due(&mut self) {
        let now = self.world.now();
        if self.upgrade.finalize_at.is_some_and(|at| at <= now) && self.workload.is_some() {
            self.upgrade.finalize_at = Some(now.after(FINALIZE_EVERY));
            self.order("upgrade --finalize", FINALIZE);
        }
    }

    /// A foreign server claims to be one that is down, so that only the identity keeps it out: the master refuses any
    /// rival of a server that it hears. The real one must be able to return.
    fn intrude(&mut self, cluster_id: ClusterId) -> Result<(), String> {
        // A server with a bad disk may stop without failing the run.
        let bad = self.bad_disk();
        let is_sound = |n: &usize| self.world.is_up(self.cs[*n].hosts[0]) && bad != Some(Place::Cs(*n));
        let n = (0..self.cs.len()).rfind(is_sound).ok_or("no chunk server runs")?;
        self.crash(Place::Cs(n), CrashKind::Process);
        // Longer than the silence timeout.
        self.run_for(Duration::from_millis(1500))?;
        self.start_foreign(n, cluster_id);
        self.run_for(Duration::from_secs(3))?;
        self.start(Place::Cs(n));
        self.run_for(Duration::from_secs(8))?;
        self.foreign_servers_stayed_out()
    }

    /// Starts an empty shard with the number of chunk server `n`, and a later start.
    pub(super) fn start_foreign(&mut self, n: usize, cluster_id: ClusterId) -> HostId {
        let ip = IpAddr::from([10, 0, 5, self.upgrade.intruders.len() as u8 + 1]);
        let mut config = CsShardConfig {
            cluster_id: Some(cluster_id),
            ip,
            incarnation: 1_000_000,
            ..self.cs_config(n, 0)
        };
        config.store.cache = None;
        let host = self.world.add_host("intruder", ip);
        self.upgrade.intruders.push(host);
        self.world.start(host, CsShard::new(config));
        host
    }

    pub(super) fn foreign_servers_stayed_out(&mut self) -> Result<(), String> {
        for &host in &self.upgrade.intruders {
            if self.world.disk(host).paths().iter().any(|path| path.ends_with("/cluster")) {
                return Err("a foreign chunk server has taken the cluster's identity".into());
            }
        }
        Ok(())
    }
}
