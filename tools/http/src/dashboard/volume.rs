//! The page of one volume: its facts and audit entries, its history from the usage records, and its backups. All are found by
//! the path, so the page of a deleted volume still tells who has deleted it, and which backups have it.

use super::api::unescaped;
use super::feed::{Feed, Snapshot};
use admin::mds_link::MdsLink;
use admin::operations::usage::{Period, Reader};
use admin::operations::{details, listing};
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use web::{Answer, Request};
use wire::Status;
use wire::usage::records::HOUR_MS;

const MOST_AUDIT_ENTRIES: usize = 50;
/// The master reads one part of the records for each hour.
const MOST_DAYS: u32 = 30;
/// Clients add to the records this often.
const HISTORY_REFRESH: Duration = Duration::from_secs(30);
/// Each fetch lists the backups of a whole repository.
const BACKUPS_REFRESH: Duration = Duration::from_secs(300);
/// Limits the answers that are kept, and with them the questions that the master gets at the same time.
const MOST_FEEDS: usize = 32;

/// Reads the repositories, which the cluster does not know. Returns an object with the `backups` of a path, and `faults`.
pub type Backups = Arc<dyn Fn(&str) -> Value + Send + Sync>;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Question {
    path: String,
    part: Part,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    Facts,
    History { days: u32 },
    Backups,
}

pub struct VolumePages {
    refresh: Duration,
    backups: Option<Backups>,
    /// The one that was used last comes last.
    feeds: Mutex<VecDeque<(Question, Arc<Feed<Value>>)>>,
}

impl VolumePages {
    pub fn new(refresh: Duration, backups: Option<Backups>) -> VolumePages {
        VolumePages { refresh, backups, feeds: Mutex::default() }
    }

    /// `/api/volume?path=PATH`, with `&days=N` its history, and with `&backups=1` its backups.
    pub fn answer(&self, request: &Request, mut link: MdsLink) -> Result<Value, Answer> {
        let question = question(request)?;
        let busy = || Answer::plain(503, "too many requests are in progress\n");
        let feed = self.feed(&question).ok_or_else(busy)?;
        let backups = self.backups.clone();
        let Snapshot { value, trouble } = feed.get(move || match question.part {
            Part::Facts => facts(&mut link, &question.path),
            Part::History { days } => history(&mut link, &question.path, days),
            Part::Backups => Ok(backups.map_or_else(|| json!({ "backups": null }), |of| of(&question.path))),
        });
        let mut answer = value.map_or_else(|| json!({}), |(value, _)| Value::clone(&value));
        answer["trouble"] = json!(trouble);
        Ok(answer)
    }

    /// `None` if no feed can make room for it.
    fn feed(&self, question: &Question) -> Option<Arc<Feed<Value>>> {
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        let known = feeds.iter().position(|(known, _)| known == question).and_then(|at| feeds.remove(at));
        if feeds.len() == MOST_FEEDS {
            let idle =
                feeds.iter().position(|(_, feed)| Arc::strong_count(feed) == 1 && !feed.is_fetching())?;
            feeds.remove(idle);
        }
        let refresh = match question.part {
            Part::Facts => self.refresh,
            Part::History { .. } => HISTORY_REFRESH,
            Part::Backups => BACKUPS_REFRESH,
        };
        let feed = known.map_or_else(|| Arc::new(Feed::new(refresh)), |(_, feed)| feed);
        feeds.push_back((question.clone(), feed.clone()));
        Some(feed)
    }
}

fn question(request: &Request) -> Result<Question, Answer> {
    let path = request.parameter("path").map(unescaped).filter(|path| path.starts_with('/'));
    let path = path.ok_or_else(|| Answer::plain(400, "which volume? /api/volume?path=/PATH\n"))?;
    let days = request.parameter("days").map(|text| {
        let days = text.parse().ok().filter(|days| (1..=MOST_DAYS).contains(days));
        days.ok_or_else(|| Answer::plain(400, "days is a number from 1 to 30\n"))
    });
    let part = match days.transpose()? {
        Some(days) => Part::History { days },
        None if request.parameter("backups") == Some("1") => Part::Backups,
        None => Part::Facts,
    };
    Ok(Question { path: listing::join(&path, ""), part })
}

fn facts(link: &mut MdsLink, path: &str) -> admin::Result<Value> {
    let volume = match details::of(link, path) {
        Ok(details) => {
            let mut volume = json!(details);
            volume["health"] = json!(details.volume.health_text());
            volume["mood"] = json!(details.volume.mood());
            volume
        }
        Err(error) if error.status() == Some(Status::NotFound) => Value::Null,
        Err(error) => return Err(error),
    };
    let entries = admin::audit::last(link, path, MOST_AUDIT_ENTRIES)?;
    let row = |entry: &admin::audit::Entry| json!({ "time_ms": entry.time_ms, "who": entry.who(), "what": entry.what() });
    Ok(json!({ "volume": volume, "audit": Value::from_iter(entries.iter().map(row)) }))
}

fn history(link: &mut MdsLink, path: &str, days: u32) -> admin::Result<Value> {
    let end_hour = (shards::host::unix_ms() / HOUR_MS) as u32 + 1;
    let first_hour = end_hour.saturating_sub(24 * days);
    let mut reader = Reader::new(path, Period { first_hour, end_hour }, None);
    let mut records = Vec::new();
    while let Some(more) = reader.read(link)? {
        // The path is that of a directory, whose records would be those of thousands of volumes.
        if more.iter().any(|record| record.path != path) {
            break;
        }
        records.extend(more);
    }
    Ok(json!({ "first_hour": first_hour, "end_hour": end_hour, "records": records }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feed_is_shared_and_only_an_idle_one_makes_room() {
        let pages = VolumePages::new(Duration::from_secs(1), None);
        let feed = |n: usize| pages.feed(&Question { path: format!("/{n}"), part: Part::Facts });
        let mut in_use: Vec<_> = (0..MOST_FEEDS).map(|n| feed(n).unwrap()).collect();
        assert!(Arc::ptr_eq(&feed(3).unwrap(), &in_use[3]));
        assert!(feed(MOST_FEEDS).is_none());
        in_use.pop();
        assert!(feed(MOST_FEEDS).is_some());
        assert_eq!(pages.feeds.lock().unwrap().len(), MOST_FEEDS);
    }
}
