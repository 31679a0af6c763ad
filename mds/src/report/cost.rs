//! What a byte costs in a cluster with coded chunks, and whether there is room for the replicas of new writes to them.

use super::Report;
use super::counting::Counts;
use super::space::allocatable_bytes;
use crate::master::chunks::placement::{self, CsView};
use crate::state::{Liveness, Wish, config, queries};
use health::WriteReserve;
use std::collections::{BTreeMap, BTreeSet};
use wire::attribute::Policy;
use wire::coding::{Encoding, SpaceCost};
use wire::extents::EXTENT_BYTES;
use wire::mds_api::FsStat;
use wire::{CsId, FileId};

/// `replicas` are those that `fs.available_bytes` was computed for.
fn cost_of(fs: &FsStat, replaced_bytes: u64, replicas: u8) -> SpaceCost {
    let raw_bytes = fs.total_bytes.saturating_sub(fs.free_bytes);
    let data_bytes = fs.used_bytes.saturating_sub(replaced_bytes);
    let raw_room = u128::from(fs.available_bytes) * u128::from(replicas);
    let available_bytes = match data_bytes {
        0 => fs.available_bytes,
        // The next data may not compress as well, so a byte is never expected to take less than a byte.
        _ => (raw_room * u128::from(data_bytes) / u128::from(raw_bytes.max(data_bytes))) as u64,
    };
    SpaceCost { data_bytes, raw_bytes, available_bytes }
}

impl Report<'_, '_> {
    fn cost_by(&self, fs: &FsStat, counts: Counts) -> SpaceCost {
        let own = FsStat { total_bytes: self.servers.own_space().total_bytes, ..*fs };
        cost_of(&own, counts.replaced_bytes, self.cx.state.namespace().root_policy().normal)
    }

    pub fn space_cost(&self) -> SpaceCost {
        self.cost_by(&self.servers.fs_stat(), self.newest_counts())
    }

    /// What `df` shows. Where an encoding holds, the free space is estimated from the present cost of a byte.
    pub fn fs_stat_at(&self, file: FileId) -> FsStat {
        let state = self.cx.state;
        let fs = self.servers.fs_stat();
        if state.chunks().coded().totals().bases == 0
            || !matches!(queries::wish_of_file(state, file), Wish::Coded(_))
        {
            return fs;
        }
        FsStat { available_bytes: self.cost_by(&fs, self.kept_counts()).available_bytes, ..fs }
    }

    /// An overlay grows where its replicas are, so only the tiers of the files with an encoding count.
    pub(super) fn write_reserve(
        &self,
        encodings: &[(Encoding, Policy, String)],
        views: &BTreeMap<CsId, CsView>,
    ) -> Option<WriteReserve> {
        let state = self.cx.state;
        let percent = state.cluster().config_number(config::ENCODE_RESERVE_PERCENT);
        let wanted_bytes = state.chunks().coded().totals().data_extents * EXTENT_BYTES * percent / 100;
        if wanted_bytes == 0 {
            return None;
        }
        let of_overlays = |(encoding, policy, _): &(Encoding, Policy, String)| Policy {
            normal: policy.normal.max(encoding.parity + 1),
            ..*policy
        };
        let policy = encodings.iter().map(of_overlays).max_by_key(|policy| policy.normal);
        let policy = policy.unwrap_or_else(|| state.namespace().root_policy());
        let tiers: BTreeSet<u8> =
            encodings.iter().map(|(_, policy, _)| policy.tier).chain([policy.tier]).collect();
        let has_tiers = tiers.is_subset(&placement::tiers(views));
        let stays =
            |view: &&CsView| !view.leaving && self.servers.fitness(view.cs).shown() != Liveness::Offline;
        let servers = views.values().filter(stays).filter(|view| !has_tiers || tiers.contains(&view.tier));
        let rooms: Vec<(&CsView, u64)> = servers.map(|view| (view, view.room_bytes())).collect();
        // A new master does not know the space of a server that is down.
        let is_known = rooms.iter().all(|(view, _)| view.total_bytes > 0);
        is_known.then(|| WriteReserve {
            percent,
            wanted_bytes,
            room_bytes: allocatable_bytes(&rooms, &policy),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_free_space_is_estimated_at_the_present_cost() {
        let cost = |raw_bytes: u64, used_bytes, replaced_bytes| {
            let free_bytes = 9000 - raw_bytes;
            let fs = FsStat {
                total_bytes: 9000,
                free_bytes,
                used_bytes,
                available_bytes: 1200,
                ..FsStat::default()
            };
            let cost = cost_of(&fs, replaced_bytes, 3);
            (cost.per_byte(), cost.available_bytes)
        };
        assert_eq!(cost(3000, 1000, 0), (Some(3.0), 1200));
        assert_eq!(cost(1500, 1000, 0), (Some(1.5), 2400));
        assert_eq!(cost(1800, 1100, 100), (Some(1.8), 2000), "a tenth is in overlays");
        assert_eq!(cost(500, 1000, 0), (Some(0.5), 3600));
        assert_eq!(cost(10, 5, 7), (None, 1200));
    }
}
