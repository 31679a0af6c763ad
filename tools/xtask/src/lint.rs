//! `cargo xtask lint-scripts`: the usual linter of each language other than Rust, on the scripts that release 0.1 did not
//! have. Scripts outside `tests/` also go through their language's type checker, if it has one.

use crate::process::{Outcome, command, output, run, top};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The scripts that are not checked, one on a line. This list only shrinks.
const EXEMPT: &str = include_str!("../unchecked-scripts.txt");

#[derive(Clone, Copy, PartialEq, Debug)]
enum Language {
    Shell,
    Python,
    Perl,
    JavaScript,
}

impl Language {
    const ALL: [Language; 4] = [Language::Shell, Language::Python, Language::Perl, Language::JavaScript];

    /// By the file's extension, or else by the interpreter that its first line names.
    fn of(path: &str, first_line: &str) -> Option<Language> {
        let by_name = |name: &str| match name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.') {
            "sh" | "bash" | "dash" => Some(Language::Shell),
            "py" | "python" => Some(Language::Python),
            "pl" | "pm" | "t" | "perl" => Some(Language::Perl),
            "js" | "mjs" | "cjs" | "node" => Some(Language::JavaScript),
            _ => None,
        };
        let by_extension = Path::new(path).extension().and_then(|extension| by_name(extension.to_str()?));
        by_extension.or_else(|| first_line.strip_prefix("#!")?.split(['/', ' ', '\n']).find_map(by_name))
    }

    /// The linter; it is installed if it is missing.
    fn linter(self) -> Outcome<Command> {
        Ok(match self {
            Language::Shell => with(from_debian("shellcheck", "shellcheck")?, &["--external-sources"]),
            Language::Perl => {
                with(from_debian("perlcritic", "libperl-critic-perl")?, &["--noprofile", "--quiet"])
            }
            Language::Python => with(from_pypi("ruff")?, &["check", "--no-cache", "--quiet"]),
            Language::JavaScript => with(from_npm("oxlint", "oxlint@1")?, &["--deny-warnings"]),
        })
    }

    /// The same for the type checker, if the language has one.
    fn type_checker(self) -> Outcome<Option<Command>> {
        Ok(match self {
            Language::Shell | Language::Perl => None,
            Language::Python => Some(with(from_pypi("mypy")?, &["--strict", "--cache-dir=/dev/null"])),
            Language::JavaScript => Some(with(
                from_npm("tsc", "typescript@5")?,
                &["--allowJs", "--checkJs", "--noEmit", "--strict", "--target", "es2022"],
            )),
        })
    }
}

fn with(program: PathBuf, args: &[&str]) -> Command {
    let mut checker = command(program);
    checker.args(args);
    checker
}

fn tools_dir() -> PathBuf {
    top().join("target/linters")
}

fn from_debian(program: &str, package: &str) -> Outcome<PathBuf> {
    if command(program).arg("--version").output().is_err() {
        install(package)?;
    }
    Ok(program.into())
}

pub fn install(package: &str) -> Outcome {
    run(command("apt-get").args(["-qq", "update"]))?;
    let mut apt = command("apt-get");
    apt.env("DEBIAN_FRONTEND", "noninteractive");
    run(apt.args(["-qq", "install", "-y", "--no-install-recommends", package]))
}

fn from_pypi(program: &str) -> Outcome<PathBuf> {
    let bin = tools_dir().join("python/bin");
    if !bin.join("pip").exists() {
        // Debian's Python can create environments only with another package.
        if !command("python3")
            .args(["-c", "import ensurepip"])
            .output()
            .is_ok_and(|ended| ended.status.success())
        {
            install("python3-venv")?;
        }
        run(command("python3").args(["-m", "venv"]).arg(tools_dir().join("python")))?;
    }
    if !bin.join(program).exists() {
        run(command(bin.join("pip")).args([
            "install",
            "--quiet",
            "--no-compile",
            "--disable-pip-version-check",
            program,
        ]))?;
    }
    Ok(bin.join(program))
}

fn from_npm(program: &str, package: &str) -> Outcome<PathBuf> {
    let path = tools_dir().join("node_modules/.bin").join(program);
    if !path.exists() {
        run(command("npm").args(["install", "--silent", package, "--prefix"]).arg(tools_dir()))?;
    }
    Ok(path)
}

fn first_line(path: &str) -> String {
    let mut line = String::new();
    // A binary or deleted file has no first line to speak of.
    let _ = std::fs::File::open(top().join(path))
        .and_then(|file| BufReader::new(file.take(200)).read_line(&mut line));
    line
}

pub fn scripts() -> Outcome {
    let files =
        output(command("git").args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]))?;
    let checked = files.split_terminator('\0').filter(|path| !EXEMPT.lines().any(|exempt| exempt == *path));
    let scripts: Vec<_> =
        checked.filter_map(|path| Some((Language::of(path, &first_line(path))?, path))).collect();
    for language in Language::ALL {
        let paths: Vec<&str> =
            scripts.iter().filter(|(of, _)| *of == language).map(|(_, path)| *path).collect();
        if paths.is_empty() {
            continue;
        }
        run(language.linter()?.args(&paths))?;
        let source: Vec<_> =
            paths.iter().filter(|path| !path.split('/').any(|part| part == "tests")).collect();
        if !source.is_empty()
            && let Some(mut type_checker) = language.type_checker()?
        {
            run(type_checker.args(source))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_known_by_its_extension_or_its_interpreter() {
        for (path, first_line, language) in [
            ("perf/a.sh", "# Sourced", Some(Language::Shell)),
            ("packaging/postinst", "#!/bin/sh -e\n", Some(Language::Shell)),
            ("hook", "#!/usr/bin/env python3.11\n", Some(Language::Python)),
            ("Plugin.pm", "package A;", Some(Language::Perl)),
            ("page/app.js", "", Some(Language::JavaScript)),
            ("src/lib.rs", "#![allow(unsafe_code)]\n", None),
            ("README.md", "# sh", None),
        ] {
            assert_eq!(Language::of(path, first_line), language, "{path}");
        }
    }
}
