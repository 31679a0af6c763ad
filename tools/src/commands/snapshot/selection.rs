//! Which snapshots `snapshot list` and `snapshot delete` mean: those of a path or a tree, by name or by pattern.

use crate::Outcome;
use admin::mds_link::MdsLink;
use admin::operations::listing::join;
use admin::operations::snapshots;
use regex::Regex;
use wire::mds_api::{ListedSnapshot, SnapshotInfo, check_snapshot_name};

#[derive(clap::Args)]
pub struct Selection {
    /// Also the snapshots of all that lies below the directory.
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// The snapshots whose names match: * stands for any characters, and ? for one. Quote it for the shell.
    #[arg(long = "match", value_name = "PATTERN", value_parser = parse_pattern)]
    pub pattern: Option<Regex>,
}

fn parse_pattern(text: &str) -> Outcome<Regex> {
    check_snapshot_name(&text.replace(['*', '?'], "x"))
        .map_err(|_| "a pattern has up to 128 letters, digits and any of ._:+-*?")?;
    let expression = regex::escape(text).replace(r"\*", ".*").replace(r"\?", ".");
    Regex::new(&format!("^{expression}$")).map_err(|error| error.to_string())
}

impl Selection {
    /// Their paths are whole ones. Without `recursive` their removed files are not looked for.
    pub fn find(&self, link: &mut MdsLink, path: &str, name: Option<&str>) -> Outcome<Vec<ListedSnapshot>> {
        let top = link.resolve(path)?.file;
        let is_wanted = |info: &SnapshotInfo| {
            name.is_none_or(|name| name == info.name)
                && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&info.name))
        };
        let about = |error| format!("{path}: {error}");
        let found: Vec<ListedSnapshot> = if self.recursive {
            let below = snapshots::list_below(link, top, is_wanted).map_err(about)?;
            below
                .into_iter()
                .map(|listed| ListedSnapshot { path: join(path, &listed.path), ..listed })
                .collect()
        } else {
            let own = snapshots::list(link, top).map_err(about)?.into_iter().filter(is_wanted);
            own.map(|info| ListedSnapshot { owner: top, path: path.into(), info, removed_bytes: None })
                .collect()
        };
        match name.filter(|_| found.is_empty()) {
            Some(name) => Err(format!("{path} has no snapshot '{name}'{}", self.nor_below())),
            None => Ok(found),
        }
    }

    /// Says that nothing was found.
    pub fn none_at(&self, path: &str) -> String {
        let which = if self.pattern.is_some() { " that match" } else { "" };
        format!("{path} has no snapshots{which}{}.", self.nor_below())
    }

    fn nor_below(&self) -> &'static str {
        if self.recursive { ", nor has anything below it" } else { "" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn matches(pattern: &[u8], name: &[u8]) -> bool {
        match pattern.split_first() {
            None => name.is_empty(),
            Some((b'*', rest)) => (0..=name.len()).any(|taken| matches(rest, &name[taken..])),
            Some((wanted, rest)) => name
                .split_first()
                .is_some_and(|(first, name)| [*first, b'?'].contains(wanted) && matches(rest, name)),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_the_two_wildcards_are_special(pattern in "[a*?+][a.+*?-]{0,3}", name in "[a.+-]{1,4}") {
            prop_assert_eq!(parse_pattern(&pattern).unwrap().is_match(&name), matches(pattern.as_bytes(), name.as_bytes()));
        }
    }
}
