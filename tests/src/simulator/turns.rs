//! One client, and one operation after the other: a file that grows, is cut and zeroed holds what plain bytes would,
//! while chunk servers lose their power in turn, and another client looks at it. Files of the [`super::workload`] keep
//! their size.

use super::Options;
use super::cluster::Cluster;
use super::plan::{Place, Plan};
use super::shared_reader::SharedReader;
use super::steady::open_alone;
use super::workload::FILE_BYTES;
use client::call::SeekFor;
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, Rng};
use std::time::Duration;
use wire::mds_api::{AttrChange, LeaseMode};

/// After so many operations the next chunk server loses its power, and the one before comes back.
const POWER_LOSS_EVERY: u64 = 8;
const LONGEST_BYTES: u64 = 200_000;

pub fn in_turns(seed: u64, count: u64) -> Result<(), String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(seed, options.chaos).shape;
    shape.bad_disk = None;
    let mut cluster = Cluster::new(seed, &shape, &options);
    let file = open_alone(&mut cluster)?;
    let (mut rng, mut down) = (Rng::new(seed), None);
    let mut model = vec![0u8; FILE_BYTES as usize];
    let mut reader = SharedReader::new(&mut cluster, file, &model)?;
    for n in 1..=count {
        if n % POWER_LOSS_EVERY == 0 {
            // Not before all have what was written meanwhile: they would wait for the one that is away.
            if let Some(back) = down.take() {
                cluster.start(back);
                cluster.become_whole()?;
            }
            let next = Place::Cs(rng.below(shape.cs as u64) as usize);
            cluster.crash(next, CrashKind::Power);
            down = Some(next);
        }
        let (offset, len) = (rng.below(FILE_BYTES), rng.between(1, LONGEST_BYTES));
        let (from, to) = (offset as usize, (offset + len) as usize);
        let there = from.min(model.len())..to.min(model.len());
        let bytes: Vec<u8> = (0..len).map(|at| (at / 256 + n) as u8).collect();
        let how = WriteHow { may_wait: rng.one_in(2), ..WriteHow::default() };
        let is_right = match rng.below(11) {
            0 => {
                let change = AttrChange { size_bytes: Some(offset), ..AttrChange::default() };
                let attr = cluster.admin("cut", |done| Call::SetAttr { file, change, done })?;
                model.resize(from, 0);
                attr.size_bytes == offset
            }
            1 => {
                let keep_size = rng.one_in(2);
                cluster.admin("zero", |done| Call::Zero { file, offset, len, keep_size, done })?;
                model[there].fill(0);
                if !keep_size {
                    model.resize(model.len().max(to), 0);
                }
                true
            }
            2 => {
                let data = Buf::from_slice(&bytes);
                let at = cluster.admin("append", |done| Call::Append { file, offset, data, how, done })?;
                let end = model.len() as u64;
                model.extend(bytes);
                at == end
            }
            3 => {
                let what = SeekFor::Data;
                let found = cluster.admin("seek", |done| Call::Seek {
                    file,
                    within: offset..u64::MAX,
                    what,
                    done,
                })?;
                let passed = there.start..found.map_or(model.len(), |at| at as usize);
                model[passed].iter().all(|byte| *byte == 0)
            }
            4 => {
                // Who looks may get a lease meanwhile, and must give it up.
                let mode = LeaseMode::Write;
                cluster.admin("close", |done| Call::Close { file, mode, done })?;
                reader.all_is_stored(&cluster.world);
                cluster.run_for(Duration::from_millis(*rng.pick(&[0, 30, 2500])))?;
                reader.check(&mut cluster.world, &model)?;
                let other_dies = rng.one_in(3);
                if other_dies {
                    // Another client dies before it has told the new size: the file is as before. Who looks may see what
                    // it wrote for a moment, if it has not heard yet that the file was cut.
                    let (other, offset) = (cluster.clients[1], model.len() as u64);
                    let how = WriteHow { may_wait: true, ..WriteHow::default() };
                    let data = Buf::from_slice(&bytes);
                    let write = |done| Call::Write { file, offset, data, how, done };
                    cluster.client_does(other, "open", |done| Call::Open { file, mode, done })?;
                    cluster.client_does(other, "write", write)?;
                    // A read makes it store what it has buffered.
                    cluster.client_does(other, "read", |done| Call::Read { file, offset, len: 1, done })?;
                    reader.check(&mut cluster.world, &[&model[..], &bytes[..]].concat())?;
                    cluster.crash(Place::Client(1), CrashKind::Process);
                    reader.check(&mut cluster.world, &model)?;
                    reader.all_is_stored(&cluster.world);
                    cluster.start(Place::Client(1));
                }
                let size =
                    cluster.admin("open again", |done| Call::Open { file, mode, done })?.attr.size_bytes;
                // A write through a lane's front end is not buffered: it is answered when the size is durable too.
                if other_dies && shape.lanes.is_some() && size > model.len() as u64 {
                    model.extend(bytes);
                }
                size == model.len() as u64
            }
            5..=7 => {
                let data = Buf::from_slice(&bytes);
                cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
                model.resize(model.len().max(to), 0);
                model[from..to].copy_from_slice(&bytes);
                true
            }
            _ => {
                let len = len as usize;
                let read = cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
                read[..] == model[there]
            }
        };
        if !is_right {
            return Err(format!("operation {n}, {len} bytes at {offset}: the file is not what was written"));
        }
        reader.check(&mut cluster.world, &model).map_err(|why| format!("operation {n}: {why}"))?;
    }
    // No write that was to follow later has failed.
    cluster.admin("sync", |done| Call::Sync { file, done })
}
