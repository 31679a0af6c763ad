//! Hands each FUSE request to the module of its operation, which answers it or lets it wait in [`super::requests`].

use super::check::{Action, check};
use super::device::{Body, Reply, op};
use super::directory::{self, OpenDirectories};
use super::entries::{self, Change};
use super::info::Info;
use super::kernel::{FopenFlags, InitFlags, KernelConfig, Version};
use super::locks::{self, Locks};
use super::names::Names;
use super::options::MountOptions;
use super::pages::KernelPages;
use super::requests::{PendingRequests, Success, wait};
use super::{attributes, create, flags, lookup, open, ranges, xattr};
use crate::call::{Call, Handle, WriteHow};
use shards::ring::Mailbox;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{FileKind, LeaseMode, Special, mode_bits};

/// How long the kernel uses names and attributes without asking: `stat` shows changes of other hosts within a second.
/// Data is covered by leases instead, and paths that are acted on are checked ([`super::names`]).
pub(super) const TTL: Duration = Duration::from_secs(1).saturating_sub(crate::core::ATTRIBUTES_KEPT);
const MAX_WRITE_BYTES: u32 = wire::MAX_IO_BYTES as u32;
/// Requests that the kernel may have in progress in the background (read-ahead, asynchronous direct I/O). Those for a
/// chunk without enough replicas may wait for hours, and beyond this number those of all other files wait with them. So
/// there is room for many virtual machines, although each waiting write may take 1 MiB.
const MAX_BACKGROUND: u16 = 1024;

// Constants of `linux/fuse.h`.
const WRITE_KILLS_PRIVILEGES: u32 = 1 << 2;

pub type Fs = Arc<PstorageFs>;

/// The parts of a mount that all lanes share. Each keeps its own state private.
pub struct PstorageFs {
    mailbox: Mailbox<Call>,
    pub names: Names,
    /// Whether names are durable when the call that makes or removes them returns.
    pub syncs_names: bool,
    /// `-o handover`.
    pub hands_over: bool,
    pub hands_over_loops: bool,
    pub needs_announcement: bool,
    pub directories: OpenDirectories,
    pub info: Info,
    pub pages: KernelPages,
    pub locks: Locks,
    pub pending: PendingRequests,
    pub removers: super::removers::Removers,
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
        // `sync` and `syncfs` wait for the write-back of mapped pages, and then tell the mount.
        InitFlags::FUSE_HAS_SYNCFS,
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
        PstorageFs {
            mailbox,
            names,
            syncs_names,
            hands_over: options.hands_over,
            hands_over_loops: options.hands_over_loops,
            needs_announcement: options.needs_announcement,
            directories: OpenDirectories::default(),
            info,
            pages,
            locks: Locks::default(),
            pending: PendingRequests::default(),
            removers: Default::default(),
        }
    }

    pub fn send(&self, call: Call) {
        self.mailbox.send(call);
    }

    pub fn is_info(&self, node: u64) -> bool {
        self.info.has(node)
    }

    /// The program that waits for this request got a signal. Only locks are waited for without a time limit.
    pub fn interrupt(&self, unique: u64) {
        self.mailbox.send(Call::Interrupt { waits: unique });
    }

    /// Serves everything but writes, and reads of stored files. `None`: the request is too short; the reply is an error,
    /// sent when it is dropped.
    pub fn serve(self: &Fs, mut body: Body<'_>, reply: Reply) -> Option<()> {
        if !self.is_info(reply.head().node) {
            return self.serve_stored(body, reply);
        }
        let head = reply.head();
        match head.op {
            op::GETATTR => _ = reply.attr(&self.info.attr(head.node), TTL),
            op::SETATTR => reply.error(libc::EROFS),
            op::OPEN => open::info(self, reply, body.u32()? as i32),
            op::READ => self.info.read(body.u64()?, body.u64()?, body.u32()?, reply),
            op::FLUSH => reply.ok(),
            op::RELEASE => {
                self.info.release(body.u64()?);
                reply.ok();
            }
            op::STATFS => attributes::stat_fs(self, reply, wire::ROOT),
            // Any other error for an ACL would deny access.
            op::GETXATTR => reply.error(libc::ENODATA),
            op::LISTXATTR | op::COPY_FILE_RANGE | op::COPY_FILE_RANGE_64 => reply.error(libc::EOPNOTSUPP),
            op::GETLK | op::SETLK | op::SETLKW => locks::grant_all(head, reply),
            op::IOCTL => reply.error(libc::ENOTTY),
            _ => self.serve_stored(body, reply)?,
        }
        Some(())
    }

    fn serve_stored(self: &Fs, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let file = reply.node();
        let make = |kind, mode| Change::Make { kind, mode, target: String::new() };
        match reply.head().op {
            op::LOOKUP => lookup::begin(self, reply, body.text()?),
            op::GETATTR => attributes::get(self, reply),
            op::SETATTR => attributes::set(self, reply, body)?,
            op::READLINK => attributes::read_link(self, reply),
            op::STATFS => attributes::stat_fs(self, reply, file),
            op::MKNOD => {
                let (mode, device, umask, _) = (body.u32()?, body.u32()?, body.u32()?, body.u32()?);
                match special(mode, device) {
                    Some(kind) => {
                        entries::begin(self, reply, body.text()?, make(kind, new_mode(mode, umask)))
                    }
                    None => reply.error(libc::EINVAL),
                }
            }
            op::MKDIR => {
                let mode = new_mode(body.u32()?, body.u32()?);
                entries::begin(self, reply, body.text()?, make(FileKind::Directory, mode));
            }
            op::SYMLINK => {
                let (name, target) = (body.text()?, body.text()?);
                let target = wire::name::from_bytes(target.as_encoded_bytes()).into_owned();
                entries::begin(
                    self,
                    reply,
                    name,
                    Change::Make { kind: FileKind::Symlink, mode: 0o777, target },
                );
            }
            op::UNLINK => entries::begin(self, reply, body.text()?, Change::Remove { directory: false }),
            op::RMDIR => entries::begin(self, reply, body.text()?, Change::Remove { directory: true }),
            op::RENAME => entries::rename(self, reply, FileId(body.u64()?), 0, body.text()?, body.text()?),
            op::RENAME2 => {
                let (to, flags, _) = (FileId(body.u64()?), body.u32()?, body.u32()?);
                entries::rename(self, reply, to, flags, body.text()?, body.text()?);
            }
            op::LINK => {
                let file = FileId(body.u64()?);
                entries::begin(self, reply, body.text()?, Change::Link { file });
            }
            op::CREATE => {
                let (flags, mode, _) = (body.u32()? as i32, new_mode(body.u32()?, body.u32()?), body.u32()?);
                create::named(self, reply, body.text()?, flags, mode);
            }
            op::TMPFILE => {
                create::unnamed(self, reply, body.u32()? as i32, new_mode(body.u32()?, body.u32()?))
            }
            op::OPEN => check(self, reply, &[file], Action::Open { flags: body.u32()? as i32 }),
            op::FLUSH => open::flush(self, reply, body)?,
            op::RELEASE => open::release(self, reply, body)?,
            op::FSYNC => {
                self.send(by(file, body.u64()?).asks(Call::Sync { file, done: wait(self, reply, Success) }))
            }
            op::OPENDIR => directory::open(self, reply),
            op::READDIR | op::READDIRPLUS => directory::read(self, reply, body)?,
            op::RELEASEDIR => {
                self.directories.cursors().close(body.u64()?);
                reply.ok();
            }
            op::FSYNCDIR => self.send(Call::SyncNames { directory: file, done: wait(self, reply, Success) }),
            op::SYNCFS => self.send(Call::SyncAll { done: wait(self, reply, Success) }),
            op::SETXATTR => xattr::set(self, reply, body)?,
            op::GETXATTR => {
                let (len, _) = (body.u32()?, body.u32()?);
                xattr::get(self, reply, body.text()?, len);
            }
            op::LISTXATTR => xattr::list(self, reply, body.u32()?),
            op::REMOVEXATTR => xattr::remove(self, reply, body.text()?),
            op::SETLK | op::SETLKW if locks::is_flock(&body) => locks::flock(self, reply, body)?,
            op::GETLK | op::SETLK | op::SETLKW => locks::fcntl(self, reply, body)?,
            op::FALLOCATE => ranges::allocate(self, reply, body)?,
            op::LSEEK => ranges::seek(self, reply, body)?,
            op::COPY_FILE_RANGE | op::COPY_FILE_RANGE_64 => ranges::copy(self, reply, body)?,
            op::IOCTL => flags::ioctl(self, reply, body)?,
            // The kernel checks permissions itself (`default_permissions`).
            op::ACCESS | op::DESTROY => reply.ok(),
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
}

/// The mode for a new file. The kernel leaves the umask to the file system (`FUSE_DONT_MASK`).
fn new_mode(mode: u32, umask: u32) -> u32 {
    mode_bits::with_umask(mode & 0o7777, umask)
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
