//! The header of a repository, which leads from its key file to the keys of its objects.
//!
//! The first key file yields these by itself, with the id that each manifest repeats. A later one only unwraps them, so its
//! header is stored twice. Invariant: the loss of one object locks nobody out.

use crate::key::Key;
use crate::seal::{Digest, Keys};
use crate::store::{Part, Store};
use crate::{Error, Result};
use zeroize::Zeroizing;

pub const HEADER: &str = "repository";
pub const HEADER_COPY: &str = "repository.copy";
const MAGIC: [u8; 8] = *b"PSBACKUP";
const NEWER: &str = "a newer release has written it";
/// A salt, and the sealed root key.
const WRAPPED_BYTES: usize = 16 + 1 + 32 + 16;

#[derive(PartialEq)]
pub struct Header {
    pub id: [u8; 16],
    /// Tells a wrong key from damage.
    key_check: Digest,
    /// Empty for the first key file.
    wrapped: Vec<u8>,
}

impl Header {
    pub fn of_first_key(id: [u8; 16], keys: &Keys) -> Header {
        Header { id, key_check: keys.digest(&MAGIC), wrapped: Vec::new() }
    }

    pub fn of_later_key(id: [u8; 16], keys: &Keys, key: &Key) -> Header {
        let salt: [u8; 16] = shards::host::random_bytes();
        let mut wrapped = salt.to_vec();
        Keys::derive(key.to_set(), &salt).of_object(HEADER, &id).seal(&mut wrapped, &*keys.secret, None);
        Header { wrapped, ..Header::of_first_key(id, keys) }
    }

    pub fn needs_copy(&self) -> bool {
        !self.wrapped.is_empty()
    }

    /// `None` for a wrong key.
    pub fn unlock(&self, key: &Key) -> Option<Keys> {
        let keys_of = |reading| {
            let Some((salt, sealed)) = self.wrapped.split_first_chunk() else {
                return Some(Keys::derive(reading, &self.id));
            };
            let wrapper = Keys::derive(reading, salt).of_object(HEADER, &self.id);
            let secret =
                Zeroizing::new(wrapper.open(salt.len(), &mut Zeroizing::new(sealed.to_vec()), 32).ok()?);
            Some(Keys::of(Zeroizing::new(secret[..].try_into().ok()?)))
        };
        key.readings().filter_map(keys_of).find(|keys| keys.digest(&MAGIC) == self.key_check)
    }

    pub fn encode(&self) -> Vec<u8> {
        let version = 1 + u32::from(self.needs_copy());
        let fields = [&MAGIC[..], &version.to_le_bytes(), &self.id, &self.key_check, &self.wrapped].concat();
        [&fields[..], &wire::crc(&fields).to_le_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Header, &'static str> {
        let checked =
            bytes.split_last_chunk().filter(|(fields, crc)| wire::crc(fields) == u32::from_le_bytes(**crc));
        let fields = checked.and_then(|(fields, _)| fields.strip_prefix(&MAGIC)?.split_first_chunk());
        let (version, rest) = fields.ok_or("it was changed or cut")?;
        match (u32::from_le_bytes(*version), rest.len().checked_sub(32)) {
            (1, Some(0)) | (2, Some(WRAPPED_BYTES)) => {
                let (fields, _) = rest.as_chunks();
                Ok(Header { id: fields[0], key_check: fields[1], wrapped: rest[32..].into() })
            }
            (1 | 2, _) => Err("it has the wrong length"),
            _ => Err(NEWER),
        }
    }

    /// The header of a newer release is no damage, so that nothing replaces it.
    pub fn read(store: &dyn Store, name: &str) -> Result<Header> {
        let object = store.place_of(name);
        Header::decode(&store.get(name, Part::Whole { limit: 4096 })?).map_err(|why| match why {
            NEWER => Error::NewerRelease { object },
            _ => Error::Damaged { object, why },
        })
    }
}
