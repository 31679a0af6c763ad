//! The key file of a repository. Any bytes are a key, and a text is also tried as it may have been before it was retyped.

use crate::{Error, Result};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use shards::input::{Password, TextFile, is_blank, is_quote};
use std::io::Read;
use std::path::Path;
use zeroize::Zeroizing;

const FILE_BYTES: std::ops::RangeInclusive<usize> = 8..=65_536;
/// Fewer hexadecimal digits may be a passphrase, in which each character counts.
const MIN_DIGITS: usize = 32;

/// Its readings, which are distinct. The first is the one that a repository gets.
pub struct Key(Vec<Zeroizing<Vec<u8>>>);

impl Key {
    pub fn read(path: &Path) -> Result<Key> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES.end() + 64));
        let limit = *FILE_BYTES.end() as u64 + 1;
        let read = std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
        read.map_err(|error| Error::KeyUnreadable { path: path.into(), source: error.into() })?;
        Key::parse(&bytes).ok_or_else(|| Error::KeyLength { path: path.into() })
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Key> {
        // A repository gets this reading of a passphrase. Of hexadecimal digits, those of release 0.7 have it too.
        let exact =
            str::from_utf8(bytes).map_or(bytes, |text| text.trim_start_matches('\u{feff}').trim().as_bytes());
        if !FILE_BYTES.contains(&exact.len()) || !FILE_BYTES.contains(&bytes.len()) {
            return None;
        }
        let mut key = Key(Vec::new());
        let Ok(file) = TextFile::from_bytes("", bytes.to_vec()) else { return Some(key.with(exact)) };
        let digits = digits_of(&file);
        if is_hexadecimal(&digits) {
            key = key.with(&*digits);
        }
        key = key.with(exact);
        // Letters that are taken for digits on paper.
        let digits = Zeroizing::new(digits.replace('o', "0").replace(['l', 'i'], "1"));
        if is_hexadecimal(&digits) {
            key = key.with(&*digits).with(digits.to_uppercase());
        }
        let lines: Vec<&str> = file.lines().iter().map(|line| line.text.trim_end_matches(is_blank)).collect();
        for ending in ["\n", "\r\n", " ", ""] {
            key = key.with(shards::input::trim(&Zeroizing::new(lines.join(ending))));
        }
        Some(Password::of(&file).iter().flat_map(Password::readings).fold(key, Key::with).with_both_accents())
    }

    /// Some systems type an accent as a character of its own, and others as part of its letter.
    fn with_both_accents(self) -> Key {
        let texts = self.readings().filter_map(|reading| str::from_utf8(reading).ok());
        let forms = texts.flat_map(|text| {
            [
                ComposingNormalizerBorrowed::new_nfc().normalize(text),
                DecomposingNormalizerBorrowed::new_nfd().normalize(text),
            ]
        });
        let forms: Vec<Zeroizing<String>> = forms.map(|form| Zeroizing::new(form.into_owned())).collect();
        forms.iter().fold(self, |key, form| key.with(form.as_bytes()))
    }

    fn with(mut self, reading: impl AsRef<[u8]>) -> Key {
        if self.readings().all(|known| known != reading.as_ref()) {
            self.0.push(Zeroizing::new(reading.as_ref().into()));
        }
        self
    }

    pub(crate) fn to_set(&self) -> &[u8] {
        &self.0[0]
    }

    pub(crate) fn readings(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|reading| &reading[..])
    }
}

/// The text in lower case, without comments and what people put around and between digits.
fn digits_of(file: &TextFile) -> Zeroizing<String> {
    let all = file.entries().flat_map(|line| line.content().trim_start_matches("0x").chars());
    let meant = all.filter(|c| !is_blank(*c) && !is_quote(*c) && !"-–:>".contains(*c));
    Zeroizing::new(meant.map(|c| c.to_ascii_lowercase()).collect())
}

fn is_hexadecimal(text: &str) -> bool {
    text.len() >= MIN_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
