//! `maintenance`: takes a host out of service for a while, without a rebuild.

use crate::{Context, Outcome, parse_id, tables};
use admin::mds_link::MdsLink;
use serde_json::json;
use shards::plural;
use std::time::Duration;
use wire::MdsId;
use wire::ask;
use wire::mds_api::{HostMaintenance, HostService, MAX_MAINTENANCE_S};

const POLL_EVERY: Duration = Duration::from_millis(100);

#[derive(clap::Subcommand)]
pub enum Action {
    /// Checks that the host can be spared, moves its work away, and waits until it may be shut down.
    ///
    /// Example: pstorage -c pcs1 maintenance start node3 --for 30m
    Start {
        /// Name of the host (HOST in stat), the address of one of its servers, or a room.
        host: String,
        /// Maintenance expires after this time. Run the command again to prolong it.
        #[arg(long = "for", value_name = "DURATION", default_value = "2h",
              value_parser = shards::input::seconds(1..=MAX_MAINTENANCE_S))]
        duration_s: u64,
        /// A metadata server on the host that shares no address with its chunk servers.
        #[arg(long, value_name = "ID", value_parser = |s: &str| parse_id("MDS", s))]
        mds: Vec<u32>,
        /// Start although data, the metadata servers or disks that the host serves are unavailable while it is down.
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
        /// Name of the host, the address of one of its servers, or a room.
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
            let ask::Services { has_servers, services } =
                link.ask(ask::HostServices { host: host.clone(), mds: mds.clone() })?;
            let is_client_only = !has_servers && !services.is_empty();
            let check = ask::CheckMaintenance { host: host.clone(), mds: mds.clone() };
            let mut checked = if is_client_only { without_servers(&host) } else { link.ask(check)? };
            let remedy = match checked.risks.is_empty() {
                true => "Move its guests and targets to other hosts, or stop them",
                false => "Wait until the cluster has recovered",
            };
            checked.risks.extend(services.iter().filter(|service| is_needed(service)).map(describe_use));
            let verdict = verdict(&checked) + &describe_others(&services);
            if !checked.risks.is_empty() && !force {
                return Err(format!("{verdict} Nothing was changed. {remedy}, or accept this with --force"));
            }
            if dry_run || is_client_only {
                return context.tell(facts(&checked, &services), &format!("{verdict} Nothing was changed."));
            }
            if !context.json {
                println!("{verdict}");
            }
            link.ask(ask::StartMaintenance { host: host.clone(), mds, duration_s, force })?;
            await_ready(context, &mut link, &host, &services, force)
        }
        Action::Stop { host, force } => {
            link.ask(ask::StopMaintenance { host: host.clone(), force })?;
            context.tell(
                json!({ "host": host }),
                &format!("{host} is back in service. Its replicas are catching up."),
            )
        }
        Action::List => {
            let hosts = link.ask(ask::ListMaintenance)?;
            context.tell_page(json!({ "hosts": hosts }), &list(&hosts))
        }
    }
}

fn without_servers(host: &str) -> HostMaintenance {
    let (cs, mds, risks) = Default::default();
    HostMaintenance { host: host.into(), cs, mds, seconds_left: 0, is_ready: true, replicas_left: 0, risks }
}

fn facts(host: &HostMaintenance, services: &[HostService]) -> serde_json::Value {
    let mut facts = json!(host);
    facts["services"] = json!(services);
    facts
}

/// A mirror resumes its round when the host is back.
pub(super) fn is_needed(service: &HostService) -> bool {
    service.files_in_use > 0 && !service.program.starts_with("mirror")
}

fn name_of(service: &HostService) -> String {
    match &*service.program {
        "" => "a program".into(),
        "mirror" => "a mirror".into(),
        "pstorage-iscsid" => "the iSCSI gateway".into(),
        dir if dir.starts_with('/') => format!("the mount {dir}"),
        program => program.into(),
    }
}

pub(super) fn describe_use(service: &HostService) -> String {
    let more = if service.files_in_use > service.paths.len() as u64 { ", …" } else { "" };
    let files = plural(service.files_in_use, "file");
    format!("{} has {files} in use ({}{more})", name_of(service), service.paths.join(", "))
}

/// A sentence about the clients that stop with the host, but that nobody needs meanwhile.
fn describe_others(services: &[HostService]) -> String {
    let describe = |service: &HostService| match service.other_exports {
        0 => name_of(service),
        count => format!("{} ({}, unused or also served elsewhere)", name_of(service), plural(count, "disk")),
    };
    let others: Vec<String> = services.iter().filter(|service| !is_needed(service)).map(describe).collect();
    if others.is_empty() { String::new() } else { format!(" It also runs {}.", others.join(", ")) }
}

fn await_ready(
    context: &Context,
    link: &mut MdsLink,
    name: &str,
    services: &[HostService],
    force: bool,
) -> Outcome {
    loop {
        let host = link.ask(ask::ListMaintenance)?.into_iter().find(|host| host.host == name);
        match host.ok_or_else(|| format!("the maintenance of {name} has ended before the host was ready"))? {
            host if !host.is_ready => std::thread::sleep(POLL_EVERY),
            // Another server has failed since the check.
            host if !host.risks.is_empty() && !force => {
                return Err(format!("{} It is in maintenance, but don't shut it down", verdict(&host)));
            }
            host => {
                let left = time_left(host.seconds_left);
                let text = format!("{name} is in maintenance and may be shut down. That expires in {left}.");
                return context.tell(facts(&host, services), &text);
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
    if host.cs.is_empty() && host.mds.is_empty() {
        return "no servers".into();
    }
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
