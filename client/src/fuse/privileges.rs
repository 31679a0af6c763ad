//! Clears set-ID bits where the kernel leaves that to the file system (`FUSE_HANDLE_KILLPRIV_V2`), and the MDS can't
//! decide: it does not know the caller.

use super::device::Reply;
use super::filesystem::Fs;
use super::requests::{Completion, wait};
use super::{attributes, convert, ranges, threads, xattr};
use crate::call::{Call, Handle};
use crate::error::ClientError;
use wire::mds_api::{AttrChange, FileAttr, MdsRequest};

/// What a request does once the bits are cleared.
pub enum Change {
    /// By a caller without `CAP_FSETID`.
    Truncate(attributes::SetAttr),
    /// A change of data that is no write. It clears set-ID bits too, but the kernel says when only for writes.
    Data(Handle, ranges::Change),
    /// By a caller who is not in the file's group.
    SetAcl(MdsRequest),
}

/// In this order. A request skips those that it does not need.
pub enum Step {
    ReadMode(Change),
    ClearSetGid(Change),
    DropPrivileges(Handle, ranges::Change),
}

pub fn drop_before(fs: &Fs, reply: Reply, change: Change) {
    let file = match change {
        Change::Data(handle, change) if reply.head().uid == 0 => return change.send(fs, reply, handle),
        Change::Data(handle, _) => handle.file,
        Change::Truncate(_) | Change::SetAcl(_) => reply.node(),
    };
    match matches!(change, Change::SetAcl(_)) || fs.names.is_set_gid(file) {
        true => fs.send(Call::GetAttr { file, done: wait(fs, reply, Step::ReadMode(change)) }),
        false => change.proceed(fs, reply),
    }
}

impl Change {
    /// When the MDS drops privileges, it leaves a set-gid bit without group execution, which only members of the file's
    /// group may keep.
    fn clears_set_gid(&self, reply: &Reply, attr: &FileAttr) -> bool {
        let head = reply.head();
        let is_foreign = || attr.gid != head.gid && !threads::may_be_in_group(head.pid, attr.gid);
        attr.mode & libc::S_ISGID != 0
            && (matches!(self, Change::SetAcl(_)) || attr.mode & libc::S_IXGRP == 0 && is_foreign())
    }

    fn proceed(self, fs: &Fs, reply: Reply) {
        match self {
            Change::Truncate(set) => set.send(fs, reply),
            Change::Data(handle, change) => {
                let done = wait(fs, reply, Step::DropPrivileges(handle, change));
                fs.send(handle.asks(Call::DropPrivileges { file: handle.file, done }));
            }
            Change::SetAcl(request) => xattr::store(fs, reply, request),
        }
    }

    fn fail(self, fs: &Fs, reply: Reply, error: &ClientError) {
        match self {
            Change::Truncate(_) => fs.names.reply_error(reply, error),
            Change::Data(..) => reply.fail(error),
            Change::SetAcl(_) => reply.error(convert::inode_errno(error)),
        }
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::ReadMode(next) => match completion.result::<FileAttr>() {
                Ok(attr) if next.clears_set_gid(&reply, &attr) => {
                    let change = AttrChange {
                        mode: Some(attr.mode & 0o7777 & !libc::S_ISGID),
                        ..AttrChange::default()
                    };
                    fs.send(Call::SetAttr {
                        file: attr.file,
                        change,
                        done: wait(fs, reply, Step::ClearSetGid(next)),
                    });
                }
                Ok(_) => next.proceed(fs, reply),
                Err(error) => next.fail(fs, reply, &error),
            },
            Step::ClearSetGid(next) => match completion.status() {
                Ok(()) => next.proceed(fs, reply),
                Err(error) => next.fail(fs, reply, &error),
            },
            Step::DropPrivileges(handle, next) => match completion.status() {
                Ok(()) => next.send(fs, reply, handle),
                Err(error) => reply.fail(&error),
            },
        }
    }
}
