//! Frames that pass between two processes of a host through shared memory. Their socket carries only a *marker* for each
//! batch, in the place that the frames would have had (docs/decisions/012-unix-sockets-within-a-host.md).
//!
//! Each direction has a circular area. Positions in it only grow, and no batch wraps. A batch that finds no space goes
//! through the socket, so a sender never waits for its peer.
//!
//! Invariants:
//! - a frame is copied out of the memory before anything looks at it, so the peer can't change what was checked;
//! - nothing in the memory is trusted: a wrong value spoils only frames that come from that peer or go to it;
//! - the markers between two releases name no more than one area, so few bytes in the socket can't make many frames.

use crate::shared_memory::{Mapping, sealed_file};
use base::fields::{u32_at, u64_at};
use base::{BodyLength, BufMut, HEAD_BYTES, MARKER_FIRST_BYTE, RawFrame};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// Holds 32 blocks with their headers nearly twice. Larger batches are faster through the socket, whose receiver begins
/// before all is sent.
pub(crate) const AREA_BYTES: usize = 256 << 10;
/// The first page has each direction's released position, in a cache line of its own.
const AREAS_AT: usize = 4096;
const COUNTER_BYTES: usize = 128;
const FILE_BYTES: u64 = (AREAS_AT + 2 * AREA_BYTES) as u64;
const AREA: u64 = AREA_BYTES as u64;
/// Until its receiver has mapped the memory and released this position, an area has no space.
const FIRST_POSITION: u64 = AREA;

/// [`MARKER_FIRST_BYTE`], the length of a batch at 4..8, its position at 8..16, and zeros.
pub type Marker = [u8; HEAD_BYTES];

pub struct SharedFrames {
    memory: Mapping,
    /// The area that this side writes. The other one is read.
    outgoing: usize,
    written_to: u64,
    /// What was skipped at the end of an empty area is free, although the peer has not released it.
    free_to: u64,
    read_to: u64,
    unreleased_bytes: usize,
}

/// Reserved space that is being filled.
pub(crate) struct Batch<'a> {
    memory: &'a Mapping,
    position: u64,
    bytes: usize,
    /// The offset of `position` in the memory.
    start: usize,
    written_bytes: usize,
}

impl Batch<'_> {
    #[inline]
    pub fn write(&mut self, part: &[u8]) {
        self.memory.write(self.start + self.written_bytes, part);
        self.written_bytes += part.len();
    }

    pub fn marker(self) -> Marker {
        assert_eq!(self.written_bytes, self.bytes, "the frames have another length");
        let mut marker = [0; HEAD_BYTES];
        marker[0] = MARKER_FIRST_BYTE;
        marker[4..8].copy_from_slice(&(self.bytes as u32).to_le_bytes());
        marker[8..16].copy_from_slice(&self.position.to_le_bytes());
        marker
    }
}

impl SharedFrames {
    /// The accepting side, and the file for its peer.
    pub fn create() -> io::Result<(SharedFrames, File)> {
        let file = sealed_file("pstorage-frames", FILE_BYTES)?;
        Ok((SharedFrames::map(&file, 0)?, file))
    }

    /// The calling side.
    pub fn join(file: &File) -> io::Result<SharedFrames> {
        let seals = SealFlag::from_bits_retain(fcntl(file, FcntlArg::F_GET_SEALS)?);
        if !seals.contains(SealFlag::F_SEAL_SHRINK) {
            return Err(io::Error::other("the shared memory can be truncated"));
        }
        SharedFrames::map(file, 1)
    }

    fn map(file: &File, outgoing: usize) -> io::Result<SharedFrames> {
        let (memory, first) = (Mapping::new(file, 0, FILE_BYTES)?, FIRST_POSITION);
        let mut shared = SharedFrames {
            memory,
            outgoing,
            written_to: first,
            free_to: 0,
            read_to: first,
            unreleased_bytes: 0,
        };
        shared.release();
        Ok(shared)
    }

    fn released(&self, area: usize) -> &AtomicU64 {
        self.memory.u64(area * COUNTER_BYTES)
    }

    fn offset(area: usize, position: u64) -> usize {
        AREAS_AT + area * AREA_BYTES + (position % AREA) as usize
    }

    /// Copies frames of `bytes` in all. `None` if there is no space for them.
    pub fn put(&mut self, frames: &[RawFrame], bytes: usize) -> Option<Marker> {
        let mut batch = self.reserve(bytes)?;
        frames.iter().flat_map(RawFrame::parts).for_each(|part| batch.write(part));
        Some(batch.marker())
    }

    /// Space for frames of `bytes` in all.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Option<Batch<'_>> {
        let released = self.released(self.outgoing).load(Ordering::Acquire).min(self.written_to);
        let is_empty = released == self.written_to;
        // An empty area is used from its start, which is in the processor's cache. The rest may never need pages.
        let position = match is_empty || self.written_to % AREA + bytes as u64 > AREA {
            true => self.written_to.next_multiple_of(AREA),
            false => self.written_to,
        };
        let (end, free_to) = (position + bytes as u64, if is_empty { position } else { self.free_to });
        if end - free_to.max(released) > AREA {
            return None;
        }
        (self.written_to, self.free_to) = (end, free_to);
        let start = SharedFrames::offset(self.outgoing, position);
        Some(Batch { memory: &self.memory, position, bytes, start, written_bytes: 0 })
    }

    /// Passes the frames of a marker to `emit`. [`SharedFrames::release`] must follow before more markers are received.
    pub fn take(
        &mut self,
        marker: &Marker,
        mut framing: impl FnMut(&[u8; HEAD_BYTES]) -> Result<BodyLength, String>,
        mut emit: impl FnMut(RawFrame),
    ) -> Result<(), String> {
        let (bytes, position) = (u32_at(marker, 4) as usize, u64_at(marker, 8));
        self.unreleased_bytes += bytes;
        if (position % AREA) as usize + bytes > AREA_BYTES || self.unreleased_bytes > AREA_BYTES {
            return Err(format!("shared memory: {bytes} bytes at {position} do not fit"));
        }
        let mut at = SharedFrames::offset(1 - self.outgoing, position);
        let end = at + bytes;
        while at < end {
            let cut = || format!("shared memory: the {bytes} bytes at {position} end within a frame");
            let left = (end - at).checked_sub(HEAD_BYTES).ok_or_else(cut)?;
            let mut head = [0; HEAD_BYTES];
            self.memory.read(at, &mut head);
            let BodyLength { meta_bytes, payload_bytes } = framing(&head)?;
            if meta_bytes + payload_bytes > left {
                return Err(cut());
            }
            let (mut meta, mut payload) = (BufMut::metadata(meta_bytes), BufMut::for_payload(payload_bytes));
            self.memory.read(at + HEAD_BYTES, &mut meta);
            self.memory.read(at + HEAD_BYTES + meta_bytes, &mut payload);
            at += HEAD_BYTES + meta_bytes + payload_bytes;
            emit(RawFrame { head, meta: meta.freeze(), payload: payload.freeze() });
        }
        self.read_to = position.wrapping_add(bytes as u64);
        Ok(())
    }

    /// Gives the space of all frames that were taken back to the peer.
    pub fn release(&mut self) {
        self.unreleased_bytes = 0;
        self.released(1 - self.outgoing).store(self.read_to, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::hex;
    use base::Buf;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use std::collections::VecDeque;
    use std::os::unix::fs::FileExt;

    fn framing(head: &[u8; HEAD_BYTES]) -> Result<BodyLength, String> {
        Ok(BodyLength { meta_bytes: head[1].into(), payload_bytes: u32_at(head, 4) as usize })
    }

    fn frame(tag: u8, payload_bytes: usize) -> RawFrame {
        let mut head = [tag; HEAD_BYTES];
        head[4..8].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
        let [meta, payload] = [tag.into(), payload_bytes].map(|len| Buf::from_slice(&vec![!tag; len]));
        RawFrame { head, meta, payload }
    }

    fn put(shared: &mut SharedFrames, frames: &[RawFrame]) -> Option<Marker> {
        shared.put(frames, frames.iter().map(RawFrame::bytes).sum())
    }

    fn take(shared: &mut SharedFrames, marker: &Marker) -> Result<Vec<RawFrame>, String> {
        let mut frames = Vec::new();
        shared.take(marker, framing, |frame| frames.push(frame)).map(|()| frames)
    }

    fn pair() -> (SharedFrames, SharedFrames, File) {
        let (server, file) = SharedFrames::create().unwrap();
        (server, SharedFrames::join(&file).unwrap(), file)
    }

    #[test]
    fn an_area_is_used_once_the_peer_has_mapped_it_and_from_its_start_when_it_is_empty() {
        let (mut server, file) = SharedFrames::create().unwrap();
        let frames = [frame(0, 4096)];
        assert_eq!(put(&mut server, &frames), None);
        let mut client = SharedFrames::join(&file).unwrap();
        let [first, second] = [(); 2].map(|()| put(&mut server, &frames).unwrap());
        assert!([first, second].iter().all(|marker| take(&mut client, marker).unwrap() == frames));
        client.release();
        assert_eq!(put(&mut server, &[frame(0, AREA_BYTES - HEAD_BYTES + 1)]), None);
        let whole = put(&mut server, &[frame(0, AREA_BYTES - HEAD_BYTES)]).unwrap();
        assert_eq!((u64_at(&whole, 8), put(&mut server, &frames)), (2 * AREA, None));
    }

    #[test]
    fn version_1_has_these_bytes() {
        let (mut server, mut client, file) = pair();
        let markers =
            [put(&mut server, &[frame(1, 2)]), put(&mut client, &[frame(3, 0)])].map(Option::unwrap);
        assert_eq!(hex(&markers[0]), ["00000000", "43000000", "0000040000000000", &"00".repeat(48)].concat());
        take(&mut client, &markers[0]).unwrap();
        client.release();
        let bytes_at = |offset| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, offset).map(|()| hex(&bytes)).unwrap()
        };
        let golden = [
            "4300040000000000",
            "0000040000000000",
            "0101010102000000",
            "fefefe0000000000",
            "0303030300000000",
        ];
        assert_eq!([0, 128, 4096, 4160, 266_240].map(bytes_at), golden);
        assert_eq!(file.metadata().unwrap().len(), 528_384);
    }

    #[test]
    fn neither_side_can_truncate_the_memory() {
        assert!(pair().2.set_len(0).is_err());
        let unsealed = crate::shared_memory::anonymous_file("unsealed", FILE_BYTES).unwrap();
        assert!(SharedFrames::join(&unsealed).is_err());
    }

    #[test]
    fn a_repeated_marker_makes_no_more_frames_than_fit_into_an_area() {
        let (mut server, mut client, _) = pair();
        let marker = put(&mut client, &[frame(0, AREA_BYTES / 3)]).unwrap();
        assert_eq!([(); 3].map(|()| take(&mut server, &marker).is_ok()), [true, true, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(12), ..ProptestConfig::with_cases(64) })]

        /// Each step sends a batch in one direction, and then takes some of those that wait there.
        #[test]
        fn batches_arrive_whole_however_late_they_are_taken(
            steps in prop::collection::vec((0..2usize, prop::collection::vec(0..40_000usize, 1..5), 0..3usize), 1..200),
        ) {
            let (server, client, _) = pair();
            let (mut sides, mut waiting) = ([server, client], [VecDeque::new(), VecDeque::new()]);
            for (step, (from, lengths, taken)) in steps.into_iter().enumerate() {
                let frames: Vec<RawFrame> = lengths.iter().map(|len| frame(step as u8, *len)).collect();
                let marker = put(&mut sides[from], &frames);
                prop_assert!(marker.is_some() || !waiting[from].is_empty(), "an empty area has space");
                waiting[from].extend(marker.map(|marker| (marker, frames)));
                for (marker, frames) in (0..taken).map_while(|_| waiting[from].pop_front()) {
                    prop_assert!(take(&mut sides[1 - from], &marker) == Ok(frames));
                }
                sides[1 - from].release();
            }
        }

        #[test]
        fn a_peer_that_scribbles_gets_an_error_or_its_own_frames(
            steps in prop::collection::vec((
                prop_oneof![Just(0), Just(COUNTER_BYTES), Just(AREAS_AT + AREA_BYTES), 0..FILE_BYTES as usize - 8],
                prop_oneof![any::<u64>(), 0..4 * AREA, (0..2 * AREA).prop_map(|len| len << 32)],
                prop_oneof![any::<u32>(), 0..300u32, 0..AREA as u32],
                prop_oneof![any::<u64>(), Just(0), Just(u64::MAX), 0..AREA],
            ), 1..50),
        ) {
            let (mut server, _, file) = pair();
            for (at, value, bytes, position) in steps {
                file.write_all_at(&value.to_le_bytes(), at as u64).unwrap();
                let mut marker = [0; HEAD_BYTES];
                marker[4..8].copy_from_slice(&bytes.to_le_bytes());
                marker[8..16].copy_from_slice(&position.to_le_bytes());
                if let Ok(frames) = take(&mut server, &marker) {
                    prop_assert_eq!(frames.iter().map(RawFrame::bytes).sum::<usize>(), bytes as usize);
                }
                server.release();
                if let Some(marker) = put(&mut server, &[frame(1, 100_000)]) {
                    prop_assert!(u64_at(&marker, 8) % AREA + u64::from(u32_at(&marker, 4)) <= AREA);
                }
            }
        }
    }
}
