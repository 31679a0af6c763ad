//! The rules of [`Cluster`].

use super::Cluster;
use crate::state::config;
use crate::state::verify::{ID_WAS_GIVEN, Report, require};
use std::collections::BTreeSet;
use wire::{CsId, NodeId};

pub(in crate::state) fn verify(cluster: &Cluster, report: &mut Report) {
    let level = cluster.level();
    let is_right = cluster.cluster_info.id.is_some() == cluster.rules().has_identity();
    require!(report, is_right, "a cluster has an identity from level 2 on", "level {level}");
    for (cs, record) in cluster.cs_list() {
        require!(report, cs.0 < cluster.next_cs, ID_WAS_GIVEN, "CS#{cs}");
        require!(
            report,
            !(record.dropped && record.draining),
            "a dropped server is not being drained",
            "CS#{cs}"
        );
    }
    for mds in cluster.mds.keys() {
        require!(report, mds.0 < cluster.next_mds, ID_WAS_GIVEN, "MDS#{mds}");
    }
    let mut is_known = |table: &str, cs: CsId| {
        require!(report, cluster.cs(cs).is_some(), "a row is of a known server", "CS#{cs} in {table}");
    };
    cluster.unstamped.iter().for_each(|cs| is_known("those without the identity", *cs));
    cluster.journals.keys().for_each(|(cs, _)| is_known("the journals", *cs));
    cluster.drives.after(CsId(0)).for_each(|(cs, _)| is_known("the drives", cs));
    cluster.ring_positions.all().for_each(|(cs, _)| is_known("the seats", cs));
    cluster.maintenance.iter().flat_map(|host| &host.cs).for_each(|cs| is_known("a maintenance", *cs));
    let mut numbers = BTreeSet::new();
    for (cs, ring_position) in cluster.ring_positions.all() {
        require!(report, numbers.insert(ring_position.number), "a seat has one server", "CS#{cs}");
    }
    for (key, value) in &cluster.config {
        require!(
            report,
            config::check(key, value).is_ok(),
            "a setting has a valid value",
            "{key:?} is {value:?}"
        );
    }
    let nodes: BTreeSet<NodeId> = cluster.nodes.iter().map(|(node, _)| node).collect();
    let admitted = cluster.rights.tokens().flat_map(|token| token.nodes.iter().copied());
    for node in cluster.rights.limited_nodes().map(|(node, _)| node).chain(admitted) {
        require!(report, nodes.contains(&node), "rights are those of a known node", "node {node}");
    }
    cluster.nodes.verify(report);
    cluster.events.verify(report);
}
