//! Directory offsets that mean the same on every mount, whatever is created or removed (docs/internals/nfs.md).
//!
//! Directories are listed in the order of their names. The offset between two neighbours encodes their *separator*, as a
//! B-tree has it: the shortest prefix of the second name that sorts behind the first. A listing continues with the first
//! name that does not sort before the separator.
//!
//! NFS clients keep offsets while their server is upgraded, so the encoding must not change (docs/formats.md).

/// The offset behind "." and "..".
pub const DOTS: u64 = 2;
/// The offset behind the last entry.
pub const END: u64 = i64::MAX as u64;
/// Marks an offset that holds a whole separator, and below it 3 bits of length.
const LITERAL: u64 = 1 << 61;
const MAX_LITERAL_BYTES: usize = 7;
/// Marks an offset that holds the last bytes of a separator, and above them a hash of the others, its *stem*.
const HASHED: u64 = 1 << 62;
const TAIL_BYTES: usize = 2;
const HASH_BITS: u32 = 46;

/// A place between two names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cursor {
    /// Entries are requested from behind this name.
    pub after: String,
    /// Those that sort before this text are skipped.
    pub separator: String,
}

/// What an offset tells without any state.
#[derive(PartialEq, Eq, Debug)]
pub enum Position {
    At(Cursor),
    /// The directory must be searched for a name with this stem.
    Hashed(HashedSeparator),
    End,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashedSeparator(u64);

fn separator<'a>(name: &str, next: &'a str) -> &'a str {
    let shared = name.bytes().zip(next.bytes()).take_while(|(a, b)| a == b).count();
    (shared + 1..next.len()).find_map(|end| next.get(..end)).unwrap_or(next)
}

/// The hash of each prefix of `bytes`, the shortest first: 64-bit FNV-1a, folded.
fn prefix_hashes(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.iter().scan(0xcbf2_9ce4_8422_2325, |hash: &mut u64, byte| {
        *hash = (*hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Some((*hash ^ (*hash >> HASH_BITS)) & ((1 << HASH_BITS) - 1))
    })
}

/// The offset between two neighbours. It is never [`END`], since UTF-8 has no byte 0xff.
pub fn between(name: &str, next: &str) -> u64 {
    let bytes = separator(name, next).as_bytes();
    if bytes.len() <= MAX_LITERAL_BYTES {
        let mut word = [0; 8];
        word[1..=bytes.len()].copy_from_slice(bytes);
        return LITERAL | u64::from_be_bytes(word) << 3 | bytes.len() as u64;
    }
    let (stem, tail) = bytes.split_last_chunk::<TAIL_BYTES>().expect("it is longer than a literal");
    let hash = prefix_hashes(stem).last().expect("it is longer than its tail");
    HASHED | hash << (8 * TAIL_BYTES) | u64::from(u16::from_be_bytes(*tail))
}

impl Position {
    /// Programs can seek to any number.
    pub fn of(offset: u64) -> Position {
        match offset {
            ..=DOTS => Position::At(Cursor::default()),
            END.. => Position::End,
            HASHED.. => Position::Hashed(HashedSeparator(offset - HASHED)),
            LITERAL.. => {
                let word = (offset >> 3).to_be_bytes();
                Cursor::at(&word[1..][..(offset & 7) as usize]).map_or(Position::End, Position::At)
            }
            _ => Position::End,
        }
    }
}

impl HashedSeparator {
    /// The place of the separator, if `name` begins with its stem.
    pub fn recover(self, name: &str) -> Option<Cursor> {
        let last = prefix_hashes(name.as_bytes()).position(|hash| hash == self.0 >> (8 * TAIL_BYTES))?;
        Cursor::at(&[&name.as_bytes()[..=last], &(self.0 as u16).to_be_bytes()].concat())
    }
}

impl Cursor {
    pub fn between(name: &str, next: &str) -> Cursor {
        Cursor { after: name.into(), separator: separator(name, next).into() }
    }

    /// The name before the separator is not known, so entries are requested behind a text that sorts just before it.
    fn at(separator: &[u8]) -> Option<Cursor> {
        let separator = str::from_utf8(separator).ok()?.to_string();
        let mut after = separator.clone();
        if let Some(lower) = ('\0'..after.pop()?).next_back() {
            after.extend([lower, char::MAX]);
        }
        Some(Cursor { after, separator })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn the_encoding_does_not_change() {
        assert_eq!(between("f0009", "f0010"), 0x2331_8181_8800_0004);
        assert_eq!(between("vm-100-disk-0.raw", "vm-100-disk-1.raw"), 0x6cd2_120c_ceb0_2d31);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_offset_and_the_next_name_tell_exactly_what_is_left(
            names in proptest::collection::btree_set("(prefix)?[\0abé\u{e000}\u{10ffff}]{1,5}", 2..40),
        ) {
            let names = Vec::from_iter(names);
            for (at, pair) in names.windows(2).enumerate() {
                let cursor = match Position::of(between(&pair[0], &pair[1])) {
                    Position::At(cursor) => cursor,
                    Position::Hashed(hashed) => hashed.recover(&pair[1]).expect("it has the stem"),
                    other => panic!("{other:?}"),
                };
                let left = names.iter().filter(|name| **name > cursor.after && **name >= cursor.separator);
                prop_assert!(left.eq(&names[at + 1..]));
            }
        }

        #[test]
        fn any_number_is_a_position(offset in prop_oneof![DOTS + 1..LITERAL, LITERAL..END]) {
            match Position::of(offset) {
                Position::At(cursor) => prop_assert!(cursor.after < cursor.separator),
                Position::Hashed(hashed) => prop_assert_eq!(hashed.recover("vm-100-disk-0.raw"), None),
                other => prop_assert_eq!(other, Position::End),
            }
        }
    }
}
