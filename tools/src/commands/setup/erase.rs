//! Erases the drive of a chunk server that was drained, so that it shows nothing when it leaves the site.
//!
//! Invariant: only a device is erased that `add-disk` has formatted, that holds nothing but the server, and whose
//! replicas this command has seen move elsewhere. For a removed host, the command that has seen that names the servers.

use super::chunk_server::LocalCs;
use super::disk::Purpose;
use super::membership::Membership;
use super::system::mounted_at;
use super::{Setup, retire};
use crate::Outcome;
use crate::tables::human;
use std::path::Path;
use std::time::Duration;
use system::device::BlockDevice;
use wire::mds_api::ChunkCounts;
use wire::{CsId, ask};

const COUNTED_WITHIN: Duration = Duration::from_secs(900);

/// [`LocalCs::retire`] for a server that was drained. Returns whether its drive is erased.
pub fn retire_drained(setup: &Setup, server: &LocalCs) -> Outcome<bool> {
    let device = server.dir.as_ref().map(|dir| own_device(setup, dir)).transpose()?.flatten();
    server.retire(setup)?;
    Ok(device.is_some_and(|device| erase(setup, &device, || check_needless(setup))))
}

/// Returns whether the device is erased.
pub fn erase(setup: &Setup, device: &BlockDevice, check: impl FnOnce() -> Outcome) -> bool {
    let what = format!("erase {} ({})", device.path.display(), human(device.bytes));
    // A repeated command can't tell a drain from a forced drop, so an error only skips the step.
    let mut failure = String::new();
    let erase = || -> Outcome {
        check()?;
        Ok(device.erase()?)
    };
    let erased = setup.steps.run(&what, || erase().inspect_err(|why| failure.clone_from(why)));
    if erased.is_err() {
        setup.steps.skip(&what, &failure);
    }
    erased.is_ok()
}

/// For a server whose drive is not erased.
pub fn advice(cs: CsId) -> String {
    format!(
        "The data of CS#{cs} is not erased. Before its drive leaves the site, run 'blkdiscard -f -z' on it, or destroy it."
    )
}

/// The device that holds nothing but the server in `dir`.
pub fn own_device(setup: &Setup, dir: &Path) -> Outcome<Option<BlockDevice>> {
    Ok(retire::own_mount(setup, dir)?.and_then(|entry| {
        let mount = mounted_at(&entry.dir)?;
        let device = BlockDevice::open(Path::new(&mount.source)).ok()?;
        (device.is_device_of(&mount) && Purpose::of(&device) == Some(Purpose::Data)).then_some(device)
    }))
}

/// `rm-cs --force` on another host may have cut the drain short, which the master does not record.
pub fn check_needless(setup: &Setup) -> Outcome {
    let mut link = setup.context.link()?;
    let is_counted =
        || Ok(link.ask(ask::GetHealth)?.conditions.iter().all(|found| found.code != "HEALTH_UNKNOWN"));
    check_counts(is_counted, || Ok(Membership::ask(setup)?.stat.chunks))
}

/// A large cluster shows the counts of its last complete pass, which may be from before the server left.
fn check_counts(
    mut is_counted: impl FnMut() -> Outcome<bool>,
    counts: impl FnOnce() -> Outcome<ChunkCounts>,
) -> Outcome {
    system::wait_for(COUNTED_WITHIN, || match is_counted()? {
        true => Ok(()),
        false => Err(String::from("the master has not counted the chunks yet")),
    })?;
    match may_need_old_replicas(&counts()?) {
        true => Err("some chunks are down to one replica or none".into()),
        false => Ok(()),
    }
}

/// A single replica is no sign of that if no chunk is meant to have more.
fn may_need_old_replicas(chunks: &ChunkCounts) -> bool {
    let incomplete = chunks.degraded + chunks.urgent + chunks.blocked + chunks.pending + chunks.replicating;
    chunks.offline + chunks.lossy > 0 || chunks.unique > 0 && incomplete > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_is_not_erased_on_counts_from_before_its_server_left() {
        let asked = std::cell::Cell::new(0);
        let is_counted = || Ok(asked.replace(asked.get() + 1) > 0);
        let counts = || Ok(ChunkCounts { offline: (asked.get() > 1).into(), ..Default::default() });
        assert!(check_counts(is_counted, counts).is_err_and(|why| why.contains("one replica or none")));
    }

    #[test]
    fn a_drive_is_kept_while_chunks_are_down_to_their_last_replica() {
        let none = ChunkCounts::default;
        assert!(!may_need_old_replicas(&ChunkCounts { unique: 5, healthy: 5, ..none() }));
        assert!(!may_need_old_replicas(&ChunkCounts { urgent: 5, ..none() }));
        assert!(may_need_old_replicas(&ChunkCounts { unique: 1, urgent: 1, ..none() }));
        assert!(may_need_old_replicas(&ChunkCounts { offline: 1, ..none() }));
        assert!(may_need_old_replicas(&ChunkCounts { lossy: 1, ..none() }));
    }
}
