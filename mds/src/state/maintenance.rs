//! Hosts in maintenance. The master acts on them ([`crate::master::maintenance`]), and ends those that have expired.

use super::State;
use super::answer::Effect;
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::Severity;
use wire::{CsId, MdsId};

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

impl State {
    pub fn maintenance(&self) -> &[Maintenance] {
        &self.data.maintenance
    }

    pub fn in_maintenance(&self, cs: CsId) -> bool {
        self.maintenance().iter().any(|host| host.cs.contains(&cs))
    }

    pub fn mds_in_maintenance(&self, mds: MdsId) -> bool {
        self.maintenance().iter().any(|host| host.mds.contains(&mds))
    }

    pub(super) fn start_maintenance(&mut self, now: u64, new: &Maintenance, effects: &mut Vec<Effect>) {
        self.data.maintenance.retain(|old| old.host != new.host && !old.shares_a_server_with(new));
        self.data.maintenance.push(new.clone());
        let seconds = new.until_ms.saturating_sub(now) / 1000;
        let message = format!("Host {} is in maintenance for at most {seconds} sec", new.host);
        self.log(now, "MDS", Severity::Info, message, effects);
    }

    /// `until_ms` names the maintenance that is meant: the host's may have been prolonged since.
    pub(super) fn end_maintenance(&mut self, now: u64, host: &str, until_ms: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.maintenance().iter().position(|m| m.host == host && m.until_ms == until_ms)
        else {
            return;
        };
        self.data.maintenance.remove(at);
        let (severity, how) =
            if now >= until_ms { (Severity::Warn, "has expired") } else { (Severity::Info, "was stopped") };
        self.log(now, "MDS", severity, format!("The maintenance of host {host} {how}"), effects);
    }
}
