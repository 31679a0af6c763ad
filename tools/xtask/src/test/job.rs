//! Runs commands that run tests, and adds up their results. The output of a job is shown only if it fails.

use crate::process::Outcome;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

pub struct Job {
    pub name: String,
    command: Command,
}

impl Job {
    pub fn new(name: &str, command: Command) -> Job {
        Job { name: name.into(), command }
    }

    /// Whether the job succeeded, and all its output. The output goes through a file, since a server that the job has
    /// left behind would keep a pipe open.
    fn run(&mut self, log: &Path) -> io::Result<(bool, String)> {
        let file = File::create_new(log)?;
        let status = self.command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status();
        let text = std::fs::read(log)?;
        std::fs::remove_file(log)?;
        Ok((status?.success(), String::from_utf8_lossy(&text).into_owned()))
    }
}

/// Numbers of tests.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct Counts {
    passed: usize,
    failed: usize,
    ignored: usize,
}

impl Counts {
    /// Adds the lines `test result: ok. 3 passed; 0 failed; 1 ignored; …` of an output.
    fn add(&mut self, output: &str) {
        for result in output.lines().filter_map(|line| line.strip_prefix("test result: ")) {
            let count = |what: &str| {
                let before = result.split(';').find_map(|part| part.strip_suffix(what))?;
                before.split_whitespace().last()?.parse::<usize>().ok()
            };
            self.passed += count(" passed").unwrap_or(0);
            self.failed += count(" failed").unwrap_or(0);
            self.ignored += count(" ignored").unwrap_or(0);
        }
    }
}

#[derive(Default)]
struct Results {
    counts: Counts,
    /// Name and output of each job that failed.
    failures: Vec<(String, String)>,
}

/// The results of jobs on any number of threads.
pub struct Tally {
    began: Instant,
    started: AtomicUsize,
    results: Mutex<Results>,
}

impl Tally {
    pub fn new() -> Tally {
        Tally { began: Instant::now(), started: AtomicUsize::new(0), results: Mutex::default() }
    }

    /// Runs a job to its end. Returns whether it succeeded.
    pub fn run(&self, mut job: Job) -> bool {
        let began = Instant::now();
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let log = std::env::temp_dir().join(format!("pstorage-test-{}-{number}.log", std::process::id()));
        let (is_ok, output) = job.run(&log).unwrap_or_else(|e| (false, format!("could not be run: {e}")));
        let mut results = self.results();
        results.counts.add(&output);
        let word = match is_ok {
            true if output.contains("ok. 0 passed; 0 failed; 1 ignored") && !output.contains(" ... ok") => {
                "ignored"
            }
            true => "ok",
            false => "FAILED",
        };
        println!("{word:>7} {:>5.1} s  {}", began.elapsed().as_secs_f64(), job.name);
        output
            .lines()
            .filter_map(|line| Some(&line[line.find("SKIPPED: ")?..]))
            .for_each(|line| println!("{line}"));
        if !is_ok {
            // The report at the end can be a quarter of an hour away.
            if std::fs::write(&log, &output).is_ok() {
                println!("        its output is in {}", log.display());
            }
            results.failures.push((job.name, output));
        }
        is_ok
    }

    /// Records a failure of something other than a job.
    pub fn fail(&self, name: &str, why: String) {
        self.results().failures.push((name.into(), why));
    }

    /// Runs jobs in their order, `at_once` at a time.
    pub fn run_all(&self, jobs: Vec<Job>, at_once: usize) {
        let queue = Mutex::new(jobs.into_iter());
        let next = || queue.lock().expect("no panic under this lock").next();
        std::thread::scope(|scope| {
            for _ in 0..at_once {
                scope.spawn(|| std::iter::from_fn(next).for_each(|job| _ = self.run(job)));
            }
        });
    }

    /// Shows the output of the jobs that failed, and the sums.
    pub fn finish(self) -> Outcome {
        let results = self.results();
        for (name, output) in &results.failures {
            println!("\n==== {name}");
            output.lines().filter(|line| !line.ends_with(" ... ok")).for_each(|line| println!("{line}"));
        }
        let Counts { passed, failed, ignored } = results.counts;
        println!("\nThe tests took {} s.", self.began.elapsed().as_secs());
        println!("{passed} passed, {failed} failed, {ignored} skipped");
        let names: Vec<&str> = results.failures.iter().map(|(name, _)| name.as_str()).collect();
        match (names.is_empty(), passed) {
            (false, _) => Err(format!("failed: {}", names.join(", "))),
            (true, 0) => Err("no test was run".into()),
            (true, _) => Ok(()),
        }
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().expect("no panic under this lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(line: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", line]);
        Job::new(line, command)
    }

    #[test]
    fn results_are_added_up_and_any_failed_job_fails_the_run() {
        let passing = || shell("echo 'test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured'");
        let tally = Tally::new();
        tally.run_all(vec![passing(), passing(), passing()], 2);
        assert_eq!(tally.results().counts, Counts { passed: 9, failed: 0, ignored: 3 });
        assert_eq!(tally.finish(), Ok(()));

        let tally = Tally::new();
        let missing = Job::new("missing", Command::new("/nonexistent"));
        tally.run_all(vec![passing(), shell("kill -9 $$"), missing], 1);
        assert_eq!(tally.finish(), Err("failed: kill -9 $$, missing".into()));
        assert_eq!(Tally::new().finish(), Err("no test was run".into()));
    }
}
