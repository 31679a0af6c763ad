//! Runs commands that run tests, and adds up their results. The output of a job is shown only if it fails.

use super::passed::PassedJobs;
use super::report::{Report, Skip, reported_skips};
use crate::process::Outcome;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

/// The exit code of a script that has reported a skip (tests/skip.sh).
const SKIP_CODE: i32 = 77;
/// Numbers the logs of jobs.
static STARTED: AtomicUsize = AtomicUsize::new(0);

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
        let text = String::from_utf8_lossy(&std::fs::read(log)?).into_owned();
        std::fs::remove_file(log)?;
        let status = status?;
        let has_skipped = status.code() == Some(SKIP_CODE) && !reported_skips(&text).is_empty();
        Ok((status.success() || has_skipped, text))
    }
}

#[derive(Default)]
struct Results {
    total: Report,
    /// Name and output of each job that failed.
    failures: Vec<(String, String)>,
}

/// The results of jobs on any number of threads.
pub struct Tally {
    began: Instant,
    results: Mutex<Results>,
    passed: Option<PassedJobs>,
}

impl Tally {
    pub fn new() -> Tally {
        Tally::resuming(None)
    }

    /// The jobs in `passed` count without another run, and those that pass now are added there.
    pub fn resuming(passed: Option<PassedJobs>) -> Tally {
        Tally { began: Instant::now(), results: Mutex::default(), passed }
    }

    /// Runs a job to its end.
    pub fn run(&self, mut job: Job) {
        let command_line = format!("{:?}", job.command);
        if let Some(output) = self.passed.as_ref().and_then(|passed| passed.output_of(&command_line)) {
            self.results().total.add(Report::parse(&output, true));
            return println!("{:>7} earlier  {}", "ok", job.name);
        }
        let began = Instant::now();
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let log = std::env::temp_dir().join(format!("pstorage-test-{}-{number}.log", std::process::id()));
        let (is_ok, output) = job.run(&log).unwrap_or_else(|e| (false, format!("could not be run: {e}")));
        let report = Report::parse(&output, is_ok);
        let word = match is_ok {
            true if report.passed == 0 && !report.skips.is_empty() => "skipped",
            true => "ok",
            false => "FAILED",
        };
        if let Some(passed) = self.passed.as_ref().filter(|_| is_ok && report.passed > 0) {
            self.step(
                "the record of passed jobs",
                passed.add(&command_line, &output).map_err(|e| e.to_string()),
            );
        }
        let mut results = self.results();
        results.total.add(report);
        println!("{word:>7} {:>5.1} s  {}", began.elapsed().as_secs_f64(), job.name);
        if !is_ok {
            // The report at the end can be a quarter of an hour away.
            if std::fs::write(&log, &output).is_ok() {
                println!("        its output is in {}", log.display());
            }
            results.failures.push((job.name, output));
        }
    }

    /// Records a failure of something other than a job.
    pub fn fail(&self, name: &str, why: String) {
        let mut results = self.results();
        results.total.failed += 1;
        results.failures.push((name.into(), why));
    }

    /// Records the failure of a step that other tests can do without.
    pub fn step<T>(&self, name: &str, outcome: Outcome<T>) -> Option<T> {
        outcome.map_err(|why| self.fail(name, why)).ok()
    }

    pub fn skips(&self) -> Vec<Skip> {
        self.results().total.skips.clone()
    }

    /// Takes back the skip of an ignored test that is going to run.
    pub fn forget_ignored(&self, test: &str) {
        let skips = &mut self.results().total.skips;
        if let Some(at) = skips.iter().position(|skip| skip.is_ignored() && skip.name == test) {
            skips.remove(at);
        }
    }

    /// Runs jobs in their order, `at_once` at a time.
    pub fn run_all(&self, jobs: Vec<Job>, at_once: usize) {
        let queue = Mutex::new(jobs.into_iter());
        let next = || queue.lock().expect("no panic under this lock").next();
        std::thread::scope(|scope| {
            for _ in 0..at_once {
                scope.spawn(|| std::iter::from_fn(next).for_each(|job| self.run(job)));
            }
        });
    }

    /// Shows the skips, the output of the jobs that failed, and the sums.
    pub fn finish(self) -> Outcome {
        let mut results = self.results();
        results.total.skips.sort();
        let Report { passed, failed, skips } = &results.total;
        println!();
        skips.iter().for_each(|skip| println!("{skip}"));
        for (name, output) in &results.failures {
            println!("\n==== {name}");
            output.lines().filter(|line| !line.ends_with(" ... ok")).for_each(|line| println!("{line}"));
        }
        let [ignored, cases] =
            [Skip::is_ignored, Skip::is_case].map(|is| skips.iter().filter(|skip| is(skip)).count());
        println!("\nThe tests took {} s.", self.began.elapsed().as_secs());
        println!(
            "Of the skips, {ignored} are ignored tests and {cases} are cases within tests, such as blocks of the guide."
        );
        println!("{passed} passed, {failed} failed, {} skipped", skips.len());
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
pub mod tests {
    use super::*;

    pub fn shell(line: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", line]);
        Job::new(line, command)
    }

    fn counts(tally: &Tally) -> [usize; 3] {
        let total = &tally.results().total;
        [total.passed, total.failed, total.skips.len()]
    }

    #[test]
    fn a_script_passes_fails_or_skips_with_a_reason() {
        let skip = format!(". '{}/tests/skip.sh'; skip no root", crate::process::top().display());
        for (line, expected) in
            [("true", [1, 0, 0]), ("false", [0, 1, 0]), (&skip, [0, 0, 1]), ("exit 77", [0, 1, 0])]
        {
            let tally = Tally::new();
            tally.run(shell(line));
            assert_eq!(counts(&tally), expected, "{line}");
            assert_eq!(tally.finish().is_ok(), line == "true", "{line}");
        }
    }

    #[test]
    fn a_resumed_run_repeats_all_jobs_but_those_that_have_passed() {
        let dir = std::env::temp_dir().join(format!("xtask-passed-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let ends = [("passes", "true"), ("fails", "false"), ("skips", "echo 'SKIPPED: it: no fio'")];
        for _ in 0..2 {
            let tally = Tally::resuming(Some(PassedJobs::in_dir(dir.join("passed"))));
            for (name, end) in ends {
                tally.run(shell(&format!("echo >> '{}'; {end}", dir.join(name).display())));
            }
            assert_eq!(counts(&tally), [1, 1, 1]);
        }
        assert_eq!(ends.map(|(name, _)| std::fs::read(dir.join(name)).unwrap().len()), [1, 2, 2]);
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn results_are_added_up_and_any_failed_job_fails_the_run() {
        let passing = || shell("echo 'test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured'");
        let tally = Tally::new();
        tally.run_all(vec![passing(), passing(), passing()], 2);
        assert_eq!(counts(&tally), [9, 0, 3]);
        assert_eq!(tally.finish(), Ok(()));

        let tally = Tally::new();
        let missing = Job::new("missing", Command::new("/nonexistent"));
        tally.run_all(vec![passing(), shell("kill -9 $$"), missing], 1);
        assert_eq!(tally.finish(), Err("failed: kill -9 $$, missing".into()));
        assert_eq!(Tally::new().finish(), Err("no test was run".into()));
    }
}
