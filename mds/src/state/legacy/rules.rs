//! The rules for applying a log entry that came with some feature level. An entry that was written before keeps its meaning.

use wire::FeatureLevel;

/// The rules of a state at this level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::state) struct EntryRules(FeatureLevel);

impl Default for EntryRules {
    /// Those of an empty state.
    fn default() -> EntryRules {
        EntryRules(super::FIRST.level)
    }
}

impl EntryRules {
    pub fn at(level: FeatureLevel) -> EntryRules {
        EntryRules(level)
    }

    /// Whether the cluster has an identity.
    pub fn has_identity(self) -> bool {
        self.0 >= FeatureLevel::L2
    }

    /// Whether `Release` deletes the chunks beyond the end of a written file.
    pub fn drops_chunks_ahead(self) -> bool {
        self.0 >= FeatureLevel::L2
    }

    /// Whether there are ACLs, hard links, a umask in `Create`, and escapes in names.
    pub fn has_posix(self) -> bool {
        self.0 >= FeatureLevel::L4
    }

    /// Whether a fork joins the family of its original, and gets an id that repair can keep in the same shard.
    pub fn lists_families(self) -> bool {
        self.0 >= FeatureLevel::L4
    }

    /// Whether a repeated request without a session gets its first answer.
    pub fn remembers_tool_answers(self) -> bool {
        self.0 >= FeatureLevel::L7
    }

    /// Whether the extended attribute of key records has a meaning.
    pub fn has_keys(self) -> bool {
        self.0 >= FeatureLevel::L7
    }

    /// Whether the deletion of a large file, and `DropCs`, leave work to later entries.
    pub fn deletes_in_steps(self) -> bool {
        self.0 >= FeatureLevel::L7
    }

    /// Whether the removal of a staging directory leaves work to later entries.
    pub fn discards_in_steps(self) -> bool {
        self.0 >= FeatureLevel::L7
    }

    /// Whether a mirror's rollback keeps the files of its copy that have several names.
    pub fn keeps_links_of_copies(self) -> bool {
        self.0 >= FeatureLevel::L7
    }

    /// Whether a fork remembers its original.
    pub fn records_ancestry(self) -> bool {
        self.0 >= FeatureLevel::L8
    }

    /// Whether a lease suspends the writer generation that it would end.
    pub fn suspends_generations(self) -> bool {
        self.0 >= FeatureLevel::L8
    }

    /// Whether snapshots keep the attributes of removed files, and `SetPolicyBelow` walks them.
    pub fn saves_attributes(self) -> bool {
        self.0 >= FeatureLevel::L8
    }

    /// Whether the minimum of replicas counts failure domains.
    pub fn counts_domains(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether the replicas that nobody has set follow the number of hosts.
    pub fn follows_hosts(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether `per-domain` is an attribute.
    pub fn knows_per_domain(self) -> bool {
        self.0 >= FeatureLevel::L9
    }

    /// Whether the source of a base and the time of a thaw are recorded.
    pub fn prepares_rebases(self) -> bool {
        self.0 >= FeatureLevel::L9
    }

    /// Whether a base remembers those that replace it in another encoding.
    pub fn records_successors(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether a base remembers the disk that it was sealed from.
    pub fn records_disks_of_bases(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether a migration's target makes the first standby its source if the disk has no holder.
    pub fn announces_booting_sources(self) -> bool {
        self.0 >= FeatureLevel::L9
    }

    /// Whether the trash keeps volumes by default, and a volume with a writer can't be removed.
    pub fn protects_volumes(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether a fill is a writer's estimate, as a part of the file's size. Before, it was a measured part of its chunks.
    pub fn takes_estimates(self) -> bool {
        self.0 >= FeatureLevel::L10
    }

    /// Whether ancestry serves to count space: it outlives a recovery, and adds to the work of a deletion.
    pub fn counts_space(self) -> bool {
        self.0 >= FeatureLevel::L9
    }
}
