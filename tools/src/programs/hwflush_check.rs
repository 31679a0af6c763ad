//! `pstorage-hwflush-check`: the name under which administrators know `pstorage check-flush`.

use crate::commands::check_flush;
use clap::Parser;
use std::process::ExitCode;

/// Tests whether a drive or RAID controller loses flushed data when its power is cut.
#[derive(Parser)]
#[command(name = "pstorage-hwflush-check", version)]
struct Cli {
    #[command(flatten)]
    arguments: check_flush::Arguments,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn main() -> ExitCode {
    let cli = shards::output::parse_arguments(std::env::args_os(), Cli::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    match check_flush::check_flush(&cli.arguments, cli.json) {
        Ok(code) => code,
        Err(why) => {
            eprintln!("pstorage-hwflush-check: {why}");
            ExitCode::FAILURE
        }
    }
}
