//! Work that is put off, as plain data: until a timer fires, or until the requests that are ready have run.

use super::requests::RequestId;
use crate::config::TICK;
use shards::numbers::ByNumber;
use shards::{Io, TimerId, Timestamp};
use std::time::Duration;
use wire::FileId;

/// Timers of the control node carry this in their top byte.
const TIMER_SPACE: u64 = 0x06 << 56;
pub const TICK_TIMER: TimerId = TimerId(TIMER_SPACE);

/// The subject of an action may be gone when it runs. It then does nothing.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// A request has slept.
    Resume(RequestId),
    /// Ends a request's wait with an error, whatever it waits for.
    Expire(RequestId),
    ConnectToMds,
    RunPart(u64),
    RunPartsOfChunk {
        file: FileId,
        index: u32,
    },
    ReleaseIfUnused(FileId),
    ReleaseLingering,
    WriteClosedFiles,
    ForkAhead(FileId),
    ReviewSpares(FileId),
    CheckDiscards(FileId),
    GiveUpPause {
        file: FileId,
        request: RequestId,
    },
    SettleFlocks(FileId),
    SettleLocks {
        file: FileId,
        ends_pause: bool,
    },
    EnterNames(FileId),
    Unpin {
        owner: u64,
        pin: RequestId,
    },
    ServeThrottled {
        file: FileId,
        at: Timestamp,
    },
    /// The caller of a request to the MDS has its answer, so the takeover log's record of it goes.
    ForgetRequest(u64),
    /// The same for an append.
    ForgetAppend(u64),
}

#[derive(Default)]
pub struct Timers {
    actions: ByNumber<u64, Action>,
    last: u64,
    ticked_at: Timestamp,
    /// For how long this process has stood still, in all.
    standstill: Duration,
}

impl Timers {
    pub fn set(&mut self, io: &mut dyn Io, wait: Duration, action: Action) {
        self.last += 1;
        self.actions.insert(self.last, action);
        io.set_timer(io.now().after(wait), TimerId(TIMER_SPACE | self.last));
    }

    pub fn fired(&mut self, id: TimerId) -> Option<Action> {
        self.actions.remove(&(id.0 & !TIMER_SPACE))
    }

    /// Notes a tick. If it is late by more than `tolerance`, the process has stood still: returns for how long.
    pub fn tick(&mut self, now: Timestamp, tolerance: Duration) -> Option<Duration> {
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK));
        (pause > tolerance).then(|| {
            self.standstill += pause;
            pause
        })
    }

    pub fn standstill(&self) -> Duration {
        self.standstill
    }

    /// For how long the process has run between `since` and the last tick. `standstill` is the one at `since`.
    pub fn running_time(&self, since: Timestamp, standstill: Duration) -> Duration {
        self.ticked_at.since(since.after(self.standstill - standstill))
    }
}
