//! `cargo xtask mutants`: the simulator must find each deliberate defect (shards/base/src/mutant.rs) within a budget of seeds.
//! The search is in tests/src/simulator/mutants.rs.

use crate::process::{Outcome, run};
use crate::test::Suite;

/// `mutants [--quick] [NAME...]`. It uses the build of `cargo xtask test`, which has the mutants' switches.
pub fn mutants(args: &[String]) -> Outcome {
    let (options, names) = split(args)?;
    run(Suite::build()?.program("simulator").args(options).arg("--mutants").args(names))
}

fn split(args: &[String]) -> Outcome<(Vec<&str>, Vec<&str>)> {
    let (options, names): (Vec<&str>, Vec<&str>) =
        args.iter().map(String::as_str).partition(|arg| arg.starts_with('-'));
    match options.iter().find(|option| **option != "--quick") {
        Some(unknown) => Err(format!("unknown option {unknown}; usage: mutants [--quick] [NAME...]")),
        None => Ok((options, names)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_stand_before_and_after_the_only_option() {
        let args = ["a", "--quick", "b"].map(String::from);
        assert_eq!(split(&args), Ok((vec!["--quick"], vec!["a", "b"])));
        assert!(split(&["--seeds".into()]).is_err());
    }
}
