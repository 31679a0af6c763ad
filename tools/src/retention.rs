//! Retentions that may be far shorter than was meant. People think of them in days and months, but a plain number counts
//! seconds and `M` minutes. Scripts rely on both, so the meanings stay and the user is told.

use crate::Outcome;
use shards::{input, plural};
use std::ops::RangeInclusive;
use wire::property::TRASH;
use wire::schedule::SNAPSHOT_SCHEDULE;

/// How a duration of the flag or attribute `name` was read, if that may surprise.
fn warning(name: &str, typed: &str) -> Option<String> {
    let typed = input::bare(typed);
    let seconds = input::seconds(1..=u64::MAX)(typed).ok()?;
    if !typed.contains(char::is_alphabetic) {
        let read = plural(seconds, "second");
        return Some(format!(
            "{name}: '{typed}' has no unit, and is read as {read}. Write {typed}d for days, or {typed}s for seconds"
        ));
    }
    typed.split(|c: char| !c.is_alphabetic()).find(|unit| *unit == "M")?;
    let read = if seconds % 60 == 0 { plural(seconds / 60, "minute") } else { plural(seconds, "second") };
    Some(format!(
        "{name}: '{typed}' is read as {read}, because M means minutes. Write mo for months (1mo), d for days \
         (30d), or m for minutes"
    ))
}

/// The warnings for a value of `set-attr`.
pub fn of_property(name: &str, typed: &str) -> Vec<String> {
    match name {
        TRASH => warning(name, typed).into_iter().collect(),
        SNAPSHOT_SCHEDULE => {
            input::bare(typed).split(',').filter_map(|rule| warning(name, rule.split_once(':')?.0)).collect()
        }
        _ => Vec::new(),
    }
}

/// The `value_parser` of a flag that counts in seconds. It prints the warning.
pub fn flag(name: &'static str, range: RangeInclusive<u64>) -> impl Fn(&str) -> Outcome<u64> + Clone {
    move |typed| {
        let seconds = input::seconds(range.clone())(typed)?;
        if let Some(warning) = warning(name, typed) {
            input::warn(&warning);
        }
        Ok(seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_numbers_and_a_capital_m_get_a_warning() {
        for (name, typed, part) in [
            (TRASH, "30", "30 seconds. Write 30d"),
            (TRASH, " '7.0' ", "7 seconds"),
            (TRASH, "3 M", "3 minutes"),
            (TRASH, "1y6M", "M means minutes"),
            (SNAPSHOT_SCHEDULE, "1d:7,1w:4, 1M:12", "'1M' is read as 1 minute,"),
        ] {
            let warnings = of_property(name, typed);
            assert!(matches!(&warnings[..], [only] if only.contains(part)), "{typed}: {warnings:?}");
        }
        for clear in ["0", "off", "none", "30s", "3m", "3Min", "1MO", "7D"] {
            assert!(of_property(TRASH, clear).is_empty(), "{clear}");
        }
        assert!(of_property(SNAPSHOT_SCHEDULE, "1m:5,1mo:12").is_empty());
        assert!(of_property("quota", "30M").is_empty());
    }
}
