//! `cargo xtask test` and `quick`: the tests of the workspace and of the CSI driver, arranged so that no core is idle.
//!
//! Tests with real processes mostly wait, so several run at once, each in a process and in namespaces of its own. What
//! only computes (the build of the unit tests, and the simulator) runs beside them at a lower priority.

mod allowed;
pub mod csi;
mod job;
mod passed;
mod programs;
pub mod release;
mod report;
pub mod steady;

use crate::process::{Outcome, cargo, run};
use job::{Job, Tally};
pub use programs::Suite;
use programs::{Artifacts, TestProgram, test_cargo};
use std::process::Command;

/// Tests with real processes that run at once, for each core.
const WAITING_TESTS_PER_CORE: usize = 3;
/// Their limit on any machine: each may hold 2 GB in memory, and the longest test takes a minute and a half anyway.
const MAX_WAITING_TESTS: usize = 12;
/// The priorities are not the lowest: the loads of tests take all the CPU time that they get.
const UNIT_NICENESS: &str = "2";
/// For the compiler and the simulator, which keep all cores busy for minutes and have no timeouts.
const BACKGROUND_NICENESS: &str = "9";
/// The longest test, which therefore starts first. It limits no stalls, so it runs beside the cluster tests.
const GUIDE: &str = "guide::";
const SMALL_GROWTH: &str = "growth --small";
/// The tests of the simulator that `quick` leaves out: each takes more than ten seconds of CPU time.
const LONG_SIMULATIONS: [&str; 3] = ["the_seeds_hold", "mutants::", "harsh_seeds_hold"];
/// `--workspace` gives every build the same features, so that none of them compiles a dependency again.
const UNIT_TESTS: [&str; 10] =
    ["test", "--no-run", "--workspace", "--lib", "--bin", "growth", "--bin", "pcs-lab", "--bin", "xtask"];

/// All tests whose names contain one of `filters`; all if there is none.
pub fn all(filters: &[String]) -> Outcome {
    let (suite, tally) = (Suite::build()?, Tally::new());
    run_short_tests(&suite, filters, &tally)?;
    tally.finish()
}

/// The format, and the unit tests and short simulations whose names contain one of `filters`.
pub fn quick(filters: &[String]) -> Outcome {
    run(cargo().args(["fmt", "--all", "--check"]))?;
    let programs = Artifacts::build(cargo().args(UNIT_TESTS).args(["--test", "simulator"]))?.tests;
    let mut args = LONG_SIMULATIONS.map(|name| format!("--skip={name}")).to_vec();
    args.extend_from_slice(filters);
    let tally = Tally::new();
    run_whole(&programs, &args, &tally);
    tally.finish()
}

/// Runs the selected tests that are not ignored. Returns all test programs.
fn run_short_tests(suite: &Suite, filters: &[String], tally: &Tally) -> Outcome<Vec<TestProgram>> {
    let integration = ["cluster", "timed", "simulator"].map(|name| suite.tests(name));
    let [cluster, timed, simulator] = &integration;
    let (guide, timed): (Vec<Job>, Vec<Job>) =
        suite.jobs(timed, filters)?.into_iter().partition(|job| job.name.contains(GUIDE));
    let waiting = guide.into_iter().chain(suite.jobs(cluster, filters)?).collect();
    let driver = csi::build(suite)?;
    let mut units = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| units = run_unit_tests(filters, tally));
        scope.spawn(|| {
            tally.run(Job::new("simulator", niced(&simulator.whole(filters), BACKGROUND_NICENESS)))
        });
        if filters.is_empty() || filters.iter().any(|filter| SMALL_GROWTH.contains(filter)) {
            let growth = niced(suite.program("growth").arg("--small"), BACKGROUND_NICENESS);
            scope.spawn(|| tally.run(Job::new(SMALL_GROWTH, growth)));
        }
        std::thread::scope(|scope| {
            scope.spawn(|| {
                tally.step("list of the CSI tests", csi::run_tests(suite, &driver, filters, tally))
            });
            tally.run_all(waiting, (cores() * WAITING_TESTS_PER_CORE).min(MAX_WAITING_TESTS));
        });
        // These limit how long requests stall, and keep most of a core busy with their load.
        tally.run_all(timed, (cores() * 3 / 2).min(MAX_WAITING_TESTS));
    });
    Ok([integration.to_vec(), driver, units].concat())
}

/// Builds and runs the unit tests and the examples in the documentation. Returns the programs of the unit tests.
fn run_unit_tests(filters: &[String], tally: &Tally) -> Vec<TestProgram> {
    let built =
        Artifacts::build(&mut niced(test_cargo().args(UNIT_TESTS).arg("--quiet"), BACKGROUND_NICENESS));
    let programs = tally.step("build of the unit tests", built).unwrap_or_default().tests;
    run_whole(&programs, filters, tally);
    let mut examples = test_cargo();
    examples.args(["test", "--workspace", "--doc", "--no-fail-fast", "--"]).args(filters);
    tally.run(Job::new("doc tests", niced(&examples, UNIT_NICENESS)));
    programs
}

/// Cargo would run the programs one after the other, and most have one long test that leaves the other cores idle.
fn run_whole(programs: &[TestProgram], args: &[String], tally: &Tally) {
    let job = |program: &TestProgram| {
        Job::new(&format!("unit tests of {}", program.name), niced(&program.whole(args), UNIT_NICENESS))
    };
    tally.run_all(programs.iter().map(job).collect(), cores());
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The same command at a lower priority.
fn niced(command: &Command, niceness: &str) -> Command {
    let mut nice = crate::process::command("nice");
    nice.args(["-n", niceness]).arg(command.get_program()).args(command.get_args());
    nice.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if let Some(dir) = command.get_current_dir() {
        nice.current_dir(dir);
    }
    nice
}
