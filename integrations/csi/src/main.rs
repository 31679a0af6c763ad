//! `pstorage-csi`: serves the CSI services on a Unix socket until SIGTERM or SIGINT.

use clap::{Arg, Command};
use pstorage_csi::driver::Driver;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

fn command() -> Command {
    let option = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    Command::new("pstorage-csi")
        .version(env!("CARGO_PKG_VERSION"))
        .about("The Kubernetes CSI driver of pstorage.")
        .arg(option("endpoint", "unix://PATH").env("CSI_ENDPOINT").required(true).help("Where to listen"))
        .arg(
            option("root", "DIR").required(true).help("The directory for volumes, on a mount of the cluster"),
        )
        .arg(
            option("node-id", "NAME")
                .requires("state")
                .help("Serve this node; without it, be the controller"),
        )
        .arg(
            option("state", "DIR")
                .requires("node-id")
                .help("A directory of the node that outlives the driver"),
        )
}

async fn serve(driver: Driver, endpoint: &str) -> Result<(), Box<dyn std::error::Error>> {
    let socket = Path::new(endpoint.strip_prefix("unix://").ok_or("unix://PATH expected")?);
    if std::fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(socket)?; // Left by the previous driver.
    }
    let listener = tokio::net::UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let signalled = std::future::poll_fn(move |context| {
        match signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    });
    Ok(pstorage_csi::grpc::serve(driver, listener, signalled).await?)
}

fn main() -> ExitCode {
    let arguments = command().get_matches();
    let value = |name| arguments.get_one::<String>(name).map(String::as_str);
    let [endpoint, root] = ["endpoint", "root"].map(|name| value(name).expect("clap requires it"));
    let driver = match value("node-id").zip(value("state")) {
        Some((node, state)) => Driver::node(root.as_ref(), node, state.as_ref()),
        None => Driver::controller(root.as_ref()),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(serve(driver, endpoint))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("pstorage-csi: {endpoint}: {why}");
            ExitCode::FAILURE
        }
    }
}
