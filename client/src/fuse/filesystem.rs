//! The FUSE operations. Each turns its request into one [`Call`] and returns at once; the closure in the call sends the
//! reply to the kernel.

use super::convert;
use super::create::{self, Create};
use super::dentries::Key;
use super::device::{Body, Head, Lifetime, Reply, Row, op};
use super::directory::{Listing, OpenDirectories, text};
use super::info::Info;
use super::kernel::{FopenFlags, INodeNo, InitFlags, KernelConfig, Notifier, Version};
use super::locks::{self, Locks};
use super::names::Names;
use super::options::MountOptions;
use super::pages::KernelPages;
use super::ranges::{self, Seek};
use super::retries::Purpose;
use super::{flags, privileges, threads, xattr};
use crate::call::{Call, Flocked, Handle, OpenFile, WriteHow};
use crate::error::Result;
use crate::posix::PosixCall;
use shards::Buf;
use shards::ring::Mailbox;
use std::ffi::OsStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use wire::mds_api::{
    AttrChange, FileAttr, FileKind, FsStat, LeaseMode, MdsReply, MdsRequest, PosixChange, Special, mode_bits,
};
use wire::usage::{UsageReply, UsageRequest};
use wire::{ClientId, FileId, Status};

/// How long the kernel uses names and attributes without asking: `stat` shows changes of other hosts within a second.
/// Data is covered by leases instead, and paths that are acted on are checked ([`super::names`]).
pub(super) const TTL: Duration = Duration::from_secs(1).saturating_sub(crate::core::ATTRIBUTES_KEPT);
const MAX_WRITE_BYTES: u32 = wire::MAX_IO_BYTES as u32;
/// Requests that the kernel may have in progress in the background (read-ahead, asynchronous direct I/O). Those for a
/// chunk without enough replicas may wait for hours, and beyond this number those of all other files wait with them. So
/// there is room for many virtual machines, although each waiting write may take 1 MiB.
const MAX_BACKGROUND: u16 = 1024;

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
const WRITE_KILLS_PRIVILEGES: u32 = 1 << 2;
const RELEASE_UNLOCKS: u32 = 1 << 1;

pub struct PstorageFs {
    mailbox: Mailbox<Call>,
    names: Names,
    /// Whether names are durable when the call that makes or removes them returns.
    syncs_names: bool,
    directories: OpenDirectories,
    info: Info,
    pages: KernelPages,
    pub(super) locks: Locks,
}

/// Replies only whether the call succeeded.
pub fn finish<T: 'static>(reply: Reply, errno: fn(&crate::ClientError) -> i32) -> crate::Done<T> {
    Box::new(move |result| match result {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    })
}

pub fn lease_mode(flags: i32) -> LeaseMode {
    if flags & libc::O_ACCMODE == libc::O_RDONLY { LeaseMode::Look } else { LeaseMode::Write }
}

/// The number of the next handle.
pub(super) static OPENS: AtomicU32 = AtomicU32::new(0);

/// The kernel's handle of one `open`: how often the file had been lost, a unique number, and the lease mode, so that
/// release closes the file in the right mode.
pub fn new_handle(mode: LeaseMode, of: Handle) -> u64 {
    let number = OPENS.fetch_add(1, Ordering::Relaxed) << 1;
    u64::from(of.losses) << 32 | u64::from(number) | u64::from(mode == LeaseMode::Write)
}

pub(super) fn mode_of(handle: u64) -> LeaseMode {
    if handle % 2 == 0 { LeaseMode::Look } else { LeaseMode::Write }
}

/// The program's own handle, from the kernel's.
pub fn by(file: FileId, handle: u64) -> Handle {
    Handle { file, losses: (handle >> 32) as u32 }
}

/// The kernel appends where it believes the file to end, without asking, and only data stored in its cache convinces it
/// of a later end. So the `last` byte is stored there, with its real value, since others may read it. Until then
/// [`Call::Append`] finds the end.
fn tell_end(kernel: &Notifier, file: FileId, size_bytes: u64, last: Option<u8>) {
    if let (Some(at), Some(last)) = (size_bytes.checked_sub(1), last) {
        let _ = kernel.store(INodeNo(file.0), at, &[last]);
    }
    let _ = kernel.inval_inode(INodeNo(file.0), 0, 0);
}

/// A program was killed before it got the answer to `open`: it won't close the file, and no pages were dropped.
fn withdraw(kernel: &Notifier, mailbox: &Mailbox<Call>, file: FileId, mode: LeaseMode) {
    let (kernel, again) = (kernel.clone(), mailbox.clone());
    let forgetting = std::thread::Builder::new().spawn(move || {
        let _ = kernel.inval_inode(INodeNo(file.0), 0, 0);
        close(&again, file, mode);
    });
    if forgetting.is_err() {
        close(mailbox, file, mode);
    }
}

/// Answers an `open` once the kernel has dropped what other hosts have made outdated.
fn reply_opened(kernel: Notifier, mailbox: Mailbox<Call>, opened: OpenFile, flags: i32, reply: Reply) {
    let (file, mode) = (opened.handle.file, lease_mode(flags));
    let kept = if opened.keeps_pages { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() };
    let (again, teller) = (mailbox.clone(), kernel.clone());
    let handle = new_handle(mode, opened.handle);
    let ready = move || {
        if !reply.opened(handle, open_flags(flags) | kept) {
            withdraw(&teller, &again, file, mode);
        }
    };
    if opened.may_have_changed && flags & libc::O_APPEND != 0 {
        let (client, size_bytes) = (mailbox.clone(), opened.attr.size_bytes);
        let done = Box::new(move |last: Result<Buf>| {
            let last = last.ok().and_then(|byte| byte.first().copied());
            // Not on the client's thread: the kernel may wait for a page that this thread has to deliver.
            // If no thread can be started, the reply is dropped, which means EIO.
            let telling = std::thread::Builder::new().spawn(move || {
                tell_end(&kernel, file, size_bytes, last);
                ready();
            });
            if telling.is_err() {
                close(&mailbox, file, mode);
            }
        });
        let offset = size_bytes.saturating_sub(1);
        return client.send(opened.handle.asks(Call::Read { file, offset, len: 1, done }));
    }
    if opened.may_have_changed {
        // Drops the attributes: the kernel then asks for the size before it relies on it.
        let _ = kernel.inval_inode(INodeNo(file.0), -1, 0);
    }
    ready();
}

/// Answers with attributes. `resized`: the size was set; if the program was killed, the kernel has not dropped the pages
/// behind it.
fn attr_reply(names: &Names, pid: u32, reply: Reply, resized: Option<KernelPages>) -> crate::Done<FileAttr> {
    let (names, epoch) = (names.clone(), names.epoch());
    Box::new(move |attr: Result<FileAttr>| match attr {
        Ok(attr) => {
            if !names.reply_attr(reply, &attr, epoch)
                && let Some(pages) = resized
            {
                pages.forget(attr.file);
            }
        }
        Err(error) => names.reply_error(reply, pid, &error),
    })
}

/// How the kernel has to treat a file opened with `flags`.
pub fn open_flags(flags: i32) -> FopenFlags {
    let mut how = FopenFlags::empty();
    if flags & libc::O_DIRECT != 0 {
        how |= FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
    }
    // Not FOPEN_NOFLUSH, even for reading: only a flush tells which process has closed the file and loses its locks.
    how
}

/// What a write with these flags of the request and of the open file asks for.
pub fn write_how(write_flags: u32, flags: i32) -> WriteHow {
    WriteHow {
        sync: flags & (libc::O_SYNC | libc::O_DSYNC) != 0,
        drops_privileges: write_flags & WRITE_KILLS_PRIVILEGES != 0,
        // A program that bypasses the kernel's cache expects its data to be durable.
        may_wait: flags & libc::O_DIRECT == 0,
    }
}

/// Requests the features of the kernel that the mount uses.
pub fn negotiate(config: &mut KernelConfig) {
    let wanted = [
        InitFlags::FUSE_ASYNC_DIO,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_DO_READDIRPLUS,
        // Without it the kernel asks for security.capability before every write.
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        // File handles (open_by_handle_at, NFS servers): the kernel looks up "." and ".." of what it has forgotten.
        InitFlags::FUSE_EXPORT_SUPPORT,
        // The kernel enforces ACLs. A default ACL replaces the umask, and setting an ACL can clear the set-gid bit.
        InitFlags::FUSE_POSIX_ACL,
        InitFlags::FUSE_DONT_MASK,
        InitFlags::FUSE_SETXATTR_EXT,
        // The target of a symbolic link never changes.
        InitFlags::FUSE_CACHE_SYMLINKS,
        // These are decided among all hosts.
        InitFlags::FUSE_FLOCK_LOCKS,
        InitFlags::FUSE_POSIX_LOCKS,
    ];
    // Shared mappings of files that are open with O_DIRECT. Before Linux 6.9 they exclude parallel direct writes, which
    // matter more; some kernels crash with both.
    let mappings = (config.kernel_abi() >= Version(7, 40)).then_some(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
    for flag in wanted.into_iter().chain(mappings) {
        if config.add_capabilities(flag).is_err() {
            tracing::debug!(?flag, "fuse_capability_missing");
        }
    }
    config.set_max_write(MAX_WRITE_BYTES);
    config.set_max_background(MAX_BACKGROUND);
}

impl PstorageFs {
    pub fn new(
        mailbox: Mailbox<Call>,
        options: &MountOptions,
        info: Info,
        pages: KernelPages,
        names: Names,
    ) -> Self {
        let syncs_names = options.syncs_names();
        let locks = Locks::new(names.clone());
        PstorageFs {
            mailbox,
            names,
            syncs_names,
            directories: OpenDirectories::default(),
            info,
            pages,
            locks,
        }
    }

    pub fn directories(&self) -> &OpenDirectories {
        &self.directories
    }

    pub fn is_info(&self, node: u64) -> bool {
        self.info.has(node)
    }

    pub fn forget_pages(&self, file: FileId) {
        self.pages.forget(file);
    }

    /// Serves everything but writes, and reads of stored files. `None`: the request is too short; the reply is an error, sent when it is dropped.
    pub fn serve(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let file = FileId(head.node);
        match head.op {
            op::LOOKUP => self.lookup(head, body.text()?, reply),
            op::GETATTR if self.info.has(head.node) => {
                reply.attr(&self.info.attr(head.node), TTL);
            }
            op::GETATTR if file == wire::ROOT => {
                self.names.root().get(attr_reply(&self.names, head.pid, reply, None))
            }
            op::GETATTR => self
                .mailbox
                .send(Call::GetAttr { file, done: attr_reply(&self.names, head.pid, reply, None) }),
            op::SETATTR => self.set_attr(head, body, reply)?,
            op::READLINK => self.read_link(file, reply),
            op::MKNOD => {
                let (mode, device, umask, _) = (body.u32()?, body.u32()?, body.u32()?, body.u32()?);
                match special(mode, device) {
                    Some(kind) => {
                        self.make(head, body.text()?, kind, new_mode(mode, umask), String::new(), reply)
                    }
                    None => reply.error(libc::EINVAL),
                }
            }
            op::MKDIR => {
                let mode = new_mode(body.u32()?, body.u32()?);
                self.make(head, body.text()?, FileKind::Directory, mode, String::new(), reply);
            }
            op::SYMLINK => {
                let (name, target) = (body.text()?, body.text()?);
                let target = wire::name::from_bytes(target.as_encoded_bytes()).into_owned();
                self.make(head, name, FileKind::Symlink, 0o777, target, reply);
            }
            op::UNLINK => self.remove(head, body.text()?, false, reply),
            op::RMDIR => self.remove(head, body.text()?, true, reply),
            op::RENAME => self.rename(head, FileId(body.u64()?), 0, body.text()?, body.text()?, reply),
            op::RENAME2 => {
                let (to, flags, _) = (FileId(body.u64()?), body.u32()?, body.u32()?);
                self.rename(head, to, flags, body.text()?, body.text()?, reply);
            }
            op::LINK => self.link(head, FileId(body.u64()?), body.text()?, reply),
            op::TMPFILE => {
                let (flags, mode) = (body.u32()? as i32, new_mode(body.u32()?, body.u32()?));
                create::unnamed(&self.names, head, flags, mode, reply);
            }
            op::OPEN => self.open(head, body.u32()? as i32, reply),
            op::CREATE => self.create(head, body, reply)?,
            op::READ => {
                let (handle, offset, len) = (body.u64()?, body.u64()?, body.u32()?);
                self.info.read(handle, offset, len, reply);
            }
            op::FLUSH => self.flush(file, body, reply)?,
            op::RELEASE => self.release(file, body, reply)?,
            op::FSYNC => {
                let by = by(file, body.u64()?);
                self.mailbox.send(by.asks(Call::Sync { file, done: finish(reply, convert::errno) }));
            }
            op::OPENDIR => self.open_directory(head, reply),
            op::READDIR | op::READDIRPLUS => {
                let (handle, offset, len) = (body.u64()?, body.u64()?, body.u32()?);
                let listing =
                    Listing::new(reply, len as usize, head.op == op::READDIRPLUS, file, self.names.clone());
                match self.info.has(head.node) {
                    true => self.info.list(offset, listing),
                    false => self.directories.read(handle, offset, listing),
                }
            }
            op::RELEASEDIR => {
                self.directories.cursors().close(body.u64()?);
                reply.ok();
            }
            op::FSYNCDIR => {
                self.mailbox.send(Call::SyncNames { directory: file, done: finish(reply, convert::errno) });
            }
            op::STATFS => self.stat_fs(if self.info.has(head.node) { wire::ROOT } else { file }, reply),
            op::SETXATTR => xattr::set(&self.names, head, body, reply)?,
            // Any other error for an ACL would deny access.
            op::GETXATTR if self.info.has(head.node) => reply.error(libc::ENODATA),
            op::LISTXATTR if self.info.has(head.node) => reply.error(libc::EOPNOTSUPP),
            op::GETXATTR => {
                let (len, _) = (body.u32()?, body.u32()?);
                xattr::get(&self.names, file, body.text()?, len, reply);
            }
            op::LISTXATTR => xattr::list(&self.mailbox, file, body.u32()?, reply),
            op::REMOVEXATTR => xattr::remove(&self.mailbox, file, body.text()?, reply),
            op::GETLK | op::SETLK | op::SETLKW if self.info.has(head.node) => locks::grant_all(head, reply),
            op::SETLK | op::SETLKW if locks::is_flock(&body) => self.lock(head, body, reply)?,
            op::GETLK | op::SETLK | op::SETLKW => self.locks.serve(head, body, reply)?,
            op::FALLOCATE => self.allocate(head, body, reply)?,
            op::LSEEK => Seek::begin(&self.names, &self.pages, file, body, reply)?,
            op::COPY_FILE_RANGE | op::COPY_FILE_RANGE_64 if self.info.has(head.node) => {
                reply.error(libc::EOPNOTSUPP)
            }
            op::COPY_FILE_RANGE | op::COPY_FILE_RANGE_64 => {
                ranges::copy(&self.names, &self.pages, head, body, reply)?
            }
            // The kernel checks permissions itself (`default_permissions`).
            op::ACCESS | op::DESTROY => reply.ok(),
            op::IOCTL if self.info.has(head.node) => reply.error(libc::ENOTTY),
            op::IOCTL => flags::ioctl(&self.names, head, body, reply)?,
            op::FORGET => {
                reply.none();
                self.names.forget(file, body.u64()?);
            }
            op::BATCH_FORGET => {
                reply.none();
                let (count, _) = (body.u32()?, body.u32()?);
                for _ in 0..count {
                    self.names.forget(FileId(body.u64()?), body.u64()?);
                }
            }
            _ => reply.error(libc::ENOSYS),
        }
        Some(())
    }

    /// Answers with a node, under this name unless it is ".".
    fn entry(names: &Names, reply: Reply, key: Option<Key>) -> crate::Done<FileAttr> {
        let (names, epoch) = (names.clone(), names.epoch());
        Box::new(move |attr: Result<FileAttr>| match attr {
            Ok(attr) => names.reply_entry(reply, key, &attr, names.lifetime(epoch, &attr)),
            Err(error) => reply.error(convert::errno(&error)),
        })
    }

    // Names.

    fn lookup(&self, head: Head, name: &OsStr, reply: Reply) {
        let parent = FileId(head.node);
        if let Some(attr) = self.info.lookup(parent.0, name) {
            reply.entry(&attr, Lifetime::FULL);
            return;
        }
        if name == "." || name == ".." {
            return self.lookup_by_handle(head, name == "..", reply);
        }
        if self.info.has(head.node) {
            return reply.error(libc::ENOENT);
        }
        match text(name) {
            Ok(name) => self.names.lookup(head.pid, (parent, name.into()), reply),
            Err(error) => reply.error(convert::errno(&error)),
        }
    }

    /// The kernel opens a file handle, and asks for a node that it has forgotten, or for its parent.
    fn lookup_by_handle(&self, head: Head, wants_parent: bool, reply: Reply) {
        let (directories, answer) = (self.directories.clone(), Self::entry(&self.names, reply, None));
        let done = Box::new(move |found: Result<FileAttr>| match found {
            // It was removed, and only the trash or another host keeps it.
            Ok(attr) if attr.links == 0 => answer(Err(crate::ClientError::refused(Status::NotFound, ""))),
            Ok(attr) if wants_parent => {
                directories.reconnects().parent_found(
                    head.pid,
                    head.node,
                    attr.file,
                    std::time::Instant::now(),
                );
                answer(Ok(attr));
            }
            found => answer(found),
        });
        self.mailbox.send(match wants_parent {
            true if self.info.has(head.node) => Call::GetAttr { file: wire::ROOT, done },
            true => Call::Lookup { parent: FileId(head.node), name: "..".into(), done },
            false => Call::GetAttr { file: FileId(head.node), done },
        });
    }

    fn make(&self, head: Head, name: &OsStr, kind: FileKind, mode: u32, target: String, reply: Reply) {
        let name = match text(name) {
            Ok(name) => name,
            Err(error) => return reply.error(convert::errno(&error)),
        };
        let (parent, uid, gid) = (FileId(head.node), head.uid, head.gid);
        let unchecked = match kind {
            // The kernel never repeats a `bind`.
            FileKind::Special(Special::Socket) => Vec::new(),
            _ => self.names.unchecked(head.pid, parent, None),
        };
        self.names.check(head.pid, &unchecked, Purpose::ChangesName, reply, move |names, reply, _| {
            let done = Self::entry(names, reply, Some((parent, name.as_str().into())));
            names.send(Call::Make { parent, name, kind, mode, uid, gid, target, done });
        });
    }

    fn link(&self, head: Head, file: FileId, name: &OsStr, reply: Reply) {
        let name = match text(name) {
            Ok(name) => name,
            Err(error) => return reply.error(convert::errno(&error)),
        };
        let parent = FileId(head.node);
        let link = move |names: &Names, reply: Reply, _| {
            let (again, epoch, key) = (names.clone(), names.epoch(), (parent, name.as_str().into()));
            let done = Box::new(move |linked: Result<FileAttr>| match linked {
                Ok(attr) => again.reply_entry(reply, Some(key), &attr, again.lifetime(epoch, &attr)),
                // Below feature level 4: the error by which programs know a file system without hard links.
                Err(error) if error.status() == Some(Status::NotSupported) => reply.error(libc::EPERM),
                Err(error) => reply.error(convert::errno(&error)),
            });
            names.send(Call::Posix(PosixCall::Link { file, parent, name, done }));
        };
        let unchecked = self.names.unchecked(head.pid, parent, Some(file));
        self.names.check(head.pid, &unchecked, Purpose::Links, reply, link);
    }

    fn remove(&self, head: Head, name: &OsStr, directory: bool, reply: Reply) {
        let name = match text(name) {
            Ok(name) => name,
            Err(error) => return reply.error(convert::errno(&error)),
        };
        let parent = FileId(head.node);
        // Only the MDS counts the names of a file.
        let is_durable =
            directory || self.syncs_names || self.names.is_linked(&(parent, name.as_str().into()));
        self.names.check(head.pid, &[parent], Purpose::ChangesName, reply, move |names, reply, _| {
            let (again, key) = (names.clone(), (parent, name.as_str().into()));
            let removed = move |result: Result<()>| match result {
                Ok(()) => {
                    again.removed(&key);
                    reply.ok();
                }
                Err(error) => {
                    if error.status() == Some(Status::NotFound) {
                        again.removed(&key); // The kernel drops its dentry.
                    }
                    reply.error(convert::errno(&error));
                }
            };
            names.send(match is_durable {
                true => Call::Mds {
                    request: MdsRequest::Unlink { client: ClientId(0), parent, name, directory },
                    done: Box::new(move |answer| removed(answer.map(|_| ()))),
                },
                false => Call::Unlink { parent, name, done: Box::new(removed) },
            });
        });
    }

    fn rename(
        &self,
        head: Head,
        to_parent: FileId,
        flags: u32,
        name: &OsStr,
        new_name: &OsStr,
        reply: Reply,
    ) {
        let (from_name, to_name) = match (text(name), text(new_name)) {
            (Ok(from), Ok(to)) => (from, to),
            (Err(error), _) | (_, Err(error)) => return reply.error(convert::errno(&error)),
        };
        let (from_parent, client) = (FileId(head.node), ClientId(0));
        let (from, to) = ((from_parent, from_name.as_str().into()), (to_parent, to_name.as_str().into()));
        let (no_replace, exchange) =
            (flags & libc::RENAME_NOREPLACE != 0, flags & libc::RENAME_EXCHANGE != 0);
        let request = if flags & libc::RENAME_WHITEOUT == 0 {
            MdsRequest::Rename { client, from_parent, from_name, to_parent, to_name, no_replace, exchange }
        } else {
            let Head { uid, gid, .. } = head;
            PosixChange::RenameWhiteout { from_parent, from_name, to_parent, to_name, no_replace, uid, gid }
                .request()
        };
        let parents = [from_parent, to_parent];
        self.names.check(head.pid, &parents, Purpose::ChangesName, reply, move |names, reply, _| {
            let again = names.clone();
            let done = Box::new(move |answer: Result<MdsReply>| match answer {
                Ok(_) => {
                    again.renamed(from, to, exchange);
                    reply.ok();
                }
                // A whiteout below feature level 4: the error for an unknown flag.
                Err(error) if error.status() == Some(Status::NotSupported) => reply.error(libc::EINVAL),
                Err(error) => reply.error(convert::errno(&error)),
            });
            names.send(Call::Mds { request, done });
        });
    }

    fn read_link(&self, file: FileId, reply: Reply) {
        self.mailbox.send(Call::Mds {
            request: MdsRequest::ReadLink { file },
            done: Box::new(move |answer| match answer {
                Ok(MdsReply::Link { target }) => {
                    reply.data(&wire::name::to_bytes(&target));
                }
                Ok(_) => reply.error(libc::EIO),
                Err(error) => reply.error(convert::inode_errno(&error)),
            }),
        });
    }

    // Attributes.

    fn set_attr(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        if self.info.has(head.node) {
            reply.error(libc::EROFS);
            return Some(());
        }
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
        let (file, pid, pages) = (FileId(head.node), head.pid, self.pages.clone());
        let by = has(HAS_HANDLE).then(|| by(file, handle));
        let is_unprivileged_cut = has(SET_SIZE) && has(SET_KILLS_PRIVILEGES);
        let set = move |names: &Names, reply: Reply, _| {
            let done = attr_reply(names, pid, reply, change.size_bytes.map(|_| pages));
            let call = match by {
                _ if change == AttrChange::default() => Call::GetAttr { file, done },
                Some(by) => by.asks(Call::SetAttr { file, change, done }),
                None => Call::SetAttr { file, change, done },
            };
            match is_unprivileged_cut {
                true => privileges::drop_foreign_group_before(names, head, file, call),
                false => names.send(call),
            }
        };
        // Only `truncate` is known to come by a path: `fchmod` and others send no handle either, and are not retried.
        match has(SET_SIZE) && by.is_none() {
            true => self.names.check(pid, &[file], Purpose::Truncates, reply, set),
            false => set(&self.names, reply, false),
        }
        Some(())
    }

    fn stat_fs(&self, file: FileId, reply: Reply) {
        self.mailbox.send(Call::Mds {
            request: MdsRequest::Usage(Box::new(UsageRequest::Space { file })),
            done: Box::new(move |answer| match answer.as_ref().map(logical_space) {
                Ok(Some((bytes, files))) => {
                    let [total, free, available] = bytes.map(|bytes| bytes / 4096);
                    let most_files = u64::MAX >> 1;
                    let blocks = [total, free, available, most_files, most_files - files];
                    // Length of a block, of a name, of a fragment; the rest is spare.
                    let lengths = [4096, 255, 4096, 0, 0, 0, 0, 0, 0, 0];
                    reply.data(Row::default().u64s(&blocks).u32s(&lengths));
                }
                Ok(None) => reply.error(libc::EIO),
                Err(error) => reply.error(convert::errno(error)),
            }),
        });
    }

    // Open files.

    fn open(&self, head: Head, flags: i32, reply: Reply) {
        let file = FileId(head.node);
        if self.info.has(file.0) {
            return self.info.open(&self.mailbox, file.0, flags, reply);
        }
        let (kernel, mailbox) = (self.pages.kernel.clone(), self.mailbox.clone());
        self.names.check(head.pid, &[file], Purpose::MayOpen, reply, move |names, reply, is_pinned| {
            let again = names.clone();
            let done = Box::new(move |opened: Result<OpenFile>| {
                if is_pinned {
                    mailbox.send(Call::Unpin { owner: head.pid.into() });
                }
                match opened {
                    Ok(opened) => reply_opened(kernel, mailbox, opened, flags, reply),
                    Err(error) if error.errno() == libc::EBUSY && threads::sets_up_loops(head.pid) => {
                        reply.error(libc::ETXTBSY);
                    }
                    Err(error) => again.reply_error(reply, head.pid, &error),
                }
            });
            names.send(match lease_mode(flags) {
                LeaseMode::Write => {
                    let is_nested = Box::new(move || threads::has_open(head.pid, file.0));
                    Call::OpenInTurn { file, is_nested, done }
                }
                mode => Call::Open { file, mode, done },
            });
        });
    }

    fn open_directory(&self, head: Head, reply: Reply) {
        let unlisted = self.directories.reconnects().take(head.pid, FileId(head.node));
        let handle = unlisted.unwrap_or_else(|| self.directories.cursors().open());
        self.names.check(head.pid, &[FileId(head.node)], Purpose::MayOpen, reply, move |_, reply, _| {
            reply.opened(handle, FopenFlags::empty());
        });
    }

    fn create(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (flags, mode, _) = (body.u32()? as i32, new_mode(body.u32()?, body.u32()?), body.u32()?);
        match text(body.text()?) {
            Ok(name) => {
                let may_wait =
                    !self.syncs_names && flags & (libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT) == 0;
                Create::begin(&self.names, head, name, flags, mode, may_wait, reply);
            }
            Err(error) => reply.error(convert::errno(&error)),
        }
        Some(())
    }

    /// A buffered write, or an append.
    pub fn write(&self, by: Handle, offset: u64, data: Buf, how: WriteHow, appends: bool, reply: Reply) {
        let (file, len) = (by.file, data.len() as u32);
        let pages = self.pages.clone();
        let done = move |at: Result<u64>| match at {
            Ok(at) => {
                // Written, but the program was killed, or the file did not end where the kernel believed.
                if !reply.size(len) || at != offset {
                    pages.forget(file);
                }
            }
            Err(error) => reply.error(convert::errno(&error)),
        };
        // A write that the kernel sends in parts arrives in order.
        let call = if appends {
            Call::Append { file, offset, data, how, done: Box::new(done) }
        } else {
            let done = Box::new(move |written: Result<()>| done(written.map(|()| offset)));
            Call::Write { file, offset, data, how, done }
        };
        self.mailbox.send(by.asks(call));
    }

    fn flush(&self, file: FileId, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (handle, _, owner) = (body.u64()?, body.u64()?, body.u64()?);
        let writes = !self.info.has(file.0) && mode_of(handle) == LeaseMode::Write;
        let mailbox = self.mailbox.clone();
        // The size too, before `close` returns: the kernel of another host believes what it sees for a second, so it
        // must not see an incomplete file.
        let flush = move || match writes {
            true => {
                mailbox.send(by(file, handle).asks(Call::Flush { file, done: finish(reply, convert::errno) }))
            }
            false => reply.ok(),
        };
        match self.locks.may_be_locked(file) {
            true => self.locks.flush(file, owner, flush),
            false => flush(),
        }
        Some(())
    }

    fn release(&self, file: FileId, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (handle, _flags, release_flags) = (body.u64()?, body.u32()?, body.u32()?);
        if self.info.has(file.0) {
            self.info.release(handle);
            reply.ok();
            return Some(());
        }
        self.locks.release(file, handle);
        if release_flags & RELEASE_UNLOCKS != 0 {
            let done = Box::new(|_| ());
            self.mailbox.send(Call::Flock { file, owner: handle, lock: None, waits: None, done });
        }
        let done = finish(reply, convert::errno);
        self.mailbox.send(Call::Close { file, mode: mode_of(handle), done });
        Some(())
    }

    /// flock(2). The handle is the owner: the kernel may reuse its own number of an owner
    /// for the next `open` before we hear of the release.
    fn lock(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (handle, _owner, _start, _end, kind) =
            (body.u64()?, body.u64()?, body.u64()?, body.u64()?, body.u32()?);
        let lock = match kind as i32 {
            libc::F_RDLCK => Some(LeaseMode::Read),
            libc::F_WRLCK => Some(LeaseMode::Write),
            _ => None,
        };
        let waits = (head.op == op::SETLKW).then_some(head.unique);
        let (file, names) = (FileId(head.node), self.names.clone());
        let done = Box::new(move |locked| match locked {
            Ok(Flocked::Yes) if lock.is_none() => reply.ok(),
            Ok(Flocked::Yes) => names.clone().expire_all(reply, move |reply| {
                if !reply.is_some_and(|reply| reply.data(&[])) {
                    let done = Box::new(|_| ());
                    names.send(Call::Flock { file, owner: handle, lock: None, waits: None, done });
                }
            }),
            Ok(Flocked::Busy) => reply.error(libc::EAGAIN),
            Ok(Flocked::Interrupted) => reply.error(libc::EINTR),
            Err(error) => reply.error(convert::errno(&error)),
        });
        self.mailbox.send(by(file, handle).asks(Call::Flock { file, owner: handle, lock, waits, done }));
        Some(())
    }

    /// The program that waits for this request got a signal. Only locks are waited for without a time limit.
    pub fn interrupt(&self, unique: u64) {
        self.mailbox.send(Call::Interrupt { waits: unique });
    }

    fn allocate(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (handle, offset, len, mode) = (body.u64()?, body.u64()?, body.u64()?, body.u32()? as i32);
        let file = FileId(head.node);
        let by = by(file, handle);
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let pages = self.pages.clone();
        let done: crate::Done<()> = Box::new(move |result: Result<()>| match result {
            // The program was killed, and the kernel keeps the old pages.
            Ok(()) => {
                if !reply.data(&[]) {
                    pages.forget(file);
                }
            }
            Err(error) => reply.error(convert::errno(&error)),
        });
        let call = by.asks(match mode & !libc::FALLOC_FL_KEEP_SIZE {
            libc::FALLOC_FL_PUNCH_HOLE => Call::Zero { file, offset, len, keep_size: true, done },
            libc::FALLOC_FL_ZERO_RANGE => Call::Zero { file, offset, len, keep_size, done },
            // Files are thin: there is nothing to reserve within the size.
            0 if keep_size => Call::Reserve { file, offset: 0, len: 0, done },
            0 => Call::Reserve { file, offset, len, done },
            _ => {
                done(Err(crate::ClientError::refused(Status::NotSupported, "")));
                return Some(());
            }
        });
        privileges::drop_before(&self.names, head, by, call);
        Some(())
    }
}

/// The mode for a new file. The kernel leaves the umask to the file system (`FUSE_DONT_MASK`).
fn new_mode(mode: u32, umask: u32) -> u32 {
    mode_bits::with_umask(mode & 0o7777, umask)
}

/// Closes a file that no program will close.
fn close(mailbox: &Mailbox<Call>, file: FileId, mode: LeaseMode) {
    mailbox.send(Call::Close { file, mode, done: Box::new(|_| ()) });
}

/// The kind of file that mknod makes.
fn special(mode: u32, device: u32) -> Option<FileKind> {
    Some(match mode & libc::S_IFMT {
        libc::S_IFREG | 0 => FileKind::File,
        libc::S_IFIFO => FileKind::Special(Special::Fifo),
        libc::S_IFSOCK => FileKind::Special(Special::Socket),
        libc::S_IFCHR => FileKind::Special(Special::CharacterDevice { device }),
        libc::S_IFBLK => FileKind::Special(Special::BlockDevice { device }),
        _ => return None,
    })
}

/// Space as a program sees it, without replicas: total, free and available bytes; and the number of files.
fn logical_space(reply: &MdsReply) -> Option<([u64; 3], u64)> {
    match reply {
        MdsReply::Fs(FsStat { used_bytes, available_bytes, files, .. }) => {
            Some(([used_bytes + available_bytes, *available_bytes, *available_bytes], *files))
        }
        MdsReply::Usage(usage) => match **usage {
            UsageReply::Quota { quota_bytes, used_bytes, available_bytes } => {
                Some(([quota_bytes, quota_bytes.saturating_sub(used_bytes), available_bytes], 0))
            }
            UsageReply::BusiestFiles(_) => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_open_has_a_handle_that_tells_its_mode_and_the_losses() {
        let of = Handle { file: FileId(7), losses: u32::MAX };
        let [a, b] = [0, 1].map(|_| new_handle(LeaseMode::Write, of));
        assert_ne!(a, b);
        assert_eq!((mode_of(a), by(of.file, a)), (LeaseMode::Write, of));
        assert_eq!(mode_of(new_handle(LeaseMode::Look, of)), LeaseMode::Look);
    }
}
