//! Adapts the guide's commands to a host of the test.

use pstorage_tests::guide::Options;
use std::net::Ipv4Addr;

/// First three bytes of the guide's addresses; the host's number follows.
const NETWORK: [u8; 3] = [10, 30, 100];

pub fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], 100 + host as u8)
}

/// The last command, which may have several lines, replaces the shell, so that signals reach the program.
pub fn in_background(command: &str) -> String {
    let mut line_ends = command.trim_end().rmatch_indices('\n').map(|(at, _)| at);
    let start = line_ends.find(|at| !command[..*at].ends_with('\\')).map_or(0, |at| at + 1);
    format!("{}exec {}", &command[..start], &command[start..])
}

/// Adds words to each command, before a trailing comment.
pub fn added(commands: &str, more: &str) -> String {
    let with_more = |line: &str| {
        let (command, remark) = line.split_once(" #").unwrap_or((line, ""));
        format!("{} {more} #{remark}", command.trim_end())
    };
    if more.is_empty() {
        commands.into()
    } else {
        commands.lines().map(with_more).collect::<Vec<_>>().join("\n")
    }
}

/// Adapts a line to a host: applies the block's replacements, and gives it the host's own address.
pub fn adapted_line(options: &Options, host: usize, line: &str) -> String {
    let line = options.with.iter().fold(line.to_string(), |line, (from, to)| line.replace(from, to));
    line.replace(&address(options.hosts[0]).to_string(), &address(host).to_string())
}

pub fn adapted(options: &Options, host: usize, lines: &[String]) -> Vec<String> {
    lines.iter().map(|line| adapted_line(options, host, line)).collect()
}

/// When to type a word, and the word.
pub fn typed(input: &str) -> (String, String) {
    // A terminal ends lines with a carriage return too.
    let (text, word) = input.split_once("=>").unwrap_or((r": *.\?$", input));
    (text.into(), word.into())
}
