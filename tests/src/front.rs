//! A front end for tests, which runs requests on a lane's thread.

use client::{FrontEnd, LaneHandle, Outcome, Queue, Request, Volume};
use nix::sys::eventfd::EventFd;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::mpsc::{Receiver, Sender, channel};

/// Called on the lane with the results of the last batch, in the order of its requests; at first with none. Pushes the
/// requests of the next batch, or none to end.
pub type Batches = Box<dyn FnMut(&[client::Result<Outcome>], &mut Vec<Request>) + Send>;

struct Front {
    /// Never readable: the lane calls a front end anyway.
    descriptor: EventFd,
    volume: Volume,
    batches: Batches,
    requests: Vec<Request>,
    results: Vec<client::Result<Outcome>>,
    ended: Sender<()>,
}

/// The receiver gets a message after the last batch, and an error if `batches` has panicked.
pub fn run_on(lane: &LaneHandle, volume: &Volume, batches: Batches) -> Receiver<()> {
    let (ended, hear) = channel();
    let (descriptor, volume) = (EventFd::new().expect("a descriptor is free"), volume.clone());
    lane.host(Box::new(Front {
        descriptor,
        volume,
        batches,
        requests: Vec::new(),
        results: Vec::new(),
        ended,
    }));
    hear
}

impl FrontEnd for Front {
    fn descriptor(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    fn turn(&mut self, queue: &mut Queue<'_>, _: bool) -> bool {
        while let Some(completion) = queue.completion() {
            self.results[completion.tag as usize] = completion.result;
        }
        if queue.pending() > 0 {
            return true;
        }
        (self.batches)(&self.results, &mut self.requests);
        self.results.clear();
        for (tag, request) in self.requests.drain(..).enumerate() {
            self.results.push(Err(client::ClientError::Invalid("not completed")));
            queue.submit(&self.volume, tag as u64, request);
        }
        if self.results.is_empty() {
            let _ = self.ended.send(()); // The test may have failed.
        }
        !self.results.is_empty()
    }
}
