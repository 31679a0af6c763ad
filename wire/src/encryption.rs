//! What the cluster stores about encryption at rest (docs/internals/encryption.md). No part of it is secret.

/// The extended attribute with the [`KeyRecord`] of an encrypted file, or of a directory whose new files are encrypted.
pub const KEY_XATTR: &str = "pstorage.encryption";
/// The name of the key, as `set-attr` and `get-attr` call it.
pub const ENCRYPTION_KEY: &str = "encryption-key";
/// A nonce of 12 bytes, a data key of 64, and a tag of 16.
pub const WRAPPED_BYTES: usize = 92;

const VERSION: u8 = 1;
const MAX_NAME_BYTES: usize = 64;

/// Identifies one secret of a key, and can't be turned back into it.
pub type Fingerprint = [u8; 16];
/// Identifies a data key. Files with the same salt may share chunks.
pub type Salt = [u8; 32];

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRecord {
    pub name: String,
    pub fingerprint: Fingerprint,
    /// `None` for a directory.
    pub salt: Option<Salt>,
    /// A file's data key, encrypted by the secret. `None`: the data key is derived from the secret and the salt.
    pub wrapped: Option<[u8; WRAPPED_BYTES]>,
}

/// Names become parts of file names on the hosts.
pub fn check_key_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    let is_keyword = ["none", "off"].iter().any(|word| name.eq_ignore_ascii_case(word));
    if begins_well && name.len() <= MAX_NAME_BYTES && name.bytes().all(is_plain) && !is_keyword {
        return Ok(());
    }
    Err(format!(
        "'{}' can't be the name of a key: use up to {MAX_NAME_BYTES} letters, digits and '-_.', begin with a letter or \
         digit, and avoid 'none' and 'off'",
        host::input::excerpt(name)
    ))
}

impl KeyRecord {
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.salt.is_some() || self.wrapped.is_none(), "a directory has no data key");
        let mut bytes = vec![VERSION, u8::try_from(self.name.len()).expect("the name was checked")];
        bytes.extend(self.name.bytes().chain(self.fingerprint));
        bytes.extend(self.salt.into_iter().flatten().chain(self.wrapped.into_iter().flatten()));
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<KeyRecord> {
        let (&[VERSION, name_bytes], rest) = bytes.split_first_chunk()? else { return None };
        let (name, rest) = rest.split_at_checked(name_bytes.into())?;
        let name = str::from_utf8(name).ok().filter(|name| check_key_name(name).is_ok())?.into();
        let (&fingerprint, rest) = rest.split_first_chunk()?;
        let (salt, wrapped) = match rest.split_first_chunk() {
            None if rest.is_empty() => (None, None),
            None => return None,
            Some((salt, [])) => (Some(*salt), None),
            Some((salt, wrapped)) => (Some(*salt), Some(wrapped.try_into().ok()?)),
        };
        Some(KeyRecord { name, fingerprint, salt, wrapped })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_stored_form_never_changes() {
        let directory = KeyRecord { name: "t1".into(), fingerprint: [7; 16], salt: None, wrapped: None };
        let derived = KeyRecord { salt: Some([8; 32]), ..directory.clone() };
        let wrapped = KeyRecord { wrapped: Some([9; 92]), ..derived.clone() };
        let all = [&b"\x01\x02t1"[..], &[7; 16], &[8; 32], &[9; 92]].concat();
        for (record, len) in [(directory, 20), (derived, 52), (wrapped, 144)] {
            assert_eq!(record.encode(), all[..len]);
            assert_eq!(KeyRecord::decode(&all[..len]), Some(record));
        }
        assert_eq!((0..=all.len()).filter(|len| KeyRecord::decode(&all[..*len]).is_some()).count(), 3);
    }

    #[test]
    fn a_name_leads_to_no_other_file() {
        assert!(
            ["", "../a", "a/b", ".a", "-a", "None", "a b"].iter().all(|name| check_key_name(name).is_err())
        );
        assert_eq!(check_key_name("tenant-7.prod"), Ok(()));
    }

    proptest! {
        #[test]
        fn what_decodes_encodes_to_the_same(name in "[a-z/.]{0,3}", rest in prop::collection::vec(any::<u8>(), 0..150)) {
            let bytes = [&[VERSION, name.len() as u8], name.as_bytes(), &rest].concat();
            prop_assert!(KeyRecord::decode(&bytes).is_none_or(|record| record.encode() == bytes));
        }
    }
}
