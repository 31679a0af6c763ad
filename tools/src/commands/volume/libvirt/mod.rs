//! Guests of libvirt: `volume xml`, `volume allow-resume`, and `volume libvirt-hook`, which the package's hook calls
//! (docs/internals/libvirt.md).
//!
//! | file | subject |
//! |---|---|
//! | [`domain`] | what a domain's XML says |
//! | [`disks`] | which of its disks are volumes, and how they are attached |
//! | [`hook`] | what is done at each call |
//! | [`owners`] | whether a guest may have its disks here |
//! | [`saves`] | whether a saved guest's disks have changed |
//! | [`image`] | which of a guest's saves is restored |
//! | [`reverts`] | whether a snapshot of libvirt has left out a disk |
//! | [`places`] | the files of libvirt, and those of the hook |

mod disks;
mod domain;
mod hook;
mod image;
mod owners;
mod places;
mod reverts;
mod saves;

pub use hook::{Hook, hook};
pub(crate) use saves::saved_guest_below;

use super::attach::{MAX_SOCKET_BYTES, libvirt_xml, normalized};
use crate::{Context, Outcome, Paths};
use admin::operations;
use clap::Args;
use disks::Wanted;
use places::Places;
use serde_json::json;
use std::path::PathBuf;
use volumed::control::Action;
use volumed::store::{Attachment, Endpoint};

#[derive(Args)]
pub struct Xml {
    #[command(flatten)]
    pub paths: Paths,
    /// The volume: on a mount, or its path inside the cluster.
    pub path: String,
    /// The disk's name in the domain.
    #[arg(long, value_name = "NAME", default_value = "vda")]
    target: String,
    /// Serve it by NBD, and not by vhost-user.
    #[arg(long)]
    nbd: bool,
    /// Refuse changes. Each guest that shares the volume needs its own output of this command.
    #[arg(short = 'r', long)]
    read_only: bool,
    /// Also attach it now for this running domain, which can then take the element by 'virsh attach-device'.
    #[arg(long, value_name = "DOMAIN")]
    hotplug: Option<String>,
    /// The directory of the daemon that is to serve it, as in its option -r. [default: /var/lib/pstorage/volumed/CLUSTER]
    #[arg(long, value_name = "DIR")]
    daemon: Option<PathBuf>,
    #[command(flatten)]
    places: Places,
}

#[derive(Args)]
pub struct AllowResume {
    #[command(flatten)]
    pub paths: Paths,
    /// The volume: on a mount, or its path inside the cluster.
    pub path: String,
}

pub fn xml(context: &Context, arguments: &Xml) -> Outcome {
    let Xml { places, read_only, .. } = arguments;
    let cluster = context.cluster()?;
    let path = normalized(&arguments.path);
    if path.contains(char::is_control) {
        return Err(format!("{path}: XML can't hold a path with control characters"));
    }
    let file = operations::resolve_file(&mut context.link()?, &path)?.file;
    let daemon = arguments.daemon.as_ref().map(|dir| std::path::absolute(dir).map_err(shards::text::at(dir)));
    let daemon = daemon.transpose()?;
    let named = places.socket_of(cluster, &path);
    let needs_metadata = *read_only || daemon.is_some() || named.as_os_str().len() > MAX_SOCKET_BYTES;
    let socket = if needs_metadata { places.new_socket() } else { named };
    let entry = domain::Entry {
        socket: socket.clone(),
        cluster: cluster.into(),
        path,
        read_only: *read_only,
        daemon,
    };
    let metadata = needs_metadata.then(|| entry.as_metadata());
    let endpoint = if arguments.nbd { Endpoint::Nbd(socket) } else { Endpoint::VhostUser(socket) };
    let wanted = Wanted { entry, endpoint };
    let options = wanted.options(arguments.hotplug.as_ref().map(|name| places.domain(name)), None);
    if let Some(name) = &arguments.hotplug {
        if !places.is_active(name) {
            return Err(format!("libvirt runs no domain '{name}' on this host"));
        }
        owners::await_free(&mut context.link()?, &wanted)?;
        hook::mark_running(places, name)?;
        wanted.attach(places, Action::Attach(options.clone()))?;
    }
    let domain::Entry { path, socket, .. } = wanted.entry;
    let attachment = Attachment { file: file.0, path: path.clone(), options };
    let xml = libvirt_xml(&attachment, &socket, &arguments.target);
    let facts = json!({ "path": path, "socket": socket, "xml": xml, "metadata": metadata });
    context.tell_page(facts, &metadata.map_or(xml.clone(), |metadata| format!("{xml}\n{metadata}")))
}

pub fn allow_resume(context: &Context, AllowResume { path, .. }: &AllowResume) -> Outcome {
    let mut link = context.link()?;
    let file = operations::resolve_file(&mut link, path)?.file;
    saves::allow(&mut link, file)?;
    let text = format!("Within an hour, libvirt may restore or migrate a guest onto {path} as it is now.");
    context.tell(json!({ "path": path }), &text)
}
