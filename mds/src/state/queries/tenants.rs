//! The attributes that bind a tenant (docs/internals/limits.md).

use crate::state::State;
use crate::state::namespace::{Namespace, Saved};
use wire::FileId;
use wire::mds_api::FileKind;
use wire::property::{self, BANDWIDTH_BURST, BANDWIDTH_LIMIT, ENCODING, IOPS_BURST, IOPS_LIMIT};

/// Each limit with its burst.
pub(in crate::state) const RATES: [(&str, Option<&str>); 6] = [
    (IOPS_LIMIT, Some(IOPS_BURST)),
    (BANDWIDTH_LIMIT, Some(BANDWIDTH_BURST)),
    (property::IOPS_LIMIT_PER_GB, Some(IOPS_BURST)),
    (property::BANDWIDTH_LIMIT_PER_GB, Some(BANDWIDTH_BURST)),
    (property::IOPS_BURST_LIMIT, None),
    (property::BANDWIDTH_BURST_LIMIT, None),
];

/// The properties that pass from one of a tenant's files to another.
pub(in crate::state) struct Restraints {
    /// Limit and burst, for each of [`RATES`].
    pub rates: [(u64, u64); RATES.len()],
    pub own_encoding: Option<String>,
}

/// A limit of 0 is none.
pub(in crate::state) fn is_tighter(
    (limit, burst): (u64, u64),
    (other_limit, other_burst): (u64, u64),
) -> bool {
    limit > 0 && (other_limit == 0 || (limit, burst) < (other_limit, other_burst))
}

pub(in crate::state) fn marker(name: &str) -> String {
    format!("tenant:{name}")
}

/// The file's own value, unless a tenant has set it.
pub fn administrators_property<'a>(namespace: &'a Namespace, file: FileId, name: &str) -> Option<&'a str> {
    namespace
        .properties()
        .own(file, name)
        .filter(|_| namespace.properties().own(file, &marker(name)).is_none())
}

/// The file's own value; for a frozen file, the last one of its deleted counterpart.
pub(in crate::state) fn own_or_saved<'a>(
    namespace: &'a Namespace,
    file: FileId,
    name: &str,
) -> Option<&'a str> {
    let properties = namespace.properties();
    if !properties.has_any(file) {
        return None;
    }
    properties.own(file, name).or_else(|| properties.own(file, &Saved::AtDeletion.row(name)))
}

pub(in crate::state) fn restraints_of(namespace: &Namespace, file: FileId) -> Restraints {
    let inherited = |name| namespace.counted_upwards(file).find_map(|at| own_or_saved(namespace, at, name));
    let number = |name| inherited(name).and_then(|value| value.parse().ok()).unwrap_or(0);
    Restraints {
        rates: RATES.map(|(limit, burst)| (number(limit), burst.map_or(0, number))),
        own_encoding: own_or_saved(namespace, file, ENCODING).map(String::from),
    }
}

/// The attribute that a file would escape from, or carry to where it is not offered, with a name in this directory.
pub fn attribute_against_move(state: &State, file: FileId, to: FileId) -> Option<&'static str> {
    let from = state.namespace().directory_of(file).filter(|from| *from != to)?;
    let [own, old, new] = [file, from, to].map(|at| state.namespace().policy(at).ok());
    if !matches!(state.namespace().inode(file).ok()?.kind(), FileKind::File | FileKind::Directory) {
        return None;
    }
    if old != new && own != new {
        return Some("replicas, tier or failure-domain");
    }
    let is_left = |at: &FileId| !state.namespace().lies_in(to, *at);
    for at in state.namespace().counted_upwards(from).filter(is_left) {
        let totals = [property::TOTAL_IOPS_LIMIT, property::TOTAL_BANDWIDTH_LIMIT];
        if let Some(name) =
            totals.into_iter().find(|name| state.namespace().properties().own(at, name).is_some())
        {
            return Some(name);
        }
    }
    let is_inherited = |name: &&str| state.namespace().properties().own(file, name).is_none();
    let rates = restraints_of(state.namespace(), from)
        .rates
        .into_iter()
        .zip(restraints_of(state.namespace(), to).rates);
    let loosened = RATES.into_iter().zip(rates).filter(|(_, (old, new))| is_tighter(*old, *new));
    let recoded = (state.namespace().inherited(from, ENCODING) != state.namespace().inherited(to, ENCODING))
        .then_some(ENCODING);
    loosened.map(|((limit, _), _)| limit).chain(recoded).find(is_inherited)
}
