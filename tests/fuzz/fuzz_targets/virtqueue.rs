//! Whatever a guest puts into a virtqueue is returned to it, and a refused request leaves the disk unchanged.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| vhost::fuzz::hostile_guest(bytes));
