//! Any bytes as a backup of the metadata: an error or a state that can be verified, never a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mds::recovery::backup;

fuzz_target!(|bytes: &[u8]| {
    let _ = backup::decode(bytes);
    // The same as blocks with valid checksums in a valid file, or the fuzzer would never pass those.
    let (mut body, mut rest) = (Vec::new(), bytes);
    for number in 0u64.. {
        let Some((length, behind)) = rest.split_first_chunk() else { break };
        let block;
        (block, rest) = behind.split_at(usize::from(u16::from_le_bytes(*length)).min(behind.len()));
        body.extend((block.len() as u32).to_le_bytes());
        body.extend(wire::crc_of(&[&1u64.to_le_bytes(), &number.to_le_bytes(), block]).to_le_bytes());
        body.extend(block);
    }
    let level = wire::FeatureLevel::NEWEST;
    let file = backup::encode("pcs1", vec![wire::recovery::BackupPiece { bytes: body, index: 1, term: 1, level, time_ms: 1 }]);
    if let Ok((_, copy)) = backup::decode(&file) {
        let _ = copy.state.verify();
    }
});
