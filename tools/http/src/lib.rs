//! The HTTP [`api`] for control panels, and the [`dashboard`] for browsers. Both reach the cluster through [`admin`], and
//! leave the protocol to [`web`].

pub mod api;
pub mod dashboard;
mod listener;

pub use listener::{Endpoint, StartError};

/// Writes one line to the log. A caller's text can't break the line, or send control characters to a terminal.
fn log(line: &str) {
    eprintln!("{}", shards::output::one_line(line));
}
