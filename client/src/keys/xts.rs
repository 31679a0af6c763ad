//! AES-256-XTS with one unit for each block of 4 KiB. The tweak is the block's number in its file, little endian.
//!
//! A stored block of zeros is a hole, and reads as zeros. No plaintext encrypts to that, and the rule needs no mark that
//! erasure coding, a salvage, a stream or a backup would have to keep.

use super::DataKey;
use aes::Aes256;
use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use shards::mutant::{Mutant, on};
use shards::{BLOCK_BYTES, Buf, BufMut};

const AES_BYTES: usize = 16;
/// The low bits of the polynomial of GF(2^128) in IEEE 1619.
const POLYNOMIAL: u128 = 0x87;

type Tweaks = [[u8; AES_BYTES]; BLOCK_BYTES / AES_BYTES];

pub struct Cipher {
    key: DataKey,
    of_data: Aes256,
    of_tweaks: Aes256,
}

impl Cipher {
    pub fn new(key: DataKey) -> Cipher {
        let (data, tweaks) = key.bytes().split_at(32);
        let [of_data, of_tweaks] = [data, tweaks].map(|half| Aes256::new_from_slice(half).expect("32 bytes"));
        Cipher { key, of_data, of_tweaks }
    }

    pub fn key(&self) -> &DataKey {
        &self.key
    }

    /// Whole blocks at a byte `offset` of the file. The result is a new buffer: the old one may be a guest's memory.
    pub fn encrypt(&self, offset: u64, plain: &[u8]) -> Buf {
        self.each_block(offset, plain, |number, from, to| {
            self.unit(number, from, to, |blocks| self.of_data.encrypt_blocks(blocks));
        })
    }

    /// The result is a new buffer: a chunk server on this host may see the old one.
    pub fn decrypt(&self, offset: u64, stored: &[u8]) -> Buf {
        self.each_block(offset, stored, |number, from, to| {
            if shards::is_zero(from) && !on(Mutant::HoleIsDecrypted) {
                return to.fill(0);
            }
            self.unit(number, from, to, |blocks| self.of_data.decrypt_blocks(blocks));
        })
    }

    fn each_block(&self, offset: u64, input: &[u8], convert: impl Fn(u64, &[u8], &mut [u8])) -> Buf {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        assert!((offset | input.len() as u64).is_multiple_of(BLOCK), "only whole blocks are encrypted");
        let mut output = BufMut::scratch(input.len());
        let blocks = input.chunks_exact(BLOCK_BYTES).zip(output.chunks_exact_mut(BLOCK_BYTES));
        (offset / BLOCK..).zip(blocks).for_each(|(number, (from, to))| convert(number, from, to));
        output.freeze()
    }

    /// All 256 AES blocks go through the cipher in one call, which is ten times as fast as one by one.
    #[inline]
    fn unit(&self, number: u64, from: &[u8], to: &mut [u8], cipher: impl Fn(&mut [aes::Block])) {
        let tweaks = self.tweaks(number);
        let tweaks = tweaks.as_flattened();
        to.iter_mut().zip(from.iter().zip(tweaks)).for_each(|(to, (from, tweak))| *to = from ^ tweak);
        cipher(Array::slice_as_chunks_mut(to).0);
        to.iter_mut().zip(tweaks).for_each(|(to, tweak)| *to ^= tweak);
    }

    #[inline]
    fn tweaks(&self, number: u64) -> Tweaks {
        let mut first = Array(u128::from(number).to_le_bytes());
        self.of_tweaks.encrypt_block(&mut first);
        let mut next = u128::from_le_bytes(first.0);
        std::array::from_fn(|_| {
            let tweak = next;
            next = tweak << 1 ^ (tweak as i128 >> 127) as u128 & POLYNOMIAL;
            tweak.to_le_bytes()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn it_is_the_xts_of_another_implementation(halves: [[u8; 32]; 2], first in 0..1u64 << 50, seed: u8) {
            let cipher = Cipher::new(DataKey::from_bytes(halves.as_flattened()).unwrap());
            let plain: Vec<u8> = (0..3 * BLOCK_BYTES).map(|at| (at / 7) as u8 ^ seed).collect();
            let [data, tweaks] = halves.map(|half| Aes256::new(&Array(half)));
            let mut expected = plain.clone();
            let oracle = xts_mode::Xts128::new(data, tweaks);
            oracle.encrypt_area(&mut expected, BLOCK_BYTES, first.into(), xts_mode::get_tweak_default);
            prop_assert!(cipher.encrypt(first * 4096, &plain)[..] == expected);
            prop_assert!(cipher.decrypt(first * 4096, &expected)[..] == plain);
        }
    }

    #[test]
    fn a_hole_reads_as_zeros_and_written_zeros_are_encrypted() {
        let cipher = Cipher::new(DataKey::from_bytes([[1; 32], [2; 32]].as_flattened()).unwrap());
        assert!(shards::is_zero(&cipher.decrypt(0, &[0; 2 * BLOCK_BYTES])));
        assert!(!shards::is_zero(&cipher.encrypt(0, &[0; BLOCK_BYTES])));
    }
}
