//! [`Snapshots`] in a snapshot of the state.

use super::merge::Merge;
use super::{Copying, Job, Snapshots, Taken};
use crate::state::format::{Block, FEW_ROWS, Order, ROWS, ReadError, Sections, of_map, of_set, once};
use crate::state::namespace::Namespace;
use rkyv::{Archive, Deserialize, Serialize};
use wire::FileId;

/// [`Frozen`] in a snapshot of the state.
#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum FrozenRows {
    Origins(Vec<(FileId, FileId)>),
    Taken(Vec<(FileId, Vec<Taken>)>),
    Copies(Vec<(FileId, FileId)>),
    Work(Work),
}

#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Work {
    pub copying: Option<Copying>,
    pub doomed: Vec<FileId>,
}

pub(in crate::state) fn load(
    snapshots: &mut Snapshots,
    namespace: &mut Namespace,
    block: Block,
) -> Result<(), ReadError> {
    match block {
        Block::Frozen(rows) => match *rows {
            FrozenRows::Origins(rows) => {
                for (copy, origin) in rows {
                    snapshots.note_frozen(copy, origin, false);
                }
            }
            FrozenRows::Copies(rows) => snapshots.copies.extend(rows),
            FrozenRows::Taken(rows) => {
                rows.iter()
                    .flat_map(|(_, all)| all)
                    .for_each(|taken| namespace.set_label(taken.root, &taken.name));
                snapshots.taken.extend(rows);
            }
            FrozenRows::Work(Work { copying, doomed }) => {
                snapshots.job = copying.map_or(Job::Idle, Job::Creating);
                snapshots.doomed = doomed;
            }
        },
        Block::Successors(rows) => {
            for (frozen, successor) in rows {
                snapshots.successors.set(frozen, Some(successor));
            }
        }
        Block::TenantSnapshots(rows) => snapshots.of_tenants.extend(rows),
        Block::Rollback(_) if snapshots.creation().is_some() => return Err(ReadError::RollbackOutOfOrder),
        Block::Rollback(rows) => {
            let merge =
                Merge::with_rows(snapshots.take_rollback(), *rows).ok_or(ReadError::RollbackOutOfOrder)?;
            snapshots.put_job(Job::RollingBack(merge));
        }
        _ => unreachable!("the block is of another part"),
    }
    Ok(())
}

pub(in crate::state) fn write(snapshots: &Snapshots, sections: &mut Sections) {
    fn block(rows: FrozenRows) -> Block {
        Block::Frozen(Box::new(rows))
    }
    let Snapshots { origins, successors, of_tenants, taken, job, copies, doomed, changed: _ } =
        snapshots.clone();
    let pair = |one: &FileId, other: &FileId| (*one, *other);
    sections.add(Order::Frozen, of_map(origins, ROWS, pair, |rows| block(FrozenRows::Origins(rows))));
    sections.add(Order::Frozen, of_map(copies, ROWS, pair, |rows| block(FrozenRows::Copies(rows))));
    sections.add(
        Order::Frozen,
        of_map(taken, FEW_ROWS, |owner, all| (*owner, all.clone()), |rows| block(FrozenRows::Taken(rows))),
    );
    sections.add(Order::TenantSnapshots, of_set(of_tenants, Block::TenantSnapshots));
    sections.add(Order::Frozen, of_map(successors.into_rows(), ROWS, pair, Block::Successors));
    let mut work = Work { copying: None, doomed };
    match job {
        Job::Idle => {}
        Job::Creating(copying) => work.copying = Some(copying),
        Job::RollingBack(merge) => {
            let mut rows = merge.into_rows();
            sections.add(
                Order::Rollback,
                Box::new(move || rows.next().map(|rows| Block::Rollback(Box::new(rows)))),
            );
        }
    }
    if work != Work::default() {
        sections.add(Order::Frozen, once(block(FrozenRows::Work(work))));
    }
}
