//! `pcs-lab`: the developers' measurements, as subcommands. It is not shipped.

mod bare;
mod commands;
mod copy;
mod fio;
mod flames;
mod fleet;
mod layers;
mod names;
mod nbd;
mod path;
mod ratio;
mod testbed;
mod turns;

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
