//! Keeps names text in every output. The name of a host, a mount or a file may hold any character, and some of them
//! control a terminal, forge a line of a log, or are illegal in XML.
//!
//! Such characters are written as JSON writes them (`\n`, `\u001b`), so JSON that passes through [`printable`] keeps its
//! meaning.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::Write;

/// Control characters, line separators, overrides of the writing direction, and the two characters that XML forbids.
fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{fffe}' | '\u{ffff}')
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            _ if !is_escaped(c) => escaped.push(c),
            '\n' => escaped += r"\n",
            '\r' => escaped += r"\r",
            '\t' => escaped += r"\t",
            _ => escaped += &format!(r"\u{:04x}", u32::from(c)),
        }
    }
    escaped.into()
}

/// A name, or a message that may hold names, on one line.
pub fn one_line(name: &str) -> Cow<'_, str> {
    escape(name, is_unprintable)
}

/// Text of several lines, safe for a terminal and for XML: newlines and tabs stay.
pub fn printable(text: &str) -> Cow<'_, str> {
    escape(text, |c| is_unprintable(c) && c != '\n' && c != '\t')
}

/// Parses a command line. Clap's errors quote arguments as they are, so the error is that of their escaped forms.
pub fn parse_arguments<T, E>(
    words: impl IntoIterator<Item = OsString>,
    parse: impl Fn(Vec<OsString>) -> Result<T, E>,
) -> Result<T, E> {
    let words: Vec<OsString> = words.into_iter().collect();
    let escaped = |word: &OsString| one_line(&word.to_string_lossy()).into_owned().into();
    parse(words.clone()).map_err(|error| parse(words.iter().map(escaped).collect()).err().unwrap_or(error))
}

/// The writer of a log, which gets one record in each write and keeps that record on one line.
pub struct LogWriter<W>(pub W);

impl<W: Write> Write for LogWriter<W> {
    fn write(&mut self, record: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let (line, end) = text.strip_suffix('\n').map_or((&*text, ""), |line| (line, "\n"));
        // One write, because other processes may append to the same file.
        self.0.write_all(format!("{}{end}", one_line(line)).as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text() {
        assert_eq!(one_line("/mnt\x1b[2J\nFAKE\t\r\u{9b}\u{202e}"), r"/mnt\u001b[2J\nFAKE\t\r\u009b\u202e");
        assert_eq!(printable("a\x07\n\tb\u{ffff}"), "a\\u0007\n\tb\\uffff");
        assert!(matches!(one_line(r"/größe/日本 a\b"), Cow::Borrowed(_)));
    }

    #[test]
    fn json_keeps_its_meaning() {
        let every: String =
            ('\0'..='\u{2100}').chain('\u{fff0}'..='\u{10010}').flat_map(|c| ['\\', c]).collect();
        let json = serde_json::to_string_pretty(&[&every]).unwrap();
        let shown = printable(&json);
        assert!(!shown.contains(|c| is_unprintable(c) && c != '\n'));
        assert_eq!(serde_json::from_str::<[String; 1]>(&shown).unwrap(), [every]);
    }

    #[test]
    fn a_log_record_is_one_line() {
        let mut log = LogWriter(Vec::new());
        log.write_all(b"mounted dir=/a\x1b[2J\nERROR forged\n").unwrap();
        assert_eq!(log.0, b"mounted dir=/a\\u001b[2J\\nERROR forged\n");
    }
}
