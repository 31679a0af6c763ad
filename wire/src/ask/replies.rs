//! The replies with several parts or several forms. Their fields are documented at [`crate::mds_api::MdsReply`].

use crate::auth::Certificate;
use crate::mds_api::{ChangedDirectory, ChunkMap, FileAttr, FsStat, HostService, RefusedName};
use crate::{ClientId, FileId, LeaseId, NodeId};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub client: ClientId,
    pub lease_timeout_ms: u32,
    pub taken_out: Vec<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Alive {
    pub revoked: Vec<LeaseId>,
    pub mds: Vec<SocketAddr>,
    pub certificate: Option<Box<Certificate>>,
    pub silence_timeout_ms: u32,
    pub taken_out: Vec<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Created {
    pub attr: FileAttr,
    pub lease: Option<LeaseId>,
    pub first: Option<Box<ChunkMap>>,
    pub directory: Option<Box<ChangedDirectory>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Opened {
    pub attr: FileAttr,
    pub lease: LeaseId,
    pub written_by: LeaseId,
    pub first: Option<Box<ChunkMap>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Renamed {
    pub from: Box<ChangedDirectory>,
    pub to: Option<Box<ChangedDirectory>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entered {
    pub directory: Box<ChangedDirectory>,
    pub refused: Vec<RefusedName>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetBelow {
    pub changed: u64,
    pub directories: Vec<FileId>,
    pub after: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Services {
    pub has_servers: bool,
    pub services: Vec<HostService>,
}

/// What `df` shows for a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Space {
    /// No quota applies to it.
    Cluster(FsStat),
    Quota {
        quota_bytes: u64,
        used_bytes: u64,
        available_bytes: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Growth {
    Growing,
    Grown,
    NotAttached,
}
