//! Generates the guide's tables of commands, options, attributes and settings, and checks that the pages have them.
//!
//! Settings come from the metadata server's table. The others come from `-h`, which each program prints from the table
//! that its parser uses. docs/testing.md, "The guide", describes the markers.

use super::guide;
use pstorage_tests::guide::chapters;
use pstorage_tests::processes::run;
use regex::{Captures, Regex};
use std::fs;

/// Options that commands.md describes once for all commands.
const COMMON: [&str; 6] = ["--cluster", "--etc", "--json", "--help", "-p", "help"];
/// In a list of the help, a line that is indented further than this continues the entry above it.
const MAX_ENTRY_INDENT: usize = 6;

/// A list in the help of a command, such as "Options:".
struct Section {
    title: String,
    entries: Vec<Entry>,
}

struct Entry {
    name: String,
    meaning: String,
}

fn sections(command: &str) -> Vec<Section> {
    let words: Vec<&str> = command.split(' ').chain(["-h"]).collect();
    let help = run(words[0], &words[1..]);
    assert_eq!(help.code, 0, "{command} -h: {}", help.text);
    let mut sections: Vec<Section> = Vec::new();
    for line in help.text.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if indent == 0 {
            sections.push(Section { title: text.trim_end_matches(':').to_lowercase(), entries: Vec::new() });
            continue;
        }
        let entries = &mut sections.last_mut().expect("the help begins at the margin").entries;
        // clap wraps a list that it has not laid out itself, such as the mount options, without further indentation.
        let has_name = text.contains("  ") || text.starts_with('-');
        match entries.last_mut() {
            Some(entry) if indent > MAX_ENTRY_INDENT || !has_name => entry.meaning += &format!(" {text}"),
            _ => {
                let (name, meaning) = text.split_once("  ").unwrap_or((text, ""));
                entries.push(Entry { name: name.replace(['<', '>'], ""), meaning: meaning.into() });
            }
        }
    }
    sections
}

fn table(section: &Section) -> String {
    let is_common = |entry: &Entry| entry.name.split(' ').any(|word| COMMON.contains(&word));
    let mut table = format!("| {} | meaning |\n|---|---|\n", section.title);
    for entry in section.entries.iter().filter(|entry| !is_common(entry)) {
        let cells = [&entry.name, &entry.meaning].map(|cell| cell.trim().replace('|', "\\|"));
        table += &format!("| `{}` | {} |\n", cells[0], cells[1]);
    }
    table
}

fn settings() -> String {
    let mut table = String::from("| key | default | unit | range | meaning |\n|---|---|---|---|---|\n");
    for setting in mds::state::State::new().cluster().settings() {
        table += &format!(
            "| `{}` | {} | {} | {} to {} | {} |\n",
            setting.key, setting.default, setting.unit, setting.least, setting.most, setting.meaning
        );
    }
    table
}

/// `source` is `settings`, or `TITLE of COMMAND` for all lists in the command's help whose titles end with `TITLE`.
fn generate(source: &str) -> String {
    if source == "settings" {
        return settings();
    }
    let (title, command) = source.split_once(" of ").unwrap_or_else(|| panic!("unknown source '{source}'"));
    let is_wanted = |section: &&Section| section.title.ends_with(title) && !section.entries.is_empty();
    let tables: Vec<String> = sections(command).iter().filter(is_wanted).map(table).collect();
    assert!(!tables.is_empty(), "'{command} -h' lists no {title}");
    tables.join("\n")
}

#[test]
fn generated_tables_are_current() {
    let _alone = crate::alone();
    let region = Regex::new(r"(?s)<!-- generated: ([^\n]+) -->\n.*?<!-- end -->").expect("a pattern");
    let mut outdated = Vec::new();
    for page in chapters(guide()) {
        let text = fs::read_to_string(&page).unwrap_or_else(|e| panic!("{}: {e}", page.display()));
        let markers = text.matches("<!-- generated").count();
        assert_eq!(region.find_iter(&text).count(), markers, "{}: a table has no end", page.display());
        let current = region.replace_all(&text, |found: &Captures| {
            format!("<!-- generated: {} -->\n{}\n<!-- end -->", &found[1], generate(&found[1]))
        });
        if current == text {
            continue;
        }
        if std::env::var_os("GUIDE_UPDATE").is_some() {
            fs::write(&page, current.as_bytes()).unwrap_or_else(|e| panic!("{}: {e}", page.display()));
        } else {
            outdated.push(page);
        }
    }
    assert!(outdated.is_empty(), "run this test with GUIDE_UPDATE=1 to rewrite {outdated:#?}");
}
