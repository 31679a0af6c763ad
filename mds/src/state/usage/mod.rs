//! The usage records (docs/internals/usage-records.md). The state has those of the *open* hours. A closed hour is cut into
//! *parts*, which each metadata server keeps in its file `usage`. The state lists them, and has the bytes of the newest.
//!
//! Invariants:
//! - a file has at most one open record for each hour;
//! - all records of parts are sorted, and precede the open ones;
//! - the offsets of parts grow with their hours, and are never given again.

pub mod part;

use super::format::{Block, Order, ROWS, Sections, of_map, once};
use super::verify::{Report, require};
use base::cow::CowMap;
use part::Compressed;
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::Bound::{Excluded, Unbounded};
use wire::FileId;
use wire::usage::records::{Activity, HOUR_MS, RecordKey, UsageRecord};

/// A part ends with the record that brings it to this size. Never change it: it decides what an entry does.
const PART_BYTES: usize = 192 << 10;
const RECORD_BYTES: usize = 112;
/// The state has the bytes of the parts of so many hours, so that a server whose disk was full can still write them.
const HOURS_IN_STATE: u32 = 2;
/// If the clock is so many hours behind the closed ones, it was wrong when they were closed.
const CLOCK_WAS_WRONG: u32 = 24;

/// The figures of a record. They are stored in log entries and snapshots, and in the file `usage`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Figures {
    /// Size, used bytes, and the snapshots' bytes.
    space: [u64; 3],
    /// Reads, writes, and the bytes of each.
    requests: [u64; 4],
    stalled_ms: [u32; 8],
}

impl Figures {
    pub fn of_activity(Activity { requests, stalled_ms }: Activity) -> Figures {
        let requests = [requests.reads, requests.writes, requests.read_bytes, requests.write_bytes];
        Figures { space: [0; 3], requests, stalled_ms }
    }

    pub(in crate::state) fn with_space(self, space: [u64; 3]) -> Figures {
        Figures { space, ..self }
    }

    fn add(&mut self, other: Figures) {
        self.space = std::array::from_fn(|at| self.space[at].max(other.space[at]));
        self.requests = std::array::from_fn(|at| self.requests[at].saturating_add(other.requests[at]));
        self.stalled_ms = std::array::from_fn(|at| self.stalled_ms[at].saturating_add(other.stalled_ms[at]));
    }

    fn record(self, (hour, path, file): Key) -> UsageRecord {
        let Figures { space: [size_bytes, used_bytes, snapshots_bytes], requests, stalled_ms } = self;
        let [reads, writes, read_bytes, write_bytes] = requests;
        let requests = wire::usage::FileCounts { reads, writes, read_bytes, write_bytes };
        let activity = Activity { requests, stalled_ms };
        UsageRecord { key: RecordKey { hour, path, file }, size_bytes, used_bytes, snapshots_bytes, activity }
    }
}

/// As [`RecordKey`].
type Key = (u32, String, FileId);

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Part {
    pub hour: u32,
    /// Where it is in the file.
    pub offset: u64,
    pub len: u32,
    /// Of its last record.
    pub last: (String, FileId),
}

#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum UsageRows {
    Head { closed_before: u32, end: u64 },
    Open(Vec<(Key, Figures)>),
    Parts(Vec<Part>),
    Bytes(Vec<(u64, Vec<u8>)>),
}

#[derive(Clone, Default)]
pub struct Usages {
    open: CowMap<Key, Figures>,
    /// Derived: the hour and path of each file's newest open record.
    newest: CowMap<FileId, (u32, String)>,
    /// Earlier hours take no more figures.
    closed_before: u32,
    /// By hour and offset.
    parts: CowMap<(u32, u64), Part>,
    /// Derived: the hour of each offset.
    hours: CowMap<u64, u32>,
    bytes: CowMap<u64, Compressed>,
    /// The offset of the next part.
    end: u64,
}

impl Usages {
    /// The hour to which something belongs that happens at this time.
    pub fn hour_at(&self, now_ms: u64) -> u32 {
        let hour = (now_ms / HOUR_MS) as u32;
        if hour + CLOCK_WAS_WRONG < self.closed_before { hour } else { hour.max(self.closed_before) }
    }

    pub fn closed_before(&self) -> u32 {
        self.closed_before
    }

    pub fn first_open_hour(&self) -> Option<u32> {
        self.open.get_min().map(|((hour, ..), _)| *hour)
    }

    pub fn first_part(&self) -> Option<&Part> {
        self.parts.get_min().map(|(_, part)| part)
    }

    /// The size that a file has in its record of this hour.
    pub fn recorded_size(&self, file: FileId, hour: u32) -> Option<u64> {
        let (_, path) = self.newest.get(&file).filter(|(newest, _)| *newest == hour)?;
        self.open.get(&(hour, path.clone(), file)).map(|figures| figures.space[0])
    }

    /// The path in a file's newest open record.
    pub fn recorded_path(&self, file: FileId) -> Option<&str> {
        self.newest.get(&file).map(|(_, path)| path.as_str())
    }

    /// The path and the space in a file's newest open record.
    pub(in crate::state) fn last_seen(&self, file: FileId) -> Option<(String, [u64; 3])> {
        let (hour, path) = self.newest.get(&file)?;
        self.open.get(&(*hour, path.clone(), file)).map(|figures| (path.clone(), figures.space))
    }

    /// The open records behind this key.
    pub fn open_after(&self, after: &RecordKey) -> impl Iterator<Item = UsageRecord> + use<'_> {
        let rest = self.open.range((Excluded((after.hour, after.path.clone(), after.file)), Unbounded));
        rest.map(|(key, figures)| figures.record(key.clone()))
    }

    /// The first part that has a record behind this key.
    pub fn part_after(&self, after: &RecordKey) -> Option<&Part> {
        let mut rest = self.parts.range((after.hour, 0)..).map(|(_, part)| part);
        rest.find(|part| (part.hour, &part.last.0, part.last.1) > (after.hour, &after.path, after.file))
    }

    /// The first part at this offset or behind it.
    pub fn part_from(&self, offset: u64) -> Option<&Part> {
        self.hours.get_next(&offset).map(|(offset, hour)| &self.parts[&(*hour, *offset)])
    }

    /// The offset of the oldest part whose bytes the state has, or else of the next part.
    pub fn bytes_from(&self) -> u64 {
        self.bytes.get_min().map_or(self.end, |(offset, _)| *offset)
    }

    pub fn bytes_of(&self, part: &Part) -> Option<Vec<u8>> {
        self.bytes.get(&part.offset).map(Compressed::bytes)
    }

    pub fn has_bytes_of(&self, part: &Part) -> bool {
        self.bytes.contains_key(&part.offset)
    }

    /// Adds to the record of a file, which then has this path.
    pub(in crate::state) fn add(&mut self, now_ms: u64, file: FileId, path: String, more: Figures) {
        let hour = self.hour_at(now_ms);
        if hour < self.closed_before {
            self.drop_parts(|usages| {
                usages.parts.get_max().map(|(_, part)| part).filter(|part| part.hour >= hour)
            });
            self.closed_before = hour;
        }
        let earlier = self.newest.insert(file, (hour, path.clone())).filter(|(newest, _)| *newest == hour);
        let moved = earlier.and_then(|(_, earlier)| self.open.remove(&(hour, earlier, file)));
        let figures = self.open.entry((hour, path, file)).or_default();
        moved.into_iter().chain([more]).for_each(|more| figures.add(more));
    }

    /// Makes a part of the first open records of an hour, unless an earlier hour is open.
    pub(in crate::state) fn close(&mut self, hour: u32) {
        if self.first_open_hour() != Some(hour) {
            return;
        }
        self.closed_before = self.closed_before.max(hour + 1);
        let mut rows = Vec::new();
        let mut size = 0;
        while size < PART_BYTES && self.first_open_hour() == Some(hour) {
            let key = self.open.get_min().expect("an hour is open").0.clone();
            let figures = self.open.remove(&key).expect("it is the first");
            let (_, path, file) = key;
            if self.newest.get(&file).is_some_and(|(newest, _)| *newest == hour) {
                self.newest.remove(&file);
            }
            size += RECORD_BYTES + path.len();
            rows.push((path, file, figures));
        }
        let (path, file, _) = rows.last().expect("the hour had a record");
        let last = (path.clone(), *file);
        let bytes = part::encode(hour, self.end, rows);
        let part = Part { hour, offset: self.end, len: bytes.len() as u32, last };
        self.end += bytes.len() as u64;
        self.bytes.insert(part.offset, Compressed::of(&bytes));
        self.list(part);
        while let Some(&(offset, _)) = self.bytes.get_min()
            && self.hours[&offset] + HOURS_IN_STATE <= hour
        {
            self.bytes.remove(&offset);
        }
    }

    fn list(&mut self, part: Part) {
        self.hours.insert(part.offset, part.hour);
        self.parts.insert((part.hour, part.offset), part);
    }

    /// Forgets the parts of the hours before this one.
    pub(in crate::state) fn expire(&mut self, before: u32) {
        self.drop_parts(|usages| usages.first_part().filter(|part| part.hour < before));
    }

    fn drop_parts(&mut self, next: impl Fn(&Usages) -> Option<&Part>) {
        while let Some(&Part { hour, offset, .. }) = next(self) {
            self.parts.remove(&(hour, offset));
            self.hours.remove(&offset);
            self.bytes.remove(&offset);
        }
    }

    pub(in crate::state) fn load(&mut self, rows: UsageRows) {
        match rows {
            UsageRows::Head { closed_before, end } => (self.closed_before, self.end) = (closed_before, end),
            UsageRows::Open(rows) => {
                for ((hour, path, file), figures) in rows {
                    self.newest.insert(file, (hour, path.clone()));
                    self.open.insert((hour, path, file), figures);
                }
            }
            UsageRows::Parts(rows) => rows.into_iter().for_each(|part| self.list(part)),
            UsageRows::Bytes(rows) => {
                self.bytes.extend(rows.into_iter().map(|(at, bytes)| (at, Compressed::of(&bytes))))
            }
        }
    }

    pub(in crate::state) fn write(&self, sections: &mut Sections) {
        fn block(rows: UsageRows) -> Block {
            Block::Usage(Box::new(rows))
        }
        let Usages { open, newest: _, closed_before, parts, hours: _, bytes, end } = self.clone();
        if end > 0 {
            sections.add(Order::Usage, once(block(UsageRows::Head { closed_before, end })));
        }
        let open =
            of_map(open, ROWS, |key, figures| (key.clone(), *figures), |rows| block(UsageRows::Open(rows)));
        let parts = of_map(parts, ROWS, |_, part| part.clone(), |rows| block(UsageRows::Parts(rows)));
        let bytes = of_map(bytes, 1, |at, held| (*at, held.bytes()), |rows| block(UsageRows::Bytes(rows)));
        [open, parts, bytes].into_iter().for_each(|section| sections.add(Order::Usage, section));
    }

    pub(in crate::state) fn verify(&self, report: &mut Report) {
        for (file, (hour, path)) in &self.newest {
            let is_open = self.open.contains_key(&(*hour, path.clone(), *file));
            require!(report, is_open, "the index of usage records follows from the open ones", "file {file}");
        }
        let mut end = 0;
        for part in self.parts.values() {
            let is_in_order = end <= part.offset && part.hour < self.closed_before;
            end = part.offset + u64::from(part.len);
            let is_whole = self.bytes_of(part).is_none_or(|bytes| part::decode(part, &bytes).is_some());
            let is_right = is_in_order && end <= self.end && is_whole;
            require!(report, is_right, "parts of usage records follow one another", "hour {}", part.hour);
        }
    }
}
