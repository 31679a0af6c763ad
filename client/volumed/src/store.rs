//! `DIR/attachments.json`: the disks that the daemon serves after each start (docs/formats.md).

use crate::error::{Error, Result, at};
use crate::lock;
use serde::{Deserialize, Serialize};
use shards::text::read_if_there;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use wire::mds_api::{MAX_ATTACHMENTS, VolumeFrontend};
use wire::{ClusterId, FileId};

const FORMAT: u32 = 1;

/// Where a guest reaches its disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Endpoint {
    VhostUser(PathBuf),
    Nbd(PathBuf),
    Ublk,
}

impl Endpoint {
    pub fn socket(&self) -> Option<&Path> {
        match self {
            Endpoint::VhostUser(socket) | Endpoint::Nbd(socket) => Some(socket),
            Endpoint::Ublk => None,
        }
    }

    pub fn frontend(&self) -> VolumeFrontend {
        match self {
            Endpoint::VhostUser(_) => VolumeFrontend::VhostUser,
            Endpoint::Nbd(_) => VolumeFrontend::Nbd,
            Endpoint::Ublk => VolumeFrontend::Ublk,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by {}", self.frontend())?;
        self.socket().map_or(Ok(()), |socket| write!(f, " at {}", socket.display()))
    }
}

/// What the administrator has asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    pub endpoint: Endpoint,
    pub read_only: bool,
    /// The user who gets the socket or the device.
    pub owner: Option<u32>,
    pub queues: Option<u16>,
    /// NBD: several processes may write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// NBD: any user of the socket may grow the disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_resize: bool,
    /// `None`: it was attached by hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<LibvirtDomain>,
}

/// The guest for which libvirt's hook has attached a disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LibvirtDomain {
    pub name: String,
    /// A file in /run, which ends with the guest or with the host's boot.
    pub mark: PathBuf,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// A guest must never get another file that has taken its disk's name, so this counts and the path does not.
    pub file: u64,
    /// When it was attached.
    pub path: String,
    #[serde(flatten)]
    pub options: Options,
}

impl Attachment {
    pub fn file(&self) -> FileId {
        FileId(self.file)
    }

    /// Whether its domain has ended without detaching it, as in a crash of the host.
    pub fn is_left_over(&self) -> bool {
        self.options.domain.as_ref().is_some_and(|domain| matches!(domain.mark.try_exists(), Ok(false)))
    }
}

#[derive(Serialize, Deserialize)]
struct Contents {
    format: u32,
    cluster: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_id: Option<ClusterId>,
    attachments: Vec<Attachment>,
}

const REMEDY: &str = "correct it, or remove it and attach the disks again";

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{0}: {REMEDY}")]
    Syntax(#[from] serde_json::Error),
    #[error("it has format {0}, and this program reads format {FORMAT}")]
    Format(u64),
    #[error("these are disks of cluster '{0}': specify another directory with -r")]
    OtherCluster(String),
    #[error("it has more than {MAX_ATTACHMENTS} attachments: {REMEDY}")]
    TooMany,
    #[error("the file or the socket of {0} is there twice: {REMEDY}")]
    Twice(String),
}

pub struct Store {
    path: PathBuf,
    cluster: String,
    /// Of the cluster in which the files have their numbers.
    identity: Mutex<Option<ClusterId>>,
}

impl Store {
    pub fn new(dir: &Path, cluster: &str) -> Store {
        Store { path: dir.join("attachments.json"), cluster: cluster.into(), identity: Mutex::new(None) }
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    pub fn load(&self) -> Result<Vec<Attachment>> {
        let Some(text) = read_if_there(&self.path).map_err(Error::Host)? else { return Ok(Vec::new()) };
        let contents = self.contents_of(&text).map_err(|why| Error::Store(self.path.clone(), why))?;
        *lock(&self.identity) = contents.cluster_id;
        Ok(contents.attachments)
    }

    pub fn parse(&self, text: &str) -> std::result::Result<Vec<Attachment>, StoreError> {
        self.contents_of(text).map(|contents| contents.attachments)
    }

    fn contents_of(&self, text: &str) -> std::result::Result<Contents, StoreError> {
        let value: serde_json::Value = serde_json::from_str(text)?;
        if let Some(format) = value["format"].as_u64().filter(|format| *format != u64::from(FORMAT)) {
            return Err(StoreError::Format(format));
        }
        let contents: Contents = serde_json::from_value(value)?;
        if contents.cluster != self.cluster {
            return Err(StoreError::OtherCluster(contents.cluster));
        }
        if contents.attachments.len() > MAX_ATTACHMENTS {
            return Err(StoreError::TooMany);
        }
        // Two front ends in one client would share the lease.
        for (index, one) in contents.attachments.iter().enumerate() {
            if contents.attachments[..index].iter().any(|other| one.conflicts_with(other)) {
                return Err(StoreError::Twice(one.path.clone()));
            }
        }
        Ok(contents)
    }

    /// For the next [`Store::save`]. Returns the identity that the file has.
    pub(crate) fn replace_identity(&self, identity: ClusterId) -> Option<ClusterId> {
        lock(&self.identity).replace(identity)
    }

    /// Keeps a copy of the file, and returns its path.
    pub(crate) fn set_aside(&self, identity: ClusterId) -> Result<PathBuf> {
        let copy = self.path.with_extension(format!("{identity}.json"));
        std::fs::copy(&self.path, &copy).map_err(at(&copy))?;
        Ok(copy)
    }

    /// Durable when it returns.
    pub fn save(&self, attachments: Vec<Attachment>) -> Result {
        let contents = Contents {
            format: FORMAT,
            cluster: self.cluster.clone(),
            cluster_id: *lock(&self.identity),
            attachments,
        };
        let text = serde_json::to_string_pretty(&contents).map_err(std::io::Error::from)? + "\n";
        shards::ring::replace_file(&self.path, text.as_bytes()).map_err(at(&self.path))
    }
}

impl Attachment {
    /// Whether one daemon can't serve both. Only readers share a file.
    pub fn conflicts_with(&self, other: &Attachment) -> bool {
        let (own, others) = (&self.options, &other.options);
        let shares_socket =
            own.endpoint.socket().is_some() && own.endpoint.socket() == others.endpoint.socket();
        let may_share_file = own.read_only && others.read_only && own.endpoint != others.endpoint;
        shares_socket || self.file == other.file && !may_share_file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FORMAT_1: &str = r#"{"format":1,"cluster":"pcs1","attachments":[
        {"file":7,"path":"/a","endpoint":{"vhost-user":"/run/a"},"read_only":false,"owner":107,"queues":2},
        {"file":8,"path":"/b","endpoint":{"nbd":"/run/b"},"read_only":true,"owner":null,"queues":null},
        {"file":8,"path":"/b","endpoint":"ublk","read_only":true,"owner":null,"queues":null}]}"#;

    fn parse(text: &str) -> std::result::Result<Vec<Attachment>, StoreError> {
        Store::new(Path::new("/"), "pcs1").parse(text)
    }

    #[test]
    fn format_1_is_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path(), "pcs1");
        assert_eq!(store.load().unwrap(), []);
        store.save(parse(FORMAT_1).unwrap()).unwrap();
        let written = std::fs::read_to_string(&store.path).unwrap();
        assert_eq!(
            written.split_whitespace().collect::<String>(),
            FORMAT_1.split_whitespace().collect::<String>()
        );
    }

    #[test]
    fn what_this_daemon_must_not_serve_is_refused() {
        for (from, to, why) in [
            (r#""format":1"#, r#""format":2"#, "has format 2"),
            ("pcs1", "pcs2", "cluster 'pcs2'"),
            ("/run/b", "/run/a", "twice"),
            (r#""file":7"#, r#""file":8"#, "twice"),
            ("]}", "", "correct it"),
        ] {
            assert!(
                parse(&FORMAT_1.replace(from, to)).is_err_and(|said| said.to_string().contains(why)),
                "{to}"
            );
        }
    }

    proptest! {
        #[test]
        fn damage_never_brings_two_writers(at in 0..FORMAT_1.len(), byte in 0x20u8..0x7f) {
            let mut bytes = FORMAT_1.as_bytes().to_vec();
            bytes[at] = byte;
            let all = parse(&String::from_utf8_lossy(&bytes)).unwrap_or_default();
            for writer in all.iter().filter(|one| !one.options.read_only) {
                prop_assert_eq!(all.iter().filter(|other| other.file == writer.file).count(), 1);
            }
        }
    }
}
