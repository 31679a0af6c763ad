//! Writes a snapshot of the state.

use super::sections::{Layout, Order, Sections, once};
use super::{Block, Counters, Small};
use crate::state::{State, chunks, cluster, leases, namespace, recovery, snapshots};

/// Makes the blocks of a snapshot, one after another.
pub struct StateWriter {
    sections: Sections,
}

impl StateWriter {
    pub(in crate::state) fn new(state: &State, layout: Layout) -> StateWriter {
        let mut sections = Sections::default();
        let mut counters = Counters { applied: state.applied(), ..Counters::default() };
        let mut small = Small::default();
        namespace::write(state.namespace(), &mut counters, &mut sections);
        chunks::write(state.chunks(), layout, &mut counters, &mut sections);
        leases::write(state.leases(), &mut counters, &mut small, &mut sections);
        snapshots::write(state.snapshots(), &mut sections);
        cluster::write(state.cluster(), &mut counters, &mut small, &mut sections);
        recovery::write(state.recoveries(), &mut sections);
        state.usages().write(&mut sections);
        state.audit().write(&mut sections);
        if !state.log_hash().is_empty() {
            sections.add(Order::LogHash, once(Block::LogHash(Box::new(state.log_hash().clone()))));
        }
        sections.add(Order::Head, once(Block::Head(Box::new((counters, small)))));
        sections.add(
            Order::End,
            once(Block::End { inodes: state.namespace().file_count(), chunks: state.chunks().count() }),
        );
        StateWriter { sections }
    }
}

impl Iterator for StateWriter {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        self.sections.next_block().map(|block| wire::encode!(&block).into_vec())
    }
}
