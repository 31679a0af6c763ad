//! `volume attach` and `volume detach`: commands for this host's `pstorage-volumed`.

use super::moves;
use crate::commands::nbd::unix_uri;
use crate::commands::vhost::user_id;
use crate::{Context, Outcome, Paths};
use clap::{ArgGroup, Args};
use quick_xml::escape::escape;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::path::{Path, PathBuf};
use volumed::control::{self, Action, Attached, Command};
use volumed::default_dir;
use volumed::store::{Attachment, Endpoint, Options};
use wire::license::size_text;

/// The length of `sun_path`, without its terminator.
pub(super) const MAX_SOCKET_BYTES: usize = 107;

#[derive(Args)]
#[command(group = ArgGroup::new("frontend").required(true))]
pub struct Attach {
    #[command(flatten)]
    pub paths: Paths,
    /// The disk: on a mount, or its path inside the cluster. A snapshot is attached read-only.
    #[arg(required_unless_present = "from_host")]
    pub path: Option<String>,
    /// Serve it as a virtio disk on this Unix socket: the fastest way for a virtual machine.
    #[arg(long, value_name = "SOCKET", group = "frontend")]
    vhost_user: Option<PathBuf>,
    /// Serve it by NBD on this Unix socket.
    #[arg(long, value_name = "SOCKET", group = "frontend")]
    nbd: Option<PathBuf>,
    /// Make it a block device of this host, /dev/ublkbN. Needs Linux 6.5 with the module ublk_drv.
    #[arg(long, group = "frontend")]
    ublk: bool,
    /// Attach all disks of this host, which is dead or fenced, as they were attached there. With PATH: those at or below it.
    #[arg(long, value_name = "HOST", group = "frontend", value_parser = clap::builder::NonEmptyStringValueParser::new(),
          conflicts_with_all = ["read_only", "incoming", "restored", "socket_owner", "queues", "xml", "shared", "allow_resize"])]
    from_host: Option<String>,
    /// Refuse changes. Several guests and hosts can then use the disk at the same time.
    #[arg(short = 'r', long)]
    read_only: bool,
    /// The next guest comes by a live migration: it reads at once, and its first write takes the disk from the source.
    #[arg(long)]
    incoming: bool,
    /// The next guest continues from a saved state that you know to match the disk, although the disk counts as changed.
    #[arg(long, conflicts_with = "incoming")]
    restored: bool,
    /// With --nbd: let several processes write through the socket. Otherwise all but the first can only read.
    #[arg(long, conflicts_with_all = ["vhost_user", "ublk"])]
    shared: bool,
    /// With --nbd: let the socket's owner grow the disk, and not only root.
    #[arg(long, conflicts_with_all = ["vhost_user", "ublk"])]
    allow_resize: bool,
    /// Give the socket or the device to this user, such as libvirt-qemu.
    #[arg(long, value_name = "USER")]
    socket_owner: Option<String>,
    /// Offer this many queues. [default: as many as QEMU asks for; with --ublk, one for each thread of the daemon]
    #[arg(long, value_name = "N", conflicts_with = "nbd",
          value_parser = clap::value_parser!(u16).range(1..=i64::from(vhost::MAX_QUEUES)))]
    queues: Option<u16>,
    /// Print the disk's element for a libvirt domain, as 'virsh attach-device' takes it.
    #[arg(long)]
    xml: bool,
    /// The disk's name in that element.
    #[arg(long, value_name = "NAME", default_value = "vda", requires = "xml")]
    target: String,
    #[command(flatten)]
    daemon: Daemon,
}

#[derive(Args)]
pub struct Detach {
    #[command(flatten)]
    pub paths: Paths,
    /// The disk: on a mount, or its path inside the cluster.
    pub path: String,
    /// Only the attachment at this socket or device, as of a read-only disk that is attached several times.
    #[arg(long, value_name = "SOCKET")]
    socket: Option<PathBuf>,
    /// Detach it although a guest uses it. The guest loses its disk.
    #[arg(short, long)]
    force: bool,
    /// Tell the cluster that this host, which is gone or was renamed, no longer has to serve the disk.
    #[arg(long, conflicts_with_all = ["socket", "force", "dir"])]
    lost_host: Option<String>,
    #[command(flatten)]
    consent: crate::Consent,
    #[command(flatten)]
    daemon: Daemon,
}

#[derive(Args)]
pub(super) struct Daemon {
    /// The directory of the daemon, as in its option -r. [default: /var/lib/pstorage/volumed/CLUSTER]
    #[arg(long = "daemon", value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Daemon {
    fn dir(&self, cluster: &str) -> PathBuf {
        self.dir.clone().unwrap_or_else(|| default_dir(cluster))
    }

    /// Its name in the records of attachments.
    pub fn name(&self, cluster: &str) -> String {
        volumed::program_name(&self.dir(cluster), cluster)
    }

    pub fn ask<T: DeserializeOwned>(&self, cluster: &str, path: &str, action: Action) -> volumed::Result<T> {
        control::ask(&self.dir(cluster), &Command { cluster: cluster.into(), path: path.into(), action })
    }
}

/// One spelling for each path, so that a detach finds what an attach has stored.
pub(super) fn normalized(path: &str) -> String {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty() && *name != ".").collect();
    format!("/{}", names.join("/"))
}

/// The daemon has another working directory.
pub(in crate::commands) fn socket_path(socket: &Path) -> Outcome<PathBuf> {
    let socket = std::path::absolute(socket).map_err(shards::text::at(socket))?;
    match socket.to_str() {
        Some(text) if text.len() <= MAX_SOCKET_BYTES => Ok(socket),
        _ => Err(format!(
            "{}: the path of a socket is UTF-8 of at most {MAX_SOCKET_BYTES} bytes",
            socket.display()
        )),
    }
}

pub fn attach(context: &Context, arguments: &Attach) -> Outcome {
    let path = normalized(arguments.path.as_deref().unwrap_or("/"));
    if let Some(host) = &arguments.from_host {
        return moves::take_over(context, &arguments.daemon, &path, host);
    }
    let endpoint = match (&arguments.vhost_user, &arguments.nbd) {
        (Some(socket), _) => Endpoint::VhostUser(socket_path(socket)?),
        (_, Some(socket)) => Endpoint::Nbd(socket_path(socket)?),
        _ => Endpoint::Ublk,
    };
    let owner = arguments.socket_owner.as_deref().map(user_id).transpose()?;
    let &Attach { read_only, queues, shared, allow_resize, .. } = arguments;
    let options = Options { endpoint, read_only, owner, queues, shared, allow_resize, domain: None };
    let action = match arguments {
        Attach { incoming: true, .. } => Action::AttachIncoming,
        Attach { restored: true, .. } => Action::AttachRestored,
        _ => Action::Attach,
    };
    let attached: Attached = arguments.daemon.ask(context.cluster()?, &path, action(options))?;
    let Attached {
        attachment: Attachment { options, path: export, .. },
        size_bytes,
        address,
        link,
        can_grow,
    } = &attached;
    let address = match &options.endpoint {
        Endpoint::Nbd(socket) => unix_uri(export.trim_start_matches('/'), socket),
        _ => address.display().to_string(),
    };
    let frontend = options.endpoint.frontend();
    let xml =
        libvirt_xml(&attached.attachment, link.as_ref().unwrap_or(&attached.address), &arguments.target);
    let facts = json!({
        "path": path, "size_bytes": size_bytes, "read_only": options.read_only, "frontend": frontend.to_string(),
        "address": address, "link": link, "xml": xml, "can_grow": can_grow,
    });
    if arguments.xml {
        return context.tell_page(facts, &xml);
    }
    let (size, how) = (size_text(*size_bytes), if options.read_only { ", read only" } else { "" });
    let link =
        link.as_ref().map_or(String::new(), |link| format!(", and after a reboot too at {}", link.display()));
    context.tell(facts, &format!("{path} ({size}{how}) is attached by {frontend} at {address}{link}"))
}

/// `source`: the socket or the device.
pub(super) fn libvirt_xml(attachment: &Attachment, source: &Path, target: &str) -> String {
    let quoted = |text: &str| escape(shards::output::one_line(text)).into_owned();
    let source = quoted(&source.to_string_lossy());
    let options = &attachment.options;
    let serial = format!("  <serial>pcs-{:x}</serial>", attachment.file);
    let mut lines = match options.endpoint {
        Endpoint::VhostUser(_) => vec![
            "<disk type='vhostuser' device='disk' snapshot='no'>".into(),
            match options.queues {
                Some(queues) => format!("  <driver name='qemu' type='raw' queues='{queues}'/>"),
                None => "  <driver name='qemu' type='raw'/>".into(),
            },
            format!("  <source type='unix' path='{source}'>"),
            "    <reconnect enabled='yes' timeout='1'/>".into(),
            "  </source>".into(),
        ],
        Endpoint::Nbd(_) => vec![
            "<disk type='network' device='disk'>".into(),
            "  <driver name='qemu' type='raw' cache='none' discard='unmap'/>".into(),
            format!("  <source protocol='nbd' name='{}'>", quoted(attachment.path.trim_start_matches('/'))),
            format!("    <host transport='unix' socket='{source}'/>"),
            "    <reconnect delay='86400'/>".into(),
            "  </source>".into(),
            serial,
        ],
        Endpoint::Ublk => vec![
            "<disk type='block' device='disk'>".into(),
            "  <driver name='qemu' type='raw' cache='none' io='native' discard='unmap'/>".into(),
            format!("  <source dev='{source}'/>"),
            serial,
        ],
    };
    lines.push(format!("  <target dev='{}' bus='virtio'/>", quoted(target)));
    // libvirt refuses it for a vhost-user disk, whose server tells the guest.
    if options.read_only && !matches!(options.endpoint, Endpoint::VhostUser(_)) {
        lines.push("  <readonly/>".into());
    }
    lines.push("</disk>".into());
    lines.join("\n")
}

pub fn detach(context: &Context, arguments: &Detach) -> Outcome {
    if let Some(host) = &arguments.lost_host {
        return moves::forget_host(context, &arguments.path, host);
    }
    let (path, socket) =
        (normalized(&arguments.path), arguments.socket.as_deref().map(socket_path).transpose()?);
    if arguments.force {
        arguments.consent.ask(&format!("Detach {path} by force? A guest that uses it loses its disk."))?;
    }
    let removed: Vec<Attachment> =
        arguments.daemon.ask(context.cluster()?, &path, Action::Detach { socket, force: arguments.force })?;
    let state = if removed.is_empty() { "was not attached here" } else { "is detached" };
    context.tell(json!({ "path": path, "detached": removed.len() }), &format!("{path} {state}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_not_add_markup_to_the_xml() {
        let (socket, path) = (PathBuf::from("/run/a'/><x"), "/<b>&'".to_string());
        let options = Options {
            endpoint: Endpoint::Nbd(socket.clone()),
            read_only: true,
            owner: None,
            queues: None,
            shared: false,
            allow_resize: false,
            domain: None,
        };
        let attachment = Attachment { file: 26, path, options };
        let xml = libvirt_xml(&attachment, &socket, "vdb");
        for part in [
            "name='&lt;b&gt;&amp;&apos;'",
            "socket='/run/a&apos;/&gt;&lt;x'",
            "pcs-1a",
            "'vdb'",
            "<readonly/>",
        ] {
            assert!(xml.contains(part), "{xml}");
        }
    }
}
