//! `get-event`: the event log and the audit log.

use super::stat::event_line;
use crate::{Context, Outcome, Paths, tables};
use admin::audit::{self, Entry};
use admin::mds_link::MdsLink;
use std::time::Duration;
use wire::mds_api::{AuditQuery, Event, MAX_AUDIT_ENTRIES, Severity};

/// How often `get-event -f` looks for news, and how long it waits after an error.
const CHECK_EVERY: Duration = Duration::from_millis(500);
const TRY_AGAIN: Duration = Duration::from_secs(3);
/// These changes of files are shown among the events too, if they are among so many of the newest entries.
const NOTABLE: [&str; 6] = ["delete", "delete-snapshot", "purge", "rollback", "set-attr", "set-attr-below"];
const RECENT_ENTRIES: u64 = 10_000;

#[derive(clap::Args)]
pub struct Arguments {
    /// Keep running and show new events.
    #[arg(short, long)]
    follow: bool,
    /// Show the audit log: who has changed what.
    #[arg(long)]
    audit: bool,
    /// Show the audit log of this file or directory (on a mount, or its path inside the cluster). It need not exist any more.
    #[arg(long)]
    pub path: Option<String>,
    #[command(flatten)]
    pub paths: Paths,
}

pub fn get_event(context: &Context, arguments: &Arguments) -> Outcome {
    let mut link = context.link()?;
    let path = arguments.path.as_deref().or(arguments.audit.then_some("/"));
    let mut position = Position::default();
    let mut has_answered = false;
    loop {
        let shown = match path {
            Some(path) => position.show_audit(context, &mut link, path),
            None => position.show_events(context, &mut link),
        };
        match shown {
            // The log is needed most when the cluster is in trouble.
            Err(why) if arguments.follow && has_answered => {
                eprintln!("pstorage: {why}");
                std::thread::sleep(TRY_AGAIN);
            }
            Ok(()) if arguments.follow => {
                has_answered = true;
                std::thread::sleep(CHECK_EVERY);
            }
            shown => return Ok(shown?),
        }
    }
}

/// How far the two logs were read.
#[derive(Default)]
struct Position {
    last_event: u64,
    next_entry: u64,
}

impl Position {
    /// Reads the audit log to its end.
    fn read_audit(
        &mut self,
        link: &mut MdsLink,
        path: &str,
        mut take: impl FnMut(Entry),
    ) -> admin::Result<()> {
        loop {
            let query = AuditQuery {
                path: path.into(),
                first: self.next_entry,
                is_backwards: false,
                limit: MAX_AUDIT_ENTRIES,
            };
            let page = audit::page(link, query)?;
            page.entries.into_iter().for_each(&mut take);
            self.next_entry = page.next.unwrap_or(page.last + 1);
            if page.next.is_none() {
                return Ok(());
            }
        }
    }

    fn show_audit(&mut self, context: &Context, link: &mut MdsLink, path: &str) -> admin::Result<()> {
        let is_first = self.next_entry == 0;
        let mut has_found = false;
        self.read_audit(link, path, |entry| {
            has_found = true;
            match context.json {
                true => println!("{}", serde_json::json!(entry)),
                false => println!("{} {}", entry.time(), sentence(&entry)),
            }
        })?;
        if is_first && !has_found && !context.json {
            eprintln!(
                "pstorage: note: the audit log has no entry about {path}. When it is full (mds.audit.size), it drops old ones"
            );
        }
        Ok(())
    }

    fn show_events(&mut self, context: &Context, link: &mut MdsLink) -> admin::Result<()> {
        let mut events: Vec<Event> = Vec::new();
        let last = loop {
            match link.events_after(events.last().map_or(self.last_event, |event| event.number))? {
                (more, last) if more.is_empty() => break last,
                (more, _) => events.extend(more),
            }
        };
        // Programs rely on the numbers of events, which the audit log does not share.
        let changes = if context.json { Vec::new() } else { self.notable_changes(link)? };
        self.last_event = self.last_event.max(last);
        let mut changes = changes.into_iter().peekable();
        let show_change = |change: Entry| {
            let time = tables::time(change.time_ms);
            println!("{time} AUD  {} {}", tables::severity(Severity::Info), sentence(&change));
        };
        for event in events {
            std::iter::from_fn(|| changes.next_if(|change| change.time_ms < event.time_ms))
                .for_each(show_change);
            match context.json {
                true => println!(
                    "{}",
                    serde_json::to_string(&event).expect("an event has only texts and numbers")
                ),
                false => println!("{}", event_line(&event)),
            }
        }
        changes.for_each(show_change);
        Ok(())
    }

    /// After an error, the next call returns the same changes.
    fn notable_changes(&mut self, link: &mut MdsLink) -> admin::Result<Vec<Entry>> {
        let mut position = Position { last_event: 0, next_entry: self.next_entry };
        if position.next_entry == 0 {
            let newest = audit::last(link, "/", 1)?.first().map_or(0, |entry| entry.number);
            position.next_entry = newest.saturating_sub(RECENT_ENTRIES) + 1;
        }
        let mut changes = Vec::new();
        let take = |entry: Entry| changes.extend(NOTABLE.contains(&&*entry.action).then_some(entry));
        position.read_audit(link, "/", take)?;
        self.next_entry = position.next_entry;
        Ok(changes)
    }
}

fn sentence(entry: &Entry) -> String {
    format!("{}, by {}", entry.what(), entry.who())
}
