//! Runs a [`Queue`] on a data lane: kicks, interrupts and polling. The lane's thread does all work of a request, from the
//! available ring to the chunk server's socket and back.

use crate::drain::Drain;
use crate::queue::{Queue, Storage};
use client::{ClientError, FrontEnd, LaneHandle, Outcome, Polling, Request, Volume};
use shards::Buf;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// How often a session that waits for a queue looks at its connection.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The eventfds of a queue.
pub struct Notifiers {
    /// Written by the guest. It must not block.
    pub kick: Arc<File>,
    /// Interrupts the guest; `None` if the guest polls.
    pub call: Option<Arc<File>>,
}

pub fn signal(mut eventfd: &File) {
    let _ = eventfd.write(&1u64.to_ne_bytes()); // This fails only if the counter is full, or nobody listens.
}

/// The session's handle on a worker.
pub struct Running {
    stops: Arc<AtomicBool>,
    kick: Arc<File>,
    stopped_at: Receiver<u16>,
}

impl Running {
    pub fn start(lane: &LaneHandle, volume: Volume, queue: Queue, notifiers: Notifiers) -> Running {
        let (stopped, stopped_at) = sync_channel(1);
        let running = Running { stops: Arc::default(), kick: notifiers.kick.clone(), stopped_at };
        let stops = running.stops.clone();
        lane.host(Box::new(Worker { queue, volume, notifiers, stops, stopped, polling: Polling::default() }));
        running
    }

    /// Tells the worker to take no more requests.
    pub fn begin_stop(&self) {
        self.stops.store(true, Ordering::Release);
        signal(&self.kick);
    }

    /// Waits until all requests that were taken have been returned. Returns the next index of the available ring, or
    /// `None` if the lane has failed.
    pub fn stop(self, drain: &Drain<'_>) -> Option<u16> {
        self.begin_stop();
        loop {
            match self.stopped_at.recv_timeout(CHECK_EVERY) {
                Err(RecvTimeoutError::Timeout) => drain.abandon_if_unwanted(),
                stopped => return stopped.ok(),
            }
        }
    }
}

struct Worker {
    queue: Queue,
    volume: Volume,
    notifiers: Notifiers,
    stops: Arc<AtomicBool>,
    stopped: SyncSender<u16>,
    polling: Polling,
}

impl FrontEnd for Worker {
    fn descriptor(&self) -> RawFd {
        self.notifiers.kick.as_raw_fd()
    }

    fn turn(&mut self, lane: &mut client::Queue<'_>, is_called: bool) -> bool {
        if is_called {
            let _ = (&*self.notifiers.kick).read(&mut [0; 8]); // The ring tells what there is to do.
        }
        let stops = self.stops.load(Ordering::Acquire);
        let has_ended = if self.queue.is_abandoned() {
            discard_requests(lane)
        } else {
            self.work(lane, stops);
            stops && self.queue.is_drained()
        };
        if has_ended {
            self.queue.ring().enable_kicks();
            let _ = self.stopped.send(self.queue.ring().next_available); // The session may have ended.
            return false;
        }
        true
    }

    fn linger(&mut self, lane: &mut client::Queue<'_>, is_idle: bool) -> bool {
        // With requests in flight the lane sleeps: the chunk server's answer should not wait for the end of a poll.
        let may_poll = self.polling.expects_request();
        if !may_poll || !is_idle || !self.queue.is_drained() || self.stops.load(Ordering::Acquire) {
            return false;
        }
        let has_requests = self.polling.poll(|| self.queue.has_requests());
        if has_requests {
            self.work(lane, false);
        }
        has_requests
    }

    fn sleep(&self) -> bool {
        if self.stops.load(Ordering::Acquire) {
            return !self.queue.is_drained();
        }
        self.queue.ring().enable_kicks();
        !self.queue.has_requests()
    }

    fn awake(&self) {
        self.queue.ring().disable_kicks();
    }

    fn is_idle(&self) -> bool {
        self.queue.is_drained() && !self.queue.has_backlog()
    }

    fn file(&self) -> Option<wire::FileId> {
        Some(self.volume.file())
    }
}

/// Withdraws the requests of an abandoned queue. Returns whether all have ended.
#[cold]
fn discard_requests(lane: &mut client::Queue<'_>) -> bool {
    lane.withdraw(Duration::ZERO);
    while lane.completion().is_some() {}
    lane.pending() == 0
}

impl Worker {
    fn work(&mut self, lane: &mut client::Queue<'_>, stops: bool) {
        let mut storage = OnLane { lane, volume: &self.volume };
        if self.queue.return_completions(&mut storage) {
            self.polling.answered();
        }
        if stops {
            self.queue.replay(&mut storage);
        } else {
            self.queue.take_requests(&mut storage);
        }
        if self.queue.take_interrupt()
            && let Some(call) = &self.notifiers.call
        {
            signal(call);
        }
    }
}

struct OnLane<'a, 'b> {
    lane: &'a mut client::Queue<'b>,
    volume: &'a Volume,
}

impl Storage for OnLane<'_, '_> {
    #[inline(always)]
    fn read(&mut self, head: u16, offset: u64, len: usize) {
        self.lane.submit(self.volume, head.into(), Request::Read { offset, len });
    }

    #[inline(always)]
    fn write(&mut self, head: u16, offset: u64, data: Buf) {
        self.lane.submit(self.volume, head.into(), Request::Write { offset, data });
    }

    fn zero(&mut self, head: u16, offset: u64, len: u64) {
        self.lane.submit(self.volume, head.into(), Request::Zero { offset, len });
    }

    fn write_zeroes(&mut self, head: u16, offset: u64, len: u64) {
        self.lane.submit_zeroes(self.volume, head.into(), offset, len);
    }

    fn next_completion(&mut self) -> Option<(u16, client::Result<Buf>)> {
        let completion = self.lane.brief_completion()?;
        let data = |outcome| if let Outcome::Data(data) = outcome { data } else { Buf::empty() };
        Some((completion.tag as u16, completion.result.map(data)))
    }
}

/// Returns the requests that an earlier server left with an error, for a queue that must stop without a lease.
pub fn fail_replays(mut queue: Queue, notifiers: &Notifiers) -> u16 {
    let mut storage = Unavailable(Vec::new());
    while !queue.is_drained() && !queue.is_abandoned() {
        queue.replay(&mut storage);
        queue.return_completions(&mut storage);
    }
    notifiers.call.iter().for_each(|call| signal(call));
    queue.ring().next_available
}

struct Unavailable(Vec<u16>);

impl Storage for Unavailable {
    fn read(&mut self, head: u16, _: u64, _: usize) {
        self.0.push(head);
    }

    fn write(&mut self, head: u16, _: u64, _: Buf) {
        self.0.push(head);
    }

    fn zero(&mut self, head: u16, _: u64, _: u64) {
        self.0.push(head);
    }

    fn next_completion(&mut self) -> Option<(u16, client::Result<Buf>)> {
        Some((self.0.pop()?, Err(ClientError::Closed("the queue stops, and the lease can't be taken"))))
    }
}
