//! The snapshots that a mirror's copy keeps for a time (docs/internals/transfer.md).
//!
//! The root of each has a property. Its name has the end of that time, so that the index of names is in the order of expiry.
//! Its value is the beginning.

use crate::state::State;
use crate::state::namespace::Namespace;
use crate::state::snapshots::Taken;
use wire::FileId;

const PREFIX: &str = "kept:";

/// The end of the time, and the snapshot's root.
pub type KeptKey = (u64, FileId);

pub struct KeptSnapshot<'a> {
    pub owner: FileId,
    pub taken: &'a Taken,
    pub since_ms: u64,
    pub until_ms: u64,
}

impl KeptSnapshot<'_> {
    pub fn key(&self) -> KeptKey {
        (self.until_ms, self.taken.root)
    }
}

pub(in crate::state) fn kept_row(until_ms: u64) -> String {
    format!("{PREFIX}{until_ms:016x}")
}

pub(in crate::state) fn is_kept(namespace: &Namespace, root: FileId) -> bool {
    namespace.properties().of(root).any(|(name, _)| name.starts_with(PREFIX))
}

pub fn is_in_kept_snapshot(state: &State, file: FileId) -> bool {
    let (namespace, snapshots) = (state.namespace(), state.snapshots());
    snapshots.is_frozen(file)
        && snapshots.root_of(namespace, file).is_some_and(|root| is_kept(namespace, root))
}

/// Those from this key on, in the order in which they expire.
pub fn kept_snapshots(state: &State, (until_ms, root): KeptKey) -> impl Iterator<Item = KeptSnapshot<'_>> {
    let (namespace, properties) = (state.namespace(), state.namespace().properties());
    let rows =
        properties.keys_from(&kept_row(until_ms), root).take_while(|(name, _)| name.starts_with(PREFIX));
    rows.filter_map(move |(name, root)| {
        let until_ms = u64::from_str_radix(&name[PREFIX.len()..], 16).ok()?;
        let since_ms = properties.own(root, name)?.parse().ok()?;
        // One that is being deleted is no longer listed.
        let taken = state.snapshots().around(namespace, root)?;
        Some(KeptSnapshot { owner: namespace.get(root)?.parent, taken, since_ms, until_ms })
    })
}
