//! `pstorage-license`: makes keys and licences, for those who provide the software under terms. Clusters need none.

use crate::commands::license;
use clap::{Parser, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

/// Issues licenses for clusters whose software is provided under terms. Clusters need none.
#[derive(Parser)]
#[command(name = "pstorage-license", version)]
struct Cli {
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Creates an issuer key: writes the secret key to FILE, and prints the public key.
    ///
    /// Example: pstorage-license new-key maker.key
    NewKey { file: PathBuf },
    /// Issues a license.
    ///
    /// Example: pstorage-license sign --key maker.key --number PS.1 --owner 'Example Hosting' --capacity 10T --expires 2027-12-31
    Sign(license::Terms),
    /// Shows the contents of a license, and verifies its signature.
    ///
    /// Example: pstorage-license show license.txt
    Show { file: PathBuf },
}

pub fn main() -> ExitCode {
    shards::host::end_with_readers();
    let Cli { json, command } = shards::output::parse_arguments(std::env::args_os(), Cli::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    let outcome = match command {
        Command::NewKey { file } => license::new_key(&file, json),
        Command::Sign(terms) => license::sign(terms, json),
        Command::Show { file } => license::show(&file, json),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("pstorage-license: {why}");
            ExitCode::FAILURE
        }
    }
}
