//! Any bytes as the output of `smartctl --json`: a report or none, never a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|output: &[u8]| {
    if let Some(report) = engine::drives::smart::parse(output) {
        assert!(report.warnings.iter().all(|warning| !warning.is_empty()));
    }
});
