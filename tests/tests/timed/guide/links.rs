//! Checks all documents for dead links, stale paths and dates, and the table of contents from which mdBook makes a book of the guide.

use super::guide;
use pstorage_tests::guide::chapters;
use regex::Regex;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn documents(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display())).flatten();
    let (dirs, files): (Vec<_>, Vec<_>) = entries.map(|e| e.path()).partition(|p| p.is_dir());
    let here = files.into_iter().filter(|p| p.extension().is_some_and(|e| e == "md"));
    here.chain(dirs.iter().flat_map(|dir| documents(dir))).collect()
}

/// Lines outside of code blocks.
fn prose(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut code = false;
    let outside = |line: &&str| {
        let fence = line.starts_with("```");
        code ^= fence;
        !code && !fence
    };
    text.lines().filter(outside).map(String::from).collect()
}

/// Targets of all links `[…](…)`.
fn links(path: &Path) -> Vec<String> {
    let link = Regex::new(r"\[[^\]]*\]\(([^)\s]+)\)").expect("a pattern");
    prose(path)
        .iter()
        .flat_map(|line| link.captures_iter(line).map(|c| c[1].to_string()).collect::<Vec<_>>())
        .collect()
}

/// The anchors that GitHub and mdBook give to headings.
fn anchors(path: &Path) -> BTreeSet<String> {
    let lines = prose(path);
    let headings =
        lines.iter().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let letters = |c: char| match c {
        ' ' => Some('-'),
        c if c.is_alphanumeric() || c == '-' || c == '_' => c.to_lowercase().next(),
        _ => None,
    };
    headings.map(|heading| heading.chars().filter_map(letters).collect()).collect()
}

/// The documents at the top of the checkout and below docs/.
fn all_documents() -> Vec<PathBuf> {
    let top = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| root().join(name));
    documents(&root().join("docs")).into_iter().chain(top).collect()
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

#[test]
fn links_lead_to_files_and_headings_that_are_there() {
    let mut dead = Vec::new();
    for document in all_documents() {
        for link in links(&document).into_iter().filter(|l| !l.contains("://") && !l.starts_with("mailto:")) {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = document.parent().expect("a file is in a directory").join(file);
            let target = if file.is_empty() { document.clone() } else { target };
            if !target.exists() || !(anchor.is_empty() || anchors(&target).contains(anchor)) {
                dead.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
}

/// Rust, shell and manifest files below `dir`, without build output.
fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display())).flatten();
    let mut found = Vec::new();
    for entry in
        entries.filter(|e| e.file_name() != "target" && !e.file_name().to_string_lossy().starts_with('.'))
    {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|e| e == "rs" || e == "sh" || e == "toml") {
            found.push(path);
        }
    }
    found
}

#[test]
fn documents_and_sources_name_only_each_others_existing_files() {
    let source_in_document =
        Regex::new(r"`([\w-]+/(?:src|tests|lab)/[\w/.-]*|(?:perf|tests)/[\w-]+\.sh)[` ]");
    let document_in_source = Regex::new(r"[\s(`](docs/[\w/-]+\.md)");
    let mut stale = Vec::new();
    for (files, pattern) in [(all_documents(), source_in_document), (sources(root()), document_in_source)] {
        let pattern = pattern.expect("a pattern");
        for file in files {
            let text = fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
            for found in pattern.captures_iter(&text).filter(|found| !root().join(&found[1]).exists()) {
                stale.push(format!("{}: {}", file.display(), &found[1]));
            }
        }
    }
    assert!(stale.is_empty(), "stale paths:\n{}", stale.join("\n"));
}

/// Documents state the present. Only measurements and releases have dates, and so do commands and their output.
#[test]
fn documents_have_no_dates() {
    let month = "(January|February|March|April|May|June|July|August|September|October|November|December)";
    let date = format!(r"\b(20\d\d-\d\d-\d\d|\d\d? {month}|{month} (of )?\d+)\b");
    let date = Regex::new(&date).expect("a pattern");
    let mut dated = Vec::new();
    for document in all_documents().iter().filter(|path| !path.ends_with("docs/benchmarks.md")) {
        let is_release = |line: &str| document.ends_with("CHANGELOG.md") && line.starts_with("## ");
        for line in prose(document).iter().filter(|line| !is_release(line) && !line.starts_with("<!--")) {
            dated.extend(date.find(line).map(|found| format!("{}: {}", document.display(), found.as_str())));
        }
    }
    assert!(dated.is_empty(), "dates belong in commits:\n{}", dated.join("\n"));
}

/// A new user has a new cluster, and should not have to read what differs in upgraded ones.
#[test]
fn only_the_page_on_upgrades_speaks_of_old_releases() {
    let old = r"(?i)--finalize|feature level|upgraded cluster|\b(release|from|runs?) 0\.\d+\b";
    let old = Regex::new(old).expect("a pattern");
    let mut mentions = Vec::new();
    for page in documents(guide()).iter().filter(|page| !page.ends_with("upgrading.md")) {
        let text = prose(page).join(" ");
        mentions.extend(old.find_iter(&text).map(|found| format!("{}: {}", page.display(), found.as_str())));
    }
    assert!(mentions.is_empty(), "these belong in upgrading.md:\n{}", mentions.join("\n"));
}

#[test]
fn the_table_of_contents_has_all_chapters_in_the_order_of_the_readme() {
    let names = |paths: Vec<PathBuf>| -> Vec<String> {
        paths.iter().map(|p| p.file_name().expect("a file").to_string_lossy().into_owned()).collect()
    };
    let table = names(chapters(guide()));
    assert_eq!(links(&guide().join("SUMMARY.md")), [vec!["README.md".into()], table.clone()].concat());
    let all: BTreeSet<String> = names(documents(guide())).into_iter().collect();
    let listed = table.into_iter().chain(["README.md", "SUMMARY.md"].map(String::from)).collect();
    assert_eq!(all, listed, "each file is a chapter");
}
