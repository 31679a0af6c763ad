//! `open` with `O_CREAT` of a name that the kernel has found absent: another host may create it in between. And `open`
//! with `O_TMPFILE`.
//!
//! Invariant: an existing file is opened here only if its mode certainly allows that. The kernel checks no permissions
//! for a file that it believes to be new.

use super::convert::{self, Attr};
use super::device::{Head, Reply};
use super::filesystem::{lease_mode, new_handle, open_flags};
use super::names::Names;
use super::retries::Purpose;
use crate::call::{Call, Freshness, OpenFile, Walked};
use crate::core::MAX_OPEN_RACES;
use crate::error::{ClientError, Result};
use crate::posix::PosixCall;
use wire::mds_api::{AttrChange, FileAttr, FileKind, LeaseMode, mode_bits};
use wire::{FileId, Status};

pub struct Create {
    names: Names,
    head: Head,
    name: String,
    flags: i32,
    mode: u32,
    may_wait: bool,
    epoch: u64,
    /// 0 unless the system call has had its `ESTALE`: then the kernel does not try again, and this does.
    tries: u32,
    reply: Reply,
}

impl Create {
    pub fn begin(
        names: &Names,
        head: Head,
        name: String,
        flags: i32,
        mode: u32,
        may_wait: bool,
        reply: Reply,
    ) {
        let unchecked = names.unchecked(head.pid, FileId(head.node), None);
        names.check(head.pid, &unchecked, Purpose::Creates, reply, move |names, reply, is_retry| {
            let tries = if is_retry { MAX_OPEN_RACES } else { 0 };
            let (names, epoch) = (names.clone(), names.epoch());
            Create { names, head, name, flags, mode, may_wait, epoch, tries, reply }.create();
        });
    }

    /// Sends a call, and goes on with its result.
    fn call<T: 'static>(
        self,
        call: impl FnOnce(crate::Done<T>) -> Call,
        then: impl FnOnce(Create, Result<T>) + Send + 'static,
    ) {
        self.names.clone().send(call(Box::new(move |result| then(self, result))));
    }

    fn create(self) {
        let (parent, name, Head { uid, gid, .. }) = (FileId(self.head.node), self.name.clone(), self.head);
        let (mode, may_wait, exclusive) = (self.mode, self.may_wait, true);
        let create = |done| Call::Create { parent, name, mode, uid, gid, exclusive, may_wait, done };
        self.call(create, |this, created| match created {
            Ok(opened) if lease_mode(this.flags) == LeaseMode::Write => this.answer(opened),
            // Created by a program that only reads, such as flock(1): others should be able to read it soon.
            Ok(opened) => {
                let (names, file) = (this.names.clone(), opened.handle.file);
                let open = |done| Call::Open { file, mode: LeaseMode::Look, done };
                this.call(open, |this, opened| match opened {
                    Ok(opened) => this.answer(opened),
                    Err(error) => this.fail(&error),
                });
                close(&names, file, LeaseMode::Write);
            }
            Err(error) if error.status() == Some(Status::Exists) && this.flags & libc::O_EXCL == 0 => {
                this.look_up();
            }
            Err(error) => this.fail(&error),
        });
    }

    /// Another host has created the name.
    fn look_up(mut self) {
        if self.tries == 0 {
            return self.names.look_again(self.reply, self.head.pid);
        }
        self.tries -= 1;
        let (parent, name) = (FileId(self.head.node), self.name.clone());
        let walk = |done| Call::Walk { parent, name, path: Vec::new(), freshness: Freshness::Exact, done };
        self.call(walk, |this, walked| match walked {
            Ok(Walked::Found(attr))
                if attr.kind == FileKind::File
                    && (attr.mode & mode_bits::ACCESS_ACL == 0 || [0, attr.uid].contains(&this.head.uid))
                    && may_open(&this.names.convert(&attr), this.head.uid, this.flags) =>
            {
                this.open(attr.file);
            }
            Ok(Walked::Found(_)) => this.names.look_again(this.reply, this.head.pid),
            Ok(Walked::Absent | Walked::Stale) => this.create(),
            Err(error) => this.fail(&error),
        });
    }

    fn open(self, file: FileId) {
        let mode = lease_mode(self.flags);
        self.call(
            |done| Call::Open { file, mode, done },
            |this, opened| match opened {
                Ok(opened) if this.flags & libc::O_TRUNC != 0 => this.truncate(opened),
                Ok(opened) => this.answer(opened),
                Err(error) if error.status() == Some(Status::NotFound) => this.create(),
                Err(error) => this.fail(&error),
            },
        );
    }

    fn truncate(self, opened: OpenFile) {
        let (by, drops_privileges) = (opened.handle, self.head.uid != 0);
        let change = AttrChange { size_bytes: Some(0), drops_privileges, ..AttrChange::default() };
        let truncate = |done| by.asks(Call::SetAttr { file: by.file, change, done });
        self.call(truncate, move |this, attr: Result<FileAttr>| match attr {
            Ok(attr) => this.answer(OpenFile { attr, ..opened }),
            Err(error) => {
                close(&this.names, by.file, lease_mode(this.flags));
                this.fail(&error);
            }
        });
    }

    fn answer(self, OpenFile { attr, handle, .. }: OpenFile) {
        let Create { names, head, name, flags, epoch, reply, .. } = self;
        // It may have been removed since it was found.
        let attr = FileAttr { links: attr.links.max(1), ..attr };
        let (mode, lifetime) = (lease_mode(flags), names.lifetime(epoch, &attr));
        match reply.created(&names.convert(&attr), lifetime, new_handle(mode, handle), open_flags(flags)) {
            true => names.given(Some((FileId(head.node), name.into())), &attr, lifetime),
            false => close(&names, attr.file, mode),
        }
    }

    fn fail(self, error: &ClientError) {
        self.reply.error(convert::errno(error));
    }
}

/// `O_TMPFILE`, which the kernel allows only for writing.
pub fn unnamed(names: &Names, head: Head, flags: i32, mode: u32, reply: Reply) {
    names.end_walk(head.pid);
    let (again, epoch) = (names.clone(), names.epoch());
    let done = Box::new(move |opened: Result<OpenFile>| {
        let OpenFile { attr, handle, .. } = match opened {
            Ok(opened) => opened,
            Err(error) => return reply.error(convert::errno(&error)),
        };
        let (handle, lifetime) = (new_handle(LeaseMode::Write, handle), again.lifetime(epoch, &attr));
        match reply.created(&again.convert(&attr), lifetime, handle, open_flags(flags)) {
            true => again.given(None, &attr, lifetime),
            false => close(&again, attr.file, LeaseMode::Write),
        }
    });
    let (parent, uid, gid) = (FileId(head.node), head.uid, head.gid);
    names.send(Call::Posix(PosixCall::CreateUnnamed { parent, mode, uid, gid, done }));
}

fn close(names: &Names, file: FileId, mode: LeaseMode) {
    names.send(Call::Close { file, mode, done: Box::new(|_| ()) });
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
