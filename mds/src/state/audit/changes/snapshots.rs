//! Changes of snapshots and mirrors.

use crate::state::audit::change::{CLONE, CREATE_SNAPSHOT, Change, DELETE_SNAPSHOT, Place, ROLLBACK};
use crate::state::{FrozenOp, State};
use wire::FileId;
use wire::mds_api::Mirror;
use wire::property::NONE;

pub(super) fn frozen(state: &State, op: &FrozenOp) -> Vec<Change> {
    let change = match op {
        FrozenOp::Create(new) | FrozenOp::Begin(new) => {
            Change::on(state, CREATE_SNAPSHOT, new.owner).named(&new.name)
        }
        FrozenOp::BeginForTenant(new) => Change::on(state, CREATE_SNAPSHOT, new.owner).named(&new.name),
        FrozenOp::Delete { file, id } | FrozenOp::Trash { file, id } => {
            match state.snapshots().of(*file).iter().find(|taken| taken.id == *id) {
                Some(taken) => Change::on(state, DELETE_SNAPSHOT, *file).named(&taken.name),
                None => return Vec::new(),
            }
        }
        FrozenOp::Rollback { file, to } => rollback(state, *file, *to),
        FrozenOp::BeginRollback(begun) => match &begun.mirror {
            Some((expected, new)) => return mirror(state, begun.file, [expected, new], Some(begun.to)),
            None => rollback(state, begun.file, begun.to),
        },
        FrozenOp::Step => return Vec::new(),
    };
    vec![change]
}

fn rollback(state: &State, file: FileId, to: FileId) -> Change {
    let namespace = state.namespace();
    let is_empty = namespace.is_directory(file) && namespace.entries(file, "").next().is_none();
    match state.snapshots().of(file).iter().find(|taken| taken.root == to) {
        Some(taken) => Change::on(state, ROLLBACK, file).named(&taken.name).recursive(true),
        // This is how a new directory gets the contents of a snapshot.
        None if is_empty => Change::on(state, CLONE, to).to(Place::of(state, file)).recursive(true),
        None => Change::on(state, ROLLBACK, file).to(Place::of(state, to)).recursive(true),
    }
}

pub(super) fn kept(state: &State, file: FileId, id: [u8; 16], name: &str) -> Option<Change> {
    let taken = state.snapshots().of(file).iter().find(|taken| taken.id == id)?;
    Some(Change::on(state, DELETE_SNAPSHOT, file).named(&taken.name).becomes(name))
}

/// `records`: the old and the new one. The rounds of a mirror change its contents and its time, and are not recorded.
pub(super) fn mirror(
    state: &State,
    directory: FileId,
    records: [&Option<String>; 2],
    to: Option<FileId>,
) -> Vec<Change> {
    let [old, new] = records.map(|text| {
        let mirror = text.as_deref().and_then(Mirror::from_text);
        mirror.map_or(NONE.into(), |mirror| format!("{} ({})", mirror.role.name(), mirror.peer))
    });
    let role =
        (old != new).then(|| Change::on(state, "mirror", directory).was(old).becomes(new).recursive(true));
    let contents = to.filter(|_| records[0].is_none()).map(|to| rollback(state, directory, to));
    role.into_iter().chain(contents).collect()
}
