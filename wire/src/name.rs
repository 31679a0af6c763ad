//! Names and link targets as bytes. Messages, the log and the library hold them as text: a byte that is no part of valid
//! UTF-8 is written as NUL and two lower-case hexadecimal digits. No name or target of a file system contains a NUL, so
//! all other text stands for itself.
//!
//! Invariant: each sequence of bytes has one text, so equal names are equal texts.

use std::borrow::Cow;

/// The longest name, in bytes before they are escaped.
pub const MAX_BYTES: usize = 255;

/// The text for bytes that contain no NUL.
pub fn from_bytes(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    let mut text = String::with_capacity(3 * bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.extend(['\0', digit(byte >> 4), digit(byte & 15)]);
        }
    }
    Cow::Owned(text)
}

/// The bytes that a text stands for.
pub fn to_bytes(text: &str) -> Cow<'_, [u8]> {
    unescape(text).map_or(Cow::Borrowed(text.as_bytes()), Cow::Owned)
}

/// Whether the text has escapes, and is exactly what [`from_bytes`] makes.
pub fn is_escaped(text: &str) -> bool {
    unescape(text).is_some()
}

/// Whether a directory can hold this name.
pub fn is_valid(name: &str) -> bool {
    let bytes = to_bytes(name);
    !matches!(name, "" | "." | "..")
        && bytes.len() <= MAX_BYTES
        && !bytes.iter().any(|b| matches!(b, b'/' | 0))
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let (first, rest) = text.split_once('\0')?;
    let mut bytes = first.as_bytes().to_vec();
    for part in rest.split('\0') {
        let (digits, plain) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(plain.as_bytes());
    }
    (from_bytes(&bytes) == text).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_bytes_come_back_and_text_stands_for_itself() {
        let mut seed = 1u64;
        let mut next = move || {
            seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (seed >> 33) as usize
        };
        let alphabet = b"ae9\x7f\x80\xa0\xa9\xbf\xc0\xc3\xe2\xe9\xed\xf0\xf4\xff";
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..1 + next() % 8).map(|_| alphabet[next() % alphabet.len()]).collect();
            let text = from_bytes(&bytes);
            assert_eq!(to_bytes(&text), bytes);
            assert_eq!(is_escaped(&text), str::from_utf8(&bytes).is_err());
            assert!(is_valid(&text));
        }
        assert_eq!(from_bytes(b"caf\xe9.html"), "caf\0e9.html");
    }

    #[test]
    fn a_name_has_no_second_spelling_and_its_length_counts_bytes() {
        for bad in
            ["\0", "a\0e", "\0E9", "\0+9", "\x0041", "\x002f", "\x0000", "\0c3\0a9", "\0é", "\0aé", "\0e9/"]
        {
            assert!(!is_valid(bad), "{bad:?}");
        }
        assert!(is_valid(&from_bytes(&[0xff; 255])) && !is_valid(&from_bytes(&[0xff; 256])));
    }
}
