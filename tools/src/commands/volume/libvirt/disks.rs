//! Which disks of a domain are volumes, and the attachments that the hook makes for them.

use super::domain::{Disk, Domain, Entry};
use super::places::Places;
use crate::commands::report::etc_of_mount;
use crate::commands::vhost::user_id;
use crate::{Context, Outcome, on_mount};
use admin::mds_link::MdsLink;
use admin::operations;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use volumed::control::{self, Action, Attached, Command};
use volumed::store::{Attachment, Endpoint, LibvirtDomain, Options, Store};
use wire::FileId;

/// The users that QEMU runs as on Debian and on RHEL.
const QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];

/// A disk that the hook attaches.
pub struct Wanted {
    pub entry: Entry,
    pub endpoint: Endpoint,
}

impl Wanted {
    /// Fails for a socket that nobody would serve: QEMU would wait for it without end.
    pub fn of(domain: &Domain, places: &Places) -> Outcome<Vec<Wanted>> {
        let mut all = Vec::new();
        for disk in domain.disks() {
            let Some(endpoint) = disk.endpoint() else { continue };
            let socket = endpoint.socket().expect("a domain names only sockets").to_path_buf();
            let shown = socket.display();
            let mut entry = match (domain.entry_of(&socket), places.is_hooks(&socket)) {
                (None, false) => continue,
                (Some(_), false) => {
                    return Err(format!("{shown} is not below {}", places.sockets().display()));
                }
                (Some(entry), true) => entry.clone(),
                (None, true) => {
                    let (cluster, path) = places.volume_of(&socket).ok_or_else(|| {
                        format!("{shown} names no volume: add the <metadata> that 'pstorage volume xml' has printed")
                    })?;
                    Entry { socket, cluster, path, read_only: false, daemon: None }
                }
            };
            wire::check_cluster_name(&entry.cluster)?;
            entry.read_only |= disk.is_read_only();
            all.push(Wanted { entry, endpoint });
        }
        Ok(all)
    }

    pub fn daemon(&self, places: &Places) -> Daemon {
        let Entry { cluster, daemon, .. } = &self.entry;
        Daemon { dir: daemon.clone().unwrap_or_else(|| places.daemon(cluster)), cluster: cluster.clone() }
    }

    pub fn options(&self, domain: Option<LibvirtDomain>, user: Option<&str>) -> Options {
        Options {
            endpoint: self.endpoint.clone(),
            read_only: self.entry.read_only,
            owner: user.into_iter().chain(QEMU_USERS).find_map(|user| user_id(user).ok()),
            queues: None,
            shared: false,
            allow_resize: false,
            domain,
        }
    }

    pub fn attach(&self, places: &Places, action: Action) -> Outcome {
        self.daemon(places).ask::<Attached>(&self.entry.path, action)
    }
}

#[derive(Clone, PartialEq)]
pub struct Daemon {
    dir: PathBuf,
    cluster: String,
}

impl Daemon {
    /// The host's usual daemons, and those that the domain names.
    pub fn all(context: &Context, places: &Places, wanted: &[Wanted]) -> Vec<Daemon> {
        let clusters = client::setup::clusters_of_host(&context.etc).into_iter();
        let mut all: Vec<_> =
            clusters.map(|cluster| Daemon { dir: places.daemon(&cluster), cluster }).collect();
        for daemon in wanted.iter().map(|wanted| wanted.daemon(places)) {
            if !all.contains(&daemon) {
                all.push(daemon);
            }
        }
        all
    }

    /// From its file, so that guests with other disks never wait for a daemon. One whose file is damaged serves nothing.
    pub fn attachments(&self) -> Vec<Attachment> {
        Store::new(&self.dir, &self.cluster).load().unwrap_or_default()
    }

    /// Refused while a guest uses it.
    pub fn detach(&self, attachment: &Attachment) -> Outcome {
        let action =
            Action::Detach { socket: attachment.options.endpoint.socket().map(Into::into), force: false };
        self.ask::<Vec<Attachment>>(&attachment.path, action)
    }

    fn ask<Answer: DeserializeOwned>(&self, path: &str, action: Action) -> Outcome {
        control::ask::<Answer>(
            &self.dir,
            &Command { cluster: self.cluster.clone(), path: path.into(), action },
        )?;
        Ok(())
    }

    fn is_device_of(&self, attachment: &Attachment, device: &Path) -> bool {
        let link = volumed::device_link(&self.dir, attachment.file());
        attachment.options.endpoint == Endpoint::Ublk
            && (link == device || link.canonicalize().is_ok_and(|real| real == device))
    }
}

#[derive(Clone, PartialEq)]
pub enum Way {
    VhostUser,
    Nbd,
    Ublk(PathBuf),
    Mount,
}

/// A volume that only this guest writes to, by whichever front end, and whoever has attached it.
pub struct Written {
    context: Context,
    pub path: String,
    /// Its file may have got another name since.
    attached: Option<(Daemon, Attachment)>,
    pub way: Way,
    /// See [`Disk::target`] and [`Disk::is_raw`].
    pub target: String,
    pub is_raw: bool,
}

impl Written {
    pub fn of(context: &Context, domain: &Domain, places: &Places, wanted: &[Wanted]) -> Vec<Written> {
        let daemons = Daemon::all(context, places, wanted);
        let attached: Vec<_> = daemons
            .iter()
            .flat_map(|daemon| daemon.attachments().into_iter().map(move |one| (daemon, one)))
            .filter(|(_, one)| !one.is_left_over())
            .collect();
        let within = |cluster: &str| Context { cluster: Some(cluster.into()), ..context.clone() };
        let written = |disk: &Disk, context, path: &str, way| Written {
            context,
            path: path.into(),
            attached: None,
            way,
            target: disk.target().into(),
            is_raw: disk.is_raw(),
        };
        let of_attachment = |disk: &Disk, (daemon, one): &(&Daemon, Attachment), way| {
            let attached = Some(((*daemon).clone(), one.clone()));
            (!one.options.read_only && !one.options.shared)
                .then(|| Written { attached, ..written(disk, within(&daemon.cluster), &one.path, way) })
        };
        let at_socket = |disk: &Disk, endpoint: Endpoint| {
            let way = if matches!(endpoint, Endpoint::Nbd(_)) { Way::Nbd } else { Way::VhostUser };
            if let Some(found) = attached.iter().find(|(_, one)| one.options.endpoint == endpoint) {
                return of_attachment(disk, found, way);
            }
            let entry = &wanted.iter().find(|wanted| wanted.endpoint == endpoint)?.entry;
            (!entry.read_only).then(|| written(disk, within(&entry.cluster), &entry.path, way))
        };
        let at_file = |disk: &Disk| {
            let file = disk.file()?;
            if let Some(found) = attached.iter().find(|(daemon, one)| daemon.is_device_of(one, file)) {
                return of_attachment(disk, found, Way::Ublk(file.into()));
            }
            let mount = on_mount(file.to_str()?)?;
            let etc = etc_of_mount(&mount).unwrap_or_else(|| context.etc.clone());
            Some(written(disk, Context { etc, ..within(&mount.cluster) }, &mount.inside, Way::Mount))
        };
        let own = domain.disks().iter().filter(|disk| !disk.is_read_only() && !disk.is_shareable());
        own.filter_map(|disk| disk.endpoint().map_or_else(|| at_file(disk), |socket| at_socket(disk, socket)))
            .collect()
    }

    pub fn find(&self) -> Outcome<(MdsLink, FileId)> {
        let mut link = self.context.link()?.waiting(super::hook::CLUSTER_WITHIN);
        let file = match &self.attached {
            // Callers tell by this result whether the cluster answers.
            Some((_, attachment)) => link.resolve("/").map(|_| attachment.file())?,
            None => operations::resolve_file(&mut link, &self.path)?.file,
        };
        Ok((link, file))
    }

    /// The daemon judges a vhost-user guest too. The hook tells it of its own attachments when it makes them.
    pub fn expect_restored_guest(&self) -> Outcome {
        match &self.attached {
            Some((daemon, one)) if self.way == Way::VhostUser && one.options.domain.is_none() => {
                daemon.ask::<Attached>(&one.path, Action::AttachRestored(one.options.clone()))
            }
            _ => Ok(()),
        }
    }

    pub fn cluster(&self) -> &str {
        self.context.cluster.as_deref().expect("it was found in one")
    }

    /// What lets a guest continue on it all the same.
    pub fn remedy(&self) -> String {
        format!("'pstorage -c {} volume allow-resume {}'", self.cluster(), self.path)
    }
}
