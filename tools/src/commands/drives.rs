//! `list-drives`, and the drives of the chunk servers for other commands.

use crate::tables::{cs_status, table};
use crate::{Context, Outcome};
pub use admin::drives::{Known, ask};
use serde::Serialize;
use serde_json::json;
use wire::ask;
use wire::drive::{Drive, ServerDrives};
use wire::mds_api::{
    ChunkCounts, ClientInfo, ClusterStat, CsInfo, CsStatus, FsStat, MdsInfo, RepairStat, ReplicaPolicy,
};

#[derive(Serialize)]
struct WithDrive<'a> {
    #[serde(flatten)]
    server: &'a CsInfo,
    drive: Option<&'a ServerDrives>,
}

/// The JSON of `stat`, with the key `drive` in each chunk server. A `Value` would change the order of the keys.
pub fn stat_with_drives<'a>(stat: &'a ClusterStat, known: &'a Known) -> impl Serialize {
    #[derive(Serialize)]
    struct Stat<'a> {
        cluster: &'a str,
        status: &'a str,
        fs: &'a FsStat,
        default_policy: &'a ReplicaPolicy,
        mds: &'a [MdsInfo],
        cs: Vec<WithDrive<'a>>,
        clients: &'a [ClientInfo],
        chunks: &'a ChunkCounts,
        repair: &'a RepairStat,
        epoch_uptime_ms: &'a u64,
        license: &'a str,
    }
    let ClusterStat {
        cluster,
        status,
        fs,
        default_policy,
        mds,
        cs,
        clients,
        chunks,
        repair,
        epoch_uptime_ms,
        license,
    } = stat;
    let cs = cs.iter().map(|server| WithDrive { server, drive: known.get(&server.cs) }).collect();
    Stat { cluster, status, fs, default_policy, mds, cs, clients, chunks, repair, epoch_uptime_ms, license }
}

pub fn smart_text(drive: &Drive) -> String {
    match drive.smart_warnings.as_deref() {
        None => "not read".into(),
        Some([]) => "ok".into(),
        Some(warnings) => warnings.join(", "),
    }
}

#[derive(clap::Args)]
pub struct Arguments {
    /// Also those of the servers that were removed.
    #[arg(short = 'a', long)]
    all: bool,
}

pub fn list_drives(context: &Context, arguments: &Arguments) -> Outcome {
    let mut link = context.link()?;
    let stat = link.ask(ask::ListServices)?;
    let known = ask(&mut link)?;
    let mut rows =
        table(&["CSID", "STATUS", "HOST", "USE", "DEVICE", "MODEL", "SERIAL", "DIRECTORY", "SMART"]);
    let mut objects = Vec::new();
    for server in stat.cs.iter().filter(|server| arguments.all || server.status != CsStatus::Dropped) {
        let (drives, unknown) = (known.get(&server.cs), ServerDrives::default());
        objects
            .push(json!({ "cs": server.cs, "status": server.status, "host": server.host, "drive": drives }));
        for (purpose, drive) in ["data", "journal"].into_iter().zip(drives.unwrap_or(&unknown).all()) {
            let (cs, status, smart) = (server.cs.to_string(), cs_status(server), smart_text(drive));
            let cells = [
                &cs,
                &status,
                &server.host,
                purpose,
                &drive.device,
                &drive.model,
                &drive.serial,
                &drive.dir,
                &smart,
            ];
            rows.add_row(cells.map(|cell| if cell.is_empty() { "-" } else { cell }));
        }
    }
    context.tell_page(objects.into(), &rows.to_string())
}
