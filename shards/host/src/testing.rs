//! Reports skips. Rust's test harness can't skip a test that has started, so the test prints a line and returns, and
//! `cargo xtask` counts it as skipped (docs/testing.md).

use std::io::Write;

/// Reports that this machine can't run the current test, or can't run all of it. The test does not count as passed.
pub fn skipped(why: &str) {
    report("", why);
}

/// Reports that the current test leaves out one of its many independent cases, such as a block of the guide.
pub fn skipped_case(case: &str, why: &str) {
    report(&format!(" [{case}]"), why);
}

fn report(suffix: &str, why: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unnamed thread");
    let line = format!("SKIPPED: {test}{suffix}: {}\n", why.trim().replace('\n', " "));
    // The harness would hide the output of `eprintln!`. One write keeps the line apart from those of other tests.
    std::io::stderr().write_all(line.as_bytes()).expect("a skip can be reported");
}
