//! Writes a salvaged chunk as the first one of a file without a name, which ends with the command's session.
//!
//! It does not use the client library, which writes under its own lease: that is newer than the lease of a guest that
//! waits for the chunk, and chunk servers would refuse the guest's writes from then on.

use super::{Error, Result};
use admin::mds_link::MdsLink;
use shards::{BLOCK_BYTES, Buf};
use std::time::{Duration, Instant};
use wire::ask;
use wire::data::block_crcs;
use wire::mds_api::{ChunkMap, ReleasedLease, ReplicaPolicy};
use wire::{ClientId, DataMeta, FileId, Frame, Head, Kind, LeaseId, ROOT, Status, flags};

const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Any request in the session keeps it alive.
const KEEP_ALIVE_EVERY: Duration = Duration::from_millis(300);

/// It is opened for the first copy.
#[derive(Default)]
pub struct Session(Option<ClientId>);

impl Session {
    pub fn create(&mut self, link: &mut MdsLink, policy: ReplicaPolicy) -> Result<Copy> {
        let client = match self.0.take() {
            Some(client) => client,
            None => {
                let host = shards::host::host_name();
                let nonce = u64::from_le_bytes(shards::host::random_bytes());
                link.ask(ask::OpenSession { host, mount_point: "salvage".into(), nonce })?.client
            }
        };
        // After a failure the session may have ended, and the next copy gets another.
        let ask::Created { attr, lease, .. } =
            link.ask(ask::CreateUnnamed { client, parent: ROOT, mode: 0o600, uid: 0, gid: 0 })?;
        let lease = lease.ok_or(admin::Error::IncompleteReply { what: "a lease" })?;
        self.0 = Some(client);
        Ok(Copy {
            client,
            file: attr.file,
            lease,
            writes_as: lease,
            policy,
            map: None,
            heard_at: Instant::now(),
        })
    }

    /// Otherwise it ends after `mds.lease.timeout`.
    pub fn close(self, link: &mut MdsLink) {
        if let Some(client) = self.0 {
            drop(link.ask(ask::CloseSession { client }));
        }
    }
}

pub struct Copy {
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    writes_as: LeaseId,
    policy: ReplicaPolicy,
    /// The chunk is allocated for the first block that is not zeros.
    map: Option<ChunkMap>,
    heard_at: Instant,
}

impl Copy {
    pub fn stay_writable_for(&mut self, holder: Option<LeaseId>) {
        self.writes_as = holder.map_or(self.lease, |holder| holder.min(self.lease));
    }

    pub fn file_with_data(&self) -> Option<FileId> {
        self.map.as_ref().map(|_| self.file)
    }

    /// Blocks of zeros stay holes.
    pub fn write(&mut self, link: &mut MdsLink, first: u32, data: &[u8]) -> Result {
        if self.heard_at.elapsed() >= KEEP_ALIVE_EVERY {
            let Copy { client, file, lease, .. } = *self;
            link.ask(ask::Extend { client, file, lease, size_bytes: 0, mtime_ns: 0 })?;
            self.heard_at = Instant::now();
        }
        let has_data: Vec<bool> = data.chunks(BLOCK_BYTES).map(|block| !shards::is_zero(block)).collect();
        let mut at = 0;
        for run in has_data.chunk_by(|a, b| a == b) {
            if run[0] {
                self.write_run(
                    link,
                    first + at as u32,
                    &data[at * BLOCK_BYTES..][..run.len() * BLOCK_BYTES],
                )?;
            }
            at += run.len();
        }
        Ok(())
    }

    fn only_map(chunks: Vec<ChunkMap>) -> Result<ChunkMap> {
        let [map] =
            chunks.try_into().map_err(|_| admin::Error::IncompleteReply { what: "the chunk's map" })?;
        Ok(map)
    }

    /// One server is enough: the others may be the ones that are lost, and the data is to be read before new ones come.
    fn allocate(&self, link: &mut MdsLink) -> Result<ChunkMap> {
        let Copy { client, file, lease, policy: ReplicaPolicy { normal, tier, domain, .. }, .. } = *self;
        for (name, value) in [
            ("replicas", format!("{normal}:1")),
            ("tier", tier.to_string()),
            ("failure-domain", domain.to_string()),
        ] {
            link.ask(ask::SetPolicy { file, name: name.into(), value, recursive: false })?;
        }
        Copy::only_map(link.ask(ask::Allocate { client, file, lease, first: 0, count: 1 })?)
    }

    fn write_run(&mut self, link: &mut MdsLink, first: u32, data: &[u8]) -> Result {
        let began = Instant::now();
        let mut map = self.map.take().map_or_else(|| self.allocate(link), Ok)?;
        loop {
            let ChunkMap { chunk, epoch, .. } = map;
            let offset_bytes = first * BLOCK_BYTES as u32;
            let length_bytes = data.len() as u32;
            let head = Head {
                chunk,
                epoch,
                offset_bytes,
                length_bytes,
                flags: flags::GRANT,
                ..Head::new(Kind::Write, 1)
            };
            let grant = Some(map.grant.clone());
            let crcs = block_crcs(data).collect();
            let meta = DataMeta { lease: self.writes_as, grant, crcs, ..DataMeta::default() };
            let primary = *map.grant.primary().ok_or(Error::NoPrimary)?;
            let answer = link.ask_shard(primary.addr, &Frame::data(head, &meta, Buf::from_slice(data)));
            let why = match answer.map(|answer| answer.head.status) {
                Ok(Status::Ok) => break,
                Ok(status @ (Status::NoSpace | Status::LeaseLost)) => {
                    return Err(Error::WriteRefused { cs: primary.cs, status });
                }
                Ok(status) => admin::Error::Refused { status, detail: status.to_string() },
                Err(why) => why,
            };
            if began.elapsed() > WRITE_TIMEOUT {
                return Err(Error::WriteTimedOut { cs: primary.cs, source: why });
            }
            std::thread::sleep(RETRY_AFTER);
            map = Copy::only_map(link.ask(ask::Refresh { chunk, epoch, unreachable: Vec::new() })?)?;
        }
        self.map = Some(map);
        Ok(())
    }

    /// Deletes the file, and its chunk unless that has replaced another. The end of the session does so too.
    pub fn discard(self, link: &mut MdsLink) {
        let leases = vec![ReleasedLease::unchanged(self.file, self.lease)];
        drop(link.ask(ask::ReleaseLeases { client: self.client, leases }));
    }
}
