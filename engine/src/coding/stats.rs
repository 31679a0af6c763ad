//! What the coding layer of a shard has done since its start, for its metrics and for checkers in tests.

/// The kind of a job, and what it waits for, or "end".
pub type JobStep = (&'static str, &'static str);

#[derive(Clone, Copy, Default, Debug)]
pub struct CodingStats {
    /// Jobs that have succeeded. A rebuild counts if it has written blocks.
    pub seals: u64,
    pub attaches: u64,
    pub rebases: u64,
    pub thaws: u64,
    /// How often a thaw has offered the extents of a related clone to its replicas.
    pub offers: u64,
    pub rebuilds: u64,
    /// What jobs have written to the fragments of new bases, and to one replica of overlays.
    pub sealed_bytes: u64,
    pub overlay_copy_bytes: u64,
    /// What those rebuilds have written to fragments.
    pub rebuilt_bytes: u64,
    /// Blocks that were computed from other fragments.
    pub decoded_blocks: u64,
    /// Blocks that were read from compressed bases, other than raw ones.
    pub unpacked_blocks: u64,
    /// Reads that clients have sent straight to a fragment.
    pub direct_reads: u64,
    /// The steps that jobs have taken, and the last one.
    pub steps: u64,
    pub last_step: JobStep,
}
