//! Any bytes as a file of the metadata archive: an error or a state, never a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mds::archive::{Keyring, Replay};
use wire::archive::GenerationHead;
use wire::auth::Credentials;

fuzz_target!(|bytes: &[u8]| {
    // As one of the log entries in it.
    let _ = mds::entry::decode(bytes);

    // As a head block with a valid checksum, or the fuzzer would never pass that.
    let mut block = [&b"PSARCHV1\0\0\0\0"[..], bytes].concat();
    block.resize(wire::BLOCK_BYTES, 0);
    let crc = wire::crc(&block[12..]);
    block[8..12].copy_from_slice(&crc.to_le_bytes());
    let _ = engine::archive::newest_head(&block);

    // As the rows of a part of the usage records, likewise.
    let mut part = [&b"PSUSAGE1"[..], &[0; 16], &(bytes.len() as u64).to_le_bytes(), bytes].concat();
    let crc = wire::crc(&part[12..]);
    part[8..12].copy_from_slice(&crc.to_le_bytes());
    let listed = mds::state::usage::Part { hour: 0, offset: 0, len: part.len() as u32, last: Default::default() };
    let _ = mds::state::usage::part::decode(&listed, &part);

    // The envelope is the only record that is parsed before it is authenticated.
    let Some((head, rest)) = bytes.split_at_checked(128) else { return };
    let Ok(head) = wire::decode!(GenerationHead, head) else { return };
    let mut replay = Replay::new(head, &Keyring::new(Credentials::for_test(1, 1)), None);
    let _ = replay.take(rest).and_then(|()| replay.take(&[0; wire::BLOCK_BYTES])).and_then(|()| replay.check_end());
});
