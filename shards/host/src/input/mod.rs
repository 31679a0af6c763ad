//! What people save and type. docs/internals/input.md lists the accepted forms and the limits.
//!
//! [`TextFile`] reads every small text file; [`size`], [`duration`], [`boolean`] and [`address`] parse the values of
//! files, flags and mount options. Input gives the result that its clean form gives, or a message: never another result.
//!
//! The replicated state machine must not call these parsers, because all releases have to apply a log entry alike.
//! Commands parse what was typed, and send plain numbers.

mod address;
mod file;
mod json;
mod password;
mod signed;
mod terminal;
#[cfg(test)]
mod tests;
mod value;

pub use address::{Address, Host, address, address_with_port, addresses, own_address, own_ip};
pub use file::{FileError, Line, TextFile};
pub use json::{Json, JsonKey};
pub use password::Password;
pub use signed::Field;
pub use terminal::ask_secret;
pub use value::{
    DAY, HOUR, MILLISECOND, SECOND, boolean, duration, duration_in, milliseconds, number, per_second,
    seconds, seconds_f64, size, size_in,
};

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::{Mutex, PoisonError};

/// Whether a character is white space, or invisible: a zero-width space, a byte order mark, the end mark of DOS.
pub fn is_blank(c: char) -> bool {
    c.is_whitespace()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{feff}' | '\x1a')
}

/// Whether a character is a straight or a typographic quotation mark.
pub fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'' | '‘' | '’' | '‚' | '“' | '”' | '„' | '«' | '»')
}

/// Text without the blanks around it.
pub fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// A value without the blanks, and without one pair of quotation marks, around it.
pub fn bare(text: &str) -> &str {
    let text = trim(text);
    text.strip_prefix(is_quote).and_then(|rest| rest.strip_suffix(is_quote)).map_or(text, trim)
}

/// A word whose letter case does not matter, in lower case.
pub fn keyword(text: &str) -> String {
    bare(text).to_ascii_lowercase()
}

/// Input as a message quotes it: printable, and cut if it is long.
pub fn excerpt(text: &str) -> String {
    const MAX_CHARS: usize = 80;
    match text.char_indices().nth(MAX_CHARS) {
        Some((cut, _)) => format!("{}…", crate::output::one_line(&text[..cut])),
        None => crate::output::one_line(text).into_owned(),
    }
}

/// Reports input that is skipped or doubtful while the program goes on: in the log if the process has one, else on
/// standard error. A process reports each message once, however often it reads the file.
pub fn warn(message: &str) {
    static REPORTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if !REPORTED.lock().unwrap_or_else(PoisonError::into_inner).insert(message.into()) {
        return;
    }
    if tracing::dispatcher::has_been_set() {
        tracing::warn!(why = message, "doubtful_input");
    } else {
        let line = format!("warning: {}\n", crate::output::one_line(message));
        let _ = std::io::stderr().write_all(line.as_bytes()); // A closed standard error is no reason to stop.
    }
}
