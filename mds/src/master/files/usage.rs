//! The master's part in the usage records (docs/internals/usage-records.md): it gives each volume a record in each hour,
//! closes past hours, lets old ones expire, and answers queries.

use crate::master::servers::registry::CsRegistry;
use crate::server::Requester;
use crate::server::{Context, Waiter};
use crate::state::usage::{Figures, Part};
use crate::state::{ALL_INDEXES, Changes, Command, Internal, NameWalk, Op, Refusal, SpaceOp, State, config};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use wire::mds_api::{FileKind, MdsReply, is_volume};
use wire::usage::records::{Activity, HOUR_MS, RecordKey, RecordPage, RecordQuery, UsageRecord};
use wire::usage::{MAX_FILES, UsageReply};
use wire::{ClientId, FileId, ROOT};

/// The walk of each hour visits at least so many names at each tick, and more if it would take longer than so many ticks.
const NAMES_PER_TICK: u64 = 4;
const TICKS_PER_WALK: u64 = 18_000;
/// An hour stays open so much longer, so that the last report about a deleted volume still finds its path.
const CLOSE_AFTER_MS: u64 = 120_000;
/// Hours that one entry expires.
const EXPIRED_HOURS: usize = 1024;
/// Open records that one request looks at.
const OPEN_PER_PAGE: usize = 2048;

#[derive(Default)]
pub struct UsageWatch {
    /// The last path that the walk in progress has visited, and the hour of the last walk.
    walk: Option<String>,
    walked: u32,
    /// Files that may have become volumes, or larger ones.
    changed: BTreeSet<FileId>,
    /// Files and directories that were renamed, and the one whose names are being visited, with the last of those.
    moved: BTreeSet<FileId>,
    moved_walk: Option<(FileId, String)>,
    /// The log index of the last entry that closes or expires.
    proposed: u64,
    /// Queries whose part has to be read from the file.
    reads: Vec<(Requester, Part, Selection)>,
}

/// Which records a query means.
pub struct Selection {
    /// The path of the requester's root, without a final slash.
    root: String,
    /// Likewise. It and the key are absolute.
    path: String,
    after: RecordKey,
    end_hour: u32,
    /// An older file that is gone was of whoever had the requester's path before.
    oldest: FileId,
}

impl UsageWatch {
    pub fn tick(&mut self, budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
        self.record_volumes(budget, cx);
        self.follow_renames(budget, cx);
        // A new master has yet to compare its clock with those of the other hosts.
        if !cx.clocks.is_compared(registry.age(cx.now())) {
            return;
        }
        let (usages, passed_ms) = (cx.state.usages(), cx.earliest_ms());
        let keep_ms = cx.state.cluster().config_number(config::USAGE_KEEP_DAYS) * 24 * HOUR_MS;
        let is_past = |hour: &u32| u64::from(*hour + 1) * HOUR_MS + CLOSE_AFTER_MS <= passed_ms;
        let close = usages.first_open_hour().filter(is_past).map(|hour| SpaceOp::Close { hour });
        let ends = usages.first_part().into_iter().flat_map(|part| part.hour + 1..).take(EXPIRED_HOURS);
        let is_over = |end: &u32| cx.is_over(u64::from(*end) * HOUR_MS, u64::from(*end) * HOUR_MS + keep_ms);
        let op = close.or(ends.take_while(is_over).last().map(|before_hour| SpaceOp::Expire { before_hour }));
        if let Some(op) = op.filter(|_| self.proposed <= cx.state.applied()) {
            cx.propose_own(Internal::Space(Box::new(op)));
            self.proposed = cx.consensus.last_index();
        }
    }

    pub fn applied(&mut self, changes: &Changes, state: &State) {
        let matters = |file: &&FileId| {
            state.namespace().is_directory(**file) || state.usages().recorded_path(**file).is_some()
        };
        self.moved.extend(changes.moved.iter().filter(matters));
        let whole = changes.space.iter().filter(|(_, index)| *index == ALL_INDEXES).map(|(file, _)| *file);
        self.changed.extend(whole.filter(|file| !state.snapshots().is_frozen(*file)));
    }

    /// Gives the records of volumes that have moved their new paths, by which tenants are billed.
    fn follow_renames(&mut self, budget: usize, cx: &mut Context<'_>) {
        let (state, namespace) = (cx.state, cx.state.namespace());
        let mut visited = Vec::new();
        while visited.len() < budget
            && let Some((top, after)) =
                self.moved_walk.take().or_else(|| Some((self.moved.pop_first()?, String::new())))
        {
            visited.push(top);
            if namespace.is_directory(top) {
                let mut walk = NameWalk::new(state, top, &after);
                let before = visited.len();
                visited.extend(walk.by_ref().take(budget));
                self.moved_walk = (visited.len() - before == budget).then(|| (top, walk.path()));
            }
        }
        visited.retain(|file| {
            let recorded = state.usages().recorded_path(*file).filter(|_| state.attr(*file).is_ok());
            recorded.is_some_and(|path| path != namespace.unmasked_path_of(*file))
        });
        if !visited.is_empty() {
            cx.propose_own(Internal::Space(Box::new(SpaceOp::Record(visited))));
        }
    }

    fn record_volumes(&mut self, budget: usize, cx: &mut Context<'_>) {
        let (state, namespace) = (cx.state, cx.state.namespace());
        let hour = state.usages().hour_at(cx.wall_ms());
        if self.walk.is_none() && std::mem::replace(&mut self.walked, hour) != hour {
            self.walk = Some(String::new());
        }
        let lacks_record = |file: FileId, name: &dyn Fn() -> String| {
            state.attr(file).is_ok_and(|attr| {
                attr.kind == FileKind::File
                    && state.usages().recorded_size(file, hour) < Some(attr.size_bytes)
                    && is_volume(&name(), attr.size_bytes, |xattr| namespace.has_xattr(file, xattr))
            })
        };
        let changed = std::iter::from_fn(|| self.changed.pop_first()).take(budget);
        let mut due: Vec<FileId> =
            changed.filter(|file| lacks_record(*file, &|| namespace.name_of(*file))).collect();
        if let Some(after) = self.walk.take() {
            let mut walk = NameWalk::new(state, ROOT, &after);
            let mut left = NAMES_PER_TICK.max(namespace.file_count() / TICKS_PER_WALK);
            while let Some(file) = walk.next() {
                due.extend(lacks_record(file, &|| walk.name().into()).then_some(file));
                left -= 1;
                if left == 0 {
                    self.walk = Some(walk.path());
                    break;
                }
            }
        }
        if !due.is_empty() {
            cx.propose_own(Internal::Space(Box::new(SpaceOp::Record(due))));
        }
    }

    /// `None`: the answer follows when the server has read a part.
    pub fn query(&mut self, requester: Requester, query: &RecordQuery, state: &State) -> Option<MdsReply> {
        let selection = match Selection::new(query, state) {
            Ok(selection) => selection,
            Err(refusal) => return Some(refusal.into()),
        };
        let usages = state.usages();
        let Some(part) = usages.part_after(&selection.after).filter(|part| part.hour < selection.end_hour)
        else {
            return Some(selection.page(usages.open_after(&selection.after), OPEN_PER_PAGE, false, state));
        };
        // The first part of an hour that can have the path.
        let part = usages.part_after(&selection.first_in(part.hour)).unwrap_or(part);
        let Some(bytes) = usages.bytes_of(part) else {
            self.reads.push((requester, part.clone(), selection));
            return None;
        };
        Some(selection.page_of_part(part, Some(&bytes), state))
    }

    pub fn take_reads(&mut self) -> Vec<(Requester, Part, Selection)> {
        std::mem::take(&mut self.reads)
    }
}

impl Selection {
    fn new(query: &RecordQuery, state: &State) -> Result<Selection, Refusal> {
        state.attr(query.top)?;
        let root = state.namespace().unmasked_path_of(query.top).trim_end_matches('/').to_string();
        let names = query.path.split('/').filter(|name| !name.is_empty());
        let path = names.fold(root.clone(), |path, name| format!("{path}/{name}"));
        let after = RecordKey { path: format!("{root}{}", query.after.path), ..query.after.clone() };
        let mut selection = Selection { root, path, after, end_hour: query.end_hour, oldest: query.top };
        selection.after = selection.first_in(selection.after.hour);
        Ok(selection)
    }

    /// The key behind which the records that are meant begin in this hour.
    fn first_in(&self, hour: u32) -> RecordKey {
        RecordKey { hour, path: self.path.clone(), file: FileId(0) }.max(self.after.clone())
    }

    /// `bytes`: `None` if they can't be read.
    pub fn page_of_part(&self, part: &Part, bytes: Option<&[u8]>, state: &State) -> MdsReply {
        if let Some(records) = bytes.and_then(|bytes| crate::state::usage::part::decode(part, bytes)) {
            return self.page(
                records.into_iter().filter(|record| record.key > self.after),
                usize::MAX,
                true,
                state,
            );
        }
        let next = self.next(RecordKey { hour: part.hour, path: part.last.0.clone(), file: part.last.1 });
        let damaged_hour = Some(part.hour).filter(|hour| *hour < self.end_hour);
        reply(RecordPage {
            records: Vec::new(),
            next,
            open_hour: state.usages().closed_before(),
            damaged_hour,
        })
    }

    fn page(
        &self,
        records: impl Iterator<Item = UsageRecord>,
        most: usize,
        has_more: bool,
        state: &State,
    ) -> MdsReply {
        let mut page = RecordPage { open_hour: state.usages().closed_before(), ..RecordPage::default() };
        let mut last = None;
        let mut is_complete = !has_more;
        for (seen, mut record) in records.enumerate() {
            let key = last.insert(record.key.clone());
            let position = self.position(&key.path);
            let is_meant = position == Ordering::Equal && key.hour < self.end_hour;
            if is_meant && (key.file > self.oldest || !state.namespace().was_deleted(key.file)) {
                record.key.path.drain(..self.root.len());
                page.records.push(record);
            }
            if seen + 1 == most || position == Ordering::Greater || key.hour >= self.end_hour {
                is_complete = false;
                break;
            }
        }
        page.next = last.filter(|_| !is_complete).and_then(|last| self.next(last));
        reply(page)
    }

    /// `Equal` if a path is meant, and `Greater` if it is behind all that are.
    fn position(&self, path: &str) -> Ordering {
        match path.strip_prefix(&self.path) {
            Some(rest) => rest.bytes().next().map_or(Ordering::Equal, |first| first.cmp(&b'/')),
            None => path.cmp(&self.path),
        }
    }

    /// The `after` of the request that goes on behind this absolute key.
    fn next(&self, last: RecordKey) -> Option<RecordKey> {
        let next = match self.position(&last.path) {
            Ordering::Equal => RecordKey { path: last.path[self.root.len()..].into(), ..last },
            Ordering::Less if last.path < self.path => RecordKey { hour: last.hour, ..RecordKey::default() },
            // Such as `/a.raw` behind `/a`. It is not the requester's, and must not be named.
            Ordering::Less => RecordKey {
                hour: last.hour,
                path: format!("{}/", &self.path[self.root.len()..]),
                file: FileId(0),
            },
            Ordering::Greater => RecordKey { hour: last.hour + 1, ..RecordKey::default() },
        };
        (next.hour < self.end_hour).then_some(next)
    }
}

fn reply(page: RecordPage) -> MdsReply {
    MdsReply::Usage(Box::new(UsageReply::Records(Box::new(page))))
}

/// Proposes what a client has done with the volumes that it may see. Its session makes a repetition count once.
pub fn account(requester: Requester, client: ClientId, files: Vec<(FileId, Activity)>, cx: &mut Context<'_>) {
    let (state, sender) = (cx.state, cx.net.sender(requester.conn));
    let is_seen = |file: FileId| {
        sender.sees(state, file) || state.namespace().was_deleted(file) && sender.subtree().is_none()
    };
    let seen = files.into_iter().take(MAX_FILES).filter(|(file, _)| is_seen(*file));
    let op = Op::Account(seen.map(|(file, activity)| (file, Figures::of_activity(activity))).collect());
    let command = Command::Client { client, request: requester.head.request, time_ms: cx.wall_ms(), op };
    cx.propose_for(&command, Waiter::Client(requester));
}

pub fn spaces(requester: Requester, files: &[FileId], cx: &Context<'_>) -> MdsReply {
    let (state, sender) = (cx.state, cx.net.sender(requester.conn));
    let space = |file: &FileId| {
        if sender.sees(state, *file) { state.namespace().space_of(*file) } else { Default::default() }
    };
    MdsReply::Usage(Box::new(UsageReply::Spaces(files.iter().take(MAX_FILES).map(space).collect())))
}
