//! Prints the speed of encoding and decoding on one core, beside that of ISA-L (Debian's package `libisal2`):
//!
//!     cargo run --release -p erasure --example speed [-- PATH/libisal.so.2]
//!
//! The two take turns on the same buffers, and the best turn of each counts, in the thread's CPU time. `Code::decode`
//! computes its coefficients in each call, while ISA-L's matrix is inverted before the clock starts.

use erasure::Code;
use host::isal::{Isal, LIBRARY};
use nix::time::{ClockId, clock_gettime};
use std::hint::black_box;
use std::time::Duration;

const TURNS: usize = 25;
const TURN_BYTES: usize = 64 << 20;

fn main() -> Result<(), String> {
    let library = std::env::args().nth(1).unwrap_or(LIBRARY.into());
    let isal = Isal::load(library.as_ref()).map_err(|why| format!("{why}: apt-get install libisal2"))?;
    println!("GB/s of data, kernel {}\n", base::gf256::Kernel::fastest().name());
    println!("| code | piece | operation | erasure | ISA-L | ratio |\n|---|---|---|---|---|---|");
    for (k, m) in [(4, 2), (8, 3)] {
        for length in [64 << 10, 4 << 10] {
            for lost in [0, 1, m] {
                let (ours, theirs) = measure(&isal, k, m, length, lost);
                let operation = if lost == 0 { "encode".into() } else { format!("decode {lost}") };
                let (kib, ratio) = (length >> 10, ours / theirs);
                println!("| {k}+{m} | {kib} KiB | {operation} | {ours:.1} | {theirs:.1} | {ratio:.2} |");
            }
        }
    }
    Ok(())
}

/// Decodes the first `lost` data fragments, or encodes if none is lost. Returns our speed and ISA-L's.
fn measure(isal: &Isal, k: usize, m: usize, length: usize, lost: usize) -> (f64, f64) {
    let (code, matrix) = (Code::new(k, m), isal.matrix(k, m));
    let numbers: Vec<_> = (lost..lost + k).collect();
    let rows = if lost == 0 { &matrix[k..] } else { &isal.inverse(&matrix, &numbers)[..lost] };
    let bytes = (k + rows.len()) * length;
    let mut memory: Vec<u8> = (0..bytes + 4096).map(|n| (n % 251) as u8).collect();
    let start = memory.as_ptr().align_offset(4096);
    let (input, output) = memory[start..start + bytes].split_at_mut(k * length);
    let data: Vec<_> = input.chunks(length).collect();
    let sources: Vec<_> = numbers.into_iter().zip(input.chunks(length)).collect();
    let calls = TURN_BYTES / input.len();
    let (mut ours, mut theirs) = (0f64, 0f64);
    for _ in 0..TURNS {
        ours = ours.max(if lost == 0 {
            let mut parity: Vec<_> = output.chunks_mut(length).collect();
            speed(|| (0..calls).for_each(|_| code.encode(black_box(&data), &mut parity)))
        } else {
            let mut wanted: Vec<_> = output.chunks_mut(length).enumerate().collect();
            speed(|| (0..calls).for_each(|_| code.decode(black_box(&sources), &mut wanted)))
        });
        let result = output.to_vec();
        output.fill(0);
        let mut product = isal.prepare(rows, &data, output.chunks_mut(length).collect());
        theirs = theirs.max(speed(|| product.run(calls)));
        assert!(output == result, "the results differ");
    }
    (ours, theirs)
}

fn speed(turn: impl FnOnce()) -> f64 {
    let now =
        || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).expect("Linux has this clock"));
    let start = now();
    turn();
    TURN_BYTES as f64 / (now() - start).as_secs_f64() / 1e9
}
