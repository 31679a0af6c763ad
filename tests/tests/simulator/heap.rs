//! The allocator of this program.

use shards::sim_heap::{SimAllocator, lease};
use shards::{BLOCK_BYTES, BufMut, is_zero};

#[global_allocator]
static ALLOCATOR: SimAllocator = SimAllocator;

/// Sizes on both sides of every step of the size classes, and beyond the largest.
fn sizes() -> impl Iterator<Item = usize> {
    let steps =
        [16, 256, 4 << 10, 16 << 10, 64 << 10].into_iter().flat_map(|step| (1..=16).map(move |n| n * step));
    let steps = steps.chain((17..=64).map(|n| n * 16)).chain((5..=8).map(|n| n << 18));
    steps.flat_map(|size| [size, size + 1])
}

#[test]
fn allocations_of_all_sizes_are_apart_and_outlast_their_lease_and_thread() {
    let allocate = || {
        let _lease = lease();
        drop(lease());
        let allocate = |size| {
            let mut bytes = vec![0; size];
            assert!(is_zero(&bytes), "{size} bytes");
            bytes.fill(size as u8 | 1);
            bytes
        };
        // Each size gets what another one of its class has left.
        sizes().for_each(|size| drop(allocate(size)));
        let mut all: Vec<Vec<u8>> = sizes().map(allocate).collect();
        for bytes in all.iter_mut().step_by(3) {
            bytes.reserve_exact(1);
            bytes.push(bytes[0]);
        }
        all
    };
    for _ in 0..2 {
        let mut all = std::thread::spawn(allocate).join().unwrap();
        for (bytes, size) in all.iter().zip(sizes()) {
            assert!(bytes.iter().all(|byte| *byte == size as u8 | 1), "{size} bytes");
        }
        all.sort_by_key(|bytes| bytes.as_ptr());
        assert!(all.windows(2).all(|pair| pair[0].as_ptr_range().end <= pair[1].as_ptr()));
    }
}

#[test]
fn buffers_are_aligned_and_freed_memory_is_used_again() {
    let _lease = lease();
    for size in sizes() {
        assert_eq!(BufMut::scratch(size).as_ptr().addr() % BLOCK_BYTES, 0);
        assert_eq!(BufMut::metadata(size).as_ptr().addr() % 64, 0);
    }
    let address = || {
        let bytes = std::hint::black_box(vec![1u8; 700]);
        bytes.as_ptr().addr()
    };
    assert_eq!(address(), address());
}
