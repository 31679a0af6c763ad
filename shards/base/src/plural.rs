//! Counts with their nouns, for messages: `1 file`, `2 files`.

use std::fmt::Display;

/// A count and a noun whose plural ends in `s`.
pub fn plural(count: impl Display, noun: &str) -> String {
    plural_as(count, noun, &format!("{noun}s"))
}

/// A count and the matching form of an irregular noun, or of a noun with its verb.
pub fn plural_as(count: impl Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_takes_the_singular() {
        assert_eq!([0, 1, 2, 11].map(|n| plural(n, "file")), ["0 files", "1 file", "2 files", "11 files"]);
        assert_eq!(
            [1, 21].map(|n| plural_as(n, "entry is", "entries are")),
            ["1 entry is", "21 entries are"]
        );
    }
}
