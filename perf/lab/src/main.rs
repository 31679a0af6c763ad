//! `pcs-lab`: the developers' measurements, as subcommands. It is not shipped.

mod commands;
mod fleet;
mod ratio;
mod rows;

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    match commands::Command::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("pcs-lab: {why}");
            ExitCode::FAILURE
        }
    }
}
