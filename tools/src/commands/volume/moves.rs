//! Disks that change hosts: `volume announce`, `volume attach --from-host` and `volume detach --lost-host`.

use super::attach::Daemon;
use crate::commands::host::check_known;
use crate::commands::vhost::user_id;
use crate::{Context, Outcome, Paths};
use admin::mds_link::MdsLink;
use admin::operations::{self, listing, volumes};
use clap::Args;
use serde_json::json;
use shards::plural;
use volumed::PROGRAM;
use volumed::control::{Action, Attached};
use volumed::store::{Endpoint, Options};
use wire::FileId;
use wire::ask;
use wire::mds_api::{
    AttachedVolume, AttachmentChange, AttachmentRecord, AttachmentState, Export, VolumeFrontend,
};

#[derive(Args)]
pub struct Announce {
    #[command(flatten)]
    pub paths: Paths,
    /// The image: on a mount, or its path inside the cluster.
    pub path: String,
    /// The target of the migration. [default: this host]
    #[arg(long)]
    host: Option<String>,
    /// End an announcement that no target has used.
    #[arg(long)]
    cancel: bool,
}

pub fn announce(context: &Context, Announce { path, host, cancel, .. }: &Announce) -> Outcome {
    let is_named = host.is_some();
    let host = host.clone().unwrap_or_else(shards::host::host_name);
    let mut link = context.link()?;
    let file = operations::resolve_file(&mut link, path)?.file;
    let facts = json!({ "path": path, "host": host, "announced": !cancel });
    if is_named && !cancel {
        check_known(&mut link, &host)?;
    }
    let (text, change) = match cancel {
        true => (
            format!("No migration of {path} to {host} is announced."),
            AttachmentChange::CancelAnnouncement { host },
        ),
        false => (
            format!("The next program that opens {path} for writing on {host} is the target of a migration."),
            AttachmentChange::Announce { host },
        ),
    };
    volumes::change_attachment(&mut link, file, change)?;
    context.tell(facts, &text)
}

#[derive(Debug, thiserror::Error)]
enum NotTaken {
    #[error("its daemon still serves it: detach it there, or run 'pstorage host fence {0}'")]
    Served(String),
    #[error("the attached file no longer has this name")]
    Renamed,
    #[error("this host has no user '{0}' for its socket")]
    NoUser(String),
    #[error(transparent)]
    Daemon(#[from] volumed::Error),
    #[error(transparent)]
    Cluster(#[from] admin::Error),
}

fn is_served(served: &[AttachedVolume], file: FileId, record: &AttachmentRecord) -> bool {
    served.iter().any(|AttachedVolume { host, report, .. }| {
        let is_there = record.socket.is_empty() || report.address == record.socket;
        report.file == file && *host == record.host && report.frontend == record.frontend && is_there
    })
}

fn options_of(record: &AttachmentRecord) -> Result<Options, NotTaken> {
    let id_of = |user: &str| user_id(user).map_err(|_| NotTaken::NoUser(user.into()));
    Ok(Options {
        endpoint: match record.frontend {
            VolumeFrontend::VhostUser => Endpoint::VhostUser(record.socket.clone().into()),
            VolumeFrontend::Nbd => Endpoint::Nbd(record.socket.clone().into()),
            VolumeFrontend::Ublk => Endpoint::Ublk,
        },
        read_only: record.is_read_only,
        owner: record.socket_owner.as_deref().map(id_of).transpose()?,
        queues: record.queues,
        shared: record.is_shared,
        allow_resize: record.allows_resize,
        domain: None,
    })
}

struct Takeover<'a> {
    link: MdsLink,
    daemon: &'a Daemon,
    cluster: &'a str,
    served: Vec<AttachedVolume>,
}

impl Takeover<'_> {
    /// The master lists the snapshot `PATH@NAME` as `PATH/@NAME`, which can also be an ordinary path.
    fn path_of(&mut self, file: FileId, listed: String) -> String {
        let of_snapshot = format!("/{}", listed[1..].replace("/@", "@"));
        match operations::resolve(&mut self.link, &of_snapshot) {
            Ok(attr) if attr.file == file => of_snapshot,
            _ => listed,
        }
    }

    /// The record changes last, so that a command which was interrupted can be repeated.
    fn take(&mut self, file: FileId, path: &str, record: AttachmentRecord) -> Result<Attached, NotTaken> {
        // A daemon that has lost its directory gets its own disks back.
        let is_own =
            record.host == shards::host::host_name() && record.daemon == self.daemon.name(self.cluster);
        if !is_own && is_served(&self.served, file, &record) {
            return Err(NotTaken::Served(record.host));
        }
        if operations::resolve(&mut self.link, path)?.file != file {
            return Err(NotTaken::Renamed);
        }
        let attached = self.daemon.ask(self.cluster, path, Action::Attach(options_of(&record)?))?;
        if !is_own {
            let export =
                Export { host: record.host.clone(), program: record.daemon.clone(), has_failover: false };
            if !record.is_read_only {
                self.link.ask(ask::SetExport { file, export, is_started: false })?;
            }
            let record = AttachmentRecord { state: AttachmentState::TakenOver, ..record };
            volumes::change_attachment(&mut self.link, file, AttachmentChange::Put(record))?;
        }
        Ok(attached)
    }
}

/// Attaches the disks at or below `top` here as they are attached on `host`. One that fails does not keep the others back.
pub fn take_over(context: &Context, daemon: &Daemon, top: &str, host: &str) -> Outcome {
    let mut link = context.link()?;
    let file = link.resolve(top)?.file;
    check_known(&mut link, host)?;
    let recorded = volumes::records(&mut link, file, host)?;
    let served = admin::attached::list(&mut link, file)?;
    let mut takeover = Takeover { link, daemon, cluster: context.cluster()?, served };
    let mut lines = Vec::new();
    let mut taken = Vec::new();
    let mut failures = Vec::new();
    for volume in recorded {
        let path = takeover.path_of(volume.file, listing::join(top, &volume.path));
        for record in volume.records.into_iter().filter(|record| record.state != AttachmentState::TakenOver) {
            let frontend = record.frontend.to_string();
            match takeover.take(volume.file, &path, record) {
                Ok(Attached { address, link, .. }) => {
                    lines.push(format!(
                        "{path} is attached by {frontend} at {}",
                        link.as_ref().unwrap_or(&address).display()
                    ));
                    taken.push(
                        json!({ "path": path, "frontend": frontend, "address": address, "link": link }),
                    );
                }
                Err(NotTaken::Daemon(why @ volumed::Error::NoDaemon { .. })) => return Err(why.into()),
                Err(why) => failures.push(format!("{path}: {why}")),
            }
        }
    }
    if !failures.is_empty() {
        let all = plural((taken.len() + failures.len()) as u64, "disk");
        return Err(format!("attached {} of the {all} of {host}. {}", taken.len(), failures.join("; ")));
    }
    if lines.is_empty() {
        lines.push(format!("No disk at or below {top} is attached on {host}."));
    }
    context.tell_page(json!({ "host": host, "attached": taken }), &lines.join("\n"))
}

/// `health` no longer misses the host's daemons for this file. Returns how many it has missed.
fn end_exports(link: &mut MdsLink, file: FileId, host: &str) -> admin::Result<usize> {
    let mut lost = volumes::unserved(link, file)?;
    lost.retain(|export| export.host.eq_ignore_ascii_case(host) && export.program.starts_with(PROGRAM));
    for export in lost.iter().cloned() {
        link.ask(ask::SetExport { file, export, is_started: false })?;
    }
    Ok(lost.len())
}

/// If the host comes back after all, its daemon attaches the disk again, unless another host has taken it over.
pub fn forget_host(context: &Context, path: &str, host: &str) -> Outcome {
    let mut link = context.link()?;
    let file = link.resolve(path)?.file;
    let count = forget_attachments(&mut link, file, host)?;
    let state = if count == 0 { "was not waiting for" } else { "no longer waits for" };
    context.tell(json!({ "path": path, "detached": count }), &format!("{path} {state} a daemon on {host}."))
}

/// Returns how many there were.
pub fn forget_attachments(link: &mut MdsLink, file: FileId, host: &str) -> Outcome<usize> {
    let served = admin::attached::list(link, file)?;
    let recorded = volumes::records(link, file, host)?.into_iter().find(|volume| volume.file == file);
    let mut lost = recorded.map(|volume| volume.records).unwrap_or_default();
    lost.retain(|record| {
        record.host.eq_ignore_ascii_case(host)
            && record.state != AttachmentState::TakenOver
            && !is_served(&served, file, record)
    });
    let count = lost.len().max(end_exports(link, file, host)?);
    for record in lost {
        volumes::change_attachment(link, file, AttachmentChange::Remove(record))?;
    }
    Ok(count)
}
