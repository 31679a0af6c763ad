//! The property `snapshot-schedule`: rules such as `1h:24,1d:7`, each a period and how many of its snapshots are kept.

use crate::property::show_seconds;
use host::input;

pub const SNAPSHOT_SCHEDULE: &str = "snapshot-schedule";
/// Leaves some of [`crate::mds_api::MAX_SNAPSHOTS`] for the next snapshot of each rule, and for those taken by hand.
const MAX_KEPT: u64 = 1000;
const MAX_RULES: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rule {
    pub every_s: u64,
    pub keep: u64,
}

impl Rule {
    /// The name of the snapshot that the rule takes at this time.
    pub fn name_at(&self, unix_s: u64) -> String {
        let host::text::Civil { year, month, day, hour, minute, second } =
            host::text::Civil::from_unix_s(unix_s);
        format!("auto-{}-{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}", self.period())
    }

    fn period(&self) -> String {
        show_seconds(&self.every_s.to_string())
    }
}

/// Reads typed or stored text.
pub fn rules(text: &str) -> Result<Vec<Rule>, String> {
    let mut all: Vec<Rule> = Vec::new();
    for rule in input::bare(text).split(',') {
        let (period, keep) = rule.split_once(':').ok_or("expected PERIOD:COUNT, such as 1h:24,1d:7")?;
        // `24:7` would take a snapshot every 24 seconds.
        if input::number(period).is_ok() {
            return Err("a period needs its unit, as in 1h:24".into());
        }
        let every_s = input::duration_in(period, input::SECOND, 1..=366 * 86_400)?;
        let keep = input::number(keep)?;
        if all.iter().any(|other| other.every_s == every_s) {
            return Err("two rules have the same period".into());
        }
        let kept: u64 = all.iter().map(|other| other.keep).sum();
        if keep == 0 || keep > MAX_KEPT - kept || all.len() == MAX_RULES {
            return Err(format!("at most {MAX_RULES} rules, which keep 1 to {MAX_KEPT} snapshots together"));
        }
        all.push(Rule { every_s, keep });
    }
    Ok(all)
}

/// The text that is stored and shown.
pub(crate) fn canonical(text: &str) -> Result<String, String> {
    let shown: Vec<String> =
        rules(text)?.iter().map(|rule| format!("{}:{}", rule.period(), rule.keep)).collect();
    Ok(shown.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_read_or_explained() {
        assert_eq!(canonical("60m : 24, 1w:4"), Ok("1h:24,7d:4".into()));
        assert_eq!(canonical("1h:24,7d:4"), Ok("1h:24,7d:4".into()));
        let name = rules("1d:7").unwrap()[0].name_at(86_400 + 61);
        assert_eq!((&*name, crate::mds_api::check_snapshot_name(&name)), ("auto-1d-19700102-000101", Ok(())));
        for bad in
            ["", "1h", "24:7", "0s:1", "1h:0", "1h:-1", "1h:1,60m:2", "1h:999,1d:2", "1h:1,", "daily:7"]
        {
            assert!(rules(bad).is_err(), "{bad}");
        }
    }
}
