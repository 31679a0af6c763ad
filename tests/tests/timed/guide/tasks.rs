//! Checks that an administrator finds each common task by searching the guide for the usual word.

use super::guide;
use std::fs;

/// The word that people search for, and the chapter with the section that answers it.
const TASKS: [(&str, &str); 16] = [
    ("reboot", "maintenance.md"),
    ("maintenance", "maintenance.md"),
    ("replac", "maintenance.md"),
    ("remov", "hosts.md"),
    ("restore", "backups.md"),
    ("capacity", "chunk-servers.md"),
    ("rebalanc", "chunk-servers.md"),
    ("rebuild traffic", "chunk-servers.md"),
    ("upgrad", "upgrading.md"),
    ("monitoring", "monitoring.md"),
    ("iops", "monitoring.md"),
    ("ipv6", "setting-up.md"),
    ("quorum", "metadata-servers.md"),
    ("scrub", "troubleshooting.md"),
    ("backup", "backups.md"),
    ("latency", "troubleshooting.md"),
];

fn lowercase(chapter: &str) -> String {
    fs::read_to_string(guide().join(chapter)).unwrap_or_else(|e| panic!("{chapter}: {e}")).to_lowercase()
}

#[test]
fn common_tasks_have_a_heading_and_a_line_in_the_index_with_the_usual_word() {
    let readme = lowercase("README.md");
    let index = readme.split("\n## ").find(|section| section.starts_with("common tasks")).expect("the index");
    for (word, chapter) in TASKS {
        let text = lowercase(chapter);
        // Every second part is a block of code, in which `#` is a prompt.
        let mut prose = text.split("```").step_by(2).flat_map(str::lines);
        assert!(
            prose.any(|line| line.starts_with('#') && line.contains(word)),
            "{chapter}: no heading '{word}'"
        );
        let leads_there = |row: &str| row.contains(word) && row.contains(&format!("]({chapter}"));
        assert!(index.lines().any(leads_there), "README.md: no task '{word}' that links to {chapter}");
    }
}
