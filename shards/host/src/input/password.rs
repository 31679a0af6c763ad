//! Passwords in files and on standard input.
//!
//! Spaces, quotation marks and `#` can belong to a password. So a password that is being set is its line as it stands,
//! and whatever looks like an accident is reported. A password that is being checked is also tried without these.

use super::file::MAX_FILE_BYTES;
use super::{Line, TextFile, bare, is_blank, trim};
use std::io::BufRead;

/// The possible readings of a password. It has no `Debug`.
pub struct Password {
    /// Distinct, not empty; the line as it stands is the first.
    readings: Vec<String>,
    /// Why the line as it stands may not be what was meant.
    doubt: Option<String>,
    is_unicode: bool,
}

impl Password {
    /// A password that was typed on a terminal.
    pub fn typed(password: String) -> Password {
        Password { readings: vec![password], doubt: None, is_unicode: true }
    }

    /// The password in the first line that is not empty. `None`: there is no such line.
    pub fn of(file: &TextFile) -> Option<Password> {
        let mut filled = file.lines().iter().filter(|line| !line.text.is_empty());
        let first = filled.next()?;
        let is_filler = |line: &Line| line.is_comment() || trim(&line.text).is_empty();
        let later = filled.find(|line| !is_filler(line)).filter(|_| is_filler(first));
        let meant = later.unwrap_or(first);
        let raw = crate::legacy::password_of_release_0_1(file);
        let mut readings: Vec<String> = Vec::new();
        for reading in [&first.text, raw, trim(&meant.text), bare(meant.shell_content())] {
            if !reading.is_empty() && !readings.iter().any(|known| known == reading) {
                readings.push(reading.into());
            }
        }
        let text = &*first.text;
        let doubt = match later {
            _ if !first.is_unicode => Some("the password is not UTF-8: save the file as UTF-8".into()),
            Some(later) => Some(format!(
                "this line is the password, although it looks blank or like a comment; line {} is not used",
                later.number
            )),
            None if trim(text) != text => {
                Some("the spaces or invisible characters around the password are part of it".into())
            }
            None if bare(text) != text => {
                Some("the quotation marks around the password are part of it".into())
            }
            None if text.match_indices('#').any(|(at, _)| text[..at].ends_with(is_blank)) => {
                Some("the '#' and what follows it are part of the password".into())
            }
            None => None,
        };
        Some(Password { readings, doubt: doubt.map(|why| file.at(first, why)), is_unicode: first.is_unicode })
    }

    /// Reads standard input or the like. Stops after the read that brings a newline, since the writer may keep the
    /// pipe open.
    pub fn from_stream(name: &str, mut stream: impl BufRead) -> Result<Option<Password>, String> {
        let mut bytes = Vec::new();
        while bytes.len() as u64 <= MAX_FILE_BYTES {
            let read =
                stream.fill_buf().map_err(|error| format!("{name}: {}", crate::text::cause(&error)))?;
            let (length, is_last) = (read.len(), read.is_empty() || read.contains(&b'\n'));
            bytes.extend(read);
            stream.consume(length);
            if is_last {
                break;
            }
        }
        Ok(Password::of(&TextFile::from_bytes(name, bytes)?))
    }

    /// What to try against a password that is set already, in this order.
    pub fn readings(&self) -> &[String] {
        &self.readings
    }

    /// What [`Password::to_set`] reports.
    pub fn doubt(&self) -> Option<&str> {
        self.doubt.as_deref()
    }

    /// The password to set. An encoding is not guessed for that: nobody could type a wrong guess.
    pub fn to_set(&self) -> Result<String, String> {
        match &self.doubt {
            Some(why) if !self.is_unicode => return Err(why.clone()),
            Some(why) => super::warn(why),
            None => {}
        }
        Ok(self.readings[0].clone())
    }
}
