//! The cores on which the shards of a chunk server run.

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

const THIS_THREAD: Pid = Pid::from_raw(0);

/// The numbers of the cores that this thread may use.
pub fn allowed() -> Vec<u16> {
    let Ok(set) = sched_getaffinity(THIS_THREAD) else { return Vec::new() };
    (0..CpuSet::count()).filter(|core| set.is_set(*core) == Ok(true)).map(|core| core as u16).collect()
}

/// Those of `wanted` to which a thread can move. Isolated cores are among them, although no thread begins there.
pub fn usable(wanted: &[u16]) -> Vec<u16> {
    let moved = || move_to(wanted).map_or_else(|_| Vec::new(), |()| allowed());
    std::thread::scope(|scope| scope.spawn(moved).join().unwrap_or_default())
}

/// The core of each shard, or `None` if the kernel places them. It does so too if one of `wanted` is not `allowed`: the
/// list was made for another host then, or the administrator has confined the service to a cpuset since.
pub(crate) fn of_shards(wanted: &[u16], allowed: &[u16], shards: u16) -> Option<Vec<u16>> {
    if let Some(core) = wanted.iter().find(|core| !allowed.contains(core)) {
        tracing::warn!(core, "core_not_available: the shards run on any core; see 'configure-cs --cores'");
        return None;
    }
    (!wanted.is_empty()).then(|| wanted.iter().copied().cycle().take(shards.into()).collect())
}

/// Keeps this thread on one core.
pub fn pin(core: u16) {
    if let Err(error) = move_to(&[core]) {
        tracing::warn!(core, %error, "shard_not_pinned");
    }
}

fn move_to(cores: &[u16]) -> nix::Result<()> {
    let mut set = CpuSet::new();
    cores.iter().try_for_each(|core| set.set((*core).into()))?;
    sched_setaffinity(THIS_THREAD, &set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_take_the_cores_in_turn_unless_one_is_missing() {
        assert_eq!(of_shards(&[2, 5], &[0, 2, 5], 3), Some(vec![2, 5, 2]));
        assert_eq!(of_shards(&[2, 5], &[0, 2], 3), None);
        assert_eq!(of_shards(&[], &[0, 2], 3), None);
    }
}
