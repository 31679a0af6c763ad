//! The skips that a release may have: tests/allowed-skips.txt.

use super::report::Skip;
use crate::process::{Outcome, top};

pub const FILE: &str = "tests/allowed-skips.txt";

/// Names and reasons are patterns.
pub struct AllowedSkips(Vec<Skip>);

impl AllowedSkips {
    pub fn read() -> Outcome<AllowedSkips> {
        Self::parse(&std::fs::read_to_string(top().join(FILE)).map_err(|e| format!("{FILE}: {e}"))?)
    }

    pub fn parse(text: &str) -> Outcome<AllowedSkips> {
        let entry = |(number, line): (usize, &str)| {
            let fields: Vec<&str> = line.split('|').map(str::trim).collect();
            match fields[..] {
                [name, reason, _] if fields.iter().all(|field| !field.trim_matches('*').is_empty()) => {
                    Ok(Skip::new(name, reason))
                }
                _ => Err(format!(
                    "{FILE}:{number}: expected 'NAME | REASON | WHY A RELEASE CAN DO WITHOUT IT'"
                )),
            }
        };
        let lines =
            (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
        lines.map(entry).collect::<Outcome<_>>().map(AllowedSkips)
    }

    pub fn contains(&self, skip: &Skip) -> bool {
        self.0.iter().any(|entry| matches(&entry.name, &skip.name) && matches(&entry.reason, &skip.reason))
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == text, |prefix| text.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_is_allowed_only_for_its_listed_reason() {
        let allowed =
            AllowedSkips::parse("# Comment\n\na::b | no root | why\nguide [* | marked: * | why\n").unwrap();
        for (name, reason, is_allowed) in [
            ("a::b", "no root", true),
            ("a::b", "no fio", false),
            ("a::b", "no root; no fio", false),
            ("a::b_too", "no root", false),
            ("guide [a.md:1]", "marked: needs libvirt", true),
            ("guide [a.md:1]", "no curl here", false),
        ] {
            assert_eq!(allowed.contains(&Skip::new(name, reason)), is_allowed, "{name}: {reason}");
        }
    }

    #[test]
    fn an_entry_needs_a_name_a_reason_and_a_justification() {
        for line in ["a", "a | b", "a | b | ", "a | * | c", "* | b | c", "a | b | c | d"] {
            assert!(
                AllowedSkips::parse(&format!("\n{line}")).is_err_and(|why| why.contains(".txt:2: ")),
                "{line}"
            );
        }
        AllowedSkips::read().unwrap();
    }
}
