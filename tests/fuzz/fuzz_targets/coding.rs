//! Any bytes as the header of an overlay, as the map of a base, and as the packing and groups of a compressed base: an error
//! or a value, never a panic. What is accepted places every block in a fragment that exists. Any data reads as it was packed.
#![no_main]

use libfuzzer_sys::fuzz_target;
use wire::coding::{Base, BaseMap, Compression, Encoding, Geometry, HEADER_BLOCK, Packer, Packing};
use wire::{BLOCK_BYTES, BlockCrc};

fn assert_usable(base: &Base) {
    let geometry = base.geometry;
    assert!(geometry.table().end < HEADER_BLOCK);
    for block in [0, geometry.blocks / 2, geometry.blocks - 1] {
        let span = geometry.locate(&(block..block + 1));
        assert!(span.fragment < geometry.encoding.data.into() && span.blocks.end <= geometry.coded_blocks());
        assert_eq!(geometry.block_at(span.fragment, span.blocks.start), block);
        assert!(base.fragment(span.fragment) >= base.id);
    }
    assert_eq!(Base::from_header(&base.to_header()).as_ref(), Ok(base));
}

fn compressed(blocks: u32) -> Geometry {
    Geometry::new(Encoding { data: 2, parity: 1 }, blocks).with_compression(Some(Compression::Lz4))
}

/// Reads the first cell, from a fragment that begins with `stored`.
fn unpack(geometry: Geometry, packing: &Packing, stored: &[u8]) -> (Vec<u8>, Vec<u32>) {
    let blocks = geometry.piece(0);
    let span = packing.locate(&blocks).span;
    assert!(span.fragment == 0 && span.blocks.start == 0 && span.blocks.len() <= blocks.len());
    let mut stored = stored.to_vec();
    stored.resize(span.blocks.len() * BLOCK_BYTES, 0);
    let mut data = vec![1; blocks.len() * BLOCK_BYTES];
    let lost = packing.unpack(&blocks, &stored, |_| true, &mut data);
    (data, lost)
}

fn assert_reads_as_packed(bytes: &[u8]) {
    let geometry = compressed(16);
    let mut data = bytes.to_vec();
    data.resize(8 * BLOCK_BYTES, 0);
    let crc = |block: &[u8]| if BlockCrc::HOLE.matches(block) { BlockCrc::HOLE } else { BlockCrc::of(block) };
    let mut packer = Packer::new(geometry).expect("it is compressed");
    packer.push(&data, &Vec::from_iter(data.chunks(BLOCK_BYTES).map(crc)));
    packer.push(&[], &[]);
    let stored = packer.take_piece().swap_remove(0);
    assert!(unpack(geometry, &packer.finish(), &stored) == (data, Vec::new()));
}

fuzz_target!(|bytes: &[u8]| {
    let _ = Base::from_header(bytes);
    // The fuzzer would hardly find the magic and the length of a block.
    for magic in [b"PSBASE\x01\x00", b"PSBASE\x02\x00"] {
        let mut block = [magic, bytes].concat();
        block.resize(BLOCK_BYTES, 0);
        if let Ok(base) = Base::from_header(&block) {
            assert_eq!(base.to_header()[..], block[..]);
            assert_usable(&base);
        }
    }
    if let Ok(BaseMap { placed, blocks }) = BaseMap::decode(bytes) {
        assert_eq!(placed.places.len(), placed.base.geometry.encoding.fragments());
        assert_usable(&placed.base);
        assert!(!blocks.contains(u32::MAX));
        if let Some(packing) = Packing::parse(placed.base.geometry, bytes) {
            unpack(placed.base.geometry, &packing, bytes);
        }
    }
    let geometry = compressed(15);
    if let Some(packing) = Packing::parse(geometry, bytes) {
        assert!(packing.bytes().eq(bytes[..geometry.packing_bytes()].iter().copied()));
        unpack(geometry, &packing, &bytes[geometry.packing_bytes()..]);
    }
    assert_reads_as_packed(bytes);
});
