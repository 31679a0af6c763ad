//! Clients' reads of a chunk with a base: the overlay is read first, and the base fills those of its holes that are
//! visible. Questions for checksums, extents and the map of the base are answered from the overlay and its header.
//!
//! Invariant: a read uses the visible blocks as they were when it was passed to replication. A discard that hides some
//! later is ordered after it.

use super::bases::Bases;
use super::calls::{Answer, BLOCK, Blocks, Calls, OWN, Waiter, bytes_of, crcs_of};
use super::gather::Gathers;
use super::overlay::Layer;
use super::table::Table;
use shards::numbers::ByNumber;
use shards::{Buf, BufMut, ConnId};
use std::ops::Range;
use std::sync::Arc;
use wire::coding::{BaseMap, BlockSet, EXTENT_BLOCKS, HEADER_BLOCK};
use wire::extents::{Extent, Listing, MAX_RELATED_CLONES, Version};
use wire::{BlockCrc, BlockCrcs, DataMeta, Frame, Head, Kind, Status, flags};

const MAX_WAITS: u8 = 3;

struct Read {
    conn: ConnId,
    /// Of the client's request.
    head: Head,
    layer: Arc<Layer>,
    stage: Stage,
    /// How often it has waited for the places of the base.
    waits: u8,
}

enum Stage {
    Overlay,
    /// With the overlay's answer, for the places of the base.
    Locating(Frame),
    /// `parts`: the blocks of the answer that each gather covers.
    Gathering {
        meta: DataMeta,
        data: BufMut,
        parts: Vec<Range<usize>>,
        left: usize,
    },
}

#[derive(Default)]
pub(super) struct Reads(ByNumber<u64, Read>);

impl Reads {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn begin(&mut self, calls: &mut Calls, conn: ConnId, mut frame: Frame, layer: Arc<Layer>) {
        let id = calls.next_id();
        self.0.insert(id, Read { conn, head: frame.head, layer, stage: Stage::Overlay, waits: 0 });
        frame.head.flags |= flags::NEAR; // The header is known for this epoch only.
        calls.ask_here(waiter_of(conn, id, 0), frame);
    }

    pub fn on_answer(
        &mut self,
        calls: &mut Calls,
        bases: &mut Bases,
        gathers: &mut Gathers,
        id: u64,
        part: usize,
        answer: Answer,
    ) {
        let Some(read) = self.0.get_mut(&id) else { return }; // Another part has failed.
        let result = match std::mem::replace(&mut read.stage, Stage::Overlay) {
            Stage::Overlay => answer.and_then(|overlay| read.go_on(calls, bases, gathers, id, overlay)),
            Stage::Locating(overlay) => answer.and_then(|_| read.go_on(calls, bases, gathers, id, overlay)),
            gathering => {
                read.stage = gathering;
                read.gathered(calls, bases, part, answer)
            }
        };
        match result {
            Ok(None) => return,
            Ok(Some((meta, data))) => {
                let head =
                    Head { length_bytes: data.len() as u32, ..read.head.reply(Kind::ReadDone, Status::Ok) };
                calls.reply(read.conn, Frame { head, meta, payload: data });
            }
            Err(status) => calls.refuse(read.conn, &read.head, status),
        }
        self.0.remove(&id);
    }
}

/// The metadata and payload of the reply, or `None` while the read waits.
type Progress = Result<Option<(Buf, Buf)>, Status>;

fn waiter_of(conn: ConnId, id: u64, part: usize) -> Waiter {
    Waiter::Read { id, part, is_of_job: conn == OWN }
}

fn reply_with(crcs: BlockCrcs, payload: Buf) -> Progress {
    Ok(Some((DataMeta { crcs, ..DataMeta::default() }.encode(), payload)))
}

impl Read {
    fn first_block(&self) -> u32 {
        self.head.offset_bytes / BLOCK
    }

    fn go_on(
        &mut self,
        calls: &mut Calls,
        bases: &mut Bases,
        gathers: &mut Gathers,
        id: u64,
        overlay: Frame,
    ) -> Progress {
        let (head, layer, first) = (self.head, self.layer.clone(), self.first_block());
        let mut crcs = crcs_of(&overlay)?;
        let is_of_base =
            |nth: usize, crc: BlockCrc| crc == BlockCrc::HOLE && layer.visible.contains(first + nth as u32);
        if head.has(flags::EXTENTS) && !head.has(flags::BASE_MAP) {
            return reply_with(with_base(listing_of(&overlay)?, &layer).encode(), Buf::empty());
        }
        if !head.has(flags::EXTENTS) {
            if head.has(flags::NO_DATA) {
                let of_base = crcs.iter_mut().enumerate().filter(|(nth, crc)| is_of_base(*nth, **crc));
                of_base.for_each(|(_, crc)| *crc = BlockCrc::OF_BASE);
                return reply_with(crcs, Buf::empty());
            }
            if !crcs.iter().enumerate().any(|(nth, crc)| is_of_base(nth, *crc)) {
                return Ok(Some((overlay.meta, overlay.payload)));
            }
        }
        let needs_table = !head.has(flags::EXTENTS) || layer.base.geometry.compression().is_some();
        let waiter = waiter_of(self.conn, id, 0);
        let Some((placed, table)) = bases.get(calls, gathers, (head.chunk, &layer.base), needs_table, waiter)
        else {
            (self.stage, self.waits) = (Stage::Locating(overlay), self.waits + 1);
            // The master may name another base than the header does.
            return if self.waits > MAX_WAITS { Err(Status::Busy) } else { Ok(None) };
        };
        let Some(table) = table.as_ref().filter(|_| !head.has(flags::EXTENTS)) else {
            let mut blocks = layer.visible.clone();
            blocks.subtract(&held(&listing_of(&overlay)?));
            let packing = table.as_deref().and_then(Table::packing);
            let map = Buf::from_slice(&BaseMap { placed: (*placed).clone(), blocks }.encode(packing));
            return reply_with([BlockCrc::of(&map)][..].into(), map);
        };
        // One gather for each cell, from its first wanted block to its last.
        let (geometry, mut parts) = (layer.base.geometry, Vec::<Range<usize>>::new());
        let cell = |nth: usize| (first + nth as u32) / geometry.cell();
        for nth in (0..crcs.len()).filter(|nth| is_of_base(*nth, crcs[*nth])) {
            match parts.last_mut() {
                Some(part) if cell(part.start) == cell(nth) => part.end = nth + 1,
                _ => parts.push(nth..nth + 1),
            }
        }
        for (part, blocks) in parts.iter().enumerate() {
            let span = geometry.locate(&(first + blocks.start as u32..first + blocks.end as u32));
            gathers.read(calls, waiter_of(self.conn, id, part), &placed, table, span);
        }
        let meta = DataMeta::decode(&overlay.meta).map_err(|_| Status::BadRequest)?;
        let data = overlay.payload.try_into_mut().unwrap_or_else(|shared| BufMut::from_slice(&shared));
        self.stage = Stage::Gathering { meta, data, left: parts.len(), parts };
        Ok(None)
    }

    fn gathered(&mut self, calls: &mut Calls, bases: &mut Bases, part: usize, answer: Answer) -> Progress {
        let first = self.first_block();
        let Stage::Gathering { meta, data, parts, left } = &mut self.stage else {
            unreachable!("it gathers")
        };
        let blocks = Blocks::of_answer(answer, parts[part].len())?;
        for (of_part, nth) in parts[part].clone().enumerate() {
            if meta.crcs[nth] == BlockCrc::HOLE && self.layer.visible.contains(first + nth as u32) {
                if blocks.crcs[of_part] == BlockCrc::GONE {
                    return Err(bases.status_of_loss(calls, self.head.chunk, self.layer.base.id));
                }
                meta.crcs[nth] = blocks.crcs[of_part];
                data[bytes_of(&(nth..nth + 1))].copy_from_slice(blocks.block(of_part));
            }
        }
        *left -= 1;
        if *left > 0 {
            return Ok(None);
        }
        let Stage::Gathering { meta, data, .. } = std::mem::replace(&mut self.stage, Stage::Overlay) else {
            unreachable!("it gathers")
        };
        Ok(Some((meta.encode(), data.freeze())))
    }
}

pub(super) fn listing_of(answer: &Frame) -> Result<Listing, Status> {
    Listing::decode(&crcs_of(answer)?).map_err(|_| Status::BadRequest)
}

/// The blocks that may hold data in the overlay.
pub(super) fn held(listing: &Listing) -> BlockSet {
    BlockSet::from_extents(listing.extents.iter().map(|extent| extent.blocks))
}

/// The listing of an overlay as that of the whole chunk.
fn with_base(mut listing: Listing, layer: &Layer) -> Listing {
    listing.extents.resize((HEADER_BLOCK / EXTENT_BLOCKS) as usize, Extent::default());
    listing.related_clones.truncate(MAX_RELATED_CLONES - 1);
    let of_base = 1 << listing.related_clones.len();
    listing.related_clones.push(Version::of_base(layer.base.id));
    for (extent, visible) in
        listing.extents.iter_mut().zip(layer.visible.extents().chain(std::iter::repeat(0)))
    {
        extent.same_as &= of_base - 1;
        if extent.blocks == 0 && visible != 0 {
            (extent.same_as, extent.is_shared) = (of_base, true);
        }
        extent.blocks |= visible;
    }
    listing
        .extents
        .truncate(listing.extents.iter().rposition(|extent| extent.blocks != 0).map_or(0, |last| last + 1));
    listing
}
