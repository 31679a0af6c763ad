//! What the cluster lists when a command begins: its servers, their drives, and this host's rights.

use super::Setup;
use super::refusal::Refusal;
use crate::Outcome;
use crate::commands::roles;
use admin::drives::{self, Known};
use admin::mds_link::MdsLink;
use std::path::PathBuf;
use std::time::Duration;
use system::wait_for;
use wire::ask;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, NodeInfo};
use wire::rights::Rights;
use wire::{ClusterInfo, CsId, MdsId};

const REGISTERED_WITHIN: Duration = Duration::from_secs(180);

pub struct Membership {
    /// With the chunk servers that were removed.
    pub stat: Box<ClusterStat>,
    pub cluster_info: ClusterInfo,
    pub drives: Known,
    pub rights: Rights,
    /// The root's.
    pub policy: wire::attribute::Policy,
}

impl Membership {
    pub fn ask(setup: &Setup) -> Outcome<Membership> {
        Ok(Membership::through(&mut setup.context.link()?)?)
    }

    pub fn through(link: &mut MdsLink) -> admin::Result<Membership> {
        // A new master shows running servers as down until they have registered, and those would be dropped undrained.
        let stat = wait_for(REGISTERED_WITHIN, || match link.ask(ask::ListServices) {
            Ok(stat) if is_provisional(&stat) => Err(admin::Error::NewMaster),
            answer => Ok(answer),
        })??;
        let rights = own_rights(link)?;
        let policy = if rights.is_admin() {
            admin::properties::root_policy(link, &stat)
        } else {
            stat.default_policy.into()
        };
        let drives = drives::ask(link)?;
        Ok(Membership { stat, cluster_info: link.cluster_info(), drives, rights, policy })
    }

    pub fn server(&self, cs: CsId) -> Result<&CsInfo, Refusal> {
        self.stat.cs.iter().find(|info| info.cs == cs).ok_or(Refusal::NoSuchCs(cs))
    }

    pub fn members(&self) -> impl Iterator<Item = &CsInfo> {
        self.stat.cs.iter().filter(|info| info.status != CsStatus::Dropped)
    }

    pub fn is_removed(&self, cs: CsId) -> bool {
        self.server(cs).is_ok_and(|info| info.status == CsStatus::Dropped)
    }

    pub fn is_active(&self, cs: CsId) -> bool {
        self.server(cs).is_ok_and(|info| info.status == CsStatus::Active)
    }

    /// Whether a control file with this name and cluster info belongs to this cluster.
    pub fn is_ours(&self, cluster: &str, cluster_info: ClusterInfo) -> bool {
        cluster == self.stat.cluster && cluster_info.merge(self.cluster_info).is_some()
    }

    pub fn data_dir(&self, cs: CsId) -> Option<PathBuf> {
        Some(PathBuf::from(&self.drives.get(&cs)?.data.dir))
    }

    pub fn journal_dir(&self, cs: CsId) -> Option<PathBuf> {
        Some(PathBuf::from(&self.drives.get(&cs)?.journal.as_ref()?.dir))
    }
}

fn is_provisional(stat: &ClusterStat) -> bool {
    stat.status == "unknown"
        && stat.cs.iter().any(|info| info.status == CsStatus::Inactive && info.replicas > 0)
}

pub fn is_this_host(name: &str) -> bool {
    name.eq_ignore_ascii_case(&shards::host::host_name())
}

pub fn own_rights(link: &mut MdsLink) -> admin::Result<Rights> {
    let list = link.ask(ask::OwnRights)?;
    Ok(roles::of_node(&list, link.node().unwrap_or_default()).rights)
}

/// The nodes with the name of this host, also revoked ones.
pub fn nodes_of(link: &mut MdsLink, host: &str) -> Outcome<Vec<NodeInfo>> {
    let mut nodes = link.ask(ask::ListNodes)?;
    nodes.retain(|node| node.name.eq_ignore_ascii_case(host));
    Ok(nodes)
}

/// The metadata servers that have last run on these nodes, as far as the cluster knows.
pub fn mds_on(link: &mut MdsLink, nodes: &[NodeInfo]) -> Outcome<Vec<MdsId>> {
    Ok(link
        .ask(ask::MdsNodes)?
        .into_iter()
        .filter(|(_, at)| nodes.iter().any(|node| node.node == *at))
        .map(|(mds, _)| mds)
        .collect())
}
