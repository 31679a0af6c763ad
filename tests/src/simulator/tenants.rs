//! Runs in a cluster with a password, whose clients are confined to one directory: every request of theirs is checked by
//! the master and needs a permit at the shards. The administrator mounts that directory, so all checks stay as they are.

use super::Options;
use super::cluster::Cluster;
use super::mds_disks::at_rest_in;
use super::plan::Place;
use super::prober::Prober;
use client::Call;
use shards::Buf;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt};
use wire::mds_api::{FileKind, MdsRequest, RightsChange, RightsRequest};
use wire::rights::{Rights, Roles};
use wire::{ClientId, DataMeta, FileId, Frame, Head, Kind, NodeId, ROOT, Status};

/// The first two directories of the cluster.
const OWN: FileId = FileId(2);
const OTHER: FileId = FileId(3);
const TENANT: Rights = Rights { roles: Roles::CLIENT, root: OWN, read_only: false };
/// The first client is the founder, which is restricted by `set-role`. The others have their rights in their certificates.
const FOUNDER: u32 = 1;

impl Cluster {
    /// The key of the servers and of the administrator.
    pub(super) fn admin_key(&self) -> Credentials {
        if self.has_tenants { Credentials::for_test(1, 1000) } else { Credentials::Open }
    }

    pub(super) fn client_key(&self, n: usize) -> Credentials {
        match n as u32 + 1 {
            _ if !self.has_tenants => Credentials::Open,
            FOUNDER => Credentials::for_test(1, FOUNDER),
            node => Credentials::for_test_with(1, node, TENANT),
        }
    }

    pub(super) fn foundation(&self) -> Option<Box<Foundation>> {
        let founder = self.client_key(0).certificate()?.clone();
        let password = PasswordDigest::from_parts(PasswordSalt::with_salt([1; 16]), [2; 32]);
        // The authority, and the name in its certificates, of `Credentials::for_test`.
        Some(Box::new(Foundation {
            cluster: "pcs1".into(),
            authority: Authority::new([1; 32]),
            password,
            founder,
        }))
    }

    /// Makes the tenants' directory, and starts the administrator again with that as its root.
    pub(super) fn confine_clients(&mut self) -> Result<(), String> {
        for (name, expected) in [("own", OWN), ("other", OTHER)] {
            let (name, kind, target) = (name.to_string(), FileKind::Directory, String::new());
            let make =
                |done| Call::Make { parent: ROOT, name, kind, mode: 0o755, uid: 0, gid: 0, target, done };
            assert_eq!(self.admin("mkdir", make)?.file, expected);
        }
        let change =
            RightsChange::SetNode { node: NodeId(FOUNDER), rights: TENANT, cs: Vec::new(), mds: Vec::new() };
        self.ask(MdsRequest::Rights(Box::new(RightsRequest::Change(change))))?;
        self.world.crash(self.admin, CrashKind::Process);
        let core = self.client("admin", self.admin_key()).with_root(OWN);
        self.world.start(self.admin, core);
        self.admin("second contact", |done| Call::Ready { done }).map(drop)
    }
}

/// A tenant reads a chunk past its client. The file leaves its directory, and with odd seeds the metadata servers die.
pub fn file_leaves_subtree(seed: u64) -> Result<(), String> {
    let (mut cluster, _) = at_rest_in(seed, &Options { tenants: true, ..Options::default() })?;
    cluster.world.crash(cluster.prober, CrashKind::Process);
    cluster.world.start(cluster.prober, Prober::new(super::cluster::CLUSTER, cluster.client_key(1)));
    let map = cluster.maps()?.remove(0);
    let read = |cluster: &mut Cluster| {
        let head =
            Head { chunk: map.chunk, epoch: map.epoch, length_bytes: 4096, ..Head::new(Kind::Read, 1) };
        let meta = DataMeta { grant: Some(map.grant.clone()), ..DataMeta::default() };
        let primary = map.grant.primary().ok_or("no primary")?.addr;
        cluster.ask_shard(primary, Frame::data(head, &meta, Buf::empty()))?.map(|answer| answer.head.status)
    };
    let before = read(&mut cluster)?;
    let (client, from_name, to_name) = (ClientId(0), "f0".to_string(), "f0".to_string());
    let (from_parent, to_parent, no_replace, exchange) = (ROOT, OTHER, false, false);
    cluster.ask(MdsRequest::Rename {
        client,
        from_parent,
        from_name,
        to_parent,
        to_name,
        no_replace,
        exchange,
    })?;
    let has_master = seed.is_multiple_of(2);
    if !has_master {
        (0..cluster.mds.len()).for_each(|n| _ = cluster.crash(Place::Mds(n), CrashKind::Process));
    }
    cluster.run_for(Duration::from_secs(10))?;
    match (before, read(&mut cluster)?, has_master) {
        (Status::Ok, Status::Denied, true) | (Status::Ok, Status::Busy, false) => Ok(()),
        (_, after, _) => {
            Err(format!("a tenant's read ends with {before:?} in its subtree, and {after:?} outside"))
        }
    }
}
