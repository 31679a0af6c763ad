//! What a host serves, and whether the cluster can spare its servers (docs/internals/hosts.md).

use super::MdsRequest;
use crate::{ClientId, CsId, FileId, MdsId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

/// How long the master counts servers as down after it has let them stop. By then it sees for itself whether they are.
pub const STOP_GRANT_S: u64 = 20;
/// The longest name of a host or program in these requests.
pub const MAX_HOST_NAME_BYTES: usize = 255;
/// Most exports of one file.
pub const MAX_EXPORTS: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum HostRequest {
    /// Asks whether these servers may stop now. Answered by Risks. If there are none, they count as down when other hosts
    /// ask, for [`STOP_GRANT_S`] or until this host gets another grant.
    MayStop { host: String, cs: Vec<CsId>, mds: Vec<MdsId> },
    /// The clients on the host with this name or address. Answered by Services.
    Services { host: String, mds: Vec<MdsId> },
    /// Records that a program must serve the file, or no longer has to. Answered by Done.
    SetExport { file: FileId, export: Export, is_started: bool },
    /// Answered by Unserved.
    Unserved { file: FileId },
    /// Any metadata server opens a connection to this address, and sends nothing. Answered by Done at once: the requester listens
    /// there, and sees for itself whether a firewall is in the way.
    ConnectBack { to: Box<SocketAddr> },
    /// A metadata server listens at another address, and the next port. Answered by Done.
    SetMdsAddress { mds: MdsId, addr: Box<SocketAddr> },
    /// Answered by MdsNodes.
    MdsNodes,
    /// Answered by Sites. `probes`: the master also begins to probe the link between the sites.
    Sites { probes: bool },
    /// Answered by Done.
    SetWitness { mds: MdsId, is_witness: bool },
    /// The answer to [`super::ClientNote::ServeMetrics`]. Answered by Done.
    MetricsPort { client: ClientId, port: u16 },
    /// Answered by ReplicaWrites. The master measures them only while it is asked, so its first answers are empty.
    ReplicaWrites,
}

impl From<HostRequest> for MdsRequest {
    fn from(request: HostRequest) -> MdsRequest {
        MdsRequest::Hosts(Box::new(request))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum HostReply {
    /// What would stop working, for people.
    Risks(Vec<String>),
    Services {
        has_servers: bool,
        services: Vec<HostService>,
    },
    /// The exports of the file that do not work.
    Unserved(Vec<Export>),
    /// The node on which each metadata server has last run, where that is known.
    MdsNodes(Vec<(MdsId, NodeId)>),
    Sites(Box<super::SitesStat>),
    /// The bytes per second that each server stores for the primaries on others.
    ReplicaWrites(Vec<(CsId, u64)>),
}

/// A program that is meant to serve a file as a disk, also after a restart.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Export {
    /// The `host` and `mount_point` of its session. The latter has no blank.
    pub host: String,
    pub program: String,
    /// One of the file's programs holds its write lease at all times, and another can take over, as iSCSI gateways do.
    pub has_failover: bool,
}

/// A client of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct HostService {
    /// The mount point, or the name of a program.
    pub program: String,
    /// Files whose users lose them with this host, and the paths of the first ones.
    pub files_in_use: u64,
    pub paths: Vec<String>,
    /// Exports that nobody uses, or that another host serves too.
    pub other_exports: u64,
}
