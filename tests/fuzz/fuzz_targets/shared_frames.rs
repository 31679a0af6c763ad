//! Whatever a peer writes into shared memory and its markers: frames or an error, never a panic.
#![no_main]

use shards::shared_frames::SharedFrames;
use shards::{Buf, HEAD_BYTES, RawFrame};
use std::os::unix::fs::FileExt;

// Each step writes bytes at an offset, and sends a marker.
libfuzzer_sys::fuzz_target!(|steps: Vec<(u32, &[u8], [u8; HEAD_BYTES])>| {
    let (mut server, file) = SharedFrames::create().expect("there is memory");
    let answer =
        [RawFrame { head: [1; HEAD_BYTES], meta: Buf::empty(), payload: Buf::from_slice(&[2; 50_000]) }];
    for (at, bytes, marker) in steps {
        let _ = file.write_all_at(bytes, u64::from(at) % (1 << 20)); // The file can't grow.
        let _ = server.take(&marker, wire::framing, drop);
        server.release();
        server.put(&answer, answer[0].bytes());
    }
});
