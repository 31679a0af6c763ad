//! Which requests of a lane are overdue, and which servers look slow. The master finds out why, and answers if a map is
//! outdated (docs/internals/progress.md). Flights are sampled at each tick, so a request pays only for one comparison.

use super::flight::Flight;
use super::slots::Slots;
use shards::{Io, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;
use wire::progress::{MAX_OVERDUE, OverdueRequest, SLOW_FLOOR};

/// A server is reported once in a period, if it looks slow at so many ticks of it with no prompt answer between them.
const SLOW_TICKS: u32 = 8;
const SLOW_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct OverdueWatch {
    report_at: Timestamp,
    /// At how many ticks of this period each server has looked slow, and the last of them.
    slow_ticks: BTreeMap<CsId, (u32, Timestamp)>,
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

    /// A slow port delays every answer, and a server reports a slow disk by itself. So probes would find nothing at a server
    /// that is only busy, and their handshakes would add to its load.
    pub fn was_prompt(&mut self, cs: CsId) {
        if let Some((ticks @ ..SLOW_TICKS, _)) = self.slow_ticks.get_mut(&cs) {
            *ticks = 0;
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TICK;

    /// The ticks of one period at which a server is reported that always looks slow.
    fn reports(is_prompt_at: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut watch = OverdueWatch::default();
        let is_reported = |tick: &u32| {
            if is_prompt_at(*tick) {
                watch.was_prompt(CsId(1));
            }
            let now = Timestamp(0).after(TICK * *tick);
            watch.slow(&Slots::default(), std::iter::once(CsId(1)), now) == [CsId(1)]
        };
        (1..200).filter(is_reported).collect()
    }

    #[test]
    fn a_server_is_reported_once_in_a_period_and_not_while_some_answers_are_prompt() {
        assert_eq!(reports(|_| false), [8]);
        assert_eq!(reports(|tick| tick % 20 == 0), [8]);
        assert_eq!(reports(|tick| tick % 5 == 0 && tick <= 100), [107]);
    }
}
