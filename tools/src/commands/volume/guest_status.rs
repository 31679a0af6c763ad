//! `volume guest-status`: asks only this host's daemon, so it also works on a host that is fenced or cut off.

use super::attach::{Daemon, normalized};
use crate::{Context, Outcome, tables};
use clap::Args;
use serde_json::json;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use volumed::control::{Action, GuestState, GuestStatus};

/// The exit status if a guest has no disk.
const NO_DISK: u8 = 3;
/// A monitor that runs into its own time limit gets a guest ended.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

#[derive(Args)]
pub struct Arguments {
    /// Only the disk that was attached under this path inside the cluster. [default: all disks]
    path: Option<String>,
    /// Only the disk at this socket or device. It can be repeated.
    #[arg(long = "socket", value_name = "SOCKET", conflicts_with = "path")]
    sockets: Vec<PathBuf>,
    #[command(flatten)]
    daemon: Daemon,
}

pub fn guest_status(context: &Context, Arguments { path, sockets, daemon }: Arguments) -> Outcome<ExitCode> {
    let cluster = context.cluster()?.to_string();
    let path = path.as_deref().map(normalized).unwrap_or_default();
    let names_sockets = !sockets.is_empty();
    let absolute = |socket: &PathBuf| std::path::absolute(socket).map_err(shards::text::at(socket));
    let addresses = sockets.iter().map(absolute).collect::<Outcome<_>>()?;
    let (tell, hear) = sync_channel(1);
    // Even the connection can block while the daemon hangs.
    std::thread::spawn(move || tell.send(daemon.ask(&cluster, &path, Action::GuestStatus { addresses })));
    let answer = hear.recv_timeout(ANSWER_WITHIN).map_err(|_| "the daemon does not answer: see its log")?;
    let disks: Vec<GuestStatus> = answer?;
    let mut table = tables::table(&["PATH", "ADDRESS", "STATE"]);
    for disk in &disks {
        table.add_row([disk.path.clone(), disk.address.display().to_string(), disk.state.name().into()]);
    }
    context.tell_page(json!({ "disks": disks }), &table.to_string())?;
    let has_no_disk = |disk: &GuestStatus| {
        disk.state == GuestState::Lost || disk.state == GuestState::TakenOver && names_sockets
    };
    Ok(if disks.iter().any(has_no_disk) { ExitCode::from(NO_DISK) } else { ExitCode::SUCCESS })
}
