//! Whatever a guest puts into a virtqueue is returned to it, and a refused request leaves the disk unchanged. Whatever a
//! frontend does to its memory, a neighbour is served.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    vhost::fuzz::hostile_guest(bytes);
    vhost::fuzz::hostile_frontend(bytes);
    vhost::fuzz::damaged_transcript(bytes);
});
