//! Loads the delta log (pages/deltas/). It comes before the tables, whose entries and words it replaces.

use super::RecoveryOp;
use crate::store::disk::Op;
use crate::store::pages::deltas::format::{self, BlockId, GROUP_BYTES, Record};
use crate::store::pages::deltas::{DeltaLog, TablePage};
use crate::store::pages::root::Root;
use crate::store::pages::{CheckpointId, IndexEntry, PageKind};
use crate::store::{Parts, StoreError};
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::collections::{BTreeMap, VecDeque};
use std::io;

/// The newest logged value of an entry or a word, and the block that has it.
pub struct Logged<T> {
    pub value: T,
    pub checkpoint: CheckpointId,
    pub half: u8,
}

/// What the log has for the tables.
#[derive(Default)]
pub struct LoggedTables {
    /// By their slots in `index`.
    pub entries: BTreeMap<u32, Logged<IndexEntry>>,
    pub words: BTreeMap<TablePage, BTreeMap<u16, Logged<u32>>>,
}

/// Its methods return whether the whole log is loaded.
#[derive(Default)]
pub struct DeltaLoader {
    committed: CheckpointId,
    /// The groups that are left. The first is being read.
    groups: VecDeque<(BlockId, u32)>,
    /// If that one is unreadable as a whole: its bytes, and the offset of the single block that is being read.
    salvaged: Option<(BufMut, usize)>,
    pub logged: LoggedTables,
}

impl DeltaLoader {
    pub fn start(&mut self, parts: &mut Parts, root: Root) -> bool {
        parts.chunks.deltas = DeltaLog::for_loading(root.deltas);
        (self.committed, self.groups) = (root.committed, root.deltas.groups().collect());
        self.read(parts, 0, GROUP_BYTES)
    }

    fn read(&self, parts: &mut Parts, at: usize, len: usize) -> bool {
        let Some((first, _)) = self.groups.front() else { return true };
        let op = Op::Recovery(RecoveryOp::Deltas);
        parts.disk.read(parts.io, PageKind::Deltas, first.offset(0) + at as u64, len, op);
        false
    }

    pub fn on_read(&mut self, parts: &mut Parts, result: io::Result<Buf>) -> Result<bool, StoreError> {
        let group = match (self.salvaged.take(), result) {
            (None, Ok(group)) => group,
            (None, Err(_)) => return Ok(self.salvage(parts, BufMut::zeroed(GROUP_BYTES), 0)),
            (Some((mut group, at)), result) => {
                // An unreadable block stays zeros, which is a damaged copy.
                result.iter().for_each(|block| group[at..][..BLOCK_BYTES].copy_from_slice(block));
                if at + BLOCK_BYTES < GROUP_BYTES {
                    return Ok(self.salvage(parts, group, at + BLOCK_BYTES));
                }
                group.freeze()
            }
        };
        let (first, count) = self.groups.pop_front().expect("it was being read");
        for number in first.number..first.number + count {
            self.load(parts, BlockId { number, ..first }, &group)?;
        }
        parts.chunks.deltas.verify(first, &group);
        Ok(self.read(parts, 0, GROUP_BYTES))
    }

    fn salvage(&mut self, parts: &mut Parts, group: BufMut, at: usize) -> bool {
        self.salvaged = Some((group, at));
        self.read(parts, at, BLOCK_BYTES)
    }

    /// Takes the newer copy of a block. The root's sum proves that it is the right one.
    fn load(&mut self, parts: &mut Parts, id: BlockId, group: &[u8]) -> Result<(), StoreError> {
        let expected = || format!("block {} of the delta log in one of two places", id.number);
        let corrupt = |found: String| parts.disk.corrupt(PageKind::Deltas, id.offset(0), expected(), found);
        let newer = id.copies(group, self.committed).into_iter().max_by_key(|(checkpoint, _)| *checkpoint);
        let Some((Some(checkpoint), bytes)) = newer else {
            return Err(corrupt("no intact committed block".into()));
        };
        let records = format::decode(bytes).map_err(corrupt)?;
        let half = id.half;
        for record in parts.chunks.deltas.load(id, checkpoint, checkpoint == self.committed, records) {
            match record {
                Record::Entry { slot, entry } => {
                    self.logged.entries.insert(slot, Logged { value: entry, checkpoint, half });
                }
                Record::TableWords { kind, page, words } => {
                    let logged =
                        words.into_iter().map(|(at, value)| (at, Logged { value, checkpoint, half }));
                    self.logged.words.entry((kind, page)).or_default().extend(logged);
                }
                Record::Words { .. } | Record::Flushed { .. } => unreachable!("the log keeps these"),
            }
        }
        Ok(())
    }
}
