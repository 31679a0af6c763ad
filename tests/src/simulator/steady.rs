//! The same small request again and again, without faults: for counting what it costs.

use super::Options;
use super::cluster::Cluster;
use super::plan::Plan;
use client::{Call, WriteHow};
use shards::Buf;
use std::time::Duration;
use wire::mds_api::LeaseMode;
use wire::{BLOCK_BYTES, FileId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    Read,
    /// Durable on three replicas.
    Write,
}

/// A cluster in which one client makes so many requests of 4 KiB, one after the other.
/// `before` gets the number of each request.
pub fn steady(request: Request, count: u64, before: &dyn Fn(u64)) -> Result<(), String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.shards, shape.files) = (3, 3, 1, 1);
    (shape.bad_disk, shape.drift_ppm) = (None, 0);
    let mut cluster = Cluster::new(1, &shape, &options);
    let file = open_alone(&mut cluster)?;
    let data = Buf::from_slice(&[0x5a; BLOCK_BYTES]);
    // Few places, written before they are read.
    let offset = |n: u64| n * 7 % 64 * BLOCK_BYTES as u64;
    for n in 0..64 + count {
        if n == 64 {
            // Until all is written back: from then on each read comes from the disk.
            cluster.run_for(Duration::from_secs(20))?;
        }
        n.checked_sub(64).into_iter().for_each(before);
        let (offset, len) = (offset(n), BLOCK_BYTES);
        if n < 64 || request == Request::Write {
            let (data, how) = (data.clone(), WriteHow::default());
            cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
        } else {
            let read = cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
            if read[..] != data[..] {
                return Err(format!("what was written at {offset} is not there"));
            }
        }
    }
    Ok(())
}

/// Sets the cluster up and opens a file for writing, zeros from end to end; nobody else does anything.
pub(super) fn open_alone(cluster: &mut Cluster) -> Result<FileId, String> {
    cluster.set_up()?;
    let work = cluster.workload.as_mut().expect("set up");
    work.stop();
    let file = work.files[0];
    cluster.fillers = None;
    cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
    Ok(file)
}
