//! Takes the snapshots that `snapshot-schedule` asks for, and deletes those beyond its counts.
//!
//! The owners of schedules wait in a queue by the time at which each is due, so the one that has waited longest is served
//! first, and the next begins as soon as an earlier one has ended.
//!
//! All that matters is in the state, so a new master goes on where the last one stopped. A rule deletes only by count, never
//! by age: while no snapshot can be taken, the old ones stay. One that a clock has asked for before its time does not count,
//! and none goes before the cluster has run until its successors were due.

use super::freezes::{propose, writer_is_away};
use super::holds::holders;
use super::tenants::check_within_quota;
use crate::master::Master;
use crate::master::cluster::events::COMPLAIN_AGAIN;
use crate::server::{Context, MAX_SKEW_MS};
use crate::state::State;
use crate::state::{FrozenOp, NewSnapshot, queries};
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::Severity;
use wire::schedule::Rule;
use wire::schedule::{SNAPSHOT_SCHEDULE, rules};
use wire::{ClientId, FileId};

/// No further snapshot is begun while so many are in progress, not counting those that wait for a slow writer.
const AT_ONCE: usize = 16;
const AT_ONCE_WITH_SLOW: usize = 256;
/// Likewise for deletions.
const DELETED_AT_ONCE: usize = 16;
/// Each attempt may pause the other writers of a directory.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// An owner whose snapshot or deletion has to wait for something else is looked at again after this time.
const CHECK_AGAIN_S: u64 = 2;
/// Owners that are looked at after an entry or at a tick.
const CHECKS_AT_ONCE: usize = 64;
/// A snapshot is late when it has been due for its period, or for this long.
const LATE_AFTER_S: u64 = 600;

pub struct Schedules {
    /// Files whose last snapshot has failed, with the time and the reason.
    failed: BTreeMap<FileId, (Timestamp, String)>,
    /// The owners by the Unix time at which each is looked at. One whose snapshot is in progress is not here.
    queue: BTreeSet<(u64, FileId)>,
    due_at: ByNumber<FileId, u64>,
    /// Owners whose schedule or snapshots have changed, to be queued for now.
    changed: Vec<FileId>,
    /// The owners from this one on are yet to be queued.
    unlisted: Option<FileId>,
    ticked_s: u64,
    /// Owners that may have more snapshots than their rules keep, in the order in which they were found.
    to_prune: VecDeque<FileId>,
    is_to_prune: BTreeSet<FileId>,
    /// The deletions in the log that are not applied yet: their indexes and owners.
    deleting: VecDeque<(u64, FileId)>,
}

impl Default for Schedules {
    fn default() -> Schedules {
        Schedules {
            failed: Default::default(),
            queue: Default::default(),
            due_at: Default::default(),
            changed: Vec::new(),
            unlisted: Some(FileId(0)),
            ticked_s: 0,
            to_prune: Default::default(),
            is_to_prune: Default::default(),
            deleting: Default::default(),
        }
    }
}

fn rules_of(owner: FileId, state: &State) -> Vec<Rule> {
    state
        .namespace()
        .properties()
        .own(owner, SNAPSHOT_SCHEDULE)
        .and_then(|text| rules(text).ok())
        .unwrap_or_default()
}

impl Schedules {
    pub fn failures(&self) -> impl Iterator<Item = (FileId, &str)> {
        self.failed.iter().map(|(file, (_, why))| (*file, why.as_str()))
    }

    /// If the queue is late: how many owners wait, and for how long the first one has.
    pub fn lateness(&self, state: &State, now_s: u64) -> Option<(usize, Duration)> {
        let &(due_s, owner) = self.queue.first()?;
        let period_s = rules_of(owner, state).iter().map(|rule| rule.every_s).min()?;
        let waited_s = now_s.saturating_sub(due_s);
        let waiting = || self.queue.range(..=(now_s, FileId(u64::MAX))).count();
        (waited_s > period_s.clamp(CHECK_AGAIN_S, LATE_AFTER_S))
            .then(|| (waiting(), Duration::from_secs(waited_s)))
    }

    pub fn note_changes(&mut self, owners: &[FileId]) {
        self.changed.extend(owners);
    }

    /// A new master lists `budget` owners at each tick.
    pub fn tick(&mut self, budget: usize, cx: &Context<'_>) {
        let now_s = cx.wall_ms() / 1000;
        // A clock that was set back makes the snapshots of an earlier period due.
        if std::mem::replace(&mut self.ticked_s, now_s) > now_s + CHECK_AGAIN_S {
            self.unlisted = Some(FileId(0));
        }
        let Some(first) = self.unlisted else { return };
        let mut owners = cx.state.namespace().properties().files_from(SNAPSHOT_SCHEDULE, first);
        self.changed.extend(owners.by_ref().take(budget));
        self.unlisted = owners.next();
    }

    /// An owner that is queued for an earlier time keeps its place.
    fn look_at(&mut self, owner: FileId, at_s: u64) {
        let due_s = self.due_at.entry(owner).or_insert(at_s);
        self.queue.remove(&(*due_s, owner));
        *due_s = at_s.min(*due_s);
        self.queue.insert((*due_s, owner));
    }

    fn forget(&mut self, owner: FileId) {
        self.failed.remove(&owner);
        if let Some(due_s) = self.due_at.remove(&owner) {
            self.queue.remove(&(due_s, owner));
        }
    }

    fn pop_due(&mut self, now_s: u64) -> Option<FileId> {
        self.queue.first().filter(|(due_s, _)| *due_s <= now_s)?;
        let (_, owner) = self.queue.pop_first()?;
        self.due_at.remove(&owner);
        Some(owner)
    }
}

impl Master {
    /// After each entry and at each tick: begins what is due, as far as earlier snapshots and deletions have ended.
    pub fn follow_schedules(&mut self, cx: &mut Context<'_>) {
        let now_s = cx.wall_ms() / 1000;
        for owner in std::mem::take(&mut self.schedules.changed) {
            match cx.state.namespace().properties().own(owner, SNAPSHOT_SCHEDULE) {
                Some(_) => self.schedules.look_at(owner, now_s),
                None => self.schedules.forget(owner),
            }
        }
        // Files may still get their newest chunks back, and old snapshots may be all that is left of them.
        if !self.phase(cx).knows_files() {
            return;
        }
        // A new master has yet to compare its clock with those of the other hosts.
        if cx.clocks.is_compared(self.registry.age(cx.now())) {
            self.prune(now_s, cx);
        }
        for _ in 0..CHECKS_AT_ONCE {
            let is_due = self.schedules.queue.first().is_some_and(|(due_s, _)| *due_s <= now_s);
            if !is_due || !self.has_room_for_snapshot(cx) {
                return;
            }
            let owner = self.schedules.pop_due(now_s).expect("it is due");
            self.follow_schedule(owner, now_s, cx);
        }
    }

    fn has_room_for_snapshot(&self, cx: &Context<'_>) -> bool {
        let (all, slow) = self.freezes.in_progress(cx.now());
        all - slow < AT_ONCE && all < AT_ONCE_WITH_SLOW && !cx.state.snapshots().is_walking_tree()
    }

    /// Begins the snapshot of the first rule that is due. Its end queues the owner again.
    fn follow_schedule(&mut self, owner: FileId, now_s: u64, cx: &mut Context<'_>) {
        let state = cx.state;
        let (rules, taken) = (rules_of(owner, state), state.snapshots().of(owner));
        let of_rule = |every_s: u64| taken.iter().filter(move |taken| taken.every_s == every_s);
        if rules.iter().any(|rule| of_rule(rule.every_s).count() as u64 > rule.keep)
            && self.schedules.is_to_prune.insert(owner)
        {
            self.schedules.to_prune.push_back(owner);
        }
        let is_due = |rule: &&Rule| {
            of_rule(rule.every_s).all(|taken| taken.created_ms / 1000 / rule.every_s != now_s / rule.every_s)
        };
        let due = rules.iter().find(is_due);
        let Some(rule) = due.filter(|_| state.namespace().named_policy(owner).is_some()) else {
            // A failure ends with its schedule or its file.
            self.schedules.failed.remove(&owner);
            let periods = rules.iter().map(|rule| (now_s / rule.every_s + 1) * rule.every_s);
            // One that is in the trash may come back.
            let next_s = periods.chain(due.map(|_| now_s + RETRY_AFTER.as_secs())).min();
            return next_s.into_iter().for_each(|at_s| self.schedules.look_at(owner, at_s));
        };
        let has_failed =
            self.schedules.failed.get(&owner).is_some_and(|(at, _)| cx.now().since(*at) < RETRY_AFTER);
        if has_failed || self.freezes.owners().any(|other| other == owner) || self.quorum.disks_are_full(cx) {
            return self.schedules.look_at(owner, now_s + CHECK_AGAIN_S);
        }
        let new = NewSnapshot {
            owner,
            source: owner,
            name: rule.name_at(now_s),
            id: (u128::from(cx.io.random()) << 64 | u128::from(cx.io.random())).to_be_bytes(),
            created_ms: Some(cx.wall_ms()),
            every_s: rule.every_s,
        };
        let is_by_tenant =
            queries::administrators_property(state.namespace(), owner, SNAPSHOT_SCHEDULE).is_none();
        match is_by_tenant && check_within_quota(owner, state).is_err() {
            true => self.scheduled_ended(&new, None, cx),
            false => self.begin_scheduled(new, is_by_tenant, cx),
        }
    }

    /// Deletes one snapshot of each next owner that has too many. The deletion queues the owner again.
    fn prune(&mut self, now_s: u64, cx: &mut Context<'_>) {
        let (state, schedules) = (cx.state, &mut self.schedules);
        schedules.deleting.retain(|(index, _)| *index > state.applied());
        for _ in 0..CHECKS_AT_ONCE {
            if schedules.deleting.len() + state.snapshots().doomed_count() >= DELETED_AT_ONCE {
                return;
            }
            let Some(owner) = schedules.to_prune.pop_front() else { return };
            schedules.is_to_prune.remove(&owner);
            let passed_ms = cx.earliest_ms() + MAX_SKEW_MS as u64;
            let surplus = rules_of(owner, state).into_iter().find_map(|rule| {
                let own = || state.snapshots().of(owner).iter().filter(|taken| taken.every_s == rule.every_s);
                let counted = own().filter(|taken| taken.created_ms <= passed_ms).count() as u64;
                // One that is being sent stays beyond the count, and no newer one goes in its place.
                let mut surplus = own().take(counted.saturating_sub(rule.keep) as usize);
                surplus.find(|old| {
                    let replaced_ms =
                        (old.created_ms / 1000 / rule.every_s + rule.keep) * rule.every_s * 1000;
                    cx.has_run(old.created_ms, replaced_ms.saturating_sub(MAX_SKEW_MS as u64))
                        && holders(old.root, &self.sessions, state).next().is_none()
                })
            });
            let is_deleting = schedules.deleting.iter().any(|(_, other)| *other == owner);
            let delete = surplus
                .filter(|_| !is_deleting)
                .map(|oldest| FrozenOp::Delete { file: owner, id: oldest.id });
            schedules.deleting.extend(delete.and_then(|op| propose(op, cx)).map(|index| (index, owner)));
            schedules.look_at(owner, now_s + CHECK_AGAIN_S);
        }
    }

    /// The attempt of a schedule has ended.
    pub fn scheduled_ended(&mut self, new: &NewSnapshot, absent: Option<ClientId>, cx: &mut Context<'_>) {
        self.schedules.changed.push(new.owner);
        if cx.state.snapshots().of(new.owner).iter().any(|taken| taken.id == new.id) {
            self.schedules.failed.remove(&new.owner);
            return;
        }
        let refusal =
            queries::check_snapshot_now(cx.state.namespace(), cx.state.leases(), cx.state.snapshots(), new)
                .and_then(|()| {
                    let is_administrators =
                        queries::administrators_property(cx.state.namespace(), new.owner, SNAPSHOT_SCHEDULE)
                            .is_some();
                    if is_administrators { Ok(()) } else { check_within_quota(new.owner, cx.state) }
                });
        // The writers that did pause have their leases again by now, so the state may name any of them.
        let why = match (absent, refusal) {
            (Some(client), _) => format!("{}, and did not pause", writer_is_away(client, cx.state).detail),
            (None, Err(refusal)) => refusal.detail,
            (None, Ok(())) => "its writers did not all pause at one time".into(),
        };
        if self.events.may_log("scheduled snapshots", COMPLAIN_AGAIN, cx.now()) {
            let message =
                format!("The scheduled snapshot of {} has failed: {why}", cx.state.path_of(new.owner));
            cx.log_event("MDS", Severity::Warn, message);
        }
        self.schedules.failed.insert(new.owner, (cx.now(), why));
    }
}
