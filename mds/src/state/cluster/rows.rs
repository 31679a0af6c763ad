//! [`Cluster`] in a snapshot of the state.

use super::Cluster;
use super::drives::Drives;
use super::events::EventLog;
use super::nodes::Nodes;
use super::rights::RightsTable;
use super::ring_positions::RingPositions;
use super::sites::{self, SiteRows};
use crate::state::format::stored::Stored;
use crate::state::format::{Block, Counters, FEW_ROWS, Order, ROWS, Sections, Small, of_map, once};
use crate::state::legacy;
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::{ClusterId, ClusterInfo, CsId, FeatureLevel};

#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) struct LevelRow {
    pub level: u16,
    pub id: [u8; 16],
    pub unstamped: Vec<CsId>,
}

pub(in crate::state) fn from_head(counters: &Counters, small: Small) -> Cluster {
    let Small { revoked: _, cs, mds, config, believed_timeout_ms, membership, license } = small;
    Cluster {
        cluster_info: legacy::FIRST,
        unstamped: BTreeSet::new(),
        cs,
        next_cs: counters.next_cs,
        mds,
        next_mds: counters.next_mds,
        journals: CowMap::new(),
        maintenance: Vec::new(),
        config,
        believed_timeout_ms,
        license,
        drives: Drives::default(),
        ring_positions: RingPositions::default(),
        site_rows: SiteRows::default(),
        two_sites: None,
        nodes: Nodes::from_row(membership),
        rights: RightsTable::default(),
        events: EventLog::starting_at(counters.next_event),
    }
}

pub(in crate::state) fn load(cluster: &mut Cluster, block: Block) {
    match block {
        Block::Level(row) => {
            cluster.cluster_info =
                ClusterInfo { level: FeatureLevel(row.level), id: Some(ClusterId(row.id)) };
            cluster.unstamped = row.unstamped.into_iter().collect();
        }
        Block::Journals(rows) => cluster.note_journals(&rows),
        Block::Maintenance(hosts) => cluster.maintenance = hosts,
        Block::Drives(rows) => rows.into_iter().for_each(|(cs, drives)| cluster.drives.set(cs, drives)),
        Block::Seats(rows) => rows
            .into_iter()
            .for_each(|(cs, ring_position)| _ = cluster.ring_positions.set((cs, Some(ring_position)))),
        Block::Sites(rows) => {
            cluster.site_rows = *rows;
            sites::refresh(cluster);
        }
        Block::Rights(rights) => cluster.rights = *rights,
        Block::TokenPurposes(rows) => {
            rows.into_iter().for_each(|(id, purpose)| cluster.rights.load_purpose(id, purpose.load()))
        }
        Block::Events(rows) => cluster.events.load(rows.load()),
        _ => unreachable!("the block is of another part"),
    }
}

pub(in crate::state) fn write(
    cluster: &Cluster,
    counters: &mut Counters,
    small: &mut Small,
    sections: &mut Sections,
) {
    let Cluster {
        cluster_info,
        unstamped,
        cs,
        next_cs,
        mds,
        next_mds,
        journals,
        maintenance,
        config,
        believed_timeout_ms,
        license,
        drives,
        ring_positions,
        site_rows,
        two_sites: _,
        nodes,
        rights,
        events,
    } = cluster.clone();
    *counters = Counters { next_cs, next_mds, next_event: events.next_number(), ..*counters };
    *small = Small {
        cs,
        mds,
        config,
        believed_timeout_ms,
        membership: nodes.to_row(),
        license,
        ..std::mem::take(small)
    };
    if let Some(id) = cluster_info.id {
        let row =
            LevelRow { level: cluster_info.level.0, id: id.0, unstamped: unstamped.into_iter().collect() };
        sections.add(Order::Level, once(Block::Level(Box::new(row))));
    }
    let purposes: Vec<_> =
        rights.tokens().filter_map(|token| Some((token.id, Stored::store(&token.purpose?)))).collect();
    if !purposes.is_empty() {
        sections.add(Order::TokenPurposes, once(Block::TokenPurposes(purposes)));
    }
    if rights != RightsTable::default() {
        sections.add(Order::Rights, once(Block::Rights(Box::new(rights))));
    }
    if !ring_positions.is_empty() {
        sections.add(Order::RingPositions, once(Block::Seats(ring_positions.all().collect())));
    }
    if site_rows != SiteRows::default() {
        sections.add(Order::Sites, once(Block::Sites(Box::new(site_rows))));
    }
    if !maintenance.is_empty() {
        sections.add(Order::Maintenance, once(Block::Maintenance(maintenance)));
    }
    sections.add(
        Order::Journals,
        of_map(journals, ROWS, |(cs, shard), batches| (*cs, *shard, *batches), Block::Journals),
    );
    sections.add(
        Order::Drives,
        of_map(drives.into_rows(), FEW_ROWS, |cs, drives| (*cs, drives.clone()), Block::Drives),
    );
    events.write(sections);
}
