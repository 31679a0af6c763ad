//! `pstorage-csi`: serves the CSI services on a Unix socket until SIGTERM or SIGINT.

use clap::{Arg, ArgAction, Command};
use pstorage_csi::driver::{DeviceOptions, Driver};
use pstorage_csi::{grpc, sweep, watchdog};
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::task::Poll;
use tokio::signal::unix::{SignalKind, signal};

fn command() -> Command {
    let option = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    Command::new("pstorage-csi")
        .version(env!("CARGO_PKG_VERSION"))
        .about("The Kubernetes CSI driver of pstorage.")
        .arg(option("endpoint", "unix://PATH").env("CSI_ENDPOINT").required(true).help("Where to listen"))
        .arg(
            option("root", "DIR")
                .required_unless_present("probe")
                .help("The directory for volumes, on a mount of the cluster"),
        )
        .arg(
            Arg::new("probe")
                .long("probe")
                .action(ArgAction::SetTrue)
                .conflicts_with_all(["root", "node-id"])
                .help("Only check that a driver answers at the endpoint"),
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
        .arg(option("handover-root", "DIR").requires("node-id").help(
            "The same directory on a mount with '-o handover_loops', for block volumes of several nodes",
        ))
        .arg(
            Arg::new("ublk")
                .long("ublk")
                .action(ArgAction::SetTrue)
                .requires("node-id")
                .help("Use ublk in place of loop devices, where the kernel has it and pstorage-volumed runs"),
        )
}

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

fn socket_of(endpoint: &str) -> Outcome<&Path> {
    Ok(Path::new(endpoint.strip_prefix("unix://").ok_or("unix://PATH expected")?))
}

/// Begins HTTP/2, which a server answers with its settings. CSI's own `Probe` fails without the cluster, and a driver
/// that is restarted for that can't unmount dead volumes.
fn probe(endpoint: &str) -> Outcome {
    const SETTINGS: u8 = 4;
    let (mut stream, mut frame) = (std::os::unix::net::UnixStream::connect(socket_of(endpoint)?)?, [0; 9]);
    stream.set_read_timeout(Some(std::time::Duration::from_secs(5)))?;
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
    stream.read_exact(&mut frame).map_err(|_| "the driver does not answer")?;
    if frame[3] == SETTINGS { Ok(()) } else { Err("another program answers".into()) }
}

async fn serve(driver: Driver, endpoint: &str) -> Outcome {
    let socket = socket_of(endpoint)?;
    if std::fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(socket)?; // Left by the previous driver.
    }
    let listener = tokio::net::UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let signalled = std::future::poll_fn(move |context| {
        match signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    });
    let driver = Arc::new(driver);
    let mut served = pin!(grpc::serve(driver.clone(), listener, signalled));
    // A node's service has no second one to make way for, and must still unmount dead volumes.
    if !driver.is_controller() {
        return Ok(served.await?);
    }
    let mut lost = pin!(watchdog::mount_lost(driver));
    std::future::poll_fn(|context| match lost.as_mut().poll(context) {
        Poll::Ready(status) => {
            Poll::Ready(
                Err(format!("exiting, so that another controller leads: {}", status.message()).into()),
            )
        }
        Poll::Pending => served.as_mut().poll(context).map_err(Into::into),
    })
    .await
}

fn main() -> ExitCode {
    let arguments = command().get_matches();
    let value = |name| arguments.get_one::<String>(name).map(String::as_str);
    let endpoint = value("endpoint").expect("clap requires it");
    let run = |root: &str| {
        let devices = DeviceOptions {
            handover_root: value("handover-root").map(Into::into),
            prefers_ublk: arguments.get_flag("ublk"),
        };
        let driver = match value("node-id").zip(value("state")) {
            Some((node, state)) => Driver::node(root.as_ref(), node, state.as_ref(), devices),
            None => {
                sweep::start(root.as_ref());
                Driver::controller(root.as_ref())
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let served = runtime.block_on(serve(driver, endpoint));
        if served.is_err() {
            // This closes the sidecars' connections, even if a thread that waits for the mount delays the exit.
            runtime.shutdown_background();
        }
        served
    };
    match value("root").map_or_else(|| probe(endpoint), run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("pstorage-csi: {endpoint}: {why}");
            ExitCode::FAILURE
        }
    }
}
