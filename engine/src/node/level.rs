//! The cluster's feature level, as this shard knows it.

use super::CsShard;
use shards::Io;

impl CsShard {
    /// Passes the level on to the parts of the shard: once the store has opened, and whenever the level rises.
    pub(super) fn apply_level(&mut self, _io: &mut dyn Io) {
        tracing::debug!(level = %self.level, "feature_level");
        if let Some(store) = &mut self.store {
            store.set_level(self.level);
        }
        self.replication.set_level(self.level);
    }
}
