//! Which requests of a lane are overdue, and which servers look slow. The master finds out why, and answers if a map is
//! outdated (docs/internals/progress.md). Flights are sampled at each tick, so requests pay nothing for it.

use super::flight::Flight;
use super::slots::Slots;
use shards::sorted::SortedMap;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::CsId;
use wire::progress::{MAX_OVERDUE, OverdueRequest, SLOW_FLOOR};

/// A server is reported once in a period, if it looks slow at so many ticks of it.
const SLOW_TICKS: u32 = 8;
const SLOW_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct OverdueWatch {
    report_at: Timestamp,
    /// At how many ticks of this period each server has looked slow, and the last of them.
    slow_ticks: SortedMap<CsId, (u32, Timestamp)>,
    period_ends: Timestamp,
}

/// The request of a flight that has waited for its server's answer for at least this long.
pub(super) fn waiting_for(time: Duration, flight: &Flight, now: Timestamp) -> Option<OverdueRequest> {
    flight.conn.and(flight.sent).filter(|sent| now.since(sent.at) >= time)?;
    Some(OverdueRequest { cs: flight.cs(), chunk: flight.attempt.map.chunk, epoch: flight.attempt.map.epoch })
}

impl OverdueWatch {
    /// The requests to report now.
    pub fn overdue(
        &mut self,
        io: &mut dyn Io,
        flights: &Slots<Flight>,
        after: Duration,
    ) -> Vec<OverdueRequest> {
        let now = io.now();
        if now < self.report_at {
            return Vec::new();
        }
        let mut requests =
            Vec::from_iter(flights.iter().filter_map(|(_, flight)| waiting_for(after, flight, now)));
        requests.sort_unstable();
        requests.dedup();
        // Requests that nothing can help must not hide the others for good.
        while requests.len() > MAX_OVERDUE {
            requests.swap_remove(io.random() as usize % requests.len());
        }
        if !requests.is_empty() {
            self.report_at = now.after(after);
        }
        requests
    }

    /// The servers to report now. `avoided` are those that keep losing the races of hedged reads.
    pub fn slow(
        &mut self,
        flights: &Slots<Flight>,
        avoided: impl Iterator<Item = CsId>,
        now: Timestamp,
    ) -> Vec<CsId> {
        if now >= self.period_ends {
            self.period_ends = now.after(SLOW_PERIOD);
            self.slow_ticks.clear();
        }
        let late = flights.iter().filter_map(|(_, flight)| waiting_for(SLOW_FLOOR, flight, now));
        let mut slow = Vec::new();
        for cs in late.map(|request| request.cs).chain(avoided) {
            let (ticks, last) = self.slow_ticks.entry(cs).or_default();
            if std::mem::replace(last, now) != now {
                *ticks += 1;
                slow.extend((*ticks == SLOW_TICKS).then_some(cs));
            }
        }
        slow.truncate(MAX_OVERDUE);
        slow
    }
}
