//! Numbers, sizes, durations and booleans.

use super::{bare, excerpt, is_blank, keyword, trim};
use std::ops::RangeInclusive;
use std::time::Duration;

pub const MILLISECOND: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(86_400);

const MAX_SIZE_BYTES: u128 = 1 << 60;

/// Parses a whole number. Leading zeros do not make it octal.
pub fn number(text: &str) -> Result<u64, String> {
    bare(text).parse().map_err(|_| format!("'{}' is not a number", excerpt(text)))
}

/// Parses `yes`, `on`, `true`, `1` and their opposites, in any letter case.
pub fn boolean(text: &str) -> Result<bool, String> {
    match &*keyword(text) {
        "yes" | "y" | "true" | "on" | "enable" | "enabled" | "1" => Ok(true),
        "no" | "n" | "false" | "off" | "disable" | "disabled" | "0" => Ok(false),
        _ => Err(format!("expected yes or no, not '{}'", excerpt(text))),
    }
}

/// A number such as `12` or `1.5`, kept exact.
struct Decimal<'a> {
    whole: &'a str,
    fraction: &'a str,
}

impl<'a> Decimal<'a> {
    /// The number at the start of `text`, and the rest without blanks around it.
    fn split(text: &'a str) -> Option<(Decimal<'a>, &'a str)> {
        let digits = |text: &'a str| text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (whole, rest) = digits(text);
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), digits);
        (whole.len() + fraction.len() > 0).then(|| (Decimal { whole, fraction }, trim(rest)))
    }

    /// The product, rounded down; `u128::MAX` if it is larger.
    fn times(&self, factor: u128) -> u128 {
        let value = |digit: u8| u128::from(digit - b'0');
        let whole = self.whole.bytes().fold(0u128, |sum, d| sum.saturating_mul(10).saturating_add(value(d)));
        let fraction = self.fraction.bytes().rev().fold(0, |sum, d| (sum + value(d) * factor) / 10);
        whole.saturating_mul(factor).saturating_add(fraction)
    }
}

/// Advice for a comma, which is a decimal point in some countries and groups thousands in others.
fn comma_advice(text: &str) -> &'static str {
    if text.contains(',') { ": write a decimal point as '.', and nothing between thousands" } else { "" }
}

/// Parses a size into bytes: `512M`, `64MB`, `64MiB`, `20Gi`, `1.5 T`, `1P`. All units are powers of 1024. A plain number
/// counts in `unit`s.
pub fn size(text: &str, unit: u64) -> Result<u64, String> {
    let shown = excerpt(text);
    let unclear = || format!("'{shown}' is not a size such as 512M or 10G{}", comma_advice(text));
    let (number, word) = Decimal::split(bare(text)).ok_or_else(unclear)?;
    let word = word.to_ascii_lowercase();
    let power = |prefix: char| {
        let rest = word.strip_prefix(prefix)?;
        ["", "b", "i", "ib", "byte", "bytes"].contains(&rest).then_some(())
    };
    let factor = match (&*word, "kmgtp".chars().position(|prefix| power(prefix).is_some())) {
        ("", _) => unit,
        ("b" | "byte" | "bytes", _) => 1,
        (_, Some(power)) => 1024 << (10 * power),
        _ if !word.starts_with(char::is_alphabetic) => return Err(unclear()),
        _ => {
            let word = excerpt(&word);
            return Err(format!(
                "'{shown}': the unit '{word}' is unknown; use K, M, G, T or P (powers of 1024)"
            ));
        }
    };
    match number.times(factor.into()) {
        bytes @ ..=MAX_SIZE_BYTES => Ok(bytes as u64),
        _ => Err(format!("'{shown}' is too large")),
    }
}

/// Parses a size into a count of `unit`s, for a setting that is stored so. Nothing is rounded, because 0 often means
/// "no limit".
pub fn size_in(text: &str, unit: u64) -> Result<u64, String> {
    number(text).or_else(|_| match size(text, unit)? {
        bytes if bytes % unit == 0 => Ok(bytes / unit),
        _ => {
            let power = (unit.trailing_zeros() / 10).min(5);
            let name = ["B", "KB", "MB", "GB", "TB", "PB"][power as usize];
            Err(format!("'{}' is not a multiple of {} {name}", excerpt(text), unit >> (10 * power)))
        }
    })
}

/// The size in a rate such as `100MB/s`, for [`size`] or [`size_in`]. The `/s` may be left out.
pub fn per_second(text: &str) -> Result<&str, String> {
    let (text, lower) = (bare(text), keyword(text));
    let size = ["/s", "/sec", "/second", "ps"].iter().find_map(|suffix| lower.strip_suffix(suffix));
    let size = size.map(|size| trim(&text[..size.len()]));
    // Network people write Mb/s and mbps for bits, which would be eight times too much.
    let unit = size.and_then(|size| size.strip_suffix('b'));
    let is_bits = unit.is_some_and(|unit| lower.ends_with("ps") || unit.contains(char::is_uppercase));
    if is_bits || lower.contains("bit") {
        return Err(format!("'{}': rates count bytes, not bits, as in 100MB/s", excerpt(text)));
    }
    Ok(size.unwrap_or(text))
}

fn time_unit(word: &str) -> Option<Duration> {
    Some(match &*word.to_ascii_lowercase() {
        "us" | "µs" | "usec" | "microsecond" | "microseconds" => Duration::from_micros(1),
        "ms" | "msec" | "millisecond" | "milliseconds" => MILLISECOND,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND,
        "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "week" | "weeks" => 7 * DAY,
        "mo" | "mon" | "month" | "months" => 30 * DAY,
        "y" | "yr" | "yrs" | "year" | "years" => 365 * DAY,
        _ => return None,
    })
}

/// Parses a duration: `500ms`, `30s`, `5 min`, `1.5h`, `1h30m`, `7d`, `1mo` (30 days), `1y` (365 days). A plain
/// number counts in `unit`s.
pub fn duration(text: &str, unit: Duration) -> Result<Duration, String> {
    let shown = excerpt(text);
    let unclear = || format!("'{shown}' is not a duration such as 30s, 5m or 2h{}", comma_advice(text));
    let (mut rest, mut nanos, mut last) = (bare(text), 0u128, None);
    while last.is_none() || !rest.is_empty() {
        let (number, after) = Decimal::split(rest).ok_or_else(unclear)?;
        let (word, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        let of = match word {
            "" if last.is_none() && after.is_empty() => unit,
            "" => return Err(unclear()),
            _ => time_unit(word).ok_or_else(|| {
                format!("'{shown}': the unit '{}' is unknown; use ms, s, m, h, d, w, mo or y", excerpt(word))
            })?,
        };
        // "5m5m" or "30s1h" is more likely a slip than a sum.
        if last.replace(of).is_some_and(|last| last <= of) {
            return Err(unclear());
        }
        nanos = nanos.saturating_add(number.times(of.as_nanos()));
        rest = after.trim_start_matches(is_blank);
    }
    u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| format!("'{shown}' is too long"))
}

/// Parses a duration into a count of `unit`s within `range`, for a setting that is stored so. Nothing is rounded.
pub fn duration_in(text: &str, unit: Duration, range: RangeInclusive<u64>) -> Result<u64, String> {
    let name = match unit {
        MILLISECOND => "milliseconds".into(),
        SECOND => "seconds".into(),
        HOUR => "hours".into(),
        DAY => "days".into(),
        _ => format!("times {unit:?}"),
    };
    let count = number(text).or_else(|_| match duration(text, unit)?.as_nanos() {
        nanos if nanos % unit.as_nanos() == 0 => Ok((nanos / unit.as_nanos()) as u64),
        _ => Err(format!("'{}' is not a whole number of {name}", excerpt(text))),
    })?;
    match (range.start(), range.end()) {
        _ if range.contains(&count) => Ok(count),
        (min, &u64::MAX) => Err(format!("expected at least {min} {name}, not {}", excerpt(text))),
        (min, max) => Err(format!("expected {name} from {min} to {max}, not {}", excerpt(text))),
    }
}

/// The `value_parser` of a flag that counts in milliseconds.
pub fn milliseconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| duration_in(text, MILLISECOND, range.clone())
}

/// The `value_parser` of a flag that counts in seconds.
pub fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| duration_in(text, SECOND, range.clone())
}

/// The `value_parser` of a flag that counts in seconds and fractions of them.
pub fn seconds_f64(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if Duration::try_from_secs_f64(seconds).is_ok() => Ok(seconds),
        _ => duration(text, SECOND).map(|duration| duration.as_secs_f64()),
    }
}
