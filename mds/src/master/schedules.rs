//! Takes the snapshots that `snapshot-schedule` asks for, and deletes those beyond its counts.
//!
//! All that matters is in the state, so a new master goes on where the last one stopped. A rule deletes only by count, never
//! by age: while no snapshot can be taken, the old ones stay. One that a clock has asked for before its time does not count.

use super::Master;
use super::events::COMPLAIN_AGAIN;
use super::freezes::{propose, writer_is_away};
use super::holds::holders;
use super::tenants::check_within_quota;
use crate::server::{Context, MAX_SKEW_MS};
use crate::state::{FrozenOp, NewSnapshot, queries};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::Severity;
use wire::schedule::{SNAPSHOT_SCHEDULE, rules};
use wire::{ClientId, FileId};

/// No further snapshot is begun while so many are in progress.
const AT_ONCE: usize = 16;
/// Each attempt may pause the other writers of a directory.
const RETRY_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Schedules {
    /// Files whose last snapshot has failed, with the time and the reason.
    failed: BTreeMap<FileId, (Timestamp, String)>,
}

impl Schedules {
    pub fn failures(&self) -> impl Iterator<Item = (FileId, &str)> {
        self.failed.iter().map(|(file, (_, why))| (*file, why.as_str()))
    }
}

impl Master {
    pub(super) fn follow_schedules(&mut self, cx: &mut Context<'_>) {
        let state = cx.state;
        let now_s = cx.wall_ms() / 1000;
        // Files may still get their newest chunks back, and old snapshots may be all that is left of them.
        if state.recovery().is_some() || self.registry.is_old_copy() {
            return;
        }
        let passed_ms = cx.earliest_ms() + MAX_SKEW_MS as u64;
        let mut due = BTreeSet::new();
        for (owner, text) in state.namespace().properties().files_with(SNAPSHOT_SCHEDULE) {
            for rule in rules(text).unwrap_or_default() {
                let own = || state.snapshots().of(owner).iter().filter(|taken| taken.every_s == rule.every_s);
                let counted = own().filter(|taken| taken.created_ms <= passed_ms).count() as u64;
                // One that is being sent stays beyond the count, and no newer one goes in its place.
                let mut surplus = own().take(counted.saturating_sub(rule.keep) as usize);
                if let Some(oldest) =
                    surplus.find(|old| holders(old.root, &self.sessions, state).next().is_none())
                {
                    propose(FrozenOp::Delete { file: owner, id: oldest.id }, cx);
                }
                let is_due =
                    own().all(|taken| taken.created_ms / 1000 / rule.every_s != now_s / rule.every_s);
                if !is_due || state.namespace().named_policy(owner).is_none() {
                    continue;
                }
                due.insert(owner);
                if self.may_begin(owner, cx) {
                    let new = NewSnapshot {
                        owner,
                        source: owner,
                        name: rule.name_at(now_s),
                        id: (u128::from(cx.io.random()) << 64 | u128::from(cx.io.random())).to_be_bytes(),
                        created_ms: Some(cx.wall_ms()),
                        every_s: rule.every_s,
                    };
                    let is_by_tenant =
                        queries::administrators_property(state.namespace(), owner, SNAPSHOT_SCHEDULE)
                            .is_none();
                    match is_by_tenant && check_within_quota(owner, state).is_err() {
                        true => self.scheduled_ended(&new, None, cx),
                        false => self.begin_scheduled(new, is_by_tenant, cx),
                    }
                }
            }
        }
        // A failure ends with its schedule or its file.
        self.schedules.failed.retain(|file, _| due.contains(file));
    }

    fn may_begin(&self, owner: FileId, cx: &Context<'_>) -> bool {
        self.freezes.owners().count() < AT_ONCE
            && self.freezes.owners().all(|other| other != owner)
            && !cx.state.snapshots().is_walking_tree()
            && self.schedules.failed.get(&owner).is_none_or(|(at, _)| cx.now().since(*at) >= RETRY_AFTER)
            && !self.quorum.disks_are_full(cx)
    }

    /// The attempt of a schedule has ended.
    pub(super) fn scheduled_ended(
        &mut self,
        new: &NewSnapshot,
        absent: Option<ClientId>,
        cx: &mut Context<'_>,
    ) {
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
