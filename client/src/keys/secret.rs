//! The secrets of a key, and the data keys that they yield.
//!
//! A new file's data key is derived from the secret and the file's salt, so whoever creates the file needs no secret. After
//! a rotation the record holds that same data key, wrapped by the new secret.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;
use shards::host::random_bytes;
use shards::text::{hex, unhex};
use wire::encryption::{Fingerprint, KeyRecord, Salt, WRAPPED_BYTES};
use zeroize::Zeroizing;

const DATA_KEY_BYTES: usize = 64;

#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; 32]>);

/// The secrets of one key, the newest first. There is at least one.
#[derive(Clone)]
pub struct Secrets(Vec<Secret>);

#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; DATA_KEY_BYTES]>);

impl DataKey {
    pub fn from_bytes(bytes: &[u8]) -> Option<DataKey> {
        Some(DataKey(Zeroizing::new(bytes.try_into().ok()?)))
    }

    pub fn bytes(&self) -> &[u8] {
        &*self.0
    }
}

struct Length(usize);

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Secret {
    pub fn random() -> Secret {
        Secret(Zeroizing::new(random_bytes()))
    }

    /// HKDF-SHA256.
    pub fn derive<const N: usize>(&self, salt: &[u8], purpose: &str) -> Zeroizing<[u8; N]> {
        let (mut output, info) = (Zeroizing::new([0; N]), [purpose.as_bytes()]);
        let key = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&*self.0);
        key.expand(&info, Length(N)).and_then(|bytes| bytes.fill(&mut *output)).expect("it is short");
        output
    }

    pub fn fingerprint(&self) -> Fingerprint {
        *self.derive(&[], "pstorage fingerprint")
    }

    /// The record of a directory whose new files get this secret.
    pub fn record(&self, name: &str) -> KeyRecord {
        KeyRecord { name: name.into(), fingerprint: self.fingerprint(), salt: None, wrapped: None }
    }

    fn wrapper(&self, salt: &Salt) -> LessSafeKey {
        let key = self.derive::<32>(salt, "pstorage wrapping key");
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).expect("32 bytes"))
    }

    fn wrap(&self, salt: &Salt, key: &DataKey) -> [u8; WRAPPED_BYTES] {
        let (nonce, mut sealed) = (random_bytes::<NONCE_LEN>(), key.bytes().to_vec());
        let once = Nonce::assume_unique_for_key(nonce);
        self.wrapper(salt).seal_in_place_append_tag(once, Aad::empty(), &mut sealed).expect("it is short");
        [&nonce[..], &sealed].concat().try_into().expect("a nonce, a key and a tag")
    }

    fn unwrap(&self, salt: &Salt, wrapped: &[u8; WRAPPED_BYTES]) -> Option<DataKey> {
        let (nonce, sealed) = wrapped.split_first_chunk()?;
        let (nonce, mut sealed) = (Nonce::assume_unique_for_key(*nonce), Zeroizing::new(sealed.to_vec()));
        DataKey::from_bytes(self.wrapper(salt).open_in_place(nonce, Aad::empty(), &mut sealed).ok()?)
    }
}

impl Secrets {
    pub fn random() -> Secrets {
        Secrets(vec![Secret::random()])
    }

    /// Lines of 64 hexadecimal digits. Empty lines, and those that begin with `#`, mean nothing. The error quotes no text.
    pub fn parse(text: &[u8]) -> Result<Secrets, String> {
        Secrets::parse_lines(text).or_else(|why| Secrets::parse_retyped(text).ok_or(why))
    }

    /// Digits in groups, in quotes, wrapped, or in UTF-16. This is the second try, because it leaves copies in freed memory.
    fn parse_retyped(text: &[u8]) -> Option<Secrets> {
        let all = shards::input::TextFile::from_bytes("", text.to_vec()).ok()?.hex_keys().ok()?;
        (!all.is_empty())
            .then(|| Secrets(all.into_iter().map(|bytes| Secret(Zeroizing::new(bytes))).collect()))
    }

    fn parse_lines(text: &[u8]) -> Result<Secrets, String> {
        let text = Zeroizing::new(String::from_utf8_lossy(text).into_owned());
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        let secret = |(number, line): (u32, &str)| match unhex(&Zeroizing::new(line.to_ascii_lowercase())) {
            Some(bytes) => Ok(Secret(Zeroizing::new(bytes))),
            None => Err(format!("line {number} is not a secret of 64 hexadecimal digits")),
        };
        let meant = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let all: Vec<Secret> = meant.map(secret).collect::<Result<_, _>>()?;
        if all.is_empty() { Err("it holds no secret".into()) } else { Ok(Secrets(all)) }
    }

    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(65 * self.0.len()));
        self.0.iter().for_each(|secret| text.extend([&*Zeroizing::new(hex(&*secret.0)), "\n"]));
        text
    }

    pub fn newest(&self) -> &Secret {
        &self.0[0]
    }

    pub fn all(&self) -> &[Secret] {
        &self.0
    }

    /// These and a newer one.
    pub fn rotated(&self) -> Secrets {
        Secrets([Secret::random()].into_iter().chain(self.0.iter().cloned()).collect())
    }

    /// The secrets of all these copies of a key. The newest is the first that no copy has below another.
    pub fn merged<'a>(copies: impl Iterator<Item = &'a Secrets> + Clone) -> Option<Secrets> {
        let older: Vec<_> = copies.clone().flat_map(|copy| &copy.0[1..]).map(Secret::fingerprint).collect();
        let newest =
            copies.clone().map(Secrets::newest).find(|secret| !older.contains(&secret.fingerprint()));
        let mut seen = std::collections::HashSet::new();
        let all = newest.into_iter().chain(copies.flat_map(Secrets::all));
        let distinct: Vec<Secret> = all.filter(|secret| seen.insert(secret.fingerprint())).cloned().collect();
        (!distinct.is_empty()).then_some(Secrets(distinct))
    }

    pub fn find(&self, fingerprint: &Fingerprint) -> Option<&Secret> {
        self.0.iter().find(|secret| secret.fingerprint() == *fingerprint)
    }

    /// The data key of a file.
    pub fn unlock(&self, record: &KeyRecord) -> Result<DataKey, String> {
        let (name, wanted) = (&record.name, hex(&record.fingerprint[..4]));
        let secret = self.find(&record.fingerprint).ok_or_else(|| {
            format!("this host's key '{name}' is the wrong one, or older than a rotation: it lacks the secret {wanted}")
        })?;
        let key = record.salt.and_then(|salt| match &record.wrapped {
            Some(wrapped) => secret.unwrap(&salt, wrapped),
            None => Some(DataKey(secret.derive(&salt, "pstorage data key"))),
        });
        key.ok_or_else(|| format!("the file's record of the key '{name}' is damaged"))
    }

    /// The record of the same file or directory under the newest secret.
    pub fn rewrap(&self, record: &KeyRecord) -> Result<KeyRecord, String> {
        let wrapped = record.salt.map(|salt| self.unlock(record).map(|key| self.newest().wrap(&salt, &key)));
        Ok(KeyRecord {
            salt: record.salt,
            wrapped: wrapped.transpose()?,
            ..self.newest().record(&record.name)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_keeps_the_data_key_and_the_old_secret_no_longer_yields_it() {
        let old = Secrets::random();
        let record = KeyRecord { salt: Some([3; 32]), ..old.newest().record("k") };
        let both = old.rotated();
        let (new, mut rewrapped) = (Secrets(vec![both.newest().clone()]), both.rewrap(&record).unwrap());
        assert_eq!(new.unlock(&rewrapped).unwrap().bytes(), old.unlock(&record).unwrap().bytes());
        assert!(old.unlock(&rewrapped).is_err() && new.unlock(&record).is_err());
        rewrapped.wrapped.as_mut().unwrap()[20] ^= 1;
        assert!(new.unlock(&rewrapped).is_err_and(|why| why.contains("damaged")));
    }

    #[test]
    fn a_key_file_survives_an_editor_and_its_errors_show_no_secret() {
        let secrets = Secrets::random().rotated();
        let text = secrets.to_text();
        let edited = format!("\u{feff}# a note\r\n\r\n {}", text.to_uppercase().replace('\n', " \r\n"));
        assert_eq!(Secrets::parse(edited.as_bytes()).unwrap().to_text(), text);
        let retyped = format!("{} {}\n{}", &text[..16], &text[16..32], &text[32..]);
        assert_eq!(Secrets::parse(retyped.as_bytes()).unwrap().to_text(), text);
        let cut = Secrets::parse(&text.as_bytes()[..100]).err().unwrap();
        assert_eq!(cut, "line 2 is not a secret of 64 hexadecimal digits");
        assert!(Secrets::parse(b"# nothing\n").is_err());
    }
}
