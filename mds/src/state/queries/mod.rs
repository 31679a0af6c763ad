//! What is read from several tables. Nothing here changes the state.
//!
//! A function that log entries use too takes the parts that it reads, and its results must never change. The others take
//! the whole [`super::State`].

mod ancestors;
mod attachments;
mod base_policies;
mod chunks;
mod domains;
mod exports;
mod families;
mod files;
mod kept_snapshots;
mod keys;
mod leases;
mod lines;
mod marks;
mod mirrors;
mod name_walk;
mod owners;
mod recovery;
mod redundancy;
mod repair;
mod requests;
mod rights;
mod snapshot_list;
mod snapshots;
pub(crate) mod space;
mod stretches;
mod tenants;
mod trash;
mod views;
mod volumes;

pub(crate) use ancestors::{AncestorView, ancestors, ancestors_elsewhere};
pub(crate) use attachments::{VolumeScope, few_volumes_below};
pub use base_policies::wish_of_chunk;
pub(crate) use base_policies::{
    BasePolicies, BasePolicy, compression_of_chunk, knows_base_policies, uses_coding,
};
pub use chunks::all_chunks;
pub(super) use chunks::awaits_whole_replica;
pub(crate) use chunks::{
    chunk_map, chunk_to_fork, chunk_view, chunks_of, is_base_own, is_used_below, is_writable, missing_chunks,
};
pub(crate) use domains::{domain_of, gains_spread, lack_domains, required_spread, set_lacks_domains, spread};
pub(crate) use exports::{
    exported_by, exports, exports_except, exports_of, is_export_row, is_live_file, set_export,
    targets_left_open,
};
pub(crate) use families::{
    NEIGHBOURS, extent_sharers, extent_sources, homes_of_related_clones, kept_extent_sources,
    knows_related_clones,
};
pub(crate) use files::{
    chunk_bytes_of, chunk_ids_of, chunk_sizes, differing_indexes, footprint, is_within, may_truncate,
    policies_from, properties_of, truncation_step,
};
pub(super) use files::{path_below, start_of_step};
pub(crate) use kept_snapshots::{KeptKey, KeptSnapshot, is_in_kept_snapshot, kept_snapshots};
pub(super) use kept_snapshots::{is_kept, kept_row};
pub(crate) use keys::{check_rollback_keys, key_of, key_users};
pub(super) use keys::{foreign_data, is_staged, key_for_new_files, record_of, salt_of};
pub(crate) use leases::{
    check_claim, delegate_of, delegated_within, is_written, leased_below, leases_within, locked_within,
    may_hold, open_files,
};
pub(super) use leases::{describe_lease, ownership, reserved_within};
pub(crate) use lines::line_of;
pub(super) use marks::mark_of;
pub(crate) use marks::{check_marks, list_marks, marked_files};
pub(super) use mirrors::{
    CONFLICT, HOLDS, MIRROR, NEWER, OLDER, STAGING, check_not_mirror_copy, is_read_only, role_in,
};
pub(crate) use mirrors::{
    check_mirrors, holders_of_snapshot, interrupted_copies, mirror_conflicts, mirror_over, mirrors,
    query_mirrors,
};
pub(crate) use name_walk::NameWalk;
pub(crate) use owners::{
    check_generation, check_inheritance, first_standby, judged_claim, standby_against, standbys,
};
pub(super) use owners::{check_not_owned, holder_of, refuse_while_suspended, suspension};
pub(super) use recovery::{KNOWS_DELETIONS, lost_found, numbered};
pub(crate) use recovery::{
    contradicts_binding, is_used_since_recovery, knows_deletions, lacks_binding, lost_chunk_count,
    may_add_lost_files,
};
pub use redundancy::Wish;
pub(super) use redundancy::{chunk_policy, placement_attributes};
pub(crate) use redundancy::{parity_tier_of_base, parity_tier_of_file, placement_policy, wish_of_file};
pub(crate) use repair::{RepairStep, may_give_up, repair_step};
pub(super) use requests::remembers_answer_to;
pub(crate) use requests::{answer_query, lookup, resolve};
pub(crate) use rights::{
    describe_nodes, describe_rights, describe_tokens, is_visible, rights_by_proof, sessions_without_node,
    token_details, tokens_without_purpose, valid_leases,
};
pub(super) use snapshots::check_removable;
pub(super) use snapshots::is_placement;
pub(crate) use snapshots::{
    against_snapshot, changed_by, check_frozen, check_new_snapshot, check_rollback, check_snapshot_now,
    is_live_within, query_snapshots, reaches_into, snapshots_need_step, unshared_chunks,
};
pub(crate) use stretches::{holders_of, is_own_chunk, neighbours_within, stretch_bytes};
pub(super) use tenants::{RATES, Restraints, is_tighter, marker, own_or_saved, restraints_of};
pub(crate) use tenants::{administrators_property, attribute_against_move};
pub(crate) use trash::{may_keep_in_trash, path_in_trash};
pub(crate) use views::has_view;
pub(super) use views::shown_in;
pub(super) use volumes::{DECLARED_FROM, has_qemus_write_lock, is_declared, is_worth_keeping};
pub(crate) use volumes::{written_volume_copied_after, written_volume_removed_by};
#[cfg(test)]
pub(crate) use {chunks::list_chunks, requests::read_dir};
