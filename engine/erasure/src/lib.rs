//! The Reed-Solomon code of erasure-coded chunks: any K of K+M fragments give all the others.
//!
//! The format is that of ISA-L's `gf_gen_cauchy1_matrix`. Fragments `0..K` are the data. In the field of [`base::gf256`],
//! each byte of parity fragment `p` is the sum of `data[d] / (p ^ d)` over all data fragments `d`.
//!
//! Decoding inverts no matrix. Let `span(n, set)` be the product of `n ^ m` over all `m` of the set other than `n`. Then
//! `fragment[n] * span(n, 0..K)` is the value at `n` of one polynomial of a degree below K, for data and parity alike,
//! and Lagrange's interpolation gives the coefficients for any fragment from any K others.

use base::gf256::{Kernel, ORDER, Row, exp, log};

#[cfg(test)]
mod tests;

/// The most fragments of a code, data and parity together.
pub const MAX_FRAGMENTS: usize = 16;

/// A code with a fixed number of data and parity fragments. No method allocates.
#[derive(Clone, Debug)]
pub struct Code {
    data: usize,
    parity: usize,
    kernel: Kernel,
    parity_rows: [Row; MAX_FRAGMENTS],
    /// The logarithm of `span(n, 0..K)` for each fragment `n`.
    weights: [usize; MAX_FRAGMENTS],
}

impl Code {
    /// Panics unless both numbers are at least 1, and their sum is at most [`MAX_FRAGMENTS`].
    pub fn new(data: usize, parity: usize) -> Code {
        assert!(
            data >= 1 && parity >= 1 && data.saturating_add(parity) <= MAX_FRAGMENTS,
            "there is no code {data}+{parity}"
        );
        let mut parity_rows = [Row::default(); MAX_FRAGMENTS];
        for (p, row) in (data..data + parity).zip(&mut parity_rows) {
            for (d, coefficient) in row[..data].iter_mut().enumerate() {
                *coefficient = exp(ORDER - log_difference(p, d));
            }
        }
        let weights = std::array::from_fn(|n| log_span(n, 0..data));
        Code { data, parity, kernel: Kernel::fastest(), parity_rows, weights }
    }

    /// Overwrites `parity`. All slices have one length.
    pub fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) {
        assert_eq!((data.len(), parity.len()), (self.data, self.parity), "wrong number of fragments");
        self.kernel.multiply(&self.parity_rows[..self.parity], data, parity);
    }

    /// Overwrites each of `wanted`, which may be data or parity fragments. `sources` are exactly K distinct fragments in
    /// any order. Each slice comes with its fragment's number: `0..K` are data, the rest parity. All have one length.
    pub fn decode(&self, sources: &[(usize, &[u8])], wanted: &mut [(usize, &mut [u8])]) {
        assert_eq!(sources.len(), self.data, "wrong number of sources");
        let numbers = || sources.iter().map(|&(number, _)| number);
        let mut inputs: [&[u8]; MAX_FRAGMENTS] = Default::default();
        // The part of each coefficient's logarithm that depends only on the source.
        let mut scales = [0; MAX_FRAGMENTS];
        let mut seen = 0u32;
        for (n, &(number, bytes)) in sources.iter().enumerate() {
            inputs[n] = bytes;
            scales[n] = self.weight(number) + ORDER - log_span(number, numbers());
            assert!(seen & (1 << number) == 0, "fragment {number} is a source twice");
            seen |= 1 << number;
        }
        for wanted in wanted.chunks_mut(MAX_FRAGMENTS) {
            let count = wanted.len();
            let mut rows = [Row::default(); MAX_FRAGMENTS];
            let mut outputs: [&mut [u8]; MAX_FRAGMENTS] = Default::default();
            for (n, (target, bytes)) in wanted.iter_mut().enumerate() {
                outputs[n] = bytes;
                let scale = log_span(*target, numbers()) + ORDER - self.weight(*target);
                let is_source = seen & (1 << *target) != 0;
                for (s, source) in numbers().enumerate() {
                    rows[n][s] = if is_source {
                        u8::from(source == *target)
                    } else {
                        exp(scale + scales[s] + ORDER - log_difference(*target, source))
                    };
                }
            }
            self.kernel.multiply(&rows[..count], &inputs[..self.data], &mut outputs[..count]);
        }
    }

    fn weight(&self, number: usize) -> usize {
        assert!(number < self.data + self.parity, "there is no fragment {number}");
        self.weights[number]
    }
}

fn log_difference(a: usize, b: usize) -> usize {
    log((a ^ b) as u8)
}

/// The logarithm of `span(number, set)`. If the set has `number` itself, that adds `log(0)`, which is 0.
fn log_span(number: usize, set: impl Iterator<Item = usize>) -> usize {
    set.map(|other| log_difference(number, other)).sum::<usize>() % ORDER
}
