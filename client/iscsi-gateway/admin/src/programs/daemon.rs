//! `pstorage-iscsid`: the gateway of a host. Serves the targets that are started here until SIGTERM or SIGINT.

use crate::cluster::Options;
use crate::control::Listener;
use crate::gateway::Gateway;
use crate::store::{GATEWAY, Store};
use crate::{Error, Result};
use clap::Parser;
use client::ClientError;
use client::wait::Termination;
use std::collections::HashMap;
use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

/// How long to wait for a file that another gateway has, before we check what became of that gateway.
const BUSY_WAIT: Duration = Duration::from_secs(1);
/// How often targets that could not be started are tried again, and the cluster's client is checked.
const CHECK_AGAIN: Duration = Duration::from_secs(5);

/// Serves iSCSI targets of a cluster.
///
/// Example: pstorage-iscsid -c pcs1
#[derive(Parser)]
#[command(name = "pstorage-iscsid", version)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Name of this host, as targets are registered on it. [default: its host name]
    #[arg(long)]
    host: Option<String>,
    /// Where it listens for other gateways. [default: the address that reaches the metadata servers, any port]
    #[arg(long, value_name = "IP[:PORT]", value_parser = |s: &str| shards::input::own_address(s, 0))]
    gateway_address: Option<SocketAddr>,
    /// Threads that serve connections. [default: cores]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
}

pub fn main() -> ExitCode {
    // First of all, so that every thread inherits it.
    shards::host::join_io_path();
    let words = client::setup::with_default_cluster::<Arguments>(std::env::args_os().collect());
    let arguments = shards::output::parse_arguments(words, Arguments::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let priority = shards::journald::prefix(tracing::Level::ERROR);
            eprintln!("{priority}pstorage-iscsid: {}", shards::output::one_line(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> Result {
    let termination = Termination::watch();
    let Arguments { options, host, gateway_address, threads } = arguments;
    shards::service::start_log(None, "info").map_err(Error::Refused)?;
    let settings = options.settings()?;
    let listener = Listener::bind(&options.socket())?;
    let mut config = options.wait_for_config()?;
    let host = host.unwrap_or_else(shards::host::host_name);
    // The cluster finds the gateway of a target by the name in its session.
    config.host.clone_from(&host);
    let address = match gateway_address {
        Some(address) => address,
        None => SocketAddr::new(options.own_address()?, 0),
    };
    let peers = TcpListener::bind(address).map_err(|e| {
        Error::Refused(format!("listening on {address}: {e}; specify another address with --gateway-address"))
    })?;
    let cluster = options.connect_to(config, GATEWAY, BUSY_WAIT)?;
    termination.defer();
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
    let threads = threads.map_or(cores, usize::from);
    let started =
        Gateway::start(Store::new(&cluster, &settings.root), host, peers, threads, options.timeout())
            .map_err(|e| Error::Refused(format!("starting threads: {e}")))?;
    listener.serve(&started.gateway)?;
    // Starting targets may wait for files of an earlier gateway, which must not delay the handling of signals.
    let gateway = std::sync::Arc::downgrade(&started.gateway);
    std::thread::spawn(move || {
        let (mut told, mut is_whole) = (HashMap::new(), false);
        while let Some(gateway) = gateway.upgrade() {
            gateway.list_targets();
            is_whole = is_whole || gateway.start_all(&mut told);
            // If the client has ended by itself, only a new process can serve again: systemd starts it.
            let cluster = gateway.store().cluster().clone();
            if matches!(cluster.stats(), Err(ClientError::Closed(_)))
                && let Err(error) = cluster.close()
            {
                tracing::error!(%error, "client_has_ended");
                std::process::exit(1);
            }
            drop(gateway);
            std::thread::sleep(CHECK_AGAIN);
        }
    });
    termination.wait();
    drop(listener);
    let ended = started.end();
    ended.and(options.close(cluster))
}
