//! Parses dates, formats errors of the system for them, and bytes as hexadecimal digits.

pub use crate::input::size as parse_size;
use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};
use std::io::{Error, ErrorKind};
use std::path::Path;

/// Times are counted from here as civil ones, because a `jiff::Timestamp` ends before the last day of the year 9999.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The system's error message without its number, followed by advice where possible.
pub fn cause(error: &Error) -> String {
    let text = error.to_string();
    let said = text.split(" (os error ").next().unwrap_or_default();
    match error.kind() {
        ErrorKind::PermissionDenied => format!("{said}: run this as root, or as the user who owns it"),
        ErrorKind::StorageFull => format!("{said}: free up space there, or use another file system"),
        ErrorKind::ReadOnlyFilesystem => format!("{said}: use another file system, or remount this one"),
        ErrorKind::AlreadyExists => format!("{said}: another file has this name"),
        ErrorKind::NotADirectory => format!("{said}: a part of this path is a file"),
        ErrorKind::IsADirectory => format!("{said}: specify a file"),
        ErrorKind::AddrInUse => {
            format!("{said}: choose a free port, or stop the program that uses it ('ss -ltnp' shows it)")
        }
        ErrorKind::InvalidData if said.contains("UTF-8") => "this is not a text file".into(),
        _ => said.into(),
    }
}

/// Formats an error of the system together with the file or directory.
pub fn at<E: Into<Error>>(path: &(impl AsRef<Path> + ?Sized)) -> impl Fn(E) -> String + Copy {
    let path = path.as_ref();
    move |error| format!("{}: {}", path.display(), cause(&error.into()))
}

/// For results about files that need not exist.
pub fn none_if_missing<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The text of a small file ([`crate::input::TextFile`]); `None` if it does not exist.
pub fn read_if_there(path: &Path) -> Result<Option<String>, String> {
    Ok(crate::input::TextFile::read(path)?.map(|file| file.text()))
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// The bytes of [`hex`], as an array or a `Vec`. Ignores white space around the digits.
pub fn unhex<T: TryFrom<Vec<u8>>>(text: &str) -> Option<T> {
    T::try_from(hex::decode(text.trim()).ok()?).ok()
}

/// Date and time in UTC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Civil {
    pub year: i64,
    pub month: u32,
    pub day: u32,
    pub hour: u32,
    pub minute: u32,
    pub second: u32,
}

impl Civil {
    /// A time after the year 9999 is shown as that year's last second.
    pub fn from_unix_s(seconds: u64) -> Civil {
        let at = EPOCH.saturating_add(SignedDuration::from_secs(seconds.try_into().unwrap_or(i64::MAX)));
        Civil {
            year: at.year().into(),
            month: at.month() as u32,
            day: at.day() as u32,
            hour: at.hour() as u32,
            minute: at.minute() as u32,
            second: at.second() as u32,
        }
    }
}

/// Start of a day such as `2026-11-28` in UTC, in seconds since 1970.
pub fn parse_day(text: &str) -> Result<u64, String> {
    let unclear = || format!("'{text}' is not a day such as 2026-11-28");
    let parts: Option<Vec<u16>> = text.split('-').map(|part| part.parse().ok()).collect();
    let Some(&[year @ 1970..=9999, month @ 1..=12, day @ 1..=31]) = parts.as_deref() else {
        return Err(unclear());
    };
    let date = Date::new(year as i16, month as i8, day as i8).map_err(|_| unclear())?;
    Ok(date.duration_since(EPOCH.date()).as_secs() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_or_explained() {
        assert_eq!(parse_size("64", 1 << 20), Ok(64 << 20));
        assert_eq!(parse_size("1K", 1 << 20), Ok(1024));
        assert_eq!(parse_size("100B", 1 << 20), Ok(100));
        assert_eq!(parse_size("2GB", 1), Ok(2 << 30));
        assert_eq!(parse_size("1.5MiB", 1), Ok(3 << 19));
        assert_eq!(parse_size(" 512 mb ", 1), Ok(512 << 20));
        assert_eq!(parse_size("1.5", 1 << 30), Ok(3 << 29));
        let bad =
            ["", "-1", "K", "99999999999999999T", "99999999999999999999", "1.5.2G", "x", ".", "9e9G", "ib"];
        for bad in bad {
            assert!(parse_size(bad, 1 << 20).is_err(), "{bad}");
        }
        assert!(parse_size("big", 1).unwrap_err().contains("512M"));
        assert!(parse_size("1X", 1).unwrap_err().contains("unknown"));
        assert!(parse_size("1.5e300", 1).is_err());
    }

    #[test]
    fn errors_of_the_system_name_the_file_and_the_next_step() {
        let of = |number| at("/srv/x")(Error::from_raw_os_error(number));
        assert_eq!(of(libc::ENOENT), "/srv/x: No such file or directory");
        for (number, advice) in [
            (libc::EACCES, "as root"),
            (libc::ENOSPC, "free up space"),
            (libc::EEXIST, "another file has this name"),
            (libc::EROFS, "remount"),
        ] {
            let text = of(number);
            assert!(
                text.starts_with("/srv/x: ") && text.contains(advice) && !text.contains("os error"),
                "{text}"
            );
        }
        let binary = Error::new(ErrorKind::InvalidData, "stream did not contain valid UTF-8");
        assert_eq!(at("/srv/x")(binary), "/srv/x: this is not a text file");
        assert_eq!(read_if_there(Path::new("/nonexistent")), Ok(None));
        assert_eq!(read_if_there(Path::new("/")), Err("/: Is a directory: specify a file".into()));
    }

    #[test]
    fn dates_are_right() {
        let at = |s| {
            let c = Civil::from_unix_s(s);
            (c.year, c.month, c.day, c.hour, c.minute, c.second)
        };
        assert_eq!(at(0), (1970, 1, 1, 0, 0, 0));
        assert_eq!(at(951_782_400), (2000, 2, 29, 0, 0, 0));
        assert_eq!(at(1_349_184_606), (2012, 10, 2, 13, 30, 6));
        assert_eq!(at(1_795_558_380), (2026, 11, 24, 22, 13, 0));
        for seconds in [0, 951_782_400, 1_795_478_400, 4_102_444_800 - 86_400, 253_402_214_400] {
            let c = Civil::from_unix_s(seconds);
            let text = format!("{:04}-{:02}-{:02}", c.year, c.month, c.day);
            assert_eq!(parse_day(&text), Ok(seconds), "{text}");
        }
        for bad in
            ["", "2026", "2026-13-01", "2026-02-29", "1969-12-31", "2026-11-28-1", "x-y-z", "2026-11-0"]
        {
            assert!(parse_day(bad).is_err(), "{bad}");
        }
    }
}
