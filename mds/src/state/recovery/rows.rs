//! [`Recoveries`] in a snapshot of the state.

use super::{Recoveries, Recovery};
use crate::state::format::{Block, Order, ROWS, Sections, of_map, once};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;
use wire::MdsId;

#[derive(Default, PartialEq, Archive, Serialize, Deserialize)]
pub(in crate::state) struct RecoveriesRow {
    pub last_backup_ms: Option<u64>,
    pub generation_ms: u64,
    pub lost_mds: Vec<(MdsId, SocketAddr, u64)>,
    pub open: Option<Recovery>,
}

pub(in crate::state) fn load(recoveries: &mut Recoveries, block: Block) {
    match block {
        Block::Recoveries(row) => {
            let RecoveriesRow { last_backup_ms, generation_ms, lost_mds, open } = *row;
            *recoveries =
                Recoveries { last_backup_ms, generation_ms, lost_mds, open, ..std::mem::take(recoveries) };
        }
        Block::ChangedFiles(rows) => recoveries.changed_files.extend(rows),
        _ => unreachable!("the block is of another part"),
    }
}

pub(in crate::state) fn write(recoveries: &Recoveries, sections: &mut Sections) {
    let Recoveries { last_backup_ms, generation_ms, lost_mds, open, changed_files } = recoveries.clone();
    let row = RecoveriesRow { last_backup_ms, generation_ms, lost_mds, open };
    if row != RecoveriesRow::default() {
        sections.add(Order::Recoveries, once(Block::Recoveries(Box::new(row))));
    }
    sections.add(
        Order::ChangedFiles,
        of_map(changed_files, ROWS, |file, changes| (*file, *changes), Block::ChangedFiles),
    );
}
