//! What the metadata records of attached disks and announced migrations (docs/internals/ownership.md).

use super::{MAX_HOST_NAME_BYTES, MAX_VOLUME_TEXT_BYTES, MdsRequest, VolumeFrontend, VolumeRequest};
use crate::{ClientId, FileId};
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// An announcement ends if no target has come within this time, so that a forgotten one admits no second machine.
pub const ANNOUNCEMENT_LASTS: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AttachmentState {
    /// No guest has the disk here.
    Attached,
    Owned,
    /// The announced target of a migration.
    Incoming,
    /// Somebody else has changed the disk of this guest.
    Fenced,
    /// Another host has the disk in place of this one, whose daemon drops the attachment when it returns.
    TakenOver,
}

/// One attachment of a file, with all that another host needs to attach the file in the same way.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AttachmentRecord {
    pub host: String,
    /// The daemon's name among the programs of its host.
    pub daemon: String,
    pub frontend: VolumeFrontend,
    /// Empty for a block device.
    pub socket: String,
    pub is_read_only: bool,
    /// The name of a user, whose number may differ between hosts.
    pub socket_owner: Option<String>,
    pub queues: Option<u16>,
    pub is_shared: bool,
    pub allows_resize: bool,
    pub state: AttachmentState,
}

impl AttachmentRecord {
    /// What tells it from the other attachments of its file.
    pub fn key(&self) -> (&str, &str, &str, bool) {
        (&self.host, &self.daemon, &self.socket, self.is_read_only)
    }

    pub fn is_valid(&self) -> bool {
        let names = [&self.host, &self.daemon];
        self.socket.len() <= MAX_VOLUME_TEXT_BYTES
            && names.into_iter().chain(&self.socket_owner).all(|name| is_valid_name(name))
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_HOST_NAME_BYTES).contains(&name.len())
}

/// Each can be repeated, and is answered by `Done`.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum AttachmentChange {
    /// Replaces the record with the same key. A session changes only those of its own host.
    Put(AttachmentRecord),
    Remove(AttachmentRecord),
    /// The next mount of this host that finds the file taken is the target of a migration.
    Announce {
        host: String,
    },
    /// Ends an announcement for this host that no target has used.
    CancelAnnouncement {
        host: String,
    },
}

impl AttachmentChange {
    /// The request for a file. A client fills in its session.
    pub fn request(self, file: FileId) -> MdsRequest {
        VolumeRequest::Change { client: ClientId(0), file, change: Box::new(self) }.into()
    }

    pub fn record(&self) -> Option<&AttachmentRecord> {
        match self {
            AttachmentChange::Put(record) | AttachmentChange::Remove(record) => Some(record),
            AttachmentChange::Announce { .. } | AttachmentChange::CancelAnnouncement { .. } => None,
        }
    }

    pub fn is_valid(&self) -> bool {
        match self {
            AttachmentChange::Put(record) | AttachmentChange::Remove(record) => record.is_valid(),
            AttachmentChange::Announce { host } | AttachmentChange::CancelAnnouncement { host } => {
                is_valid_name(host)
            }
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RecordedVolume {
    pub file: FileId,
    /// As in [`super::AttachedVolume`].
    pub path: String,
    pub records: Vec<AttachmentRecord>,
}
