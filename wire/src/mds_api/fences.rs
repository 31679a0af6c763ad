//! Fencing a host (docs/internals/fencing.md).

use super::{MAX_HOST_NAME_BYTES, MdsRequest};
use crate::CsId;
use rkyv::{Archive, Deserialize, Serialize};

/// Hosts are named as their clients name them. The case of letters does not count.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FenceRequest {
    /// Begins a fence, unless the host has one. Answered by Done; `List` tells when it is complete. `by`: the requester's host.
    /// `force`: also if the cluster knows no such host.
    Fence { host: String, by: String, force: bool },
    /// Answered by Done. Refused with `Busy` while the fence is not complete.
    Unfence { host: String, by: String },
    /// Answered by KnownHosts.
    List,
    /// Names the host of a connection without a session, before it changes a file. Answered by Done.
    Declare { host: String },

    /// As `Unfence`, but refused with `FileBusy` while the host reports guests that have lost their disks.
    UnfenceUnlessGuests { host: String, by: String },
}

impl From<FenceRequest> for MdsRequest {
    fn from(request: FenceRequest) -> MdsRequest {
        MdsRequest::Fences(Box::new(request))
    }
}

/// A host with a chunk server, a client, a key, an export or a fence.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct KnownHost {
    pub host: String,
    pub cs: Vec<CsId>,
    pub clients: u32,
    pub fence: Option<FenceInfo>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct FenceInfo {
    /// Unix time of its beginning.
    pub since_ms: u64,
    pub by: String,
    /// No chunk server accepts the host's writes any more, and its files are free.
    pub is_complete: bool,
}

/// Whether a fence can have this name.
pub fn is_host_name(name: &str) -> bool {
    (1..=MAX_HOST_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

/// The detail of [`crate::Status::HostFenced`].
pub fn fenced_text(host: &str) -> String {
    format!(
        "the host {host} is fenced: end its guests, and then run 'pstorage host unfence {host}' on another host"
    )
}
