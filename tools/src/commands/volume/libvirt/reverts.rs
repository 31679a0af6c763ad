//! Keeps `virsh snapshot-revert` from running a guest's old memory on a disk that the snapshot has left out.
//!
//! libvirt calls the hook as for a boot, and does not name the snapshot. So every snapshot of the domain counts.

use super::disks::{Way, Written};
use super::domain::Domain;
use super::places::Places;
use super::saves;
use serde::Deserialize;
use std::fs;

/// The parts of libvirt's record of a snapshot that say what a revert sets back.
#[derive(Deserialize)]
struct Snapshot {
    #[serde(default)]
    memory: Part,
    #[serde(default)]
    disks: Disks,
    domain: Domain,
}

#[derive(Deserialize, Default)]
struct Disks {
    #[serde(default, rename = "disk")]
    all: Vec<Part>,
}

/// The memory, or a disk.
#[derive(Deserialize, Default)]
struct Part {
    #[serde(default, rename = "@name")]
    target: String,
    #[serde(default, rename = "@snapshot")]
    location: String,
}

impl Part {
    fn is_external(&self) -> bool {
        self.location == "external"
    }
}

impl Snapshot {
    /// Whether it has the guest's memory without this disk of the domain. An internal snapshot has all writable disks.
    fn leaves_out(&self, domain: &Domain, target: &str) -> bool {
        self.memory.is_external()
            && self.domain.source_of(target) == domain.source_of(target)
            && !self.disks.all.iter().any(|disk| disk.target == target && disk.is_external())
    }
}

/// Why this start must end if it turns out to be a revert. It asks the cluster only about disks that a snapshot leaves out.
pub fn obstacle(places: &Places, domain: &Domain, written: &[Written]) -> Option<String> {
    let read = |path| quick_xml::de::from_str(&fs::read_to_string(path).ok()?).ok();
    let snapshots: Vec<Option<Snapshot>> = places.snapshots(&domain.name).map(read).collect();
    let is_left_out = |disk: &Written| {
        snapshots.iter().any(|one| one.as_ref().is_none_or(|one| one.leaves_out(domain, &disk.target)))
    };
    let is_allowed = |disk: &Written| {
        disk.find().and_then(|(mut link, file)| saves::is_allowed(&mut link, file)).unwrap_or(false)
    };
    // The daemon fences a vhost-user guest by itself.
    let disk =
        written.iter().find(|disk| disk.way != Way::VhostUser && is_left_out(disk) && !is_allowed(disk))?;
    Some(format!(
        "a snapshot of {} has its memory without {}, and the guest would damage that disk. Boot the guest anew, or roll the \
         disk back to that time and run {}",
        domain.name,
        disk.path,
        disk.remedy()
    ))
}
