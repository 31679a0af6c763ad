//! A file of the cluster with many writes in flight.

use super::{MAX_BYTES, MAX_REQUESTS};
use client::{Call, Cluster, Done, File, Result};
use shards::Buf;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};

/// The error of a request is returned by a later call.
pub struct Writing {
    pub file: File,
    /// Each request reports its bytes and its result.
    results: (Sender<(u64, Result<()>)>, Receiver<(u64, Result<()>)>),
    requests: usize,
    bytes: u64,
}

impl Writing {
    pub fn new(file: File) -> Writing {
        Writing { file, results: channel(), requests: 0, bytes: 0 }
    }

    pub fn write(&mut self, offset: u64, data: Buf) -> Result<()> {
        let done = self.admit(data.len() as u64)?;
        Ok(self.file.submit_write(offset, data, done))
    }

    /// Frees the space of a range.
    pub fn zero(&mut self, cluster: &Cluster, range: Range<u64>) -> Result<()> {
        let done = self.admit(0)?;
        let handle = self.file.handle();
        let len = range.end - range.start;
        Ok(cluster.submit(handle.asks(Call::Zero {
            file: handle.file,
            offset: range.start,
            len,
            keep_size: true,
            done,
        })))
    }

    /// Waits for all requests, also after one has failed.
    pub fn drain(&mut self) -> Result<()> {
        (0..self.requests).map(|_| self.await_one()).fold(Ok(()), Result::and)
    }

    /// Waits until there is room for a request, and returns its completion.
    fn admit(&mut self, bytes: u64) -> Result<Done<()>> {
        while self.requests >= MAX_REQUESTS || self.bytes >= MAX_BYTES {
            self.await_one()?;
        }
        (self.requests, self.bytes) = (self.requests + 1, self.bytes + bytes);
        let tell = self.results.0.clone();
        // After an error nobody listens any more.
        Ok(Box::new(move |result| drop(tell.send((bytes, result)))))
    }

    fn await_one(&mut self) -> Result<()> {
        let (bytes, result) = self.results.1.recv().expect("this holds a sender");
        (self.requests, self.bytes) = (self.requests - 1, self.bytes - bytes);
        result
    }
}
