//! `GETATTR`, `SETATTR`, `READLINK` and `STATFS`.

use super::check::{Action, check};
use super::convert;
use super::device::{Body, Reply, Row};
use super::filesystem::{Fs, by};
use super::privileges::{self, Change};
use super::requests::{Completion, wait};
use crate::call::{Call, LockCall};
use std::time::{SystemTime, UNIX_EPOCH};
use wire::FileId;
use wire::ask::{self, Space};
use wire::mds_api::{AttrChange, FileAttr, FsStat, MdsRequest, RangeLock};
use wire::usage::UsageRequest;

// Constants of `linux/fuse.h`.
const SET_MODE: u32 = 1;
const SET_UID: u32 = 1 << 1;
const SET_GID: u32 = 1 << 2;
const SET_SIZE: u32 = 1 << 3;
const SET_ATIME: u32 = 1 << 4;
const SET_MTIME: u32 = 1 << 5;
const HAS_HANDLE: u32 = 1 << 6;
const SET_ATIME_NOW: u32 = 1 << 7;
const SET_MTIME_NOW: u32 = 1 << 8;
const SET_KILLS_PRIVILEGES: u32 = 1 << 11;

pub enum Step {
    Attr { epoch: u64, is_resized: bool },
    LocksAgainstShrink(Box<SetAttr>),
    LinkTarget,
    Space,
}

pub struct SetAttr {
    /// The kernel's handle.
    handle: Option<u64>,
    change: AttrChange,
    is_unprivileged_cut: bool,
}

pub fn get(fs: &Fs, reply: Reply) {
    let (file, done) =
        (reply.node(), wait(fs, reply, Step::Attr { epoch: fs.names.epoch(), is_resized: false }));
    match file {
        wire::ROOT => fs.names.root().get(done),
        _ => fs.send(Call::GetAttr { file, done }),
    }
}

/// `None`: the request is too short.
pub fn set(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (valid, _) = (body.u32()?, body.u32()?);
    let (handle, size, _lock_owner) = (body.u64()?, body.u64()?, body.u64()?);
    let (atime, mtime, _ctime) = (body.u64()?, body.u64()?, body.u64()?);
    let (atime_rest, mtime_rest, _ctime_rest) = (body.u32()?, body.u32()?, body.u32()?);
    let (mode, _, uid, gid) = (body.u32()?, body.u32()?, body.u32()?, body.u32()?);
    let has = |bit: u32| valid & bit != 0;
    let time = |now: u32, seconds: u64, rest: u32| match has(now) {
        true => SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64),
        false => convert::wall_ns(seconds, rest),
    };
    let change = AttrChange {
        mode: has(SET_MODE).then_some(mode & 0o7777),
        uid: has(SET_UID).then_some(uid),
        gid: has(SET_GID).then_some(gid),
        size_bytes: has(SET_SIZE).then_some(size),
        // The kernel leaves clearing set-uid bits to us (FUSE_HANDLE_KILLPRIV_V2).
        drops_privileges: has(SET_UID | SET_GID | SET_KILLS_PRIVILEGES),
        atime_ns: has(SET_ATIME).then(|| time(SET_ATIME_NOW, atime, atime_rest)),
        mtime_ns: has(SET_MTIME).then(|| time(SET_MTIME_NOW, mtime, mtime_rest)),
    };
    let file = reply.node();
    let handle = has(HAS_HANDLE).then_some(handle);
    let set = SetAttr { handle, change, is_unprivileged_cut: has(SET_SIZE) && has(SET_KILLS_PRIVILEGES) };
    // Only `truncate` is known to come by a path: `fchmod` and others send no handle either, and are not retried.
    match has(SET_SIZE) && handle.is_none() {
        true => check(fs, reply, &[file], Action::Truncate(set)),
        false => set.start(fs, reply),
    }
    Some(())
}

pub fn read_link(fs: &Fs, reply: Reply) {
    let request = MdsRequest::ReadLink { file: reply.node() };
    fs.send(Call::Mds { request, done: wait(fs, reply, Step::LinkTarget) });
}

pub fn stat_fs(fs: &Fs, reply: Reply, file: FileId) {
    let request = MdsRequest::Usage(Box::new(UsageRequest::Space { file }));
    fs.send(Call::Mds { request, done: wait(fs, reply, Step::Space) });
}

impl SetAttr {
    /// A guest's image is not cut off by another program, as by `>`. QEMU itself uses the handle that has its lock.
    pub fn start(self, fs: &Fs, reply: Reply) {
        let (file, handle) = (reply.node(), self.handle);
        match self.change.size_bytes.filter(|_| fs.locks.may_be_locked(file)) {
            Some(size_bytes) => {
                let done = wait(fs, reply, Step::LocksAgainstShrink(Box::new(self)));
                fs.send(Call::Locks(LockCall::AgainstShrink { file, handle, size_bytes, done }))
            }
            None => self.drop_privileges(fs, reply),
        }
    }

    fn drop_privileges(self, fs: &Fs, reply: Reply) {
        match self.is_unprivileged_cut {
            true => privileges::drop_before(fs, reply, Change::Truncate(self)),
            false => self.send(fs, reply),
        }
    }

    pub fn send(self, fs: &Fs, reply: Reply) {
        let (file, SetAttr { handle, change, .. }) = (reply.node(), self);
        if change.size_bytes.is_some() {
            fs.removers.note(reply.head().uid, reply.head().pid, |call| fs.send(call));
        }
        let done =
            wait(fs, reply, Step::Attr { epoch: fs.names.epoch(), is_resized: change.size_bytes.is_some() });
        fs.send(match handle {
            _ if change == AttrChange::default() => Call::GetAttr { file, done },
            Some(handle) => by(file, handle).asks(Call::SetAttr { file, change, done }),
            None => Call::SetAttr { file, change, done },
        });
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::Attr { epoch, is_resized } => match completion.result::<FileAttr>() {
                Ok(attr) => {
                    // If the program was killed, the kernel has not dropped the pages behind the new size.
                    if !fs.names.reply_attr(reply, &attr, epoch) && is_resized {
                        fs.pages.forget(attr.file);
                    }
                }
                Err(error) => fs.names.reply_error(reply, &error),
            },
            Step::LocksAgainstShrink(set) => match completion.result::<Option<RangeLock>>() {
                Ok(None) => set.drop_privileges(fs, reply),
                Ok(Some(_)) => reply.error(libc::EBUSY),
                Err(error) => reply.fail(&error),
            },
            Step::LinkTarget => match completion.reply::<ask::ReadLink>() {
                Ok(target) => _ = reply.data(&wire::name::to_bytes(&target)),
                Err(error) => reply.error(convert::inode_errno(&error)),
            },
            Step::Space => match completion.reply::<ask::GetSpace>().map(logical_space) {
                Ok((bytes, files)) => {
                    let [total, free, available] = bytes.map(|bytes| bytes / 4096);
                    let most_files = u64::MAX >> 1;
                    let blocks = [total, free, available, most_files, most_files - files];
                    // Length of a block, of a name, of a fragment; the rest is spare.
                    let lengths = [4096, 255, 4096, 0, 0, 0, 0, 0, 0, 0];
                    reply.data(Row::default().u64s(&blocks).u32s(&lengths));
                }
                Err(error) => reply.fail(&error),
            },
        }
    }
}

/// Space as a program sees it, without replicas: total, free and available bytes; and the number of files.
fn logical_space(space: Space) -> ([u64; 3], u64) {
    match space {
        Space::Cluster(FsStat { used_bytes, available_bytes, files, .. }) => {
            ([used_bytes + available_bytes, available_bytes, available_bytes], files)
        }
        Space::Quota { quota_bytes, used_bytes, available_bytes } => {
            ([quota_bytes, quota_bytes.saturating_sub(used_bytes), available_bytes], 0)
        }
    }
}
