//! Reads through the read cache, fills it, and starts it. Its failures never reach a program.

use super::{Answer, metadata};
use super::{Ended, Kind, Step, Task, Value, done, done_as, spawn, waits};
use crate::core::cache::format::ClusterIdentity;
use crate::core::cache::{BLOCK_BYTES, Device};
use crate::core::context::Context;
use crate::core::transfers::{self, BLOCK, Job};
use crate::error::{ClientError, Result};
use std::ops::Range;
use strum::IntoStaticStr;
use wire::ROOT;
use wire::ask;
use wire::mds_api::MdsRequest;
use wire::{FileId, Status};

/// The attribute of the cluster's root with its identity; no mount lists, shows or changes it. It tells apart clusters of
/// the same name: their files have the same numbers, so a cache file of one must not be used for the other.
const IDENTITY: &str = "pstorage.cluster-identity";

fn device(cache: &mut crate::core::cache::Cache) -> &mut Device {
    cache.device().expect("only a client with a cache has such requests")
}

/// The cache would put the plaintext of an encrypted file on a disk.
fn may_answer(cx: &Context, file: FileId) -> bool {
    cx.cache.may_answer()
        && cx.is_sure()
        && cx.files.is(file, |f| f.lease().excludes_writers() && f.key().is_none())
}

/// Waits for whole blocks of 4 KiB, from the cache if it has them all.
pub fn read_blocks<W>(cx: &mut Context, task: &Task, file: FileId, bytes: Range<u64>, wait: W) -> Step<W> {
    match may_answer(cx, file) {
        true => task.call(cx, CachedRead { file, bytes }, wait),
        false => task.transfer(cx, file, bytes, Job::Read, wait),
    }
}

pub fn wake(cx: &mut Context) {
    cx.requests.wake_all(cx.cache.take_woken(), Ok(()));
}

pub fn tick(cx: &mut Context) {
    cx.cache.device().into_iter().for_each(|device| device.tick(cx.io.now()));
    wake(cx);
}

pub struct CachedRead {
    pub file: FileId,
    bytes: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ReadWait {
    CacheFile,
    Data,
}

impl Kind for CachedRead {
    type Wait = ReadWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        let Err(wanted) = device(cx.cache).begin_read(cx.io, task.id(), file, self.bytes.clone()) else {
            return waits(ReadWait::CacheFile);
        };
        transfers::start(cx, task.id(), file, self.bytes.clone(), Job::Read);
        wanted.into_iter().for_each(|block| spawn(cx, Fill { file, block, fill: 0 }));
        waits(ReadWait::Data)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == ReadWait::Data {
            return done_as(ended);
        }
        let may_answer = may_answer(cx, self.file);
        match device(cx.cache).end_read(task.id(), may_answer) {
            Some(data) => done(data),
            None => task.transfer(cx, self.file, self.bytes.clone(), Job::Read, ReadWait::Data),
        }
    }
}

/// Fetches a block of the cache, and stores it.
pub struct Fill {
    pub file: FileId,
    block: u64,
    fill: u64,
}

impl Kind for Fill {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (f, from) = (&cx.files[self.file], self.block * BLOCK_BYTES);
        let bytes = from..f.size.bytes().next_multiple_of(BLOCK).min(from + BLOCK_BYTES);
        // A hole is never read from a server anyway.
        let is_worth_it = !cx.is_stopping && !bytes.is_empty() && !f.maps.is_hole(f.chunk_at(from));
        let Some(fill) = is_worth_it.then(|| device(cx.cache).begin_fill(self.file, self.block)).flatten()
        else {
            return done(());
        };
        self.fill = fill;
        task.transfer(cx, self.file, bytes, Job::Read, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(device(cx.cache).end_fill(cx.io, self.fill, ended.result().ok()))
    }
}

/// Loads the cache's table, and asks for the cluster's identity. The first client that needs one makes it.
pub struct StartCache;

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum StartWait {
    Table,
    Session,
    Identity,
    NewIdentity,
    /// Another client may have been faster, and the identity that is stored counts.
    StoredIdentity,
}

fn ask_for_identity(cx: &mut Context, task: &Task, wait: StartWait) -> Step<StartWait> {
    task.ask(cx, MdsRequest::GetXattr { file: ROOT, name: IDENTITY.into() }, wait)
}

impl Kind for StartCache {
    type Wait = StartWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        device(cx.cache).open(cx.io, task.id());
        wake(cx);
        waits(StartWait::Table)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let reply = match wait {
            StartWait::Table if device(cx.cache).is_off() => return done(()),
            StartWait::Table => return metadata::await_session(cx, task, StartWait::Session),
            StartWait::Session => {
                return ended.status().and_then(|()| ask_for_identity(cx, task, StartWait::Identity));
            }
            StartWait::NewIdentity => return ask_for_identity(cx, task, StartWait::StoredIdentity),
            StartWait::Identity | StartWait::StoredIdentity => ended.reply::<ask::GetXattr>(),
        };
        let identity = match reply {
            Ok(value) => ClusterIdentity::try_from(value)
                .map_err(|_| ClientError::Closed("the cluster's identity is malformed"))?,
            Err(why) if why.status() != Some(Status::NoAttribute) => return Err(why),
            Err(_) if wait == StartWait::Identity => {
                let value = [cx.io.random().to_le_bytes(), cx.io.random().to_le_bytes()].concat();
                let (client, name) = (Default::default(), IDENTITY.into());
                let request = MdsRequest::SetXattr {
                    client,
                    file: ROOT,
                    name,
                    value,
                    create_only: true,
                    replace_only: false,
                };
                return task.ask(cx, request, StartWait::NewIdentity);
            }
            // A read-only node can't make the attribute.
            Err(why) => cx.session.cluster_info().id.ok_or(why)?.0,
        };
        done(device(cx.cache).activate(cx.io, identity))
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        if let Err(why) = result {
            device(cx.cache).turn_off(&why.to_string());
            wake(cx);
        }
    }
}
