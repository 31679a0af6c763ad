//! CRC-32 of whole 32-bit words by carry-less multiplication, for the two cases in which `crc32fast` takes twice the
//! instructions: headers, where its set-up and its handling of odd lengths dominate, and blocks on processors without
//! `VPCLMULQDQ`, where it does not use the three-operand instructions of AVX.
//!
//! To *fold* 16 bytes is to multiply them by a power of x, modulo the polynomial, so that they can be added to the 16
//! bytes that are so many bits further on. The remainder of the whole message stays the same.

use crate::BLOCK_BYTES;
use std::arch::x86_64::*;
use std::sync::LazyLock;

const POLYNOMIAL: u64 = 0x1_04c1_1db7;
/// Independent sums, which hide the latency of the multiplication.
const LANES: usize = 8;
/// Rows of [`LANES`] blocks in one iteration of the loop.
const UNROLLED_ROWS: usize = 3;
/// Messages from this length on are folded in [`LANES`].
const LONG_BYTES: usize = 256;
/// In place of a length for which the code is compiled without branches.
const ANY_LENGTH: usize = 0;

/// The length from which `crc32fast` is used on this processor.
static LIBRARY_FROM: LazyLock<usize> = LazyLock::new(|| match is_supported() {
    false => 0,
    true if is_x86_feature_detected!("vpclmulqdq") => LONG_BYTES,
    true => usize::MAX,
});

fn is_supported() -> bool {
    is_x86_feature_detected!("avx") && is_x86_feature_detected!("pclmulqdq")
}

/// `None` if the library is as good for these bytes.
#[inline(always)]
pub fn crc(bytes: &[u8]) -> Option<u32> {
    if bytes.len() >= *LIBRARY_FROM {
        return None;
    }
    // SAFETY: `LIBRARY_FROM` is 0 unless the processor has the features of these functions.
    Some(unsafe {
        match bytes.len() {
            // Metadata without and with the checksum of a block, the header of a frame, and a block.
            32 => of_short::<32>(bytes),
            36 => of_short::<36>(bytes),
            60 => of_short::<60>(bytes),
            BLOCK_BYTES => of_long::<BLOCK_BYTES>(bytes),
            len if len < 16 || len % 4 != 0 => return None,
            ..LONG_BYTES => of_short::<ANY_LENGTH>(bytes),
            _ => of_long::<ANY_LENGTH>(bytes),
        }
    })
}

/// The quotient (its low 64 bits) and the remainder of x to the power of `exponent` by the polynomial.
const fn divide(exponent: usize) -> (u64, u64) {
    let mut quotient = 0;
    let mut remainder = 1;
    let mut done = 0;
    while done < exponent {
        let carry = remainder >> 31;
        quotient = quotient << 1 | carry;
        remainder = (remainder << 1) ^ (carry * POLYNOMIAL);
        done += 1;
    }
    (quotient, remainder)
}

/// A polynomial of 33 bits in the order of this CRC, in which the first bit is the highest power.
const fn reflected(polynomial: u64) -> i64 {
    (polynomial.reverse_bits() >> 31) as i64
}

const fn power(exponent: usize) -> i64 {
    reflected(divide(exponent).1)
}

#[inline]
fn load(bytes: &[u8; 16]) -> __m128i {
    // SAFETY: the reference covers the 16 bytes, and this load needs no alignment.
    unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
}

/// Adds `sum` to `later`, which is `BLOCKS` times 16 bytes further on.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
fn fold<const BLOCKS: usize>(sum: __m128i, later: __m128i) -> __m128i {
    let factors = _mm_set_epi64x(const { power(128 * BLOCKS - 32) }, const { power(128 * BLOCKS + 32) });
    let low = _mm_clmulepi64_si128::<0x00>(sum, factors);
    let high = _mm_clmulepi64_si128::<0x11>(sum, factors);
    _mm_xor_si128(_mm_xor_si128(later, low), high)
}

/// The first 4 to 16 bytes, inverted as the CRC demands and behind zeros, which do not change it. Whole blocks follow.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
fn begin<const BYTES: usize>(bytes: &[u8]) -> (__m128i, &[[u8; 16]]) {
    #[rustfmt::skip]
    static SHIFTS: [u8; 32] = [
        128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128, 128,
        0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15,
    ];
    let bytes = if BYTES == ANY_LENGTH { bytes } else { &bytes[..BYTES] };
    let first = _mm_xor_si128(load(bytes.first_chunk().expect("16 bytes")), _mm_cvtsi32_si128(-1));
    let taken = (bytes.len() - 1) % 16 + 1;
    let shift = load(SHIFTS[taken..].first_chunk().expect("16 bytes"));
    (_mm_shuffle_epi8(first, shift), bytes[taken..].as_chunks().0)
}

/// Adds the last blocks, and reduces the sum to 64 bits by folding and to 32 by Barrett's method.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
fn finish(mut sum: __m128i, blocks: &[[u8; 16]]) -> u32 {
    for block in blocks {
        sum = fold::<1>(sum, load(block));
    }
    let first_word = |of| _mm_and_si128(of, _mm_cvtsi32_si128(-1));
    let times = |of, factor| _mm_clmulepi64_si128::<0x00>(of, _mm_cvtsi64_si128(factor));
    sum = _mm_xor_si128(times(sum, const { power(96) }), _mm_srli_si128::<8>(sum));
    sum = _mm_xor_si128(times(first_word(sum), const { power(64) }), _mm_srli_si128::<4>(sum));
    let quotient = times(first_word(sum), const { reflected(divide(64).0) });
    let multiple = times(first_word(quotient), reflected(POLYNOMIAL));
    !_mm_extract_epi32::<1>(_mm_xor_si128(sum, multiple)) as u32
}

#[target_feature(enable = "avx,pclmulqdq")]
fn of_short<const BYTES: usize>(bytes: &[u8]) -> u32 {
    let (first, blocks) = begin::<BYTES>(bytes);
    finish(first, blocks)
}

#[target_feature(enable = "avx,pclmulqdq")]
fn of_long<const BYTES: usize>(bytes: &[u8]) -> u32 {
    let (first, blocks) = begin::<BYTES>(bytes);
    let (rows, rest) = blocks[LANES - 1..].as_chunks::<LANES>();
    let mut sums: [__m128i; LANES] =
        std::array::from_fn(|n| if n == 0 { first } else { load(&blocks[n - 1]) });
    let mut add = |row: &[[u8; 16]; LANES]| {
        for (sum, block) in sums.iter_mut().zip(row) {
            *sum = fold::<LANES>(*sum, load(block));
        }
    };
    let (groups, last_rows) = rows.as_chunks::<UNROLLED_ROWS>();
    for group in groups {
        for row in group {
            add(row);
        }
    }
    for row in last_rows {
        add(row);
    }
    let mut sum = sums[0];
    for later in &sums[1..] {
        sum = fold::<1>(sum, *later);
    }
    finish(sum, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_and_alignment_gives_the_checksum_of_the_library() {
        let noise: Vec<u8> = (0..9000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        for len in (0..1100).chain([4092, 4096, 4100, 8192]) {
            for start in 0..17 {
                let bytes = &noise[start..][..len];
                let expected = crc32fast::hash(bytes);
                assert_eq!(crate::crc(bytes), expected, "{len} bytes from {start}");
                if is_supported() && len >= LONG_BYTES && len % 4 == 0 {
                    // SAFETY: the processor has the features.
                    assert_eq!(unsafe { of_long::<ANY_LENGTH>(bytes) }, expected, "{len} bytes from {start}");
                }
            }
        }
    }
}
