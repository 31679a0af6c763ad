//! Any bytes as records of a chunk store's delta log and journal: an error or records, never a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| engine::store::decode_for_fuzzer(bytes));
