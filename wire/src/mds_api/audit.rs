//! The audit log: who has changed what (docs/admin-guide/audit.md).

use super::MdsRequest;
use crate::NodeId;
use crate::token::TokenId;
use rkyv::{Archive, Deserialize, Serialize};
use std::net::IpAddr;

/// The most entries in one [`AuditPage`].
pub const MAX_AUDIT_ENTRIES: u32 = 1000;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum AuditRequest {
    /// Says who makes the later requests of this connection. Answered by Done.
    Declare(AuditCaller),
    /// Answered by Audit.
    List(AuditQuery),
}

impl From<AuditRequest> for MdsRequest {
    fn from(request: AuditRequest) -> MdsRequest {
        MdsRequest::Audit(Box::new(request))
    }
}

/// What a client says of itself. The master can't verify it. An empty text says nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AuditCaller {
    pub host: String,
    pub user: String,
    pub program: String,
    /// The client is a mount, which knows only the users who remove and rename files.
    pub is_mount: bool,
}

impl AuditCaller {
    /// The user of this process.
    pub fn of_process() -> AuditCaller {
        let program = std::env::current_exe().ok().and_then(|path| Some(path.file_name()?.to_str()?.into()));
        AuditCaller {
            host: host::machine::host_name(),
            user: host::machine::user_name(),
            program: program.unwrap_or_default(),
            is_mount: false,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AuditQuery {
    /// Selects the entries at and below this path, those above it that affect it, and those that its file has got
    /// under other names. It need not exist.
    pub path: String,
    /// The number of the first entry to look at.
    pub first: u64,
    /// From `first` towards older entries.
    pub is_backwards: bool,
    pub limit: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AuditPage {
    /// It may be empty although more follow.
    pub entries: Vec<AuditEntry>,
    /// The `first` of the next page; `None` at the end.
    pub next: Option<u64>,
    /// The number of the newest entry in the log.
    pub last: u64,
}

/// Snapshots of the metadata hold this type too.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AuditEntry {
    pub number: u64,
    pub time_ms: u64,
    /// Empty for a reader who may not know it.
    pub author: AuditAuthor,
    pub action: String,
    /// `None` for a change of the cluster, and for a path outside the reader's directory.
    pub path: Option<String>,
    /// Where a file was moved, cloned or linked to.
    pub target: Option<String>,
    /// The attribute, snapshot, setting or server that was changed.
    pub name: Option<String>,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// The master has verified `node`, `token` and `address`. The rest is from the [`AuditCaller`] or the session. Log entries
/// hold this type too.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AuditAuthor {
    /// `None` in a cluster without a password.
    pub node: Option<NodeId>,
    pub token: Option<TokenId>,
    pub address: Option<IpAddr>,
    pub host: String,
    pub user: String,
    pub program: String,
}
