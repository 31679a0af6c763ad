//! The event log: the newest events, numbered without gaps.

use crate::state::format::stored::Stored;
use crate::state::format::{Block, FEW_ROWS, Order, Sections, of_map, stored};
use crate::state::table::pop_first;
use crate::state::verify::Report;
use base::cow::CowMap;
use wire::mds_api::{Event, Severity};

const MOST_EVENTS: usize = 20_000;

#[derive(Clone)]
pub struct EventLog {
    events: CowMap<u64, Event>,
    next_event: u64,
}

impl EventLog {
    pub(super) fn starting_at(next_event: u64) -> EventLog {
        EventLog { events: CowMap::new(), next_event }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_event
    }

    pub fn after(&self, after: u64, limit: u32) -> (Vec<Event>, u64) {
        let found = self.events.range(after.saturating_add(1)..).take(limit.min(10_000) as usize);
        (found.map(|(_, e)| e.clone()).collect(), self.next_event - 1)
    }

    pub fn get(&self, number: u64) -> Option<&Event> {
        self.events.get(&number)
    }

    /// Returns the number of the event.
    pub(super) fn push(&mut self, time_ms: u64, system: &str, severity: Severity, message: String) -> u64 {
        let number = self.next_event;
        self.next_event += 1;
        self.events.insert(number, Event { number, time_ms, system: system.into(), severity, message });
        if self.events.len() > MOST_EVENTS {
            pop_first(&mut self.events);
        }
        number
    }

    pub(super) fn load(&mut self, events: Vec<Event>) {
        self.events.extend(events.into_iter().map(|event| (event.number, event)));
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        sections.add(
            Order::Events,
            of_map(self.events.clone(), FEW_ROWS, |_, event| stored::Event::store(event), Block::Events),
        );
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let mut numbers = self.events.keys().rev().zip((0..self.next_event).rev());
        if let Some((found, expected)) = numbers.find(|(found, expected)| *found != expected) {
            report.broken("events are numbered without gaps", format_args!("{found} in place of {expected}"));
        }
    }
}
