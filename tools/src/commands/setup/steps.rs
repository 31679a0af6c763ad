//! Runs the steps of a command and shows them, or with `--dry-run` only shows them.

use crate::Outcome;
use indicatif::{ProgressBar, ProgressStyle};
use std::cell::RefCell;
use std::time::Duration;

const REDRAW_EVERY: Duration = Duration::from_millis(200);

pub struct Steps {
    is_dry_run: bool,
    is_json: bool,
    /// Each step's state and text.
    shown: RefCell<Vec<(&'static str, String)>>,
}

impl Steps {
    pub fn new(is_dry_run: bool, is_json: bool) -> Steps {
        Steps { is_dry_run, is_json, shown: RefCell::default() }
    }

    pub fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// `None` in a dry run.
    pub fn run<T>(&self, what: &str, work: impl FnOnce() -> Outcome<T>) -> Outcome<Option<T>> {
        self.run_without_spinner(what, || {
            let style = ProgressStyle::with_template("[{elapsed:>4}] {wide_msg}").expect("a valid template");
            let bar = ProgressBar::new_spinner().with_style(style);
            bar.set_message(shards::output::one_line(what).into_owned());
            bar.enable_steady_tick(REDRAW_EVERY);
            let outcome = work();
            bar.finish_and_clear();
            outcome
        })
    }

    /// For work that shows its own progress.
    pub fn run_without_spinner<T>(
        &self,
        what: &str,
        work: impl FnOnce() -> Outcome<T>,
    ) -> Outcome<Option<T>> {
        if self.is_dry_run {
            self.show("todo", what);
            return Ok(None);
        }
        let done = work().map_err(|why| {
            format!("can't {what}: {}. Repeat the command to continue", why.trim_end_matches('.'))
        })?;
        self.show("done", what);
        Ok(Some(done))
    }

    /// Runs a step unless its result is there.
    pub fn ensure(&self, is_there: bool, what: &str, work: impl FnOnce() -> Outcome) -> Outcome {
        if is_there {
            self.keep(what);
            return Ok(());
        }
        self.run(what, work).map(drop)
    }

    pub fn keep(&self, what: &str) {
        self.show("kept", what);
    }

    pub fn skip(&self, what: &str, why: &str) {
        self.show("skip", &format!("{what}: {why}"));
    }

    fn show(&self, state: &'static str, what: &str) {
        if !self.is_json {
            println!("[{state}] {what}");
        }
        self.shown.borrow_mut().push((state, what.into()));
    }

    pub fn to_json(&self) -> serde_json::Value {
        let step = |(state, what): &(&str, String)| serde_json::json!({ "state": state, "step": what });
        self.shown.borrow().iter().map(step).collect()
    }
}
