//! The files of libvirt that the hook reads, and those that it keeps (docs/formats.md).

use crate::Outcome;
use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shards::text::{at, none_if_missing};
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;
use volumed::store::LibvirtDomain;

const SOCKET_SUFFIX: &str = ".sock";

#[derive(Args, Clone)]
pub struct Places {
    /// The directory that stands for /, for a libvirt with another prefix.
    #[arg(long, value_name = "DIR", default_value = "/", hide = true)]
    root: PathBuf,
}

impl Places {
    /// The hook serves the sockets below this directory. The rules for AppArmor and SELinux name it too.
    pub fn sockets(&self) -> PathBuf {
        self.root.join("run/pstorage/disks")
    }

    pub fn socket_of(&self, cluster: &str, path: &str) -> PathBuf {
        self.sockets().join(format!("{cluster}{path}{SOCKET_SUFFIX}"))
    }

    /// The cluster and the path that [`Places::socket_of`] was given.
    pub fn volume_of(&self, socket: &Path) -> Option<(String, String)> {
        let below = socket.strip_prefix(self.sockets()).ok()?.to_str()?;
        let (cluster, path) = below.strip_suffix(SOCKET_SUFFIX)?.split_once('/')?;
        Some((cluster.into(), format!("/{path}")))
    }

    /// One that names no volume.
    pub fn new_socket(&self) -> PathBuf {
        self.sockets()
            .join(format!("{:016x}{SOCKET_SUFFIX}", u64::from_ne_bytes(shards::host::random_bytes())))
    }

    pub fn is_hooks(&self, socket: &Path) -> bool {
        socket.starts_with(self.sockets()) && !socket.components().any(|part| part == Component::ParentDir)
    }

    pub fn daemon(&self, cluster: &str) -> PathBuf {
        self.root.join("var/lib/pstorage/volumed").join(cluster)
    }

    fn status(&self, name: &str) -> PathBuf {
        self.root.join(format!("run/libvirt/qemu/{name}.xml"))
    }

    pub fn is_active(&self, name: &str) -> bool {
        self.status(name).exists()
    }

    /// Before libvirt 10.5 no argument of the hook tells a save. The domain's job does, until the call `stopped`.
    pub fn is_being_saved(&self, name: &str) -> bool {
        self.status_has(name, "  <job ", " async='save'")
    }

    /// At the call `started`: whether QEMU has loaded the memory of an external snapshot. Its guest has not run yet.
    pub fn is_being_reverted(&self, name: &str) -> bool {
        self.status_has(name, "  <job ", " async='snapshot'")
            && self.status_has(name, "<domstatus ", " reason='migration'")
    }

    fn status_has(&self, name: &str, element: &str, attribute: &str) -> bool {
        let status = fs::read_to_string(self.status(name)).unwrap_or_default();
        status.lines().any(|line| line.starts_with(element) && line.contains(attribute))
    }

    /// libvirt's records of the domain's snapshots.
    pub fn snapshots(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.root.join("var/lib/libvirt/qemu/snapshot").join(name));
        let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "xml"))
    }

    /// When the file of its managed save was written.
    pub fn managed_save_at(&self, name: &str) -> Option<SystemTime> {
        fs::metadata(self.root.join(format!("var/lib/libvirt/qemu/save/{name}.save"))).ok()?.modified().ok()
    }

    pub fn defined_at(&self, name: &str) -> Option<SystemTime> {
        fs::metadata(self.root.join(format!("etc/libvirt/qemu/{name}.xml"))).ok()?.modified().ok()
    }

    /// What one call tells the next.
    pub fn run(&self, name: &str) -> Record {
        Record(self.root.join(format!("run/pstorage/libvirt/{name}.json")))
    }

    /// For its attachments, which last only while [`Places::run`] exists.
    pub fn domain(&self, name: &str) -> LibvirtDomain {
        LibvirtDomain { name: name.into(), mark: self.run(name).0 }
    }

    /// Which save this host has seen last. It outlasts a reboot.
    pub fn save(&self, uuid: &str) -> Record {
        Record(self.root.join(format!("var/lib/pstorage/libvirt/{uuid}.json")))
    }
}

pub struct Record(PathBuf);

impl Record {
    pub fn written_at(&self) -> Option<SystemTime> {
        fs::metadata(&self.0).ok()?.modified().ok()
    }

    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// `None` also if it is damaged.
    pub fn read<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&fs::read(&self.0).ok()?).ok()
    }

    pub fn write(&self, value: &impl Serialize) -> Outcome {
        let dir = self.0.parent().expect("it is below the root");
        shards::host::create_public_dir(dir).map_err(|why| why.to_string())?;
        let text = serde_json::to_vec(value).map_err(|why| why.to_string())?;
        shards::ring::replace_file(&self.0, &text).map_err(at(&self.0))
    }

    pub fn remove(&self) -> Outcome {
        none_if_missing(fs::remove_file(&self.0)).map(drop).map_err(at(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_names_its_volume_and_stays_in_the_directory() {
        let places = Places { root: "/".into() };
        let socket = places.socket_of("pcs1", "/vms/a b.sock");
        assert_eq!(socket, Path::new("/run/pstorage/disks/pcs1/vms/a b.sock.sock"));
        assert_eq!(places.volume_of(&socket), Some(("pcs1".into(), "/vms/a b.sock".into())));
        assert_eq!(places.volume_of(&places.new_socket()), None);
        assert!(places.is_hooks(&socket) && places.is_hooks(&places.new_socket()));
        for other in ["/run/web1.sock", "/run/pstorage/disks/../a.sock", "/run/pstorage/disks2/a.sock"] {
            assert!(!places.is_hooks(Path::new(other)), "{other}");
        }
    }
}
