//! The space that thaws take. It can be many times that of the bases, as each clone gets a copy. So they are background work,
//! and leave the servers as much free space as a rebuild does.

use crate::master::chunks::placement::{Claim, CsView};
use crate::state::{ChunkView, Link};
use shards::{BLOCK_BYTES, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;
use wire::coding::EXTENT_BLOCKS;

/// After so long without a new thaw, the reports of a server show what the last ones have written.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

/// For each server: the bytes that its reports may lack, and until when.
#[derive(Default)]
pub(super) struct Thaws(BTreeMap<CsId, (u64, Timestamp)>);

fn bytes_of(link: Link) -> u64 {
    u64::from(link.usage.base_blocks.next_multiple_of(EXTENT_BLOCKS)) * BLOCK_BYTES as u64
}

/// Whether a server has room for a thaw, if its reports lack so many bytes.
pub(super) fn fits(link: Link, server: &CsView, unreported_bytes: u64) -> bool {
    server.room_for(Claim::Repair).saturating_sub(unreported_bytes) >= bytes_of(link)
}

impl Thaws {
    fn unreported(&self, cs: CsId, now: Timestamp) -> u64 {
        self.0.get(&cs).filter(|(_, until)| now < *until).map_or(0, |(bytes, _)| *bytes)
    }

    pub fn has_room(&self, link: Link, server: &CsView, now: Timestamp) -> bool {
        fits(link, server, self.unreported(server.cs, now))
    }

    pub fn begin(&mut self, view: &ChunkView, link: Link, now: Timestamp) {
        for cs in view.in_sync() {
            self.0.insert(cs, (self.unreported(cs, now) + bytes_of(link), now.after(REPORTED_AFTER)));
        }
    }
}
