//! The cluster's feature level, as this shard knows it.

use super::CsShard;
use crate::replication::Doubt;
use shards::Io;

impl CsShard {
    /// Passes the level on to the parts of the shard: once the store has opened, and whenever the level rises.
    pub(super) fn apply_level(&mut self, _io: &mut dyn Io) {
        tracing::debug!(level = %self.level, "feature_level");
        if let Some(store) = &mut self.store {
            store.set_level(self.level);
        }
        self.replication.set_level(self.level);
        self.coding.set_level(self.level);
        let never_ran_0_1 = self.rules.cluster_info.id.is_some_and(|id| !id.is_upgraded());
        self.replication.set_doubt(match (self.config.accepts_loss, never_ran_0_1) {
            (true, _) => Doubt::Leads,
            (false, false) => Doubt::HaltsForClients,
            (false, true) => Doubt::Halts,
        });
    }
}
