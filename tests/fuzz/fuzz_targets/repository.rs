//! Any bytes as an object of a backup repository, as a key record and as a key file: never a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use wire::encryption::KeyRecord;

fuzz_target!(|bytes: &[u8]| {
    backup::parse_anything(bytes);
    assert!(KeyRecord::decode(bytes).is_none_or(|record| record.encode() == bytes));
    let _ = client::keys::Secrets::parse(bytes);
});
