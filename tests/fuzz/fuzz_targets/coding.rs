//! Any bytes as the header of an overlay, and as the map of a base: an error or a value, never a panic. What is accepted
//! places every block in a fragment that exists.
#![no_main]

use libfuzzer_sys::fuzz_target;
use wire::BLOCK_BYTES;
use wire::coding::{Base, BaseMap, HEADER_BLOCK};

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

fuzz_target!(|bytes: &[u8]| {
    let _ = Base::from_header(bytes);
    // The fuzzer would hardly find the magic and the length of a block.
    let mut block = [b"PSBASE\x01\x00", bytes].concat();
    block.resize(BLOCK_BYTES, 0);
    if let Ok(base) = Base::from_header(&block) {
        assert_eq!(base.to_header()[..], block[..]);
        assert_usable(&base);
    }
    if let Ok(BaseMap { placed, blocks }) = BaseMap::decode(bytes) {
        assert_eq!(placed.places.len(), placed.base.geometry.encoding.fragments());
        assert_usable(&placed.base);
        assert!(!blocks.contains(u32::MAX));
    }
});
