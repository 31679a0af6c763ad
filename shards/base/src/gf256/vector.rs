//! The vector kernels. A byte shuffle looks up the products of all low halves of a vector's bytes, another one those of
//! the high halves, and their sum is the product. Each instruction set supplies these steps to one shared loop.

/// Defines `multiply` from the module's `Vector`, `nibbles`, `add_product` and `table`.
macro_rules! kernel {
    ($feature:literal) => {
        use crate::gf256::{MAX_SOURCES, NIBBLES, Row, portable};
        use std::mem::transmute;

        /// The loop takes two vectors at a time, which share the loads of the tables.
        const STEP: usize = 2 * size_of::<Vector>();

        fn from_bytes(bytes: [u8; STEP]) -> [Vector; 2] {
            // SAFETY: the sizes are equal, and any bits are a valid vector.
            unsafe { transmute(bytes) }
        }

        fn to_bytes(vectors: [Vector; 2]) -> [u8; STEP] {
            // SAFETY: the sizes are equal, and vectors have no padding.
            unsafe { transmute(vectors) }
        }

        #[target_feature(enable = $feature)]
        pub fn multiply(rows: &[Row], sources: &[&[u8]], outputs: &mut [&mut [u8]]) {
            if sources[0].len() < STEP {
                return portable(rows, sources, outputs);
            }
            // The sums of more than three outputs do not stay in 16 registers.
            for (rows, outputs) in rows.chunks(3).zip(outputs.chunks_mut(3)) {
                match outputs {
                    [a] => pass(rows, sources, [a]),
                    [a, b] => pass(rows, sources, [a, b]),
                    [a, b, c] => pass(rows, sources, [a, b, c]),
                    _ => unreachable!("a chunk has one to three outputs"),
                }
            }
        }

        /// Computes `N` outputs while it reads the sources once.
        #[target_feature(enable = $feature)]
        fn pass<const N: usize>(rows: &[Row], sources: &[&[u8]], outputs: [&mut [u8]; N]) {
            let zero = from_bytes([0; STEP]);
            let mut tables = [[zero; N]; MAX_SOURCES];
            let tables = &mut tables[..sources.len()];
            for (source, tables) in tables.iter_mut().enumerate() {
                for n in 0..N {
                    let [low, high] = NIBBLES[usize::from(rows[n][source])];
                    tables[n] = [table(low), table(high)];
                }
            }
            let last = sources[0].len() - STEP;
            let mut at = 0;
            loop {
                let mut sums = [zero; N];
                for (source, tables) in sources.iter().zip(&*tables) {
                    let [first, second] = from_bytes(source[at..at + STEP].try_into().expect("one step"));
                    let (first, second) = (nibbles(first), nibbles(second));
                    for n in 0..N {
                        sums[n][0] = add_product(sums[n][0], tables[n], first);
                        sums[n][1] = add_product(sums[n][1], tables[n], second);
                    }
                }
                for n in 0..N {
                    outputs[n][at..at + STEP].copy_from_slice(&to_bytes(sums[n]));
                }
                if at == last {
                    return;
                }
                // The last step may overlap the one before it, and then writes the same bytes again.
                at = last.min(at + STEP);
            }
        }
    };
}

pub mod avx2 {
    use std::arch::x86_64::{__m256i as Vector, *};

    kernel!("avx2");

    /// The shuffle works within each half of a vector, so both halves hold the table.
    fn table(products: [u8; 16]) -> Vector {
        // SAFETY: the sizes are equal, and any bits are a valid vector.
        unsafe { transmute([products; 2]) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn nibbles(bytes: Vector) -> [Vector; 2] {
        let mask = _mm256_set1_epi8(15);
        [_mm256_and_si256(bytes, mask), _mm256_and_si256(_mm256_srli_epi16(bytes, 4), mask)]
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn add_product(sum: Vector, tables: [Vector; 2], [low, high]: [Vector; 2]) -> Vector {
        let (low, high) = (_mm256_shuffle_epi8(tables[0], low), _mm256_shuffle_epi8(tables[1], high));
        _mm256_xor_si256(sum, _mm256_xor_si256(low, high))
    }
}

pub mod ssse3 {
    use std::arch::x86_64::{__m128i as Vector, *};

    kernel!("ssse3");

    fn table(products: [u8; 16]) -> Vector {
        // SAFETY: the sizes are equal, and any bits are a valid vector.
        unsafe { transmute(products) }
    }

    #[inline]
    #[target_feature(enable = "ssse3")]
    fn nibbles(bytes: Vector) -> [Vector; 2] {
        let mask = _mm_set1_epi8(15);
        [_mm_and_si128(bytes, mask), _mm_and_si128(_mm_srli_epi16(bytes, 4), mask)]
    }

    #[inline]
    #[target_feature(enable = "ssse3")]
    fn add_product(sum: Vector, tables: [Vector; 2], [low, high]: [Vector; 2]) -> Vector {
        _mm_xor_si128(sum, _mm_xor_si128(_mm_shuffle_epi8(tables[0], low), _mm_shuffle_epi8(tables[1], high)))
    }
}
