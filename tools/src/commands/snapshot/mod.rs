//! `snapshot`: read-only states of files and directories. Paths are those inside the cluster.

mod delete;
mod export;
mod import;
mod list;
pub(super) mod reference;
mod selection;

use crate::{Context, Outcome, Paths, confirm};
use admin::operations::snapshots;
use clap::{Args, Subcommand};
use client::Cluster;
use serde_json::{Value, json};
use shards::text::Civil;
use std::time::SystemTime;
use wire::mds_api::{SnapshotInfo, check_snapshot_name};

#[derive(Subcommand)]
pub enum Snapshot {
    /// Takes a snapshot of a file, or of a directory with all below it at one moment. Writers pause briefly.
    ///
    /// Example: pstorage -c pcs1 snapshot create /vms/web1 before-upgrade
    Create {
        #[command(flatten)]
        of: Of,
        /// Up to 128 letters, digits and any of ._:+- [default: the time in UTC]
        #[arg(value_name = "SNAPSHOT", value_parser = |s: &str| check_snapshot_name(s).map(|()| s.to_string()))]
        name: Option<String>,
    },
    /// Lists the snapshots of a file, a directory, a tree or the whole cluster, with the space that they hold.
    ///
    /// Examples: pstorage -c pcs1 snapshot list /vms/web1; pstorage -c pcs1 snapshot list -R /vms --match 'before-*'
    List(list::List),
    /// Returns a file or directory to a snapshot. The trash keeps the volumes that this replaces; all snapshots stay.
    /// Refused while a file in it is open for writing.
    ///
    /// Example: pstorage -c pcs1 snapshot rollback /vms/web1 before-upgrade
    Rollback(Existing),
    /// Deletes a snapshot, or all that match in a file, a directory or a tree. The trash keeps the volumes in them. A
    /// schedule goes on taking new ones.
    ///
    /// Examples: pstorage -c pcs1 snapshot delete /vms/web1 before-upgrade; pstorage -c pcs1 snapshot delete -R /vms --match
    /// 'auto-1h-*'
    Delete(delete::Delete),
    /// Lists what has changed between two snapshots, to 64 KiB, without reading data.
    ///
    /// Example: pstorage -c pcs1 snapshot diff /vms/web1/disk.raw monday tuesday
    Diff(export::Diff),
    /// Writes a snapshot, or its changes since another one, to standard output.
    ///
    /// Example: pstorage -c pcs1 snapshot send /vms/web1 tuesday --from monday >web1-tuesday
    Send(export::Send),
    /// Reads a stream of 'snapshot send' from standard input, into a cluster or a plain file. A stream that is cut,
    /// damaged, or for another base changes nothing.
    ///
    /// Examples: pstorage -c pcs2 snapshot receive /vms/web1 <web1-tuesday; pstorage snapshot receive --to-file disk.raw
    Receive(import::Receive),
}

#[derive(Args)]
pub struct Of {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster. PATH@SNAPSHOT names the snapshot too.
    pub path: String,
}

#[derive(Args)]
pub struct Existing {
    #[command(flatten)]
    of: Of,
    /// Its name, as 'snapshot list' shows it.
    #[arg(value_name = "SNAPSHOT")]
    typed_name: Option<String>,
    /// Set by [`Snapshot::split_names`].
    #[arg(skip)]
    name: String,
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl Existing {
    fn split_names(&mut self) -> Outcome {
        (self.of.path, self.name) =
            reference::path_and_name(&self.of.path, self.typed_name.as_deref(), reference::split)?;
        Ok(())
    }

    /// A file whose own name is PATH@SNAPSHOT may have been meant, with its snapshot forgotten.
    fn check_unambiguous(&self, context: &Context) -> Outcome {
        let whole = at(&self.of.path, &self.name);
        if self.typed_name.is_none() && reference::is_entry(context, &whole)? {
            return Err(format!("{whole} is a file or directory: specify PATH and SNAPSHOT separately"));
        }
        Ok(())
    }
}

impl Snapshot {
    /// Takes PATH@SNAPSHOT apart where that needs no cluster. An error is one of usage.
    pub fn split_names(&mut self) -> Outcome {
        match self {
            Snapshot::Rollback(existing) => existing.split_names(),
            Snapshot::Delete(delete) => delete.split_names(),
            Snapshot::Diff(diff) => diff.split_names(),
            Snapshot::Send(send) => send.split_names(),
            Snapshot::Create { .. } | Snapshot::List(_) | Snapshot::Receive(_) => Ok(()),
        }
    }

    pub fn is_of_a_cluster(&self) -> bool {
        !matches!(self, Snapshot::Receive(import::Receive { to_file: Some(_), .. }))
    }

    /// The names of files that may be paths on a mount, and the option that says they are not.
    pub fn paths(&mut self) -> (&mut Paths, Vec<&mut String>) {
        match self {
            Snapshot::Receive(receive) => (&mut receive.paths, receive.path.iter_mut().collect()),
            Snapshot::List(list) => (&mut list.paths, list.path.iter_mut().collect()),
            Snapshot::Create { of, .. }
            | Snapshot::Diff(export::Diff { of, .. })
            | Snapshot::Send(export::Send { of, .. })
            | Snapshot::Rollback(Existing { of, .. })
            | Snapshot::Delete(delete::Delete { existing: Existing { of, .. }, .. }) => {
                (&mut of.paths, vec![&mut of.path])
            }
        }
    }
}

pub fn snapshot(context: &Context, command: Snapshot) -> Outcome {
    if let Snapshot::Rollback(existing) = &command {
        existing.check_unambiguous(context)?;
    }
    match command {
        Snapshot::Create { of: Of { path, .. }, name } => {
            let (path, name) = if name.is_some() { (path, name) } else { reference::resolve(context, path)? };
            let name = name.unwrap_or_else(name_by_time);
            let made = change(context, &path, &name, |cluster, file, name| {
                client::absent_writer::retry(
                    || snapshots::create(cluster, file, name),
                    admin::Error::status,
                    tell_of_wait,
                )
            })?;
            context.tell(facts(&path, &made), &format!("Snapshot {} was created.", at(&path, &name)))
        }
        Snapshot::Diff(arguments) => export::diff(context, &arguments),
        Snapshot::Send(arguments) => export::send(context, &arguments),
        Snapshot::Receive(arguments) => import::receive(context, &arguments),
        Snapshot::List(arguments) => list::list(context, arguments),
        Snapshot::Rollback(Existing { of: Of { path, .. }, name, yes, .. }) => {
            let saved =
                crate::is_asking(yes).then(|| super::volume::saved_guest_below(context, &path)).flatten();
            let and_guest = saved.map_or(String::new(), |save| {
                format!(", and the guest {} that is saved on {} can't be restored", save.name, save.host)
            });
            confirm(yes, &format!("Roll {path} back to '{name}'? All changes since are lost{and_guest}."))?;
            change(context, &path, &name, snapshots::rollback)?;
            context
                .tell(json!({ "path": path, "name": name }), &format!("{path} was rolled back to '{name}'."))
        }
        Snapshot::Delete(arguments) => delete::delete(context, &arguments),
    }
}

fn change(
    context: &Context,
    path: &str,
    name: &str,
    operation: impl Fn(&mut Cluster, wire::FileId, &str) -> admin::Result<SnapshotInfo>,
) -> Outcome<SnapshotInfo> {
    let run = |cluster: &Cluster| Ok(operation(&mut cluster.clone(), cluster.stat(path)?.file, name));
    with_cluster(context, path, run)?.map_err(|error| format!("{path}: {error}"))
}

pub(crate) fn tell_of_wait(refusal: &impl std::fmt::Display) {
    eprintln!("pstorage: {refusal}. Waiting until it does, or until its lease ends (mds.lease.timeout).");
}

/// Works in a session, in which a change is made exactly once. Errors are said to be about `path`.
pub(crate) fn with_cluster<T>(
    context: &Context,
    path: &str,
    work: impl FnOnce(&Cluster) -> client::Result<T>,
) -> Outcome<T> {
    context.link()?.resolve(path)?;
    let mut config = client::setup::load(&context.etc, context.cluster()?)?;
    config.mount_point = "snapshot".into();
    let cluster =
        Cluster::connect_with(config, client::ClientCore::without_keys).map_err(|error| error.to_string())?;
    cluster.declare_user();
    work(&cluster).map_err(|error| format!("{path}: {error}"))
}

fn at(path: &str, name: &str) -> String {
    match path.trim_end_matches('/') {
        "" => format!("/@{name}"),
        path => format!("{path}@{name}"),
    }
}

fn name_by_time() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(now);
    format!("{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}")
}

fn facts(path: &str, snapshot: &SnapshotInfo) -> Value {
    json!(snapshots::Snapshot::new(path, snapshot))
}
