//! Scenarios for the heartbeat that the shards of a server share.

use super::cluster::Cluster;
use super::mds_disks::at_rest_with_shards;
use super::plan::Place::Mds;
use engine::CsShard;
use shards::sim::HostId;
use std::time::Duration;
use wire::FeatureLevel;
use wire::mds_api::{CsStatus, MdsReply, MdsRequest};

const SHARDS: u16 = 4;

fn shard(cluster: &Cluster, host: HostId) -> &CsShard {
    cluster.world.node::<CsShard>(host).expect("it runs")
}

/// The heartbeats that the shards of the first server send in ten seconds.
fn heartbeats(cluster: &mut Cluster) -> Result<u64, String> {
    let sent = |cluster: &Cluster| -> u64 {
        cluster.cs[0].hosts.iter().map(|host| shard(cluster, *host).heartbeats_sent()).sum()
    };
    cluster.run_for(Duration::from_secs(2))?;
    let before = sent(cluster);
    cluster.run_for(Duration::from_secs(10))?;
    Ok(sent(cluster) - before)
}

fn is_active(cluster: &mut Cluster) -> Result<bool, String> {
    let MdsReply::Stat(stat) = cluster.ask(MdsRequest::ListServices)? else { return Err("no list".into()) };
    Ok(stat.cs.iter().any(|cs| cs.cs == cluster.cs[0].id && cs.status == CsStatus::Active))
}

/// A server sends two or three heartbeats a second. A shard that hangs is missed all the same.
pub fn shard_hangs(seed: u64) -> Result<(), String> {
    let level = if seed % 3 == 0 { FeatureLevel::OLDEST } else { FeatureLevel::NEWEST };
    let mut cluster = at_rest_with_shards(seed, level, SHARDS)?;
    let expected = 18..=32;
    for when in ["at first", "after a shard has hung"] {
        let sent = heartbeats(&mut cluster)?;
        if !expected.contains(&sent) || !is_active(&mut cluster)? {
            return Err(format!(
                "{when}: {sent} heartbeats instead of {expected:?}, or the server is inactive"
            ));
        }
        let hung = cluster.cs[0].hosts[seed as usize / 2 % usize::from(SHARDS)];
        cluster.world.pause(hung, Duration::from_secs(7));
        cluster.run_for(Duration::from_secs(6))?;
        if is_active(&mut cluster)? {
            return Err("a server is active although one of its shards hangs".into());
        }
        cluster.run_for(Duration::from_secs(4))?;
    }
    Ok(())
}

/// One shard's connection to the master carries nothing any more, and then a lease is revoked.
pub fn session_of_a_shard_stalls(seed: u64) -> Result<(), String> {
    let mut cluster = at_rest_with_shards(seed, FeatureLevel::NEWEST, SHARDS)?;
    cluster.run_for(Duration::from_secs(2))?;
    let stalled = cluster.cs[0].hosts[seed as usize % usize::from(SHARDS)];
    for mds in 0..3 {
        cluster.world.stall_connections(stalled, cluster.ip(Mds(mds)));
    }
    let file = cluster.workload().files[0];
    cluster.ask(MdsRequest::Revoke { file })?;
    cluster.run_for(Duration::from_secs(6))?;
    let revoked = shard(&cluster, cluster.cs[1].hosts[0]).revoked();
    match revoked.is_empty() || shard(&cluster, stalled).revoked() != revoked {
        true => Err(format!("the shard does not know that {revoked:?} are revoked")),
        false => Ok(()),
    }
}
