//! Compresses and encrypts. Each object has a key of its own, derived from its name, and each piece of it has its offset as
//! the nonce. So a piece is accepted only at the place for which it was written.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::{hkdf, hmac};
use std::io::Read;
use zeroize::Zeroizing;

/// The first byte of a piece, once it is decrypted.
const STORED: u8 = 0;
const ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 3;

/// Identifies contents. It is keyed, so nobody can look for two extents with the same.
pub type Digest = [u8; 16];

pub struct Keys {
    /// What all others are derived from.
    pub secret: Zeroizing<[u8; 32]>,
    root: hkdf::Prk,
    of_digests: hmac::Key,
}

impl Keys {
    /// Argon2id, because a key file may hold a passphrase.
    pub fn derive(secret: &[u8], repository: &[u8; 16]) -> Keys {
        let (mut key, params) =
            (Zeroizing::new([0; 32]), argon2::Params::new(19 << 10, 2, 1, None).expect("in range"));
        let argon = argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params);
        argon.hash_password_into(secret, repository, &mut *key).expect("the lengths are in range");
        Keys::of(key)
    }

    pub fn of(secret: Zeroizing<[u8; 32]>) -> Keys {
        let root = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &*secret);
        let of_digests = root.expand(&[b"digests"], hmac::HMAC_SHA256).expect("it is short").into();
        Keys { secret, root, of_digests }
    }

    pub fn digest(&self, bytes: &[u8]) -> Digest {
        *hmac::sign(&self.of_digests, bytes).as_ref().first_chunk().expect("SHA-256 is longer")
    }

    /// `salt` differs for all objects that ever have this name.
    pub fn of_object(&self, name: &str, salt: &[u8]) -> ObjectKey {
        let info = [b"object ", name.as_bytes(), b" ", salt];
        ObjectKey(LessSafeKey::new(UnboundKey::from(
            self.root.expand(&info, &AES_256_GCM).expect("it is short"),
        )))
    }
}

pub struct ObjectKey(LessSafeKey);

fn nonce(offset: usize) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&(offset as u64).to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

pub struct Compressor(zstd::bulk::Compressor<'static>);

impl Default for Compressor {
    fn default() -> Compressor {
        Compressor(zstd::bulk::Compressor::new(ZSTD_LEVEL).expect("the level is valid"))
    }
}

impl ObjectKey {
    /// Appends a piece to an object. It grows by at most 17 bytes.
    pub fn seal(&self, object: &mut Vec<u8>, plain: &[u8], compressor: Option<&mut Compressor>) {
        let offset = object.len();
        object.push(ZSTD);
        object.resize(offset + 1 + plain.len(), 0);
        // It fails if the result would be larger.
        match compressor.map(|compressor| compressor.0.compress_to_buffer(plain, &mut object[offset + 1..])) {
            Some(Ok(len)) => object.truncate(offset + 1 + len),
            _ => {
                object[offset] = STORED;
                object[offset + 1..].copy_from_slice(plain);
            }
        }
        let tag = self.0.seal_in_place_separate_tag(nonce(offset), Aad::empty(), &mut object[offset..]);
        object.extend_from_slice(tag.expect("a piece is shorter than 64 GiB").as_ref());
    }

    /// The contents of the piece at `offset`, if they have at most `limit` bytes.
    pub fn open(&self, offset: usize, sealed: &mut [u8], limit: usize) -> Result<Vec<u8>, &'static str> {
        let plain = self.0.open_in_place(nonce(offset), Aad::empty(), sealed);
        unpack(plain.map_err(|_| "it was changed or cut, or belongs to another repository or name")?, limit)
    }
}

pub fn unpack(piece: &[u8], limit: usize) -> Result<Vec<u8>, &'static str> {
    let plain = match piece.split_first() {
        Some((&STORED, plain)) => plain.to_vec(),
        Some((&ZSTD, compressed)) => {
            let mut plain = Vec::new();
            let decoder = zstd::stream::read::Decoder::with_buffer(compressed);
            let read = decoder.and_then(|decoder| decoder.take(limit as u64 + 1).read_to_end(&mut plain));
            read.map(|_| plain).map_err(|_| "it can't be decompressed")?
        }
        _ => return Err("a newer release has written it"),
    };
    if plain.len() > limit { Err("it is too long") } else { Ok(plain) }
}
