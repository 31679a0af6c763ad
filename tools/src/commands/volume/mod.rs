//! `volume`: the disks of virtual machines. Paths are those inside the cluster.

mod attach;
mod delete;
mod guest_status;
mod images;
mod info;
mod libvirt;
mod moves;
mod usage;

pub(super) use attach::socket_path;
pub(super) use libvirt::saved_guest_below;
pub(super) use moves::forget_attachments;

use crate::tables::{self, Mood};
use crate::{Context, Outcome, Paths};
use admin::operations;
use admin::operations::listing::{self, Listing};
use admin::operations::volumes::{self, VolumeSize};
use clap::{Args, Subcommand};
use serde_json::json;
use std::process::ExitCode;
use wire::license::size_text;

#[derive(Subcommand)]
pub enum Action {
    /// Creates a thin volume. If one of this size exists, nothing changes.
    ///
    /// Example: pstorage -c pcs1 volume create /vms/web1.raw 20G --parents
    Create {
        #[command(flatten)]
        volume: PathAndSize,
        /// Also create the directories above it.
        #[arg(long)]
        parents: bool,
    },
    /// Lists the volumes with their space, host, health and load, and shows the overcommit. A volume is any regular file of
    /// 1M or more in whole sectors.
    ///
    /// Example: pstorage -c pcs1 volume list /vms --sort iops=inv
    List(List),
    /// Shows all about one volume: space, health, attachment, load, attributes, snapshots, mirror, backup and last changes.
    ///
    /// Example: pstorage -c pcs1 volume info /vms/web1.raw
    Info {
        #[command(flatten)]
        paths: Paths,
        /// The volume: on a mount, or its path inside the cluster.
        path: String,
    },
    /// Prints the usage records as CSV: each volume's space, requests and stalls in each hour.
    ///
    /// Example: pstorage -c pcs1 volume usage /tenants/acme --from 2026-11-01 --to 2026-12-01
    Usage(usage::Usage),
    /// Has this host's pstorage-volumed serve a volume, until it is detached: also after a reboot.
    ///
    /// Example: pstorage -c pcs1 volume attach /vms/web1.raw --vhost-user /run/web1.sock --xml
    Attach(attach::Attach),
    /// Ends the attachment of a volume on this host. Refused while a guest uses it.
    ///
    /// Example: pstorage -c pcs1 volume detach /vms/web1.raw
    Detach(attach::Detach),
    /// Asks this host's daemon whether guests can use their disks. Exits with 3 if one has lost its disk, or if a SOCKET is
    /// that of a disk which another host has taken over. It needs neither the cluster nor a mount.
    ///
    /// Example: pstorage -c pcs1 volume guest-status --socket /run/web1.sock
    GuestStatus(guest_status::Arguments),
    /// Prints a volume's element for a libvirt domain. libvirt then attaches the volume wherever the guest starts or arrives.
    ///
    /// Example: pstorage -c pcs1 volume xml /vms/web1.raw --target vda
    Xml(libvirt::Xml),
    /// Lets libvirt restore a saved guest onto a volume, or migrate one there, although the volume may have changed. The
    /// guest damages it unless it has the contents that the guest has last seen.
    ///
    /// Example: pstorage -c pcs1 volume allow-resume /vms/web1.raw
    AllowResume(libvirt::AllowResume),
    /// Attaches, checks and detaches the volumes of a domain. libvirt calls it through /etc/libvirt/hooks/qemu.d/pstorage.
    ///
    /// Example: pstorage volume libvirt-hook web1 start begin - <web1.xml
    LibvirtHook(libvirt::Hook),
    /// Announces the live migration of an image on a mount with -o handover=announced.
    ///
    /// Example: pstorage -c pcs1 volume announce /vms/web1.raw
    Announce(moves::Announce),
    /// Copies a disk from other storage into a new thin volume of the same size. That gets its name when it is whole and
    /// compared. After an interruption, the same command goes on.
    ///
    /// Example: pstorage -c pcs1 volume import rbd:vms/web1 /vms/web1.raw
    Import(images::Import),
    /// Copies a volume or a snapshot to other storage, and compares the copy. After an interruption, the same command goes on.
    ///
    /// Example: pstorage -c pcs1 volume export /vms/web1.raw web1.qcow2 --format qcow2
    Export(images::Export),
    /// Grows a volume. If it is attached, on whichever host, its guest sees the new size at once.
    ///
    /// Example: pstorage -c pcs1 volume resize /vms/web1.raw 40G
    Resize(PathAndSize),
    /// Deletes a volume. Refused while it is attached or open.
    ///
    /// Example: pstorage -c pcs1 volume delete /vms/web1.raw --with-snapshots
    Delete(delete::Delete),
}

#[derive(Args)]
pub struct PathAndSize {
    #[command(flatten)]
    paths: Paths,
    /// The volume: on a mount, or its path inside the cluster.
    path: String,
    /// Its whole size, such as 20G.
    #[arg(value_parser = parse_size, allow_hyphen_values = true)]
    size: VolumeSize,
}

#[derive(Args)]
pub struct List {
    #[command(flatten)]
    paths: Paths,
    /// A directory or one volume: on a mount, or its path inside the cluster. [default: the whole cluster]
    path: Option<String>,
    /// Sorts by columns, KEY or KEY=inv, with commas between them.
    #[arg(short = 'S', long, value_name = "KEYS")]
    sort: Option<String>,
    /// Only the volumes that this host has attached or open, also if it is dead.
    #[arg(long)]
    host: Option<String>,
    /// Only the volumes that are not healthy.
    #[arg(long)]
    unhealthy: bool,
}

fn parse_size(text: &str) -> Outcome<VolumeSize> {
    // Other tools read +10G as an increment.
    if text.trim_start().starts_with('+') {
        return Err("specify the whole size, such as 40G".into());
    }
    VolumeSize::try_from(shards::text::parse_size(text, 1)?).map_err(|error| error.to_string())
}

impl Action {
    /// The volume that it creates.
    pub fn new_path(&self) -> Option<(&Paths, &String)> {
        match self {
            Action::Create { volume: PathAndSize { paths, path, .. }, .. }
            | Action::Import(images::Import { paths, path, .. }) => Some((paths, path)),
            _ => None,
        }
    }

    /// The names of files that may be paths on a mount, and the option that says they are not.
    pub fn paths(&mut self) -> Option<(&mut Paths, Vec<&mut String>)> {
        Some(match self {
            Action::Create { volume: PathAndSize { paths, path, .. }, .. }
            | Action::Resize(PathAndSize { paths, path, .. })
            | Action::Info { paths, path }
            | Action::Delete(delete::Delete { paths, path, .. }) => (paths, vec![path]),
            Action::List(List { paths, path, .. })
            | Action::Usage(usage::Usage { paths, path, .. })
            | Action::Attach(attach::Attach { paths, path, .. }) => (paths, path.iter_mut().collect()),
            Action::Announce(moves::Announce { paths, path, .. })
            | Action::Xml(libvirt::Xml { paths, path, .. })
            | Action::AllowResume(libvirt::AllowResume { paths, path })
            | Action::Import(images::Import { paths, path, .. })
            | Action::Export(images::Export { paths, path, .. })
            | Action::Detach(attach::Detach { paths, path, .. }) => (paths, vec![path]),
            Action::GuestStatus(_) | Action::LibvirtHook(_) => return None,
        })
    }
}

pub fn volume(context: &Context, action: Action) -> Outcome<ExitCode> {
    let done = match action {
        Action::GuestStatus(arguments) => return guest_status::guest_status(context, arguments),
        Action::Create { volume, parents } => create(context, &volume, parents),
        Action::List(arguments) => list(context, &arguments),
        Action::Usage(arguments) => usage::usage(context, &arguments),
        Action::Attach(arguments) => attach::attach(context, &arguments),
        Action::Xml(arguments) => libvirt::xml(context, &arguments),
        Action::AllowResume(arguments) => libvirt::allow_resume(context, &arguments),
        Action::LibvirtHook(arguments) => libvirt::hook(context, arguments),
        Action::Import(arguments) => images::import(context, &arguments),
        Action::Export(arguments) => images::export(context, &arguments),
        Action::Announce(arguments) => moves::announce(context, &arguments),
        Action::Detach(arguments) => attach::detach(context, &arguments),
        Action::Resize(PathAndSize { path, size, .. }) => {
            let former = volumes::grow(&mut context.link()?, &path, size)?;
            let facts = json!({ "path": path, "size_bytes": size.bytes(), "former_size_bytes": former });
            context.tell(facts, &format!("{path} has {}.", size_text(size.bytes())))
        }
        Action::Info { path, .. } => info::info(context, &path),
        Action::Delete(arguments) => delete::delete(context, &arguments),
    };
    done.map(|()| ExitCode::SUCCESS)
}

pub(super) fn with_advice_on_parents(error: admin::Error) -> String {
    match error.status() {
        Some(wire::Status::NotFound) => format!("{error}. With --parents, missing directories are created"),
        _ => error.to_string(),
    }
}

fn create(context: &Context, PathAndSize { path, size, .. }: &PathAndSize, parents: bool) -> Outcome {
    let mut link = context.link()?;
    if parents {
        operations::create_parents(&mut link, path)?;
    }
    let created = volumes::create(&mut link, path, size.bytes()).map_err(with_advice_on_parents)?;
    let how = if created.is_new { "was created" } else { "exists already" };
    let facts = json!({ "path": path, "size_bytes": size.bytes(), "created": created.is_new });
    context.tell(facts, &format!("Volume {path} {how}, with {}.", size_text(size.bytes())))
}

fn list(context: &Context, arguments: &List) -> Outcome {
    let path = arguments.path.as_deref().unwrap_or("/");
    let order =
        arguments.sort.as_deref().map(|wish| tables::volumes::wide_grid(&[]).order(wish)).transpose()?;
    let Listing { mut volumes, totals } = listing::all(&mut context.link()?, path)?;
    volumes.retain(|volume| {
        arguments
            .host
            .as_ref()
            .is_none_or(|host| volume.hosts.iter().any(|its| its.eq_ignore_ascii_case(host)))
            && (!arguments.unhealthy || volume.mood() != Mood::Plain)
    });
    let mut grid = tables::volumes::wide_grid(&volumes);
    grid.sort(&order.unwrap_or_default());
    if context.json {
        let sorted: Vec<_> = grid.rows.iter().map(|row| &volumes[row.id as usize]).collect();
        return crate::print_json(&json!({ "path": path, "volumes": sorted, "totals": totals }));
    }
    if !grid.rows.is_empty() {
        let mut table = tables::table(&grid.heads);
        grid.rows.iter().for_each(|row| table.add_row(row.cells.iter().map(|cell| &cell.text)));
        crate::print_page(table);
    }
    println!("{}", tables::volumes::totals_line(&totals));
    Ok(())
}
