//! The fenced hosts (docs/internals/fencing.md).

use crate::state::answer::{Refusal, refuse};
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use wire::mds_api::fenced_text;
use wire::{LeaseId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Fence {
    /// A later fence has a higher one.
    pub number: u64,
    /// Unix time of its beginning, and the host that has asked for it.
    pub since_ms: u64,
    pub by: String,
    /// The leases under which the host may still send writes.
    pub leases: Vec<LeaseId>,
    /// No chunk server accepts these any more, and the host has no sessions.
    pub is_complete: bool,
}

/// By the host's name in lower case.
#[derive(Clone, Default)]
pub struct Fences(CowMap<String, Fence>);

impl Fences {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, host: &str) -> Option<&Fence> {
        if self.is_empty() { None } else { self.0.get(&host.to_ascii_lowercase()) }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &Fence)> {
        self.0.iter()
    }

    /// Refuses a fenced host.
    pub fn check(&self, host: &str) -> Result<(), Refusal> {
        self.of(host).map_or(Ok(()), |_| refuse(Status::HostFenced, fenced_text(host)))
    }

    pub fn check_new_session(&self, host: &str) -> Result<(), Refusal> {
        if on(Mutant::FencedHostOpensSessions) { Ok(()) } else { self.check(host) }
    }

    pub(in crate::state) fn set(&mut self, host: &str, fence: Fence) {
        self.0.insert(host.to_ascii_lowercase(), fence);
    }

    pub(in crate::state) fn remove(&mut self, host: &str) {
        self.0.remove(&host.to_ascii_lowercase());
    }

    pub(super) fn into_rows(self) -> CowMap<String, Fence> {
        self.0
    }
}
