//! The broken rules that a check finds.

use std::collections::BTreeMap;
use std::fmt;

/// One fault can break a rule in every row.
const MOST_PER_RULE: usize = 100;
// Rules that several parts have.
pub(in crate::state) const ID_WAS_GIVEN: &str = "an id is below the next one to be given";
pub(in crate::state) const ROW_HAS_FILE: &str = "a row is of a file that exists";
pub(in crate::state) const ROW_HAS_CHUNK: &str = "a row is of a chunk that exists";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Part {
    Namespace,
    Chunks,
    Leases,
    Snapshots,
    Cluster,
    Recovery,
    Quotas,
    Usage,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{part}: the rule \"{rule}\" is broken: {detail}")]
pub struct Violation {
    pub part: Part,
    /// What should be so.
    pub rule: &'static str,
    /// The row for which it is not.
    pub detail: String,
}

/// Reports a rule as broken unless a condition holds. The detail is formatted only then.
macro_rules! require {
    ($report:expr, $holds:expr, $rule:expr, $($detail:tt)+) => {
        if !$holds {
            $report.broken($rule, format_args!($($detail)+));
        }
    };
}

pub(in crate::state) use require;

/// What the check of one part has found.
pub(in crate::state) struct Report {
    part: Part,
    violations: Vec<Violation>,
    counts: BTreeMap<&'static str, usize>,
}

impl Report {
    pub fn of(part: Part, check: impl FnOnce(&mut Report)) -> Vec<Violation> {
        let mut report = Report { part, violations: Vec::new(), counts: BTreeMap::new() };
        check(&mut report);
        report.violations
    }

    pub fn broken(&mut self, rule: &'static str, detail: fmt::Arguments<'_>) {
        let count = self.counts.entry(rule).or_default();
        if *count < MOST_PER_RULE {
            *count += 1;
            self.violations.push(Violation { part: self.part, rule, detail: detail.to_string() });
        }
    }

    /// Reports each row that only an index has, or only its rebuilt twin. Both are in ascending order.
    pub fn compare<T: Ord + fmt::Debug>(
        &mut self,
        rule: &'static str,
        kept: impl IntoIterator<Item = T>,
        rebuilt: impl IntoIterator<Item = T>,
    ) {
        let mut kept = kept.into_iter().peekable();
        for row in rebuilt {
            while let Some(surplus) = kept.next_if(|other| *other < row) {
                self.broken(rule, format_args!("{surplus:?} is recorded, and should not be"));
            }
            require!(self, kept.next_if_eq(&row).is_some(), rule, "{row:?} should be recorded, and is not");
        }
        kept.for_each(|surplus| {
            self.broken(rule, format_args!("{surplus:?} is recorded, and should not be"))
        });
    }
}
