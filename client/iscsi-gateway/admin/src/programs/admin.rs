//! `pstorage-iscsi`: targets of the cluster, for administrators.

use crate::Result;
use crate::cluster::Options;
use crate::command::{self, Command, Context};
use crate::store::Store;
use clap::Parser;
use std::process::ExitCode;
use std::time::Duration;

/// How long to wait for a record that somebody else is changing.
const BUSY_WAIT: Duration = Duration::from_secs(15);

/// Manages the iSCSI targets of a cluster.
#[derive(Parser)]
#[command(name = "pstorage-iscsi", version)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

pub fn main() -> ExitCode {
    shards::host::end_with_readers();
    let words = client::setup::with_default_cluster::<Arguments>(std::env::args_os().collect());
    let arguments = shards::output::parse_arguments(words, Arguments::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("pstorage-iscsi: {}", shards::output::one_line(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> Result {
    let Arguments { options, json, command } = arguments;
    let settings = options.settings()?;
    let context = Context { socket: options.socket(), iqn_prefix: settings.iqn_prefix, json };
    if let Some(done) = command::run_alone(&context, &command) {
        return done;
    }
    let cluster = options.connect("pstorage-iscsi", BUSY_WAIT)?;
    let done = command::run(&context, &Store::new(&cluster, &settings.root), command);
    done.and(options.close(cluster))
}
