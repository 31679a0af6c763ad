//! Requests that make, remove or rename an entry of a directory, without opening it.

use super::check::{Action, check};
use super::convert;
use super::dentries::Key;
use super::device::{Head, Reply};
use super::directory::text;
use super::filesystem::Fs;
use super::requests::{Completion, wait};
use crate::call::Call;
use crate::posix::PosixCall;
use std::ffi::OsStr;
use wire::mds_api::{FileKind, MdsRequest, PosixChange, Special};
use wire::{ClientId, FileId, Status};

/// What is done to a name in the request's directory.
pub enum Change {
    Make { kind: FileKind, mode: u32, target: String },
    Link { file: FileId },
    Remove { directory: bool },
    Rename { to_parent: FileId, to_name: String, flags: u32 },
}

pub enum Step {
    Make { key: Key, epoch: u64 },
    Remove(Key),
    Rename { from: Key, to: Key, exchange: bool },
}

pub fn begin(fs: &Fs, reply: Reply, name: &OsStr, change: Change) {
    let name = match text(name) {
        Ok(name) => name,
        Err(error) => return reply.fail(&error),
    };
    let (parent, pid) = (reply.node(), reply.head().pid);
    let unchecked: &[FileId] = match change {
        // The kernel never repeats a `bind`.
        Change::Make { kind: FileKind::Special(Special::Socket), .. } => &[],
        Change::Make { .. } => &fs.names.unchecked(pid, parent, None),
        Change::Link { file } => &fs.names.unchecked(pid, parent, Some(file)),
        Change::Remove { .. } => &[parent],
        Change::Rename { to_parent, .. } => &[parent, to_parent],
    };
    check(fs, reply, unchecked, Action::Change(name, change));
}

pub fn rename(fs: &Fs, reply: Reply, to_parent: FileId, flags: u32, name: &OsStr, to_name: &OsStr) {
    match text(to_name) {
        Ok(to_name) => begin(fs, reply, name, Change::Rename { to_parent, to_name, flags }),
        Err(error) => reply.fail(&error),
    }
}

impl Change {
    pub fn start(self, fs: &Fs, reply: Reply, name: String) {
        let (parent, client, Head { uid, gid, .. }) = (reply.node(), ClientId(0), reply.head());
        let key: Key = (parent, name.as_str().into());
        if matches!(self, Change::Remove { .. } | Change::Rename { .. }) {
            fs.removers.note(uid, reply.head().pid, |call| fs.send(call));
        }
        fs.send(match self {
            Change::Make { kind, mode, target } => {
                let done = wait(fs, reply, Step::Make { key, epoch: fs.names.epoch() });
                Call::Make { parent, name, kind, mode, uid, gid, target, done }
            }
            Change::Link { file } => {
                let done = wait(fs, reply, Step::Make { key, epoch: fs.names.epoch() });
                Call::Posix(PosixCall::Link { file, parent, name, done })
            }
            // Only the MDS counts the names of a file.
            Change::Remove { directory } if directory || fs.syncs_names || fs.names.is_linked(&key) => {
                Call::Mds {
                    request: MdsRequest::Unlink { client, parent, name, directory },
                    done: wait(fs, reply, Step::Remove(key)),
                }
            }
            Change::Remove { .. } => match (fs.names.file_of(&key), wait(fs, reply, Step::Remove(key))) {
                (Some(file), done) => Call::UnlinkFile { parent, name, file, done },
                (None, done) => Call::Unlink { parent, name, done },
            },
            Change::Rename { to_parent, to_name, flags } => {
                let (from_parent, from_name, to) = (parent, name, (to_parent, to_name.as_str().into()));
                let (no_replace, exchange) =
                    (flags & libc::RENAME_NOREPLACE != 0, flags & libc::RENAME_EXCHANGE != 0);
                let request = if flags & libc::RENAME_WHITEOUT == 0 {
                    MdsRequest::Rename {
                        client,
                        from_parent,
                        from_name,
                        to_parent,
                        to_name,
                        no_replace,
                        exchange,
                    }
                } else {
                    PosixChange::RenameWhiteout {
                        from_parent,
                        from_name,
                        to_parent,
                        to_name,
                        no_replace,
                        uid,
                        gid,
                    }
                    .request()
                };
                Call::Mds { request, done: wait(fs, reply, Step::Rename { from: key, to, exchange }) }
            }
        });
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::Make { key, epoch } => match completion.result() {
                Ok(attr) => fs.names.reply_entry(reply, Some(key), &attr, fs.names.lifetime(epoch, &attr)),
                Err(error) => reply.fail(&error),
            },
            Step::Remove(key) => {
                let removed = completion.status();
                // The kernel drops its dentry after ENOENT too.
                if removed.as_ref().err().is_none_or(|error| error.status() == Some(Status::NotFound)) {
                    fs.names.removed(&key);
                }
                reply.status(removed, convert::errno);
            }
            Step::Rename { from, to, exchange } => match completion.status() {
                Ok(()) => {
                    fs.names.renamed(from, to, exchange);
                    reply.ok();
                }
                Err(error) => reply.fail(&error),
            },
        }
    }
}
