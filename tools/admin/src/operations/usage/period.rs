//! The hours that a question about usage means.

use shards::input::{self, excerpt};
use shards::text::{Civil, parse_day};
use std::time::Duration;

const HOUR_S: u64 = 3600;

/// In hours since 1970. Both times are rounded down, so that adjoining periods share no hour and leave none out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Period {
    pub first_hour: u32,
    /// The first hour that is not meant.
    pub end_hour: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeriodError {
    #[error(
        "'{}' is not a time such as 2026-11-01, 2026-11-01T08:00Z or 2026-11-01T09:00+01:00, or a time ago such as 30d",
        excerpt(.0)
    )]
    Time(String),
    #[error("the period from {} to {} has no hour: it must end after it begins", hour_text(*.first_hour), hour_text(*.end_hour))]
    Empty { first_hour: u32, end_hour: u32 },
}

impl Period {
    /// Without `to` it ends with the present hour. Without `from` it begins with the month of its last hour.
    pub fn parse(from: Option<&str>, to: Option<&str>) -> Result<Period, PeriodError> {
        Period::parse_at(from, to, shards::host::unix_ms() / 1000)
    }

    fn parse_at(from: Option<&str>, to: Option<&str>, now_s: u64) -> Result<Period, PeriodError> {
        let hour = |text: &str| {
            let seconds = parse_time(input::bare(text), now_s);
            seconds.map(|seconds| (seconds / HOUR_S) as u32).ok_or_else(|| PeriodError::Time(text.into()))
        };
        let end_hour = to.map_or(Ok((now_s / HOUR_S) as u32 + 1), hour)?;
        let first_hour = from.map_or(Ok(start_of_month(end_hour.saturating_sub(1))), hour)?;
        match first_hour < end_hour {
            true => Ok(Period { first_hour, end_hour }),
            false => Err(PeriodError::Empty { first_hour, end_hour }),
        }
    }
}

/// The beginning of an hour since 1970, by ISO 8601.
pub fn hour_text(hour: u32) -> String {
    let Civil { year, month, day, hour, .. } = Civil::from_unix_s(u64::from(hour) * HOUR_S);
    format!("{year}-{month:02}-{day:02}T{hour:02}:00:00Z")
}

fn start_of_month(hour: u32) -> u32 {
    let civil = Civil::from_unix_s(u64::from(hour) * HOUR_S);
    hour - (civil.day - 1) * 24 - civil.hour
}

/// In seconds since 1970.
fn parse_time(text: &str, now_s: u64) -> Option<u64> {
    if !text.contains('-') {
        // A plain number is more likely a year, or a date without dashes.
        let ago = input::duration(text, Duration::from_secs(1)).ok();
        return ago
            .filter(|_| text.ends_with(char::is_alphabetic))
            .map(|ago| now_s.saturating_sub(ago.as_secs()));
    }
    let Some((day, time)) = text.split_once(['T', 't', ' ']) else { return parse_day(text).ok() };
    let (clock, zone) = time.split_at(time.find(['Z', 'z', '+', '-'])?);
    let clock = match clock.split_once('.') {
        Some((whole, fraction)) if whole.len() == "00:00:00".len() && is_digits(fraction) => whole,
        _ => clock,
    };
    let local = parse_day(day).ok()? + parse_clock(clock)?;
    match zone.split_at(1) {
        ("Z" | "z", "") => Some(local),
        ("+", offset) => Some(local.saturating_sub(parse_clock(offset)?)),
        ("-", offset) => Some(local + parse_clock(offset)?),
        _ => None,
    }
}

/// `HH`, `HH:MM` or `HH:MM:SS`, also without the colons, in seconds.
fn parse_clock(text: &str) -> Option<u64> {
    let digits = text.replace(':', "");
    let has_pairs = text.split(':').all(|part| is_digits(part) && part.len() % 2 == 0);
    if !has_pairs || digits.len() > 6 {
        return None;
    }
    let part = |at: usize| digits.get(at..at + 2).map_or(Some(0), |pair| pair.parse::<u64>().ok());
    match [part(0)?, part(2)?, part(4)?] {
        [hour @ 0..24, minute @ 0..60, second @ 0..60] => Some(hour * HOUR_S + minute * 60 + second),
        _ => None,
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At 09:30 on 28 November 2026.
    fn period(from: Option<&str>, to: Option<&str>) -> Result<String, PeriodError> {
        let now_s = parse_day("2026-11-28").unwrap() + 9 * HOUR_S + 1800;
        let Period { first_hour, end_hour } = Period::parse_at(from, to, now_s)?;
        Ok(format!("{} {}", &hour_text(first_hour)[..13], &hour_text(end_hour)[..13]))
    }

    #[test]
    fn times_are_rounded_down_to_hours_of_utc() {
        for (from, first) in [
            ("2026-11-02", "2026-11-02T00"),
            ("2026-11-02T08:59:59.999Z", "2026-11-02T08"),
            ("2026-11-02 00:30+01:00", "2026-11-01T23"),
            ("2026-11-02T08:30-0530", "2026-11-02T14"),
            ("30d", "2026-10-29T09"),
            ("10m", "2026-11-28T09"),
            ("100y", "1970-01-01T00"),
        ] {
            assert_eq!(period(Some(from), None), Ok(format!("{first} 2026-11-28T10")));
        }
        assert_eq!(period(None, None).unwrap(), "2026-11-01T00 2026-11-28T10");
        assert_eq!(period(None, Some("2026-11-01")).unwrap(), "2026-10-01T00 2026-11-01T00");
    }

    #[test]
    fn unclear_times_and_empty_periods_are_refused() {
        let times = ["T08:00", "T24:00Z", "T8:00Z", "T08:60Z", "T08:00Zé", "T08:00+", "TZ", "T08.5Z"];
        let others =
            ["", "2026", "20261102", "-30d", "2026-02-30", "02-11-2026", "yesterday"].map(String::from);
        for bad in times.map(|time| format!("2026-11-02{time}")).into_iter().chain(others) {
            assert_eq!(period(Some(&bad), None), Err(PeriodError::Time(bad.clone())));
        }
        for (from, to) in [("2026-11-02", Some("2026-11-01")), ("20m", Some("10m")), ("2026-12-01", None)] {
            assert!(matches!(period(Some(from), to), Err(PeriodError::Empty { .. })), "{from}");
        }
    }
}
