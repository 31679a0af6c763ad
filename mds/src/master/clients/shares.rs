//! Deals the limits of a directory out to the clients that have files below it open (docs/internals/limits.md).
//!
//! A client that uses up its share wants all it can get. Any other gets a little more than it has used. Among those that
//! want more than is left, the limit is divided equally. The clients keep their last shares while there is no master.
//!
//! Invariant: the shares of the clients that this master knows add up to the limit.

use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::usage::Throughput;
use wire::{ClientId, FileId};

/// A client reports every second, unless it is idle.
const REPORT_LASTS: Duration = Duration::from_millis(2500);
const DEAL_EVERY: Duration = Duration::from_millis(400);
/// A client has used up its share at this percentage, and otherwise gets this percentage of what it has used.
const USED_UP_PERCENT: u64 = 93;
const HEADROOM_PERCENT: u64 = 115;
/// Idle clients together keep this part of the limit, with which they show that they have work again.
const IDLE_PART: u64 = 20;
/// So many directories are examined at each tick, and dropped if none of their clients is left.
const REVIEWED_PER_TICK: usize = 32;

struct Member {
    /// One of its files below the directory. It stays a member while it has that open.
    file: FileId,
    heard_at: Timestamp,
    /// The last report, and whether that has used up the operations and the bytes.
    reported_at: Timestamp,
    used: Throughput,
    is_underfull: [bool; 2],
    share: Throughput,
    /// The smallest shares since the last report, and before that: a report is about both periods.
    least: [Throughput; 2],
}

#[derive(Default)]
struct Directory {
    limit: Throughput,
    members: BTreeMap<ClientId, Member>,
    dealt_at: Timestamp,
}

#[derive(Default)]
pub struct Shares {
    directories: BTreeMap<FileId, Directory>,
    reviewed: FileId,
    /// Shares that have changed, for clients that have not asked.
    news: Vec<(ClientId, FileId, Throughput)>,
}

impl Shares {
    /// The share of a client that has this file below the directory. `has_open`: whether a client has a file open.
    pub fn share_of(
        &mut self,
        (directory, limit): (FileId, Throughput),
        (client, file): (ClientId, FileId),
        has_open: &dyn Fn(ClientId, FileId) -> bool,
        now: Timestamp,
    ) -> Throughput {
        let told = |share| if on(Mutant::SharesAreWhole) { limit } else { share };
        let all = self.directories.entry(directory).or_default();
        let is_due =
            all.limit != limit || !all.members.contains_key(&client) || now.since(all.dealt_at) >= DEAL_EVERY;
        let member = all.member(client, file);
        (member.file, member.heard_at) = (file, now);
        if is_due {
            all.limit = limit;
            all.forget_absent(has_open, now);
            let changed = all.deal(now).filter(|(other, _)| *other != client);
            self.news.extend(changed.map(|(other, share)| (other, directory, told(share))));
        }
        told(all.members[&client].share)
    }

    /// What a client has used in the last second, with all its files below the directory.
    pub fn note_use(
        &mut self,
        directory: FileId,
        (client, file): (ClientId, FileId),
        used: Throughput,
        now: Timestamp,
    ) {
        let member = self.directories.entry(directory).or_default().member(client, file);
        let is_underfull =
            |used: u64, share: u64| used > 0 && used.saturating_mul(100) / USED_UP_PERCENT >= share;
        let least = smaller(member.least[0], member.least[1]);
        member.is_underfull =
            [is_underfull(used.operations, least.operations), is_underfull(used.bytes, least.bytes)];
        member.least = [member.share, member.least[0]];
        (member.used, member.reported_at, member.heard_at) = (used, now, now);
    }

    pub fn take_pending_changes(&mut self) -> Vec<(ClientId, FileId, Throughput)> {
        std::mem::take(&mut self.news)
    }

    pub fn tick(&mut self, has_open: &dyn Fn(ClientId, FileId) -> bool, now: Timestamp) {
        let from = std::mem::take(&mut self.reviewed);
        let mut unused = Vec::new();
        for (seen, (directory, all)) in self.directories.range_mut(from..).enumerate() {
            if seen == REVIEWED_PER_TICK {
                self.reviewed = *directory;
                break;
            }
            all.forget_absent(has_open, now);
            unused.extend(all.members.is_empty().then_some(*directory));
        }
        unused.iter().for_each(|directory| _ = self.directories.remove(directory));
    }
}

impl Directory {
    fn member(&mut self, client: ClientId, file: FileId) -> &mut Member {
        self.members.entry(client).or_insert_with(|| Member {
            file,
            heard_at: Timestamp(0),
            reported_at: Timestamp(0),
            used: Throughput::default(),
            is_underfull: [false; 2],
            share: Throughput::default(),
            least: Default::default(),
        })
    }

    fn forget_absent(&mut self, has_open: &dyn Fn(ClientId, FileId) -> bool, now: Timestamp) {
        self.members.retain(|client, member| {
            now.since(member.heard_at) < REPORT_LASTS || has_open(*client, member.file)
        });
    }

    /// Returns the shares that have changed.
    fn deal(&mut self, now: Timestamp) -> impl Iterator<Item = (ClientId, Throughput)> {
        self.dealt_at = now;
        let demands = |nth: usize, used: fn(Throughput) -> u64| {
            let demand = |member: &Member| match now.since(member.reported_at) < REPORT_LASTS {
                true if member.is_underfull[nth] => u64::MAX,
                true => used(member.used).saturating_mul(HEADROOM_PERCENT) / 100,
                false => 0,
            };
            self.members.values().map(demand).collect::<Vec<u64>>()
        };
        let operations = divide(self.limit.operations, &demands(0, |used| used.operations));
        let bytes = divide(self.limit.bytes, &demands(1, |used| used.bytes));
        let shares =
            operations.into_iter().zip(bytes).map(|(operations, bytes)| Throughput { operations, bytes });
        let members = self.members.iter_mut().zip(shares);
        members.filter_map(|((client, member), new)| {
            member.least[0] = smaller(member.least[0], new);
            (std::mem::replace(&mut member.share, new) != new).then_some((*client, new))
        })
    }
}

fn smaller(one: Throughput, other: Throughput) -> Throughput {
    Throughput { operations: one.operations.min(other.operations), bytes: one.bytes.min(other.bytes) }
}

/// Max-min fair shares. None is 0, which would be no limit, unless the limit is.
fn divide(limit: u64, demands: &[u64]) -> Vec<u64> {
    let count = demands.len() as u64;
    let mut order: Vec<usize> = (0..demands.len()).collect();
    order.sort_by_key(|at| demands[*at]);
    let mut shares = vec![0; demands.len()];
    let mut left = limit;
    for (served, at) in (0..).zip(order) {
        shares[at] = demands[at].max(limit / IDLE_PART / count).min(left / (count - served));
        left -= shares[at];
    }
    shares.into_iter().map(|share| (share + left / count).max(limit.min(1))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_divided_by_demand_and_nothing_is_left_over() {
        const ALL: u64 = u64::MAX;
        assert_eq!(divide(1000, &[ALL]), [1000]);
        assert_eq!(divide(1000, &[ALL, 0]), [975, 25]);
        assert_eq!(divide(1000, &[ALL, 200, ALL]), [400, 200, 400]);
        assert_eq!(divide(1000, &[100, 300]), [400, 600]);
        assert_eq!((divide(0, &[ALL, 5]), divide(1, &[ALL, ALL])), (vec![0, 0], vec![1, 1]));
    }
}
