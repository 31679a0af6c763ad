//! `maintenance`: takes a host out of service for a while, without a rebuild.

use crate::mds_link::MdsLink;
use crate::{Context, Outcome, parse_id, tables, unexpected_answer};
use serde_json::json;
use shards::plural;
use std::time::Duration;
use wire::MdsId;
use wire::mds_api::{HostMaintenance, MAX_MAINTENANCE_S, MaintenanceRequest, MdsReply, MdsRequest};

const POLL_EVERY: Duration = Duration::from_millis(100);

#[derive(clap::Subcommand)]
pub enum Action {
    /// Checks that the host can be spared, moves its work away, and waits until it may be shut down.
    ///
    /// Example: pstorage -c pcs1 maintenance start node3 --for 30m
    Start {
        /// Name of the host (HOST in stat), or the address of one of its servers.
        host: String,
        /// Maintenance expires after this time. Run the command again to prolong it.
        #[arg(long = "for", value_name = "DURATION", default_value = "2h",
              value_parser = shards::input::seconds(1..=MAX_MAINTENANCE_S))]
        duration_s: u64,
        /// A metadata server on the host that shares no address with its chunk servers.
        #[arg(long, value_name = "ID", value_parser = |s: &str| parse_id("MDS", s))]
        mds: Vec<u32>,
        /// Start although data or the metadata servers are unavailable while the host is down.
        #[arg(short = 'f', long)]
        force: bool,
        /// Only check whether it is safe.
        #[arg(short = 'n', long, conflicts_with = "force")]
        dry_run: bool,
    },
    /// Puts the host back into service: its replicas catch up.
    ///
    /// Example: pstorage -c pcs1 maintenance stop node3
    Stop {
        /// Name of the host, or the address of one of its servers.
        host: String,
        /// Stop although a chunk server of the host is down. Its replicas are rebuilt elsewhere.
        #[arg(short = 'f', long)]
        force: bool,
    },
    /// Lists the hosts in maintenance.
    ///
    /// Example: pstorage -c pcs1 maintenance list
    List,
}

pub fn maintenance(context: &Context, action: Action) -> Outcome {
    let mut link = context.link()?;
    match action {
        Action::Start { host, duration_s, mds, force, dry_run } => {
            let mds: Vec<MdsId> = mds.into_iter().map(|id| MdsId(id.into())).collect();
            let check = MaintenanceRequest::Check { host: host.clone(), mds: mds.clone() };
            let Some(checked) = ask(&mut link, check)?.pop() else { return unexpected_answer() };
            let verdict = verdict(&checked);
            if !checked.risks.is_empty() && !force {
                return Err(format!(
                    "{verdict} Nothing was changed. Wait until the cluster has recovered, or accept this with --force"
                ));
            }
            if dry_run {
                return context.tell(json!(checked), &format!("{verdict} Nothing was changed."));
            }
            if !context.json {
                println!("{verdict}");
            }
            ask(&mut link, MaintenanceRequest::Start { host: host.clone(), mds, duration_s, force })?;
            await_ready(context, &mut link, &host, force)
        }
        Action::Stop { host, force } => {
            ask(&mut link, MaintenanceRequest::Stop { host: host.clone(), force })?;
            context.tell(
                json!({ "host": host }),
                &format!("{host} is back in service. Its replicas are catching up."),
            )
        }
        Action::List => {
            let hosts = ask(&mut link, MaintenanceRequest::List)?;
            context.tell_page(json!({ "hosts": hosts }), &list(&hosts))
        }
    }
}

fn ask(link: &mut MdsLink, request: MaintenanceRequest) -> Outcome<Vec<HostMaintenance>> {
    match link.ask(&MdsRequest::Maintenance(Box::new(request)))? {
        MdsReply::Maintenance(hosts) => Ok(hosts),
        MdsReply::Done => Ok(Vec::new()),
        _ => unexpected_answer(),
    }
}

fn await_ready(context: &Context, link: &mut MdsLink, name: &str, force: bool) -> Outcome {
    loop {
        let host = ask(link, MaintenanceRequest::List)?.into_iter().find(|host| host.host == name);
        match host.ok_or_else(|| format!("the maintenance of {name} has ended before the host was ready"))? {
            host if !host.is_ready => std::thread::sleep(POLL_EVERY),
            // Another server has failed since the check.
            host if !host.risks.is_empty() && !force => {
                return Err(format!("{} It is in maintenance, but don't shut it down", verdict(&host)));
            }
            host => {
                let left = time_left(host.seconds_left);
                let text = format!("{name} is in maintenance and may be shut down. That expires in {left}.");
                return context.tell(json!(host), &text);
            }
        }
    }
}

fn verdict(host: &HostMaintenance) -> String {
    match host.risks.is_empty() {
        true => format!("It is safe to take {} down ({}).", host.host, servers(host)),
        false => format!(
            "It is not safe to take {} down ({}): {}.",
            host.host,
            servers(host),
            host.risks.join("; ")
        ),
    }
}

fn servers(host: &HostMaintenance) -> String {
    let cs = host.cs.iter().map(|cs| format!("CS#{cs}"));
    cs.chain(host.mds.iter().map(|mds| format!("MDS#{mds}"))).collect::<Vec<_>>().join(", ")
}

fn time_left(seconds: u64) -> String {
    if seconds < 120 { plural(seconds, "second") } else { plural(seconds.div_ceil(60), "minute") }
}

fn list(hosts: &[HostMaintenance]) -> String {
    if hosts.is_empty() {
        return "No host is in maintenance.".into();
    }
    let mut table = tables::table(&["HOST", "SERVERS", "EXPIRES_IN", "STATE"]);
    for host in hosts {
        let state = match (host.is_ready, host.risks.is_empty()) {
            (false, _) => format!("moving away, {} left", plural(host.replicas_left, "replica")),
            (true, true) => "ready".into(),
            (true, false) => format!("not safe: {}", host.risks.join("; ")),
        };
        table.add_row([host.host.clone(), servers(host), time_left(host.seconds_left), state]);
    }
    table.to_string()
}
