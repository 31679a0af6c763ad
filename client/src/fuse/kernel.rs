//! The mount's connection to the kernel: mounting, the handshake (`FUSE_INIT`), and notifications (`linux/fuse.h`).

use super::MountPoint;
use super::device::{Body, Device, Row};
use super::options::MountOptions;
use nix::errno::Errno;
use nix::mount::MsFlags;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

const INIT: u32 = 26;
const OURS: Version = Version(7, 40);
// Notifications, in the place of an answer's error.
const NOTIFY_INVAL_INODE: u32 = 2;
const NOTIFY_INVAL_ENTRY: u32 = 3;
const NOTIFY_STORE: u32 = 4;
const NOTIFY_RESEND: u32 = 7;

macro_rules! flags {
    ($(#[$doc:meta])* $name:ident($bits:ty): $($flag:ident = $bit:expr),+) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub struct $name(pub(super) $bits);

        impl $name {
            $(pub const $flag: $name = $name(1 << $bit);)+

            pub const fn bits(self) -> $bits {
                self.0
            }
        }

        impl std::ops::BitOr for $name {
            type Output = $name;
            fn bitor(self, other: $name) -> $name {
                $name(self.0 | other.0)
            }
        }

        impl std::ops::BitOrAssign for $name {
            fn bitor_assign(&mut self, other: $name) {
                self.0 |= other.0;
            }
        }
    };
}

flags! {
    /// Features that the kernel offers, and that the mount uses.
    InitFlags(u64): FUSE_ASYNC_READ = 0, FUSE_POSIX_LOCKS = 1, FUSE_EXPORT_SUPPORT = 4,
    FUSE_BIG_WRITES = 5, FUSE_DONT_MASK = 6, FUSE_FLOCK_LOCKS = 10, FUSE_DO_READDIRPLUS = 13,
    FUSE_ASYNC_DIO = 15, FUSE_PARALLEL_DIROPS = 18, FUSE_POSIX_ACL = 20, FUSE_MAX_PAGES = 22, FUSE_CACHE_SYMLINKS = 23,
    FUSE_HANDLE_KILLPRIV_V2 = 28, FUSE_SETXATTR_EXT = 29, FUSE_INIT_EXT = 30,
    FUSE_DIRECT_IO_ALLOW_MMAP = 36, FUSE_HAS_RESEND = 39, FUSE_HAS_SYNCFS = 44
}

flags! {
    /// How the kernel treats an open file.
    FopenFlags(u32): FOPEN_DIRECT_IO = 0, FOPEN_KEEP_CACHE = 1, FOPEN_PARALLEL_DIRECT_WRITES = 6
}

impl InitFlags {
    pub const fn contains(self, other: InitFlags) -> bool {
        self.0 & other.0 == other.0
    }
}

impl FopenFlags {
    pub const fn empty() -> FopenFlags {
        FopenFlags(0)
    }
}

/// Of the protocol: major and minor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Version(pub u32, pub u32);

#[derive(Clone, Copy)]
pub struct INodeNo(pub u64);

/// What the kernel has offered in the handshake, and the answer. It holds for as long as the mount lasts.
#[derive(Clone, Copy, Debug)]
pub struct KernelConfig {
    pub(super) version: Version,
    pub(super) offered: InitFlags,
    pub(super) used: InitFlags,
    max_write_bytes: u32,
    max_background: u16,
}

impl KernelConfig {
    pub(super) fn new(version: Version, offered: InitFlags, used: InitFlags) -> KernelConfig {
        KernelConfig { version, offered, used, max_write_bytes: 4096, max_background: 16 }
    }

    /// The answer of a mount to a kernel that offers these features.
    pub fn negotiated(version: Version, offered: u64) -> KernelConfig {
        let always = InitFlags::FUSE_ASYNC_READ
            | InitFlags::FUSE_BIG_WRITES
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_INIT_EXT;
        let mut config = KernelConfig::new(version, InitFlags(offered), InitFlags(always.0 & offered));
        super::filesystem::negotiate(&mut config);
        config
    }

    pub fn kernel_abi(&self) -> Version {
        self.version
    }

    /// The features that are used.
    pub fn flags(&self) -> InitFlags {
        self.used
    }

    /// Fails with the features that the kernel lacks.
    pub fn add_capabilities(&mut self, flags: InitFlags) -> Result<(), InitFlags> {
        if !self.offered.contains(flags) {
            return Err(InitFlags(flags.0 & !self.offered.0));
        }
        self.used |= flags;
        Ok(())
    }

    pub fn set_max_write(&mut self, bytes: u32) {
        self.max_write_bytes = bytes;
    }

    pub fn set_max_background(&mut self, requests: u16) {
        self.max_background = requests;
    }

    /// The most bytes of one write, and the most requests in the background.
    pub fn limits(&self) -> (u32, u16) {
        (self.max_write_bytes, self.max_background)
    }

    /// `fuse_init_out`.
    fn answer(&self, read_ahead_bytes: u32) -> Vec<u8> {
        let halves = |a: u16, b: u16| [a.to_ne_bytes(), b.to_ne_bytes()].concat();
        let (flags, (write_bytes, background)) = (self.flags().bits(), self.limits());
        let pages = (write_bytes as usize).div_ceil(shards::fuse::page_bytes()) as u16;
        let time_granularity_ns = 1;
        [
            &Row::default().u32s(&[OURS.0, OURS.1, read_ahead_bytes, flags as u32])[..],
            &halves(background, background / 4 * 3),
            &Row::default().u32s(&[write_bytes, time_granularity_ns])[..],
            &halves(pages, 0),
            &Row::default().u32s(&[(flags >> 32) as u32, 0, 0, 0, 0, 0, 0, 0])[..],
        ]
        .concat()
    }
}

/// A mounted file system whose handshake is done.
pub(crate) struct Connection {
    /// One for each lane. Closing one aborts the requests that were read from it.
    pub devices: Vec<OwnedFd>,
    pub config: KernelConfig,
    pub place: MountPoint,
}

impl Connection {
    pub fn mount(source: &str, dir: &Path, options: &MountOptions, lanes: usize) -> io::Result<Connection> {
        let flags = options.remount_flags() - MsFlags::MS_REMOUNT;
        let words = Vec::from_iter((!options.only_owner).then_some("allow_other"));
        let first = Device::new(shards::fuse::mount(source, dir, flags, &words)?, None);
        let place = MountPoint::at(dir);
        let connect = || {
            let config = shake_hands(&first)?;
            // Where `/dev/fuse` can't be opened, lanes share one descriptor, and with it a lock in the kernel.
            let clone = |_| shards::host::clone_fuse(first.file.as_fd()).or_else(|_| first.file.try_clone());
            Ok((config, (1..lanes).map(clone).collect::<io::Result<Vec<OwnedFd>>>()?))
        };
        let (config, mut devices) = connect().inspect_err(|_: &io::Error| shards::fuse::detach(dir))?;
        devices.insert(0, first.file);
        place.read_far_ahead();
        Ok(Connection { devices, config, place })
    }

    pub fn notifier(&self) -> io::Result<Notifier> {
        Ok(Notifier(Arc::new(self.devices[0].try_clone()?)))
    }
}

fn shake_hands(device: &Device) -> io::Result<KernelConfig> {
    let mut buffer = vec![0; 64 << 10];
    let len = loop {
        match nix::unistd::read(&device.file, &mut buffer) {
            Err(Errno::EINTR) => {}
            read => break read?,
        }
    };
    let mut body = Body(&buffer[..len]);
    let head = body.head().filter(|head| head.op == INIT);
    let (Some(head), Some(7), Some(minor), Some(read_ahead_bytes), Some(flags)) =
        (head, body.u32(), body.u32(), body.u32(), body.u32())
    else {
        return Err(io::Error::other("the kernel does not speak version 7 of the FUSE protocol"));
    };
    let is_extended = InitFlags(flags.into()).contains(InitFlags::FUSE_INIT_EXT);
    let more = body.u32().filter(|_| is_extended).unwrap_or(0);
    let config = KernelConfig::negotiated(Version(7, minor), u64::from(more) << 32 | u64::from(flags));
    match device.write(head.unique, 0, &config.answer(read_ahead_bytes)) {
        true => Ok(config),
        false => Err(io::Error::other("the kernel has refused the FUSE handshake")),
    }
}

/// Tells the kernel of changes. Errors mostly say that it does not have the node.
#[derive(Clone)]
pub struct Notifier(Arc<OwnedFd>);

impl Notifier {
    /// Drops the attributes of a node, and its pages from `offset` on unless that is negative. `len` 0: to the end.
    pub fn inval_inode(&self, node: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        self.notify(NOTIFY_INVAL_INODE, Row::default().u64s(&[node.0, offset as u64, len as u64]), &[])
    }

    /// Makes the kernel look a name up again when it is next used. Waits for the lock of the directory.
    pub fn expire_entry(&self, parent: INodeNo, name: &[u8]) -> io::Result<()> {
        const EXPIRE_ONLY: u32 = 1;
        let mut fields = Row::default();
        fields.u64s(&[parent.0]).u32s(&[name.len() as u32, EXPIRE_ONLY]);
        self.notify(NOTIFY_INVAL_ENTRY, &fields, &[name, &[0]].concat())
    }

    /// Puts data into the kernel's cache of a file.
    pub fn store(&self, node: INodeNo, offset: u64, data: &[u8]) -> io::Result<()> {
        self.notify(NOTIFY_STORE, Row::default().u64s(&[node.0, offset]).u32s(&[data.len() as u32, 0]), data)
    }

    /// Makes the kernel send all requests again that were read and not answered (Linux 6.9).
    pub(super) fn resend(&self) -> io::Result<()> {
        self.notify(NOTIFY_RESEND, &[], &[])
    }

    fn notify(&self, code: u32, fields: &[u8], data: &[u8]) -> io::Result<()> {
        let mut head = Row::default();
        head.u32s(&[(16 + fields.len() + data.len()) as u32, code]).u64s(&[0]);
        nix::sys::uio::writev(&*self.0, &[IoSlice::new(&head), IoSlice::new(fields), IoSlice::new(data)])?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_has_the_length_of_the_kernel_and_only_features_that_it_offers() {
        let offered =
            InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP | InitFlags::FUSE_HAS_RESEND;
        let answer = KernelConfig::negotiated(Version(7, 40), offered.0).answer(9);
        let mut body = Body(&answer);
        let words: Vec<u32> = std::iter::from_fn(|| body.u32()).collect();
        assert_eq!((words.len(), &words[..4]), (16, &[7, 40, 9, 1 << 15][..]));
        assert_eq!((words[5], words[8]), (1 << 20, 1 << 4));
    }

    #[test]
    fn syncfs_is_asked_for_where_it_is_offered() {
        assert_eq!(KernelConfig::negotiated(Version(7, 47), 0b111 << 43).flags().bits(), 1 << 44);
    }
}
