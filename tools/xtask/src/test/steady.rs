//! `cargo xtask steady-test`: repeats the tests beside a busy loop, which brings out their races.

use super::job::Tally;
use super::programs::Suite;
use crate::process::Outcome;
use std::num::NonZeroU32;

const USAGE: &str = "usage: steady-test [--runs N] [FILTER...]";
const DEFAULT_RUNS: u32 = 10;

pub fn test(args: &[String]) -> Outcome {
    let (runs, filters) = parse(args).ok_or(USAGE)?;
    let suite = Suite::build()?;
    std::thread::spawn(|| {
        loop {
            std::hint::black_box(());
        }
    });
    let mut failures = Vec::new();
    for run in 1..=runs {
        println!("Run {run} of {runs}");
        let tally = Tally::new();
        super::run_short_tests(&suite, filters, &tally)?;
        failures.extend(tally.finish().err().map(|why| format!("run {run}: {why}")));
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// The number of runs, and the filters.
fn parse(args: &[String]) -> Option<(u32, &[String])> {
    let (runs, filters) = match args {
        [flag, runs, filters @ ..] if flag == "--runs" => (runs.parse::<NonZeroU32>().ok()?.get(), filters),
        filters => (DEFAULT_RUNS, filters),
    };
    filters.iter().all(|filter| !filter.starts_with('-')).then_some((runs, filters))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_runs_is_above_zero_and_comes_first() {
        let parsed = |line: &str| {
            let args: Vec<String> = line.split_whitespace().map(String::from).collect();
            parse(&args).map(|(runs, filters)| (runs, filters.len()))
        };
        assert_eq!(["", "a b", "--runs 3 a"].map(parsed), [Some((10, 0)), Some((10, 2)), Some((3, 1))]);
        assert_eq!(["--runs", "--runs 0", "--runs x", "a --runs 2"].map(parsed), [None; 4]);
    }
}
