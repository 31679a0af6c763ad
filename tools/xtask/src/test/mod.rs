//! `cargo xtask test` and `quick`: the tests of `cargo test --workspace`, arranged so that no core is idle.
//!
//! Tests with real processes mostly wait, so several run at once, each in a process and in namespaces of its own. What
//! only computes (the build of the unit tests, and the simulator) runs beside them at a lower priority.

pub mod clippy;
pub mod doc_tests;
mod job;
pub mod optimisation;
mod programs;

use crate::process::{Outcome, cargo, run};
use job::{Job, Tally};
pub use programs::TestPrograms;
use std::process::Command;

/// Tests with real processes that run at once, for each core.
const WAITING_TESTS_PER_CORE: usize = 3;
/// Their limit on any machine: each may hold 2 GB in memory, and the longest test takes a minute and a half anyway.
const MAX_WAITING_TESTS: usize = 12;
/// The priorities are not the lowest: the loads of tests take all the CPU time that they get. The simulator should end
/// last, because it alone can keep all cores busy.
const UNIT_NICENESS: &str = "2";
const SIMULATOR_NICENESS: &str = "9";
/// The longest test, which therefore starts first. It limits no stalls, so it runs beside the cluster tests.
const GUIDE: &str = "guide::";
/// The tests of the simulator that `quick` leaves out: each takes more than ten seconds of CPU time.
const LONG_SIMULATIONS: [&str; 4] = ["the_seeds_hold", "mutants::", "harsh_seeds_hold", "instructions::"];

/// All tests whose names contain one of `filters`; all if there is none.
pub fn all(filters: &[String]) -> Outcome {
    let programs = TestPrograms::build()?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let (guide, timed): (Vec<Job>, Vec<Job>) =
        programs.jobs("timed", filters)?.into_iter().partition(|job| job.name.contains(GUIDE));
    let waiting = guide.into_iter().chain(programs.jobs("cluster", filters)?).collect();
    let simulator = programs.whole("simulator", filters);
    let tally = Tally::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            tally.run(Job::new("doc tests", niced(&doc_tests::command(filters), UNIT_NICENESS)));
            if tally
                .run(Job::new("build of the unit tests", niced(unit_tests().arg("--no-run"), UNIT_NICENESS)))
            {
                match programs::unit_tests(unit_tests()) {
                    Ok(units) => {
                        tally.run_all(units.into_iter().map(|unit| unit_job(unit, filters)).collect(), cores)
                    }
                    Err(why) => tally.fail("list of the unit tests", why),
                }
            }
        });
        scope.spawn(|| tally.run(Job::new("simulator", niced(&simulator, SIMULATOR_NICENESS))));
        tally.run_all(waiting, (cores * WAITING_TESTS_PER_CORE).min(MAX_WAITING_TESTS));
        // These limit how long requests stall, and keep most of a core busy with their load.
        tally.run_all(timed, (cores * 3 / 2).min(MAX_WAITING_TESTS));
    });
    tally.finish()
}

/// The format, and the unit tests and short simulations whose names contain one of `filters`.
pub fn quick(filters: &[String]) -> Outcome {
    run(cargo().args(["fmt", "--all", "--check"]))?;
    let skips = LONG_SIMULATIONS.iter().flat_map(|name| ["--skip", name]);
    run(unit_tests().args(["--test", "simulator", "--"]).args(skips).args(filters))
}

/// `--workspace` gives every build the same features, so that none of them compiles a dependency again.
fn unit_tests() -> Command {
    let mut command = cargo();
    optimisation::wrap(&mut command);
    command.args(["test", "--workspace", "--no-fail-fast", "--lib", "--bin", "pcs-lab", "--bin", "xtask"]);
    command
}

/// Cargo would run the programs one after the other, and most have one long test that leaves the other cores idle.
fn unit_job((name, mut command): (String, Command), filters: &[String]) -> Job {
    Job::new(&format!("unit tests of {name}"), niced(command.args(filters), UNIT_NICENESS))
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
