//! Servers, settings and nodes: what an administrator has told the cluster, and its event log.
//!
//! Invariants:
//! - the number of a server is never given again, and a chunk server that was dropped keeps its record;
//! - the feature level only rises, and the identity is set when it first does. Only a recovery changes the identity.

mod drives;
mod events;
mod nodes;
mod rights;
mod ring_positions;
mod rows;
mod sites;
mod verify;

pub(super) use drives::Drives;
pub use nodes::KEYLESS;
pub(super) use nodes::Membership;
pub use rights::ServerId;
pub(super) use rights::{RightsTable, TokenRecord};
pub use ring_positions::{PositionChange, RingPosition, RingPositions};
pub(super) use rows::{LevelRow, from_head, load, write};
pub use sites::{MdsPlace, Site, SiteOp, TwoSites, room_of};
pub(super) use sites::{SiteOfServers, SiteRows, site_op};
pub(super) use verify::verify;

use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::MOST_CS;
use crate::state::config;
use crate::state::legacy::EntryRules;
use base::cow::CowMap;
use events::EventLog;
use nodes::Nodes;
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::Certificate;
use wire::license::SignedLicense;
use wire::mds_api::{CsStatus, MdsReply, Setting, Severity, setting_number};
use wire::{ClusterId, ClusterInfo, CsId, FeatureLevel, MdsId, NodeId, ShardIndex, Status};

/// Whether a CS is up, as far as the master knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    Active,
    Inactive,
    Offline,
}

/// A chunk server in the registry.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct CsRecord {
    /// Until the CS registers: the nonce of the request that made it ([`Op::NewCs`]).
    pub host_id: [u8; 16],
    pub host: String,
    /// room.row.rack, or empty.
    pub location: String,
    pub tier: u8,
    /// 0 until it registers for the first time.
    pub shards: u16,
    pub dropped: bool,
    /// It is to be dropped once it holds nothing.
    pub draining: bool,
}

impl CsRecord {
    pub fn status(&self, live: Liveness) -> CsStatus {
        match live {
            _ if self.dropped => CsStatus::Dropped,
            Liveness::Active => CsStatus::Active,
            Liveness::Inactive => CsStatus::Inactive,
            Liveness::Offline => CsStatus::Offline,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct MdsRecord {
    pub addr: SocketAddr,
    pub raft_addr: SocketAddr,
}

/// Stored in log entries and snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Maintenance {
    /// As the administrator has named it.
    pub host: String,
    pub cs: Vec<CsId>,
    pub mds: Vec<MdsId>,
    /// Unix time of its expiry.
    pub until_ms: u64,
}

impl Maintenance {
    /// A host may be named in several ways.
    pub fn shares_a_server_with(&self, other: &Maintenance) -> bool {
        self.cs.iter().any(|cs| other.cs.contains(cs)) || self.mds.iter().any(|mds| other.mds.contains(mds))
    }
}

pub fn no_such_mds(id: MdsId) -> String {
    format!("there is no MDS#{id}: 'pstorage stat' lists the metadata servers")
}

#[derive(Clone)]
pub struct Cluster {
    cluster_info: ClusterInfo,
    /// Chunk servers from before the cluster had an identity that no old log entry has confirmed. Only stored, for the last
    /// release and for digests.
    unstamped: BTreeSet<CsId>,
    cs: BTreeMap<CsId, CsRecord>,
    next_cs: u32,
    mds: BTreeMap<MdsId, MdsRecord>,
    next_mds: u64,
    /// Journal positions of chunk servers: batches on stable storage, as last recorded.
    journals: CowMap<(CsId, ShardIndex), u64>,
    maintenance: Vec<Maintenance>,
    config: BTreeMap<String, String>,
    /// The longest `mds.lease.timeout` that clients may still go by; the present one if that is longer.
    believed_timeout_ms: u64,
    license: Option<SignedLicense>,
    drives: Drives,
    ring_positions: RingPositions,
    site_rows: SiteRows,
    two_sites: Option<TwoSites>,
    nodes: Nodes,
    rights: RightsTable,
    events: EventLog,
}

impl Cluster {
    pub fn drives(&self) -> &Drives {
        &self.drives
    }

    pub(in crate::state) fn drives_mut(&mut self) -> &mut Drives {
        &mut self.drives
    }

    pub fn ring_positions(&self) -> &RingPositions {
        &self.ring_positions
    }

    pub(in crate::state) fn set_ring_positions(
        &mut self,
        ring_positions: &[PositionChange],
        effects: &mut Vec<Effect>,
    ) {
        let known = ring_positions.iter().filter(|(cs, _)| self.cs.contains_key(cs));
        if known.filter(|change| self.ring_positions.set(**change)).count() > 0 {
            effects.push(Effect::PolicyChanged);
        }
    }

    pub fn two_sites(&self) -> Option<&TwoSites> {
        self.two_sites.as_ref()
    }

    pub fn place_of(&self, mds: MdsId) -> Option<&MdsPlace> {
        self.site_rows.places.get(&mds)
    }

    pub fn is_witness(&self, mds: MdsId) -> bool {
        self.place_of(mds).is_some_and(|place| place.is_witness)
    }

    /// `mds.site.preferred`.
    pub fn preferred_site(&self) -> Option<&str> {
        self.site_rows.preferred.as_deref()
    }

    /// Whether a follower may pass sessions on to the master. A witness does not keep the site that has lost a split in
    /// touch with the one that has won.
    pub fn may_relay(&self, follower: MdsId, master: MdsId) -> bool {
        let has_won =
            |sites: &TwoSites| sites.lost().is_some_and(|lost| sites.of_mds(master) == Some(lost.other()));
        !(self.is_witness(follower) && self.two_sites().is_some_and(has_won))
    }

    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub(in crate::state) fn nodes_mut(&mut self) -> &mut Nodes {
        &mut self.nodes
    }

    pub fn rights(&self) -> &RightsTable {
        &self.rights
    }

    pub(in crate::state) fn rights_mut(&mut self) -> &mut RightsTable {
        &mut self.rights
    }

    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// The cluster's feature level: decides which commands may be proposed.
    pub fn level(&self) -> FeatureLevel {
        self.cluster_info().level
    }

    /// What the next log entry means.
    pub(in crate::state) fn rules(&self) -> EntryRules {
        EntryRules::at(self.level())
    }

    pub fn cluster_info(&self) -> ClusterInfo {
        self.cluster_info
    }

    #[cfg(test)]
    pub fn unstamped(&self) -> &BTreeSet<CsId> {
        &self.unstamped
    }

    pub fn cs(&self, cs: CsId) -> Option<&CsRecord> {
        self.cs.get(&cs)
    }

    pub fn room_of_cs(&self, cs: CsId) -> Option<&str> {
        self.cs(cs).map(|record| sites::room_of(&record.location))
    }

    pub fn is_member(&self, cs: CsId) -> bool {
        self.cs(cs).is_some_and(|record| !record.dropped)
    }

    pub fn cs_list(&self) -> impl Iterator<Item = (CsId, &CsRecord)> {
        self.cs.iter().map(|(cs, record)| (*cs, record))
    }

    pub fn mds_list(&self) -> impl Iterator<Item = (MdsId, &MdsRecord)> {
        self.mds.iter().map(|(id, record)| (*id, record))
    }

    pub fn has_server(&self, server: ServerId) -> bool {
        match server {
            ServerId::Cs(cs) => self.is_member(cs),
            ServerId::Mds(mds) => self.mds.contains_key(&mds),
        }
    }

    /// The metadata servers whose nodes are known.
    pub fn nodes_of_mds(&self) -> Vec<(MdsId, NodeId)> {
        let with_node = |mds: &MdsId| Some((*mds, self.rights.node_of_server(ServerId::Mds(*mds))?));
        self.mds.keys().filter_map(with_node).collect()
    }

    /// Batches that a shard's journal is known to have held: an old copy of its directory has fewer.
    pub fn journal_batches(&self, cs: CsId, shard: ShardIndex) -> u64 {
        self.journals.get(&(cs, shard)).copied().unwrap_or(0)
    }

    pub fn maintenance(&self) -> &[Maintenance] {
        &self.maintenance
    }

    pub fn in_maintenance(&self, cs: CsId) -> bool {
        self.maintenance().iter().any(|host| host.cs.contains(&cs))
    }

    pub fn mds_in_maintenance(&self, mds: MdsId) -> bool {
        self.maintenance().iter().any(|host| host.mds.contains(&mds))
    }

    /// Value of a configuration key in its own unit; see [`config`] for the keys. 0 for an unknown one.
    pub fn config_number(&self, key: &str) -> u64 {
        let Some(key) = config::find(key) else { return 0 };
        let set = self.config.get(key.name).and_then(|value| setting_number(key.unit, value));
        set.unwrap_or(key.default)
    }

    /// Whether a setting was ever set.
    pub fn is_configured(&self, key: &str) -> bool {
        self.config.contains_key(key)
    }

    /// `net.metrics.port`. `None` if it was never set, so that no program has to be told that it is off.
    pub fn metrics_port(&self) -> Option<u16> {
        let is_set = self.is_configured(config::METRICS_PORT);
        is_set.then(|| self.config_number(config::METRICS_PORT) as u16)
    }

    /// The longest `mds.lease.timeout` that a client may still use: a client that was cut off when it was lowered only
    /// knows the old value.
    pub fn believed_timeout(&self) -> Duration {
        let noted_ms = self.believed_timeout_ms;
        Duration::from_millis(self.config_number(config::LEASE_TIMEOUT_MS).max(noted_ms))
    }

    pub fn settings(&self) -> Vec<Setting> {
        config::KEYS.iter().map(|key| key.setting(self.config_number(key.name))).collect()
    }

    pub fn license(&self) -> Option<&SignedLicense> {
        self.license.as_ref()
    }

    /// The newest certificate of the node with this key. `None` if there is no such node, or if it was revoked.
    pub fn certificate_of(&self, node: NodeId, public_key: &[u8; 32]) -> Option<Certificate> {
        self.nodes.certificate_of(node, public_key, self.rights.rights_of(node))
    }

    pub(in crate::state) fn log(
        &mut self,
        time_ms: u64,
        system: &str,
        severity: Severity,
        message: String,
        effects: &mut Vec<Effect>,
    ) {
        effects.push(Effect::Logged { event: self.events.push(time_ms, system, severity, message) });
    }

    /// `id` becomes the cluster's identity unless it has one.
    pub(in crate::state) fn set_level(&mut self, level: FeatureLevel, id: ClusterId) {
        assert!(level > self.cluster_info.level, "the feature level falls to {level}");
        if self.cluster_info.id.is_none() {
            self.unstamped = self.cs_list().filter(|(_, record)| !record.dropped).map(|(cs, _)| cs).collect();
            self.cluster_info.id = Some(id);
        }
        self.cluster_info.level = level;
    }

    pub(in crate::state) fn note_stamped(&mut self, servers: &[CsId]) {
        self.unstamped.retain(|cs| !servers.contains(cs));
    }

    pub(in crate::state) fn new_cs(&mut self, nonce: [u8; 16], host: &str) -> Result<CsId, Refusal> {
        // The request is repeated, as the answer was lost.
        let is_same = |r: &CsRecord| r.host_id == nonce && r.shards == 0 && !r.dropped;
        if let Some((cs, _)) = self.cs.iter().find(|(_, record)| is_same(record)) {
            return Ok(*cs);
        }
        if self.next_cs >= MOST_CS {
            return refuse(Status::NoSpace, "no more numbers for chunk servers");
        }
        let cs = CsId(self.next_cs);
        self.insert_cs(cs, nonce, host);
        Ok(cs)
    }

    /// Enters a server that has yet to register. One that is known stays as it is.
    pub(in crate::state) fn insert_cs(&mut self, cs: CsId, nonce: [u8; 16], host: &str) {
        self.cs.entry(cs).or_insert_with(|| CsRecord {
            host_id: nonce,
            host: host.into(),
            location: String::new(),
            tier: 0,
            shards: 0,
            dropped: false,
            draining: false,
        });
        self.next_cs = self.next_cs.max(cs.0 + 1);
    }

    pub(in crate::state) fn register_cs(
        &mut self,
        cs: CsId,
        host_id: [u8; 16],
        host: &str,
        location: &str,
        tier: u8,
        shards: u16,
    ) -> Result<(), Refusal> {
        let Some(record) = self.cs.get_mut(&cs).filter(|record| !record.dropped) else {
            return refuse(Status::StaleHandle, format!("CS#{cs} was dropped or never created"));
        };
        *record = CsRecord { host_id, host: host.into(), location: location.into(), tier, shards, ..*record };
        sites::refresh(self);
        Ok(())
    }

    /// Returns whether that is a change.
    pub(in crate::state) fn set_draining(&mut self, cs: CsId, draining: bool) -> Result<bool, Refusal> {
        let record = self.cs.get_mut(&cs).filter(|record| !record.dropped).ok_or_else(|| no_such_cs(cs))?;
        Ok(std::mem::replace(&mut record.draining, draining) != draining)
    }

    pub(in crate::state) fn set_dropped(&mut self, cs: CsId) -> Result<(), Refusal> {
        let record = self.cs.get_mut(&cs).ok_or_else(|| no_such_cs(cs))?;
        record.dropped = true;
        record.draining = false;
        sites::refresh(self);
        Ok(())
    }

    pub(in crate::state) fn note_journals(&mut self, journals: &[(CsId, ShardIndex, u64)]) {
        self.journals.extend(journals.iter().map(|(cs, shard, batches)| ((*cs, *shard), *batches)));
    }

    pub(in crate::state) fn set_mds(&mut self, id: MdsId, record: MdsRecord) {
        if !on(Mutant::MdsNumberIsReused) {
            self.next_mds = self.next_mds.max(id.0 + 1);
        }
        self.mds.insert(id, record);
    }

    pub(in crate::state) fn add_mds(
        &mut self,
        now: u64,
        addr: SocketAddr,
        raft_addr: SocketAddr,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let known = self.mds.iter().find(|(_, r)| r.addr == addr).map(|(id, _)| *id);
        if let Some(id) = known {
            return refuse(
                Status::Exists,
                format!("{addr} is MDS#{id} already; if it was never started, remove it first (rm-mds {id})"),
            );
        }
        let id = MdsId(self.next_mds);
        self.set_mds(id, MdsRecord { addr, raft_addr });
        effects.push(Effect::MdsChanged { id, removed: false });
        self.log(now, "MDS", Severity::Info, format!("MDS#{id} at {addr} was added"), effects);
        Ok(MdsReply::Mds { id })
    }

    pub(in crate::state) fn remove_mds(
        &mut self,
        now: u64,
        id: MdsId,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        if self.mds.len() == 1 {
            return refuse(Status::InvalidArgument, "the last metadata server can't be removed");
        }
        let Some(gone) = self.mds.remove(&id) else {
            return refuse(Status::NotFound, no_such_mds(id));
        };
        let had_verdict = self.site_rows.lost.is_some();
        sites::refresh(self);
        effects.extend(had_verdict.then_some(Effect::PolicyChanged));
        effects.push(Effect::MdsChanged { id, removed: true });
        self.log(now, "MDS", Severity::Info, format!("MDS#{id} at {} was removed", gone.addr), effects);
        Ok(MdsReply::Done)
    }

    pub(in crate::state) fn start_maintenance(
        &mut self,
        now: u64,
        new: &Maintenance,
        effects: &mut Vec<Effect>,
    ) {
        self.maintenance.retain(|old| old.host != new.host && !old.shares_a_server_with(new));
        self.maintenance.push(new.clone());
        let seconds = new.until_ms.saturating_sub(now) / 1000;
        let message = format!("Host {} is in maintenance for at most {seconds} sec", new.host);
        self.log(now, "MDS", Severity::Info, message, effects);
    }

    /// `until_ms` names the maintenance that is meant: the host's may have been prolonged since.
    pub(in crate::state) fn end_maintenance(
        &mut self,
        now: u64,
        host: &str,
        until_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(at) = self.maintenance().iter().position(|m| m.host == host && m.until_ms == until_ms)
        else {
            return;
        };
        self.maintenance.remove(at);
        let (severity, how) =
            if now >= until_ms { (Severity::Warn, "has expired") } else { (Severity::Info, "was stopped") };
        self.log(now, "MDS", severity, format!("The maintenance of host {host} {how}"), effects);
    }

    pub(in crate::state) fn set_config(
        &mut self,
        now: u64,
        key: &str,
        value: &str,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        config::check(key, value).or_else(|why| refuse(Status::InvalidArgument, why))?;
        if key == config::LEASE_TIMEOUT_MS {
            self.believed_timeout_ms = self.believed_timeout().as_millis() as u64;
        }
        self.config.insert(key.into(), value.into());
        effects.push(Effect::ConfigChanged { key: key.into() });
        self.log(now, "MDS", Severity::Info, format!("{key} was set to {value}"), effects);
        Ok(MdsReply::Done)
    }

    pub(in crate::state) fn set_believed_timeout(&mut self, timeout_ms: u64) {
        self.believed_timeout_ms = timeout_ms;
    }

    pub(in crate::state) fn load_license(
        &mut self,
        now: u64,
        license: &SignedLicense,
        renew: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let new = &license.license;
        let old = self.license.as_ref().map(|l| &l.license);
        match old {
            _ if !renew => {}
            None => {
                return refuse(Status::NotFound, "there is no license to update: use load-license");
            }
            Some(old) if old.key_number != new.key_number => {
                let detail = format!(
                    "license {} is not a newer one of {}: use load-license to replace it",
                    new.key_number, old.key_number
                );
                return refuse(Status::InvalidArgument, detail);
            }
            Some(old) if old.issued_s >= new.issued_s => {
                let detail = format!("license {} is not newer than the installed one", new.key_number);
                return refuse(Status::InvalidArgument, detail);
            }
            Some(_) => {}
        }
        let message = format!("License {} of {} was loaded", new.key_number, new.owner);
        self.license = Some(license.clone());
        self.log(now, "MDS", Severity::Info, message, effects);
        Ok(MdsReply::Done)
    }

    /// Gives a recovered cluster an identity that is so much later, and skips numbers that the lost servers may have given.
    /// Returns the number of the next chunk server.
    pub(in crate::state) fn skip_lost_history(&mut self, elapsed_ms: u64, skipped: u64) -> CsId {
        self.cluster_info.id = self.cluster_info.id.map(|id| id.advanced(elapsed_ms));
        self.maintenance.clear();
        self.next_cs = (u64::from(self.next_cs) + skipped).min(MOST_CS.into()) as u32;
        self.next_mds += skipped;
        self.nodes.skip_numbers(skipped as u32);
        CsId(self.next_cs)
    }

    /// Leaves one metadata server, which gets a new number if it has none. Returns its number, and the other servers.
    pub(in crate::state) fn replace_quorum(
        &mut self,
        id: Option<MdsId>,
        record: MdsRecord,
    ) -> (MdsId, BTreeMap<MdsId, MdsRecord>) {
        let id = id.unwrap_or(MdsId(self.next_mds));
        let mut others = std::mem::take(&mut self.mds);
        others.remove(&id);
        self.set_mds(id, record);
        self.site_rows.lost = None;
        sites::refresh(self);
        (id, others)
    }
}

fn no_such_cs(cs: CsId) -> Refusal {
    Refusal { status: Status::NotFound, detail: format!("there is no CS#{cs}") }
}
