//! The one reader of small text files: their kind and size, their encoding, their lines and comments.

use super::{bare, excerpt, is_blank, is_quote, trim};
use crate::text::cause;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fmt::Display;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// A larger file is a mistake, such as a wrong redirection.
pub(crate) const MAX_FILE_BYTES: u64 = 1 << 20;
/// How long a named pipe on the command line may be without a writer.
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);
const BOM: &[u8] = "\u{feff}".as_bytes();

/// Why a file was not read. The message names the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileError {
    /// The system reports an error, which may be temporary or concern only this user.
    Unreadable(String),
    /// The file is too large, no regular file, or no text.
    Refused(String),
}

impl From<FileError> for String {
    fn from(error: FileError) -> String {
        let (FileError::Unreadable(why) | FileError::Refused(why)) = error;
        why
    }
}

/// The contents of a small text file. It has no `Debug`, because it may hold a secret.
#[derive(Clone)]
pub struct TextFile {
    /// How messages name the file.
    name: String,
    /// As stored, except that UTF-16 is converted to UTF-8.
    bytes: Vec<u8>,
    lines: Vec<Line>,
}

/// A line of a [`TextFile`].
#[derive(Clone)]
pub struct Line {
    /// From 1.
    pub number: usize,
    /// Without byte order mark and line ending.
    pub text: String,
    /// False if the line is not UTF-8, so that `text` is a guess: Windows-1252, which contains Latin-1.
    pub is_unicode: bool,
    /// The bytes of `text` in the file.
    span: Range<usize>,
    /// Where the next line begins.
    next: usize,
}

impl Line {
    /// What stands before the first `#`, without blanks around it.
    pub fn content(&self) -> &str {
        trim(self.text.split('#').next().unwrap_or_default())
    }

    /// The same for values that may hold a `#`, such as paths: as in a shell, a comment begins only at the start of a
    /// word, and outside quotation marks.
    pub fn shell_content(&self) -> &str {
        let (mut is_quoted, mut before) = (false, ' ');
        for (at, c) in self.text.char_indices() {
            if c == '#' && !is_quoted && (is_blank(before) || is_quote(before)) {
                return trim(&self.text[..at]);
            }
            if is_quote(c) {
                is_quoted = !is_quoted && (is_blank(before) || before == '=');
            }
            before = c;
        }
        trim(&self.text)
    }

    /// Whether the whole line is a comment.
    pub fn is_comment(&self) -> bool {
        trim(&self.text).starts_with('#')
    }
}

impl TextFile {
    /// Reads a file that has a fixed place, such as `ETC/location`. `None`: it does not exist.
    pub fn read(path: &Path) -> Result<Option<TextFile>, FileError> {
        match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => TextFile::open(path, found, false).map(Some),
        }
    }

    /// The same; a file that does not exist is empty.
    pub fn read_or_empty(path: &Path) -> Result<TextFile, FileError> {
        Ok(TextFile::read(path)?.unwrap_or_else(|| TextFile::from_text(path.display(), "")))
    }

    /// Reads a file that a command line names. It may also be a pipe or a terminal: `<(command)`, `/dev/stdin`.
    pub fn read_argument(path: &Path) -> Result<TextFile, FileError> {
        TextFile::open(path, std::fs::metadata(path), true)
    }

    /// Looks at the file before opening it, because opening a FIFO blocks and opening a device may act on it.
    fn open(path: &Path, found: io::Result<Metadata>, allows_streams: bool) -> Result<TextFile, FileError> {
        let name = path.display();
        let unreadable = |error: io::Error| FileError::Unreadable(format!("{name}: {}", cause(&error)));
        let refused = |why: &str| Err(FileError::Refused(format!("{name}: {why}")));
        let found = found.map_err(unreadable)?;
        let kind = found.file_type();
        let is_null = kind.is_char_device() && found.rdev() == nix::sys::stat::makedev(1, 3);
        let is_stream = kind.is_fifo() || kind.is_char_device();
        if kind.is_dir() {
            return refused(&cause(&io::Error::from_raw_os_error(nix::libc::EISDIR)));
        }
        if !(kind.is_file() || is_null || is_stream && allows_streams) {
            return refused(match kind {
                _ if kind.is_fifo() => "this is a FIFO, not a regular file",
                _ if kind.is_socket() => "this is a socket, not a regular file",
                _ => "this is a device, not a regular file",
            });
        }
        if found.len() > MAX_FILE_BYTES {
            return Err(too_large(&name));
        }
        let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
        let mut file =
            File::options().read(true).custom_flags(flags.bits()).open(path).map_err(unreadable)?;
        let first = if kind.is_fifo() { wait_for_writer(&mut file) } else { Ok(Some(Vec::new())) };
        let Some(first) = first.map_err(unreadable)? else {
            return refused("this is a FIFO or pipe to which no program writes");
        };
        fcntl(&file, FcntlArg::F_SETFL(OFlag::empty())).map_err(|errno| unreadable(errno.into()))?;
        TextFile::from_reader(name, first.as_slice().chain(file))
    }

    /// Reads a stream, such as standard input, to its end.
    pub fn from_reader(name: impl Display, reader: impl Read) -> Result<TextFile, FileError> {
        let mut bytes = Vec::new();
        let read = reader.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes);
        read.map_err(|error| FileError::Unreadable(format!("{name}: {}", cause(&error))))?;
        TextFile::from_bytes(name, bytes)
    }

    pub fn from_bytes(name: impl Display, bytes: Vec<u8>) -> Result<TextFile, FileError> {
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(too_large(&name));
        }
        let Some(unit) = utf16_order(&bytes) else { return Ok(TextFile::split(name, bytes)) };
        let (units, odd) = bytes.as_chunks::<2>();
        let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
        match text {
            Ok(text) if odd.is_empty() && !text.contains('\0') => {
                Ok(TextFile::from_text(name, text.trim_start_matches('\u{feff}')))
            }
            _ => Err(FileError::Refused(format!(
                "{name}: this is not a text file, or its encodings are mixed: save it as UTF-8"
            ))),
        }
    }

    pub fn from_text(name: impl Display, text: &str) -> TextFile {
        TextFile::split(name, text.into())
    }

    fn split(name: impl Display, bytes: Vec<u8>) -> TextFile {
        let mut lines = Vec::new();
        let mut start = if bytes.starts_with(BOM) { BOM.len() } else { 0 };
        while start < bytes.len() {
            let rest = &bytes[start..];
            let length = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')).unwrap_or(rest.len());
            let ending = match rest[length..] {
                [] => 0,
                // Two CRs are left when a file with CRLF is converted once more.
                [b'\r', b'\r', b'\n', ..] => 3,
                [b'\r', b'\n', ..] => 2,
                _ => 1,
            };
            let (text, is_unicode) = decode(&rest[..length]);
            let (span, next) = (start..start + length, start + length + ending);
            lines.push(Line { number: lines.len() + 1, text, is_unicode, span, next });
            start = next;
        }
        TextFile { name: name.to_string(), bytes, lines }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// All lines, blank ones and comments too.
    pub fn lines(&self) -> &[Line] {
        &self.lines
    }

    /// The lines that are neither blank nor a comment.
    pub fn entries(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| !line.content().is_empty())
    }

    /// The whole text, each line ended by a newline if the file ends it.
    pub fn text(&self) -> String {
        let ending = |line: &Line| if line.next > line.span.end { "\n" } else { "" };
        self.lines.iter().flat_map(|line| [&line.text, ending(line)]).collect()
    }

    /// A message about a line.
    pub fn at(&self, line: &Line, why: impl Display) -> String {
        format!("{}: line {}: {why}", self.name, line.number)
    }

    /// Parses a file with one value a line.
    pub fn values<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
        self.entries().map(|line| parse(bare(line.content())).map_err(|why| self.at(line, why))).collect()
    }

    /// Parses a file with one value. `None`: it has only comments and blank lines.
    pub fn value<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, String> {
        let mut values = self.values(parse)?;
        match self.entries().nth(1) {
            Some(line) => Err(self.at(line, "this is a second value, but the file holds only one")),
            None => Ok(values.pop()),
        }
    }

    /// Parses a file with keys of `N` bytes in hexadecimal. A key may be wrapped, or be written in groups.
    pub fn hex_keys<const N: usize>(&self) -> Result<Vec<[u8; N]>, String> {
        let wrong =
            |line, found: &str| self.at(line, format!("{} hexadecimal digits are expected, {found}", 2 * N));
        let (mut keys, mut digits, mut first) = (Vec::new(), String::new(), None);
        for line in self.entries() {
            let begun = *first.get_or_insert(line);
            let more: String = line.content().chars().filter(|c| !is_blank(*c) && !is_quote(*c)).collect();
            // The line is not quoted in the message: it may be a secret.
            if !more.chars().all(|c| c.is_ascii_hexdigit()) {
                return Err(wrong(line, "but the line has other characters"));
            }
            if digits.len() + more.len() > 2 * N {
                let count = if digits.is_empty() { more.len() } else { digits.len() };
                return Err(wrong(begun, &format!("not {count}")));
            }
            digits += &more;
            if let Some(key) = crate::text::unhex(&digits) {
                keys.push(key);
                (digits, first) = (String::new(), None);
            }
        }
        first.map_or(Ok(keys), |line| Err(wrong(line, &format!("not {}", digits.len()))))
    }

    /// Parses a file with exactly one such key.
    pub fn hex_key<const N: usize>(&self) -> Result<[u8; N], String> {
        match self.hex_keys()?[..] {
            [key] => Ok(key),
            ref keys => Err(format!(
                "{}: one key of {} hexadecimal digits is expected, but the file has {}",
                self.name,
                2 * N,
                keys.len()
            )),
        }
    }

    /// Passes each `NAME = VALUE` to `set`, the name in lower case. `content` is [`Line::content`] or
    /// [`Line::shell_content`]. A name that comes again with another value is reported; the last value applies.
    pub fn settings(
        &self,
        content: fn(&Line) -> &str,
        mut set: impl FnMut(&str, &str) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut seen = std::collections::HashMap::new();
        for line in self.entries() {
            let Some((name, value)) = content(line).split_once('=') else {
                return Err(self.at(line, format!("expected NAME = VALUE, not '{}'", excerpt(content(line)))));
            };
            let (name, value) = (super::keyword(name), bare(value));
            set(&name, value).map_err(|why| self.at(line, why))?;
            if let Some((earlier, other)) = seen.insert(name.clone(), (line.number, value))
                && other != value
            {
                super::warn(&self.at(line, format!("{name} is set again, so line {earlier} has no effect")));
            }
        }
        Ok(())
    }

    /// The bytes of the file with one more line. The rest stays as it is.
    pub fn with_line(&self, line: &str) -> TextFile {
        let ending = if self.bytes.windows(2).any(|pair| pair == b"\r\n") { "\r\n" } else { "\n" };
        let is_open = self.lines.last().is_some_and(|last| last.next == last.span.end);
        let added = format!("{}{line}{ending}", if is_open { ending } else { "" });
        TextFile::split(&self.name, [&self.bytes, added.as_bytes()].concat())
    }

    /// The file with new content in the lines for which `change` returns some. Comments and all other lines stay as
    /// they are; a line that is left with nothing is removed.
    pub fn with_changes(&self, change: impl Fn(&Line) -> Option<String>) -> TextFile {
        let (mut bytes, mut copied) = (Vec::new(), 0);
        for line in &self.lines {
            let Some(content) = change(line) else { continue };
            let comment = line.span.clone().find(|at| self.bytes[*at] == b'#');
            bytes.extend(&self.bytes[copied..line.span.start]);
            bytes.extend(content.as_bytes());
            bytes.extend((comment.is_some() && !content.is_empty()).then_some(b' '));
            copied = comment.unwrap_or(if content.is_empty() { line.next } else { line.span.end });
        }
        bytes.extend(&self.bytes[copied..]);
        TextFile::split(&self.name, bytes)
    }

    /// What to store after [`TextFile::with_line`] or [`TextFile::with_changes`].
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

fn too_large(name: &impl Display) -> FileError {
    FileError::Refused(format!("{name}: the file is too large: the limit is {} MiB", MAX_FILE_BYTES >> 20))
}

/// Waits until a FIFO, opened without blocking, has a writer, and returns the bytes that were read to find that out.
fn wait_for_writer(fifo: &mut File) -> io::Result<Option<Vec<u8>>> {
    let (began, mut byte) = (Instant::now(), [0]);
    while began.elapsed() < WRITER_TIMEOUT {
        match fifo.read(&mut byte) {
            Ok(0) => std::thread::sleep(Duration::from_millis(10)),
            Ok(_) => return Ok(Some(byte.into())),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Some(Vec::new())),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The byte order of UTF-16, if the bytes have its mark or are Latin-1 with a zero beside each letter.
fn utf16_order(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    let (units, odd) = bytes.as_chunks::<2>();
    let is_zero_at = |zero: usize| {
        units.len() > 1 && odd.is_empty() && units.iter().all(|unit| unit[zero] == 0 && unit[1 - zero] != 0)
    };
    match bytes {
        [0xff, 0xfe, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] => Some(u16::from_be_bytes),
        _ if is_zero_at(1) => Some(u16::from_le_bytes),
        _ if is_zero_at(0) => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// The text of a line, and whether it is UTF-8. Other bytes are read as Windows-1252.
fn decode(bytes: &[u8]) -> (String, bool) {
    const FROM_0X80: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
    let letter = |byte: &u8| FROM_0X80.chars().nth(usize::from(byte & 0x7f)).unwrap_or(char::from(*byte));
    let (mut text, mut is_unicode) = (String::new(), true);
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().map(letter));
        is_unicode &= chunk.invalid().is_empty();
    }
    (text, is_unicode)
}
