//! What related chunks share, and chunks that take extents of their related clones.

use super::*;

fn version(chunk: u64, sequence: u64) -> Version {
    Version { chunk: ChunkId(chunk), sequence: Sequence(sequence) }
}

/// The numbers of the extents that are marked as shared.
fn marked(listing: &Listing) -> Vec<usize> {
    (0..listing.extents.len()).filter(|nth| listing.extents[*nth].same_as != 0).collect()
}

impl Bench {
    fn listing_of(&mut self, ticket: u64) -> Listing {
        self.settle();
        let at = self.finished.iter().position(|f| f.0 == ticket).expect("it ended");
        let Ok(Done::Extents(listing)) = self.finished.remove(at).1 else { panic!("no listing") };
        *listing
    }

    pub(super) fn list(&mut self, chunk: u64, related: u64) -> Listing {
        self.next += 1;
        self.store.list_extents(&mut self.io, Ticket(self.next), ChunkId(chunk), vec![version(related, 0)]);
        self.listing_of(self.next)
    }

    /// An offer of all extents of a chunk whose map pages are in memory, as of its watermark.
    pub(super) fn offer_of(&mut self, source: u64) -> Listing {
        let Store { disk, chunks, space, pages, .. } = &mut self.store;
        let parts = Parts { io: &mut self.io, disk, chunks, space, pages };
        let mut offer = super::super::related_clones::list(&parts, ChunkId(source), Vec::new());
        offer.related_clones = vec![version(source, parts.chunks[ChunkId(source)].info.committed.0)];
        offer.extents.iter_mut().for_each(|extent| extent.same_as = u8::from(extent.blocks != 0));
        offer
    }

    pub(super) fn share(&mut self, chunk: u64, offer: Listing, sequence: u64) -> u64 {
        let version = WriteVersion {
            epoch: Epoch(1),
            sequence: Sequence(sequence),
            is_partial: true,
            ..WriteVersion::default()
        };
        self.next += 1;
        self.store.share(&mut self.io, Ticket(self.next), ChunkId(chunk), version, offer);
        self.gather();
        self.next
    }

    /// Chunk 1 has four extents of ones at watermark 1.
    fn with_source() -> Bench {
        let mut b = Bench::new();
        b.put(1, 0, &[1; 64], 1);
        b.store.note_committed(ChunkId(1), Sequence(1));
        b
    }
}

#[test]
fn only_an_extent_in_the_same_place_counts_as_the_same() {
    let mut b = Bench::with_source();
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    assert_eq!(marked(&b.list(2, 1)), [0, 1, 2, 3]);
    // The same bytes again, so the checksums stay; a hole in a shared extent; a block in a new map page.
    b.put(2, 3, &[1], 2);
    b.put(2, 16, &[1; 16], 3);
    let ticket = b.discard(2, 33, 1, 4);
    b.ok(ticket);
    b.put(2, PAGE_BLOCKS + 2, &[5], 5);
    for life in 0..3 {
        let listing = b.list(2, 1);
        assert_eq!((marked(&listing), &listing.related_clones[..]), (vec![3], &[version(1, 1)][..]));
        assert_eq!((listing.version, listing.data_bytes()), (version(2, 5), 64 * 4096));
        assert_eq!((listing.extents[2].blocks, listing.extents[32].blocks), (!2, 4));
        assert_eq!(listing.exclusive_bytes(), 3 * EXTENT_BYTES);
        b = b.crash(life);
    }
    assert_eq!(b.list(2, 9).related_clones, [version(9, 0)], "it is not here");
}

#[test]
fn a_chunk_takes_extents_in_the_place_of_its_own_for_good() {
    let mut b = Bench::with_source();
    b.put(2, 16, &[2; 64], 1);
    b.put(2, 5, &[3], 2);
    let offer = b.offer_of(1);
    let ticket = b.share(2, offer, 3);
    assert_eq!(marked(&b.listing_of(ticket)), [0, 1, 2, 3]);
    let info = b.store.chunk(ChunkId(2)).unwrap();
    assert!(
        info.version() == Sequence(2) && info.tail.contains(&wire::TailEntry::new(Sequence(3), &(0..64)))
    );
    let mut b = b.crash(1);
    assert_eq!(b.read(2, 0, 80).unwrap(), [&[1; 64][..], &[2; 16]].concat());
    assert_eq!(b.store.used_bytes(), 5 * EXTENT_BYTES);
    b.put(1, 0, &[7], 2);
    b.apply();
    assert_eq!((b.read(1, 0, 2).unwrap(), b.read(2, 0, 2).unwrap()), (vec![7, 1], vec![1, 1]));
    b.apply();
    b.check_extents(0);
}

#[test]
fn nothing_is_taken_without_proof() {
    let taken = |change: &dyn Fn(&mut Bench, &mut Listing)| {
        let mut b = Bench::with_source();
        b.put(2, 100, &[2], 1);
        let mut offer = b.offer_of(1);
        change(&mut b, &mut offer);
        let ticket = b.share(2, offer, 2);
        marked(&b.listing_of(ticket))
    };
    assert_eq!(
        taken(&|_, offer| offer.related_clones[0].sequence = Sequence(2)),
        [0; 0],
        "the extent source is behind"
    );
    assert_eq!(taken(&|b, _| b.store.note_committed(ChunkId(1), Sequence(2))), [0; 0], "it is ahead");
    assert_eq!(taken(&|_, offer| offer.related_clones[0].chunk = ChunkId(9)), [0; 0], "it is not here");
    assert_eq!(taken(&|_, offer| offer.extents[1].digest ^= 1), [0, 2, 3], "it has other checksums");
    assert_eq!(taken(&|b, _| b.put(1, 32, &[1; 16], 2)), [0, 1, 3], "its tail has another write");
}

#[test]
fn a_clone_writes_each_map_page_once() {
    let mut b = Bench::new();
    (0..32).for_each(|page| b.put(1, page * PAGE_BLOCKS, &[1], 1 + u64::from(page)));
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    let (before, ticket) = (b.io.disk().used_bytes(), b.clone_chunk(1, 3));
    b.ok(ticket);
    let taken = b.io.disk().used_bytes() - before;
    assert!(taken < 40 * BLOCK_BYTES as u64, "{taken} bytes for 32 map pages and the index");
}

/// The extents that chunk 2 takes of the younger chunk 3, which has four of ones at watermark 1.
fn taken_of_younger(before: &dyn Fn(&mut Bench, &mut Listing), meanwhile: &dyn Fn(&mut Bench)) -> Vec<usize> {
    let mut b = Bench::new();
    b.put(3, 0, &[1; 64], 1);
    b.store.note_committed(ChunkId(3), Sequence(1));
    b.put(2, 100, &[2], 1);
    let mut offer = b.offer_of(3);
    before(&mut b, &mut offer);
    // As if the request had come now, and its checkpoint were late.
    super::super::related_clones::watch(&mut b.store.chunks, ChunkId(2), &offer);
    meanwhile(&mut b);
    let ticket = b.share(2, offer, 2);
    let taken = marked(&b.listing_of(ticket));
    let mut b = b.crash(1);
    for nth in &taken {
        assert_eq!(b.read(2, *nth as u32 * 16, 16).unwrap(), [1; 16]);
    }
    taken
}

#[test]
fn a_source_that_is_being_written_shares_the_extents_that_the_writes_leave_alone() {
    let rewrite = |b: &mut Bench| {
        b.put(3, 32, &[1; 16], 2);
        b.store.note_committed(ChunkId(3), Sequence(2));
    };
    assert_eq!(taken_of_younger(&|_, _| {}, &rewrite), [0, 1, 3], "after the offer has come");
    assert_eq!(taken_of_younger(&|b, _| rewrite(b), &|_| {}), [0; 0], "before: nobody knows where");
    let is_behind = |_: &mut Bench, offer: &mut Listing| {
        offer.related_clones[0].sequence = Sequence(5);
        offer.extents[..3].iter_mut().for_each(|extent| extent.is_shared = true);
    };
    assert_eq!(taken_of_younger(&is_behind, &|_| {}), [0, 1, 2], "it has had the shared ones since its fork");
}

#[test]
fn extents_are_listed_and_taken_although_the_map_pages_exceed_the_cache() {
    const PAGES: u32 = 16;
    let mut b = Bench::new();
    (0..PAGES).for_each(|page| b.put(1, page * PAGE_BLOCKS, &[1; 16], 1 + u64::from(page)));
    b.store.note_committed(ChunkId(1), Sequence(PAGES.into()));
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    b.put(3, 100, &[2], 1);
    b.apply();
    let mut b = b.crash(1);
    b.store.note_committed(ChunkId(1), Sequence(PAGES.into()));
    b.store.disk.config.map_cache_bytes = 2 * crate::store::MAP_PAGE_MEMORY;
    let offer = b.list(2, 1);
    assert_eq!(marked(&offer).len(), PAGES as usize);
    let ticket = b.share(3, offer, 2);
    assert_eq!(marked(&b.listing_of(ticket)).len(), PAGES as usize);
}

/// A thaw joins extents long after the fork, so a younger clone that is behind may have older contents there.
#[test]
fn a_younger_clone_that_is_behind_is_not_trusted_if_either_chunk_was_coded() {
    for coded in [2, 3] {
        let is_behind = |b: &mut Bench, offer: &mut Listing| {
            b.next += 1;
            b.store.set_epoch(&mut b.io, Ticket(b.next), ChunkId(coded), Epoch::FIRST_OF_OVERLAYS);
            b.ok(b.next);
            offer.related_clones[0].sequence = Sequence(5);
            offer.extents.iter_mut().for_each(|extent| extent.is_shared = true);
        };
        assert_eq!(taken_of_younger(&is_behind, &|_| {}), [0; 0], "chunk {coded}");
    }
}
