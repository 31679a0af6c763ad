//! The parts of a libvirt domain's XML that the hook reads. libvirt has checked the rest.

use quick_xml::escape::escape;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use std::path::{Path, PathBuf};
use volumed::store::Endpoint;

const NAMESPACE: &str = "urn:pstorage:libvirt:1";

#[derive(Deserialize)]
pub struct Domain {
    pub name: String,
    pub uuid: String,
    #[serde(default)]
    metadata: Metadata,
    #[serde(default)]
    devices: Devices,
    #[serde(default, rename = "seclabel")]
    labels: Vec<Label>,
}

#[derive(Deserialize, Default)]
struct Metadata {
    #[serde(default)]
    pstorage: Entries,
}

#[derive(Deserialize, Default)]
struct Entries {
    #[serde(default, rename = "volume")]
    all: Vec<Entry>,
}

/// Says which volume a socket serves.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct Entry {
    #[serde(rename = "@socket")]
    pub socket: PathBuf,
    #[serde(rename = "@cluster")]
    pub cluster: String,
    #[serde(rename = "@path")]
    pub path: String,
    #[serde(default, rename = "@readonly", deserialize_with = "yes_or_no")]
    pub read_only: bool,
    #[serde(rename = "@daemon")]
    pub daemon: Option<PathBuf>,
}

fn yes_or_no<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    match &*String::deserialize(from)? {
        "yes" => Ok(true),
        "no" => Ok(false),
        other => Err(serde::de::Error::unknown_variant(other, &["yes", "no"])),
    }
}

#[derive(Deserialize, Default)]
struct Devices {
    #[serde(default, rename = "disk")]
    disks: Vec<Disk>,
}

#[derive(Deserialize)]
pub struct Disk {
    #[serde(default, rename = "@type")]
    kind: String,
    #[serde(default)]
    source: Source,
    #[serde(default)]
    target: Target,
    #[serde(default)]
    driver: Driver,
    readonly: Option<IgnoredAny>,
    shareable: Option<IgnoredAny>,
}

#[derive(Deserialize, Default)]
struct Target {
    #[serde(default, rename = "@dev")]
    name: String,
}

#[derive(Deserialize, Default)]
struct Driver {
    #[serde(rename = "@type")]
    format: Option<String>,
}

#[derive(Deserialize, Default)]
struct Source {
    #[serde(rename = "@path")]
    path: Option<PathBuf>,
    #[serde(rename = "@file", alias = "@dev")]
    file: Option<PathBuf>,
    #[serde(default, rename = "@protocol")]
    protocol: String,
    #[serde(default, rename = "host")]
    hosts: Vec<Host>,
}

#[derive(Deserialize)]
struct Host {
    #[serde(rename = "@socket")]
    socket: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Label {
    #[serde(default, rename = "@model")]
    model: String,
    label: Option<String>,
}

impl Domain {
    pub fn parse(xml: &str) -> Result<Domain, quick_xml::DeError> {
        quick_xml::de::from_str(xml)
    }

    pub fn disks(&self) -> &[Disk] {
        &self.devices.disks
    }

    /// The file or the socket of the disk at this place in the guest.
    pub fn source_of(&self, target: &str) -> Option<(Option<&Path>, Option<Endpoint>)> {
        self.disks().iter().find(|disk| disk.target() == target).map(|disk| (disk.file(), disk.endpoint()))
    }

    pub fn entry_of(&self, socket: &Path) -> Option<&Entry> {
        self.metadata.pstorage.all.iter().find(|entry| entry.socket == socket)
    }

    /// The user that QEMU runs as. libvirt names it from the call `start` on, as in `+64055:+64055`.
    pub fn user(&self) -> Option<&str> {
        let label = self.labels.iter().find(|label| label.model == "dac")?.label.as_deref()?;
        label.trim_start_matches('+').split(':').next()
    }
}

impl Disk {
    pub fn endpoint(&self) -> Option<Endpoint> {
        match (&*self.kind, &*self.source.protocol) {
            ("vhostuser", _) => self.source.path.clone().map(Endpoint::VhostUser),
            ("network", "nbd") => self.source.hosts.first()?.socket.clone().map(Endpoint::Nbd),
            _ => None,
        }
    }

    /// Its file or block device.
    pub fn file(&self) -> Option<&Path> {
        self.source.file.as_deref()
    }

    /// Its place in the guest, such as `vda`.
    pub fn target(&self) -> &str {
        &self.target.name
    }

    /// In other formats QEMU may write to it before its guest runs.
    pub fn is_raw(&self) -> bool {
        self.driver.format.as_ref().is_none_or(|format| format == "raw")
    }

    pub fn is_read_only(&self) -> bool {
        self.readonly.is_some()
    }

    /// Whether the guest expects others to write to it.
    pub fn is_shareable(&self) -> bool {
        self.shareable.is_some()
    }
}

impl Entry {
    pub fn as_metadata(&self) -> String {
        let quoted = |path: &Path| escape(path.to_string_lossy()).into_owned();
        let mut attributes = format!(
            "socket='{}' cluster='{}' path='{}'",
            quoted(&self.socket),
            escape(&self.cluster),
            escape(&self.path)
        );
        if self.read_only {
            attributes += " readonly='yes'";
        }
        if let Some(daemon) = &self.daemon {
            attributes += &format!(" daemon='{}'", quoted(daemon));
        }
        format!(
            "<metadata>\n  <p:pstorage xmlns:p='{NAMESPACE}'>\n    <p:volume {attributes}/>\n  </p:pstorage>\n</metadata>"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_entries_and_the_user_are_found_among_other_elements() {
        let entry = Entry {
            socket: "/run/a".into(),
            cluster: "pcs1".into(),
            path: "/<b>&'".into(),
            read_only: true,
            daemon: Some("/srv/d".into()),
        };
        let metadata = entry
            .as_metadata()
            .replace("<metadata>", "<metadata><n:instance><n:name>x</n:name></n:instance>");
        let domain = Domain::parse(&format!(
            "<domain type='kvm' id='3'><name>web1</name><uuid>u</uuid>{metadata}<devices><emulator>/q</emulator>
               <disk type='vhostuser'><source type='unix' path='/run/a'><reconnect enabled='yes'/></source></disk>
               <disk type='network'><source protocol='nbd'><host transport='unix' socket='/run/b'/></source><readonly/></disk>
               <disk type='network'><source protocol='rbd' name='x'><host name='a'/><host name='b'/></source></disk>
               <disk type='block'><source dev='/dev/c'><seclabel model='dac' relabel='no'/></source><shareable/></disk>
               <disk type='file' device='cdrom'><readonly/></disk>
               <disk type='file'><source file='/d'/><backingStore type='file'><source file='/e'/></backingStore></disk>
               <serial type='file'><source path='/log'/></serial></devices>
             <seclabel model='apparmor'><label>libvirt-u</label></seclabel>
             <seclabel model='dac'><label>+107:+108</label></seclabel></domain>"
        ))
        .unwrap();
        assert_eq!(domain.entry_of(Path::new("/run/a")), Some(&entry));
        assert_eq!(domain.user(), Some("107"));
        let endpoints: Vec<_> = domain.disks().iter().filter_map(Disk::endpoint).collect();
        assert_eq!(endpoints, [Endpoint::VhostUser("/run/a".into()), Endpoint::Nbd("/run/b".into())]);
        let files: Vec<_> = domain.disks().iter().filter_map(Disk::file).collect();
        assert_eq!(files, [Path::new("/dev/c"), Path::new("/d")]);
        assert!(domain.disks()[1].is_read_only() && domain.disks()[3].is_shareable());
    }
}
