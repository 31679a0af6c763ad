//! The usage records, as `volume usage` and the HTTP API give them (docs/admin-guide/usage.md).

pub mod csv;
mod period;

pub use period::{Period, PeriodError, hour_text};

use super::listing;
use crate::mds_link::MdsLink;
use crate::{Error, Result};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use wire::ask;
use wire::usage::records::{HOUR_MS, RecordKey, RecordPage, RecordQuery, STALL_CAUSES, UsageRecord};
use wire::{FileId, ROOT};

/// A master that can't read some records fetches them from the other metadata servers.
const REPAIR_WAIT: Duration = Duration::from_secs(5);
const REPAIR_PAUSE: Duration = Duration::from_millis(250);
/// Requests to the master for one [`Reader::page`].
const MAX_REQUESTS_PER_PAGE: usize = 200;

/// One volume in one hour. The three sizes are the largest of the hour.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "UsageRecord")]
pub struct Record {
    /// Its beginning, as in 2026-11-28T09:00:00Z.
    pub hour: String,
    /// The last one that the volume had in that hour.
    pub path: String,
    /// It stays when the volume is renamed.
    pub id: u64,
    pub size_bytes: u64,
    pub used_bytes: u64,
    /// What only snapshots keep.
    pub snapshots_bytes: u64,
    pub reads: u64,
    /// Discards count as writes without bytes.
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    /// The time in which requests of a second or more were waiting.
    pub stalled_s: f64,
    pub stalled_s_by_cause: BTreeMap<&'static str, f64>,
    /// False while the record can still change.
    pub complete: bool,
    #[serde(skip)]
    hour_number: u32,
}

impl Record {
    fn new(record: UsageRecord, open_hour: u32) -> Record {
        let UsageRecord { key, size_bytes, used_bytes, snapshots_bytes, activity } = record;
        let stalled_ms = activity.stalled_ms.map(u64::from);
        let seconds = |ms: u64| ms as f64 / 1000.0;
        Record {
            hour: hour_text(key.hour),
            path: key.path,
            id: key.file.0,
            size_bytes,
            used_bytes,
            snapshots_bytes,
            reads: activity.requests.reads,
            writes: activity.requests.writes,
            read_bytes: activity.requests.read_bytes,
            write_bytes: activity.requests.write_bytes,
            stalled_s: seconds(stalled_ms.iter().sum()),
            stalled_s_by_cause: STALL_CAUSES.into_iter().zip(stalled_ms.map(seconds)).collect(),
            complete: key.hour < open_hour,
            hour_number: key.hour,
        }
    }

    fn key(&self) -> RecordKey {
        RecordKey { hour: self.hour_number, path: self.path.clone(), file: FileId(self.id) }
    }
}

/// A place among the records. Its text needs no encoding in a URL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Position(RecordKey);

impl Position {
    pub fn parse(text: &str) -> Option<Position> {
        let [hour, file, path] = text.split('.').collect::<Vec<_>>()[..] else { return None };
        let path = String::from_utf8(shards::text::unhex(path)?).ok()?;
        Some(Position(RecordKey { hour: hour.parse().ok()?, path, file: FileId(file.parse().ok()?) }))
    }
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let RecordKey { hour, path, file } = &self.0;
        write!(f, "{hour}.{}.{}", file.0, shards::text::hex(path.as_bytes()))
    }
}

/// Reads the records of the volumes at or below a path, which need not exist any more. They come by hour, then by path.
pub struct Reader {
    path: String,
    /// `None` at the end.
    after: Option<RecordKey>,
    end_hour: u32,
}

impl Reader {
    pub fn new(path: &str, period: Period, after: Option<Position>) -> Reader {
        let start = RecordKey { hour: period.first_hour, ..RecordKey::default() };
        let after = Some(after.map_or(start, |position| position.0));
        Reader { path: listing::join(path, ""), after, end_hour: period.end_hour }
    }

    /// The next records, which may be none although more follow. `None` at the end.
    pub fn read(&mut self, link: &mut MdsLink) -> Result<Option<Vec<Record>>> {
        let Some(after) = self.after.clone() else { return Ok(None) };
        let query = RecordQuery { top: ROOT, path: self.path.clone(), after, end_hour: self.end_hour };
        let page =
            whole_page(REPAIR_WAIT, || link.ask(ask::UsageRecords { query: Box::new(query.clone()) }))?;
        self.after = page.next;
        let this_hour = u32::try_from(shards::host::unix_ms() / HOUR_MS).unwrap_or(u32::MAX);
        let open_hour = page.open_hour.min(this_hour);
        Ok(Some(page.records.into_iter().map(|record| Record::new(record, open_hour)).collect()))
    }

    /// At most `limit` records, and the position of the next page.
    pub fn page(mut self, link: &mut MdsLink, limit: usize) -> Result<(Vec<Record>, Option<Position>)> {
        let mut records = Vec::new();
        for _ in 0..MAX_REQUESTS_PER_PAGE {
            let Some(more) = self.read(link)? else { break };
            records.extend(more);
            if records.len() > limit {
                records.truncate(limit);
                self.after = records.last().map(Record::key);
                break;
            }
        }
        Ok((records, self.after.map(Position)))
    }
}

/// Repeats the question while the answer lacks records.
fn whole_page(within: Duration, mut ask: impl FnMut() -> Result<RecordPage>) -> Result<RecordPage> {
    let began = Instant::now();
    loop {
        let page = ask()?;
        match page.damaged_hour {
            None => return Ok(page),
            Some(hour) if began.elapsed() >= within => return Err(Error::DamagedRecords { hour }),
            Some(_) => std::thread::sleep(REPAIR_PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_page_is_asked_for_again_and_never_returned() {
        let damaged = RecordPage { damaged_hour: Some(25), ..RecordPage::default() };
        let mut answers = vec![RecordPage::default(), damaged.clone()];
        assert_eq!(whole_page(Duration::MAX, || Ok(answers.pop().unwrap())).unwrap().damaged_hour, None);
        let error = whole_page(Duration::ZERO, || Ok(damaged.clone())).unwrap_err();
        assert!(error.to_string().contains("1970-01-02T01:00:00Z"), "{error}");
    }

    #[test]
    fn a_position_survives_its_text() {
        for path in ["", "/a.b/é &"] {
            let position = Position(RecordKey { hour: 7, path: path.into(), file: FileId(9) });
            assert_eq!(Position::parse(&position.to_string()), Some(position));
        }
        for bad in ["", "1.2", "1.2.3", "x.2.", "1.2.ff", "1.2.2f.2f", "4294967296.1."] {
            assert_eq!(Position::parse(bad), None, "{bad}");
        }
    }
}
