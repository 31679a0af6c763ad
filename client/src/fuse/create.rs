//! `open` with `O_CREAT` of a name that the kernel has found absent: another host may create it in between. And `open`
//! with `O_TMPFILE`.
//!
//! Invariant: an existing file is opened here only if its mode certainly allows that. The kernel checks no permissions
//! for a file that it believes to be new.

use super::check::{Action, check};
use super::convert::Attr;
use super::device::{Head, Reply};
use super::directory::text;
use super::filesystem::{Fs, lease_mode, new_handle, open_flags};
use super::open::close;
use super::requests::{Completion, wait};
use crate::call::{Call, Freshness, Handle, OpenFile, Walked};
use crate::core::MAX_OPEN_RACES;
use crate::error::Result;
use crate::posix::PosixCall;
use std::ffi::OsStr;
use wire::Status;
use wire::mds_api::{AttrChange, FileAttr, FileKind, LeaseMode, mode_bits};

pub struct Create {
    name: String,
    flags: i32,
    mode: u32,
    epoch: u64,
    /// 0 unless the system call has had its `ESTALE`: then the kernel does not try again, and this does.
    tries: u32,
}

pub enum Step {
    Create(Create),
    /// Created by a program that only reads, such as flock(1): others should be able to read it soon.
    Reopen(Create),
    /// Another host has created the name. Its file is looked up, opened, and perhaps truncated.
    Walk(Create),
    Open(Create),
    Truncate(Create, Handle),
    Unnamed {
        flags: i32,
        epoch: u64,
    },
}

pub fn named(fs: &Fs, reply: Reply, name: &OsStr, flags: i32, mode: u32) {
    let unchecked = fs.names.unchecked(reply.head().pid, reply.node(), None);
    match text(name) {
        Ok(name) => {
            let create = Create { name, flags, mode, epoch: fs.names.epoch(), tries: 0 };
            check(fs, reply, &unchecked, Action::Create(create));
        }
        Err(error) => reply.fail(&error),
    }
}

/// `O_TMPFILE`, which the kernel allows only for writing.
pub fn unnamed(fs: &Fs, reply: Reply, flags: i32, mode: u32) {
    let (parent, Head { uid, gid, pid, .. }) = (reply.node(), reply.head());
    fs.names.end_walk(pid, &[]);
    let done = wait(fs, reply, Step::Unnamed { flags, epoch: fs.names.epoch() });
    fs.send(Call::Posix(PosixCall::CreateUnnamed { parent, mode, uid, gid, done }));
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::Create(create) => create.created(fs, reply, completion.result()),
            Step::Reopen(create) => match completion.result() {
                Ok(OpenFile { attr, handle, .. }) => create.answer(fs, reply, attr, handle),
                Err(error) => reply.fail(&error),
            },
            Step::Walk(create) => create.walked(fs, reply, completion.result()),
            Step::Open(create) => create.opened(fs, reply, completion.result()),
            Step::Truncate(create, handle) => match completion.result() {
                Ok(attr) => create.answer(fs, reply, attr, handle),
                Err(error) => {
                    close(fs, handle.file, lease_mode(create.flags));
                    reply.fail(&error);
                }
            },
            Step::Unnamed { flags, epoch } => match completion.result() {
                Ok(OpenFile { attr, handle, .. }) => answer(fs, reply, None, &attr, handle, flags, epoch),
                Err(error) => reply.fail(&error),
            },
        }
    }
}

impl Create {
    pub fn start(self, fs: &Fs, reply: Reply, is_retry: bool) {
        Create { tries: if is_retry { MAX_OPEN_RACES } else { 0 }, ..self }.send(fs, reply);
    }

    fn send(self, fs: &Fs, reply: Reply) {
        let (parent, name, mode, Head { uid, gid, .. }) =
            (reply.node(), self.name.clone(), self.mode, reply.head());
        let may_wait = !fs.syncs_names && self.flags & (libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT) == 0;
        let done = wait(fs, reply, Step::Create(self));
        fs.send(Call::Create { parent, name, mode, uid, gid, exclusive: true, may_wait, done });
    }

    fn created(self, fs: &Fs, reply: Reply, created: Result<OpenFile>) {
        match created {
            Ok(opened) if lease_mode(self.flags) == LeaseMode::Write => {
                self.answer(fs, reply, opened.attr, opened.handle)
            }
            Ok(opened) => {
                let file = opened.handle.file;
                fs.send(Call::Open {
                    file,
                    mode: LeaseMode::Look,
                    done: wait(fs, reply, Step::Reopen(self)),
                });
                close(fs, file, LeaseMode::Write);
            }
            Err(error) if error.status() == Some(Status::Exists) && self.flags & libc::O_EXCL == 0 => {
                let Some(tries) = self.tries.checked_sub(1) else { return fs.names.look_up_again(reply) };
                let (parent, name) = (reply.node(), self.name.clone());
                let done = wait(fs, reply, Step::Walk(Create { tries, ..self }));
                fs.send(Call::Walk { parent, name, path: Vec::new(), freshness: Freshness::Exact, done });
            }
            Err(error) => reply.fail(&error),
        }
    }

    fn walked(self, fs: &Fs, reply: Reply, walked: Result<Walked>) {
        let uid = reply.head().uid;
        match walked {
            Ok(Walked::Found(attr))
                if attr.kind == FileKind::File
                    && (attr.mode & mode_bits::ACCESS_ACL == 0 || [0, attr.uid].contains(&uid))
                    && may_open(&fs.names.convert(&attr), uid, self.flags) =>
            {
                let mode = lease_mode(self.flags);
                fs.send(Call::Open { file: attr.file, mode, done: wait(fs, reply, Step::Open(self)) });
            }
            Ok(Walked::Found(_)) => fs.names.look_up_again(reply),
            Ok(Walked::Absent | Walked::Stale) => self.send(fs, reply),
            Err(error) => reply.fail(&error),
        }
    }

    fn opened(self, fs: &Fs, reply: Reply, opened: Result<OpenFile>) {
        match opened {
            Ok(OpenFile { handle, .. }) if self.flags & libc::O_TRUNC != 0 => {
                fs.removers.note(reply.head().uid, reply.head().pid, |call| fs.send(call));
                let drops_privileges = reply.head().uid != 0;
                let change = AttrChange { size_bytes: Some(0), drops_privileges, ..AttrChange::default() };
                let done = wait(fs, reply, Step::Truncate(self, handle));
                fs.send(handle.asks(Call::SetAttr { file: handle.file, change, done }));
            }
            Ok(opened) => self.answer(fs, reply, opened.attr, opened.handle),
            Err(error) if error.status() == Some(Status::NotFound) => self.send(fs, reply),
            Err(error) => reply.fail(&error),
        }
    }

    fn answer(self, fs: &Fs, reply: Reply, attr: FileAttr, handle: Handle) {
        // It may have been removed since it was found.
        let attr = FileAttr { links: attr.links.max(1), ..attr };
        answer(fs, reply, Some(&self.name), &attr, handle, self.flags, self.epoch);
    }
}

fn answer(
    fs: &Fs,
    reply: Reply,
    name: Option<&str>,
    attr: &FileAttr,
    handle: Handle,
    flags: i32,
    epoch: u64,
) {
    let (parent, mode, lifetime) = (reply.node(), lease_mode(flags), fs.names.lifetime(epoch, attr));
    match reply.created(&fs.names.convert(attr), lifetime, new_handle(mode, handle), open_flags(flags)) {
        true => fs.names.given(name.map(|name| (parent, name.into())), attr, lifetime),
        false => close(fs, attr.file, mode),
    }
}

/// Whether the user may open the file, whichever groups it is in: FUSE does not tell them.
fn may_open(attr: &Attr, uid: u32, flags: i32) -> bool {
    let access = flags & libc::O_ACCMODE;
    let reads = if access == libc::O_WRONLY { 0 } else { 0o4 };
    let writes = if access == libc::O_RDONLY && flags & libc::O_TRUNC == 0 { 0 } else { 0o2 };
    let allowed = if uid == attr.uid { attr.mode >> 6 } else { attr.mode >> 3 & attr.mode };
    uid == 0 || allowed & (reads | writes) == reads | writes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_file_is_opened_only_if_no_group_could_forbid_it() {
        let may = |mode, uid, flags| may_open(&Attr { mode, uid: 5, ..Attr::default() }, uid, flags);
        assert!(may(0, 0, libc::O_RDWR) && may(0o600, 5, libc::O_RDWR) && may(0o066, 6, libc::O_RDWR));
        assert!(may(0o644, 6, libc::O_RDONLY) && may(0o200, 5, libc::O_WRONLY));
        assert!(!may(0o644, 6, libc::O_RDONLY | libc::O_TRUNC) && !may(0o466, 5, libc::O_WRONLY));
        assert!(!may(0o660, 6, libc::O_RDONLY) && !may(0o606, 6, libc::O_RDONLY));
    }
}
