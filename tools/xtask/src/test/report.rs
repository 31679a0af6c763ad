//! Reads what passed, failed and was skipped from the output of a test program or a script.

use std::fmt;

/// What `host::testing` and the scripts print before `NAME: REASON`.
const MARK: &str = "SKIPPED: ";
/// The reason of a test with `#[ignore]` begins with this.
pub const IGNORED: &str = "ignored";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Skip {
    /// A test or script, or `TEST [CASE]` for one case of a test.
    pub name: String,
    pub reason: String,
}

impl Skip {
    pub fn new(name: &str, reason: &str) -> Skip {
        Skip { name: name.into(), reason: reason.into() }
    }

    pub fn is_case(&self) -> bool {
        self.name.ends_with(']')
    }

    pub fn is_ignored(&self) -> bool {
        self.reason.starts_with(IGNORED)
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MARK}{}: {}", self.name, self.reason)
    }
}

#[derive(Default, PartialEq, Debug)]
pub struct Report {
    pub passed: usize,
    pub failed: usize,
    /// One for each test or case.
    pub skips: Vec<Skip>,
}

impl Report {
    /// A program without the summary of Rust's test harness counts as one test.
    pub fn parse(output: &str, has_succeeded: bool) -> Report {
        let summaries: Vec<&str> =
            output.lines().filter_map(|line| line.strip_prefix("test result: ")).collect();
        let sum = |what| summaries.iter().filter_map(|summary| count(summary, what)).sum::<usize>();
        let ended_well = if summaries.is_empty() { usize::from(has_succeeded) } else { sum(" passed") };

        let mut skips = reported_skips(output);
        // A test that skipped a part and then failed counts as failed.
        skips.retain(|skip| skip.is_case() || !output.contains(&format!("test {} ... FAILED", skip.name)));
        let passed = ended_well.saturating_sub(skips.iter().filter(|skip| !skip.is_case()).count());

        let mut ignored: Vec<Skip> = output.lines().filter_map(ignored_test).collect();
        // Other output can tear a line of the harness apart.
        ignored.resize(sum(" ignored"), Skip::new("unknown test", IGNORED));
        skips.append(&mut ignored);
        Report { passed, failed: sum(" failed").max(usize::from(!has_succeeded)), skips }
    }

    pub fn add(&mut self, other: Report) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skips.extend(other.skips);
    }
}

/// A number of `ok. 3 passed; 0 failed; 1 ignored; …`.
fn count(summary: &str, what: &str) -> Option<usize> {
    summary.split(';').find_map(|part| part.strip_suffix(what))?.split_whitespace().last()?.parse().ok()
}

fn ignored_test(line: &str) -> Option<Skip> {
    let (name, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    Some(Skip::new(name, result)).filter(Skip::is_ignored)
}

/// Several reasons of one test are joined.
pub fn reported_skips(output: &str) -> Vec<Skip> {
    let mut skips = Vec::<Skip>::new();
    for (_, text) in output.lines().filter_map(|line| line.split_once(MARK)) {
        let (name, reason) = text.split_once(": ").unwrap_or((text, "no reason is given"));
        match skips.iter_mut().find(|skip| skip.name == name) {
            Some(skip) if skip.reason.contains(reason) => {}
            Some(skip) => skip.reason += &format!("; {reason}"),
            None => skips.push(Skip::new(name, reason)),
        }
    }
    skips
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_skips_does_not_pass_and_counts_once() {
        let output = "test a::one ... SKIPPED: a::one: no fio: not found\nok\nSKIPPED: a::one: no root\n\
                      SKIPPED: a::one: no root\ntest a::two ... ok\ntest a::long ... ignored, takes minutes\n\
                      test result: ok. 2 passed; 0 failed; 1 ignored; 0 measured\n";
        let skips = vec![
            Skip::new("a::one", "no fio: not found; no root"),
            Skip::new("a::long", "ignored, takes minutes"),
        ];
        assert_eq!(Report::parse(output, true), Report { passed: 1, failed: 0, skips });
    }

    #[test]
    fn a_skipped_case_leaves_its_test_passed() {
        let output = "SKIPPED: guide [a.md:7]: no curl\ntest result: ok. 1 passed; 0 failed; 0 ignored;\n";
        let skips = vec![Skip::new("guide [a.md:7]", "no curl")];
        assert_eq!(Report::parse(output, true), Report { passed: 1, failed: 0, skips });
    }

    #[test]
    fn a_skip_hides_no_failure() {
        let output = "SKIPPED: a: old kernel\ntest a ... FAILED\ntest result: FAILED. 1 passed; 1 failed; 0 ignored;\n";
        assert_eq!(Report::parse(output, false), Report { passed: 1, failed: 1, skips: vec![] });
    }

    #[test]
    fn an_ignored_test_counts_even_if_its_line_is_torn() {
        let output = "test a ... a server's log\nignored\ntest result: ok. 0 passed; 0 failed; 1 ignored;\n";
        assert_eq!(Report::parse(output, true).skips, [Skip::new("unknown test", IGNORED)]);
    }
}
