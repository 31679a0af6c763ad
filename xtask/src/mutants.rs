//! `cargo xtask mutants`: the simulator must find each deliberate defect (base/src/sabotage.rs) within a budget of seeds.
//! Seeds change their meaning with the code, so each run searches anew.

use crate::process::{Outcome, cargo, run};
use std::process::{Command, Stdio};

/// Seeds of the usual plans, then of those with bad replicas, then of the harsh ones.
const BUDGET: [u32; 3] = [300, 500, 5000];
const QUICK_BUDGET: [u32; 3] = [40, 0, 0];
/// Mutants that one of the first few seeds finds.
const QUICK: &[&str] = &[
    "ack-before-secondaries",
    "ack-before-durable",
    "ack-before-size",
    "cache-ignores-writes",
    "keep-stale-cache",
    "keep-shared-units",
    "trust-absent-names",
    "trust-cached-paths",
    "write-to-shared",
];

fn simulator(verb: &str) -> Command {
    let mut command = cargo();
    command.args([verb, "--package", "pstorage-tests", "--features", "sabotage", "--bin", "simulator"]);
    command
}

/// What the simulator prints when it runs with this mutant.
fn simulate(mutant: &str, args: &[&str]) -> Outcome<String> {
    let mut command = simulator("run");
    command.args(["--quiet", "--", "--sabotage", mutant]).args(args);
    // A mutant that makes a server panic is found, and the message is in the result.
    let output = command.stderr(Stdio::null()).output().map_err(|e| format!("the simulator: {e}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The names in the answer to `--sabotage list`.
fn names(list: &str) -> Outcome<Vec<&str>> {
    let names = list.trim().strip_prefix("defects: all, ");
    Ok(names
        .ok_or_else(|| format!("the simulator did not list its mutants: '{list}'"))?
        .split(", ")
        .collect())
}

/// Whether the search has found the mutant. Anything else than a result is an error, not a miss.
fn is_found(mutant: &str, output: &str) -> Outcome<bool> {
    match output.lines().find_map(|line| line.strip_prefix(mutant)?.strip_prefix(": ")) {
        Some(result) if result.starts_with("found ") => Ok(true),
        Some(result) if result.starts_with("NOT found ") => Ok(false),
        _ => Err(format!("the simulator exited without a result for {mutant}: '{}'", output.trim())),
    }
}

fn search(mutant: &str, [usual, bad, harsh]: [u32; 3]) -> Outcome<bool> {
    for (seeds, plans) in [(usual, &[][..]), (bad, &["--bad-replicas"]), (harsh, &["--harsh"])]
        .into_iter()
        .filter(|(seeds, _)| *seeds > 0)
    {
        let output = simulate(mutant, &[&["--seeds", &seeds.to_string()], plans].concat())?;
        let is_found = is_found(mutant, &output)?;
        let result = output.lines().find(|line| line.starts_with(mutant)).unwrap_or_default();
        println!("{}{result}", plans.first().map(|flag| format!("{flag}: ")).unwrap_or_default());
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `mutants [--quick] [NAME...]`
pub fn mutants(args: &[String]) -> Outcome {
    let (options, named): (Vec<&str>, Vec<&str>) =
        args.iter().map(String::as_str).partition(|arg| arg.starts_with('-'));
    if let Some(unknown) = options.iter().find(|option| **option != "--quick") {
        return Err(format!("unknown option {unknown}; usage: mutants [--quick] [NAME...]"));
    }
    let is_quick = !options.is_empty();
    run(&mut simulator("build"))?;
    let list = simulate("list", &[])?;
    let all = names(&list)?;
    let chosen = match (&named[..], is_quick) {
        ([], true) => QUICK,
        ([], false) => &all,
        (named, _) => named,
    };
    if let Some(unknown) = chosen.iter().find(|name| !all.contains(name)) {
        return Err(format!("there is no mutant {unknown}; there are: {}", all.join(", ")));
    }
    let mut missed = Vec::new();
    for mutant in chosen {
        if !search(mutant, if is_quick { QUICK_BUDGET } else { BUDGET })? {
            missed.push(*mutant);
        }
    }
    if !missed.is_empty() {
        return Err(format!(
            "{} of {} mutants were not found: {}",
            missed.len(),
            chosen.len(),
            missed.join(", ")
        ));
    }
    Ok(println!("all {} mutants were found", chosen.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_result_about_the_mutant_counts() {
        assert_eq!(names("defects: all, a, b-c\n"), Ok(vec!["a", "b-c"]));
        assert!(names("").is_err());
        assert_eq!(is_found("a", "a: found after 2 seeds, 1 s, by seed 1: lost\nOK"), Ok(true));
        assert_eq!(is_found("a", "a: NOT found by 40 seeds, 9 s\nFAILED"), Ok(false));
        assert!(is_found("a", "a-b: found after 2 seeds").is_err() && is_found("a", "").is_err());
    }
}
