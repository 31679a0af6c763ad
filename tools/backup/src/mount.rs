//! Shows all backups of a repository as a read-only file system, and fetches what is read.
//!
//! The root has a directory for each backup. That of a file holds the file under its own name. An inode's number is that of
//! its backup in the upper half, and of its entry in the lower one.

use crate::manifest::{Entry, Manifest, Node};
use crate::reader::{Reader, data_cipher};
use crate::repository::Repository;
use crate::{Error, Result};
use client::keys::{Cipher, Keyring};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, Request,
};
use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// What is fetched at once, and how many such pieces are kept.
const PIECE_BYTES: u64 = 1 << 20;
const MAX_PIECES: usize = 64;
/// How long the list of backups is believed.
const LISTED_FOR: Duration = Duration::from_secs(2);
const THREADS: usize = 8;

type Answer<T> = std::result::Result<T, Errno>;
/// Whoever gets it first fetches it, and the others wait.
type Piece = Arc<OnceLock<Result<Vec<u8>>>>;

/// A backup whose manifest was read. Its first entry is a directory.
struct Tree {
    cluster: String,
    entries: Vec<Entry>,
    /// For each directory, its names in order with their entries. A hard link has that of its first name.
    children: HashMap<usize, Vec<(Vec<u8>, usize)>>,
    names: Vec<u32>,
}

impl Tree {
    fn of(Manifest { name, cluster, path, mut entries, left_out, .. }: Manifest) -> Tree {
        for file in left_out {
            shards::input::warn(&format!(
                "{name} has left out {}, and has at most an earlier version",
                file.path
            ));
        }
        if entries[0].node != Node::Directory {
            let directory =
                Entry { node: Node::Directory, mode: 0o755, xattrs: Vec::new(), ..entries[0].clone() };
            entries[0].path =
                path.rsplit('/').next().filter(|name| wire::name::is_valid(name)).unwrap_or("file").into();
            entries.insert(0, directory);
        }
        let numbers: HashMap<&str, usize> = entries.iter().map(|entry| &*entry.path).zip(0..).collect();
        let (mut children, mut names) = (HashMap::<usize, Vec<_>>::new(), vec![0; entries.len()]);
        for entry in &entries[1..] {
            let (above, name) = entry.path.rsplit_once('/').unwrap_or(("", &entry.path));
            let number = numbers[if let Node::Link(to) = &entry.node { &**to } else { &*entry.path }];
            children.entry(numbers[above]).or_default().push((wire::name::to_bytes(name).to_vec(), number));
            names[number] += 1;
        }
        children.values_mut().for_each(|names| names.sort_unstable());
        Tree { cluster, entries, children, names }
    }

    fn children_of(&self, number: usize) -> &[(Vec<u8>, usize)] {
        self.children.get(&number).map_or(&[], Vec::as_slice)
    }

    fn attr(&self, ino: INodeNo, number: usize) -> FileAttr {
        let entry = &self.entries[number];
        let (kind, size, rdev) = match &entry.node {
            Node::File(contents) => (FileType::RegularFile, contents.size, 0),
            Node::Directory => (FileType::Directory, 0, 0),
            Node::Symlink(target) => (FileType::Symlink, wire::name::to_bytes(target).len() as u64, 0),
            Node::Link(_) => unreachable!("a link has the number of its first name"),
            Node::Fifo => (FileType::NamedPipe, 0, 0),
            Node::Socket => (FileType::Socket, 0, 0),
            Node::CharacterDevice(device) => (FileType::CharDevice, 0, *device),
            Node::BlockDevice(device) => (FileType::BlockDevice, 0, *device),
        };
        let time = |ns: i64| UNIX_EPOCH + Duration::from_nanos(ns.max(0) as u64);
        let blocks = entry.contents().map_or(0, |contents| contents.data_bytes().div_ceil(512));
        let (perm, nlink, atime) = (entry.mode as u16, self.names[number].max(1), time(entry.atime_ns));
        FileAttr {
            size,
            blocks,
            atime,
            kind,
            perm,
            nlink,
            uid: entry.uid,
            gid: entry.gid,
            rdev,
            ..directory(ino, time(entry.mtime_ns))
        }
    }
}

fn directory(ino: INodeNo, time: SystemTime) -> FileAttr {
    let (atime, mtime, ctime, crtime, kind) = (time, time, time, time, FileType::Directory);
    let (uid, gid, blksize) =
        (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw(), PIECE_BYTES as u32);
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime,
        mtime,
        ctime,
        crtime,
        kind,
        perm: 0o555,
        nlink: 1,
        uid,
        gid,
        rdev: 0,
        blksize,
        flags: 0,
    }
}

#[derive(Default)]
struct Backups {
    /// All that were ever listed, by their numbers.
    known: Vec<(String, Option<Arc<Tree>>)>,
    listed: Vec<usize>,
    listed_at: Option<Instant>,
}

struct Mounted {
    repository: Repository,
    reader: Reader,
    keyring_of: Box<dyn Fn(&str) -> Keyring + Send + Sync>,
    since: SystemTime,
    backups: Mutex<Backups>,
    /// Of the encrypted files that are open, with the number of opens.
    ciphers: Mutex<HashMap<INodeNo, (Arc<Cipher>, u32)>>,
    pieces: Mutex<VecDeque<((INodeNo, u64), Piece)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic under this lock")
}

/// A program gets only the number.
fn logged(errno: i32) -> impl Fn(Error) -> Errno {
    move |error| {
        shards::input::warn(&error.to_string());
        Errno::from_i32(errno)
    }
}

fn inode(backup: usize, entry: usize) -> INodeNo {
    INodeNo((backup as u64 + 1) << 32 | entry as u64)
}

impl Mounted {
    /// The names of the backups, with their numbers.
    fn listed(&self, may_refresh: bool) -> Answer<Vec<(String, usize)>> {
        if may_refresh && lock(&self.backups).listed_at.is_none_or(|at| at.elapsed() >= LISTED_FOR) {
            let names = self.repository.names().map_err(logged(libc::EIO))?;
            let Backups { known, listed, listed_at } = &mut *lock(&self.backups);
            let numbers: HashMap<String, usize> =
                known.iter().map(|(name, _)| name.clone()).zip(0..).collect();
            let mut number_of = |name: String| {
                numbers.get(&name).copied().unwrap_or_else(|| {
                    known.push((name, None));
                    known.len() - 1
                })
            };
            *listed =
                names.into_iter().filter(|name| crate::manifest::is_name(name)).map(&mut number_of).collect();
            *listed_at = Some(Instant::now());
        }
        let backups = lock(&self.backups);
        Ok(backups.listed.iter().map(|number| (backups.known[*number].0.clone(), *number)).collect())
    }

    /// The backup's number, its tree, and the entry's number.
    fn find(&self, ino: INodeNo) -> Answer<(usize, Arc<Tree>, usize)> {
        let backup = ((ino.0 >> 32) as usize).checked_sub(1).ok_or(Errno::EISDIR)?;
        let (name, tree) = lock(&self.backups).known.get(backup).cloned().ok_or(Errno::ENOENT)?;
        let tree = match tree {
            Some(tree) => tree,
            None => {
                let tree = Arc::new(Tree::of(self.repository.manifest(&name).map_err(logged(libc::EIO))?));
                lock(&self.backups).known[backup].1.get_or_insert(tree).clone()
            }
        };
        Ok((backup, tree, ino.0 as u32 as usize))
    }

    /// Listing the backups reads no manifest.
    fn attr(&self, ino: INodeNo) -> Answer<FileAttr> {
        match ino == INodeNo::ROOT || ino.0 as u32 == 0 {
            true => Ok(directory(ino, self.since)),
            false => self.find(ino).map(|(_, tree, number)| tree.attr(ino, number)),
        }
    }

    fn child(&self, parent: INodeNo, name: &[u8]) -> Answer<INodeNo> {
        if parent == INodeNo::ROOT {
            let found = self.listed(true)?.into_iter().find(|(listed, _)| listed.as_bytes() == name);
            return found.map(|(_, backup)| inode(backup, 0)).ok_or(Errno::ENOENT);
        }
        let (backup, tree, number) = self.find(parent)?;
        let children = tree.children_of(number);
        let at = children.binary_search_by(|(other, _)| other[..].cmp(name)).map_err(|_| Errno::ENOENT)?;
        Ok(inode(backup, children[at].1))
    }

    fn list(&self, ino: INodeNo, offset: u64, reply: &mut ReplyDirectory) -> Answer<()> {
        let dots = [".", ".."].map(|dots| (dots.as_bytes(), ino, FileType::Directory));
        let mut fill = |all: &mut dyn Iterator<Item = (&[u8], INodeNo, FileType)>| {
            let mut rest = dots.into_iter().chain(all).zip(1..).skip(offset as usize);
            Ok(_ = rest.any(|((name, ino, kind), next)| reply.add(ino, next, kind, OsStr::from_bytes(name))))
        };
        if ino == INodeNo::ROOT {
            let listed = self.listed(offset == 0)?;
            return fill(
                &mut listed
                    .iter()
                    .map(|(name, backup)| (name.as_bytes(), inode(*backup, 0), FileType::Directory)),
            );
        }
        let (backup, tree, number) = self.find(ino)?;
        let children = tree.children_of(number).iter();
        fill(
            &mut children
                .map(|(name, child)| (&name[..], inode(backup, *child), tree.attr(ino, *child).kind)),
        )
    }

    fn unlock(&self, ino: INodeNo) -> Answer<()> {
        let (_, tree, number) = self.find(ino)?;
        let cipher = data_cipher(&tree.entries[number], &(self.keyring_of)(&tree.cluster))
            .map_err(logged(libc::ENOKEY))?;
        cipher
            .into_iter()
            .for_each(|cipher| lock(&self.ciphers).entry(ino).or_insert((Arc::new(cipher), 0)).1 += 1);
        Ok(())
    }

    fn piece(&self, ino: INodeNo, start: u64) -> Piece {
        let mut pieces = lock(&self.pieces);
        pieces.retain(|(_, piece)| piece.get().is_none_or(Result::is_ok));
        let known = pieces.iter().position(|(key, _)| *key == (ino, start)).and_then(|at| pieces.remove(at));
        let piece = known.map(|(_, piece)| piece).unwrap_or_default();
        pieces.push_front(((ino, start), piece.clone()));
        pieces.truncate(MAX_PIECES);
        piece
    }

    fn read_bytes(&self, ino: INodeNo, offset: u64, len: u32) -> Answer<Vec<u8>> {
        let (_, tree, number) = self.find(ino)?;
        let entry = &tree.entries[number];
        let contents = entry.contents().ok_or(Errno::EINVAL)?;
        let cipher = lock(&self.ciphers).get(&ino).map(|(cipher, _)| cipher.clone());
        if cipher.is_none() && entry.key().is_some() {
            return Err(Errno::from_i32(libc::ENOKEY));
        }
        let (end, mut bytes) = (contents.size.min(offset.saturating_add(len.into())), Vec::new());
        for start in
            (offset / PIECE_BYTES * PIECE_BYTES..end).step_by(PIECE_BYTES as usize).filter(|_| offset < end)
        {
            let fetch = |range| {
                let mut piece = vec![0; PIECE_BYTES as usize];
                let mut take = |at: u64, data: &[u8]| {
                    Ok(piece[(at - start) as usize..][..data.len()].copy_from_slice(data))
                };
                self.reader.plain_extents((entry, contents), cipher.as_deref(), range, &mut take)?;
                Ok(piece)
            };
            let piece = self.piece(ino, start);
            let wanted = offset.max(start)..end.min(start + PIECE_BYTES);
            let within = (wanted.start - start) as usize..(wanted.end - start) as usize;
            match piece.get_or_init(|| fetch(start..start + PIECE_BYTES)) {
                Ok(piece) => bytes.extend_from_slice(&piece[within]),
                // The damage may be in another extent of the piece.
                Err(fault) if fault.is_of_one_object() => {
                    bytes.extend_from_slice(&fetch(wanted).map_err(logged(libc::EIO))?[within])
                }
                Err(other) => return Err(logged(libc::EIO)(other.clone())),
            }
        }
        Ok(bytes)
    }
}

impl Filesystem for Mounted {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let valid_for = if parent == INodeNo::ROOT { LISTED_FOR } else { Duration::from_secs(3600) };
        match self.child(parent, name.as_bytes()).and_then(|ino| self.attr(ino)) {
            Ok(attr) => reply.entry(&valid_for, &attr, Generation(0)),
            Err(errno) => reply.error(errno),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attr(ino) {
            Ok(attr) => reply.attr(&Duration::from_secs(3600), &attr),
            Err(errno) => reply.error(errno),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        match self.find(ino).map(|(_, tree, number)| tree.entries[number].node.clone()) {
            Ok(Node::Symlink(target)) => reply.data(&wire::name::to_bytes(&target)),
            other => reply.error(other.err().unwrap_or(Errno::EINVAL)),
        }
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        match self.list(ino, offset, &mut reply) {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.unlock(ino) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(errno) => reply.error(errno),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        lock(&self.ciphers).retain(|file, (_, opens)| {
            *opens -= u32::from(*file == ino);
            *opens > 0
        });
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.read_bytes(ino, offset, len) {
            Ok(bytes) => reply.data(&bytes),
            Err(errno) => reply.error(errno),
        }
    }
}

/// Serves until the directory is unmounted, or the process gets a signal to end. Call it before any thread starts.
/// `keyring_of` gets the name of a backup's cluster.
pub fn serve(
    repository: &Repository,
    (directory, allows_others): (&Path, bool),
    keyring_of: impl Fn(&str) -> Keyring + Send + Sync + 'static,
    on_mounted: impl FnOnce(),
) -> Result<()> {
    shards::host::block_termination_signals();
    let failed = |error: std::io::Error| Error::Io { path: directory.into(), source: error.into() };
    let (reader, keyring_of, since) = (Reader::new(repository), Box::new(keyring_of), SystemTime::now());
    let (backups, ciphers, pieces) = Default::default();
    let mounted =
        Mounted { repository: repository.clone(), reader, keyring_of, since, backups, ciphers, pieces };
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::RO,
        MountOption::NoDev,
        MountOption::NoSuid,
        MountOption::FSName("pstorage-backup".into()),
    ];
    config.acl = if allows_others { fuser::SessionACL::All } else { fuser::SessionACL::Owner };
    config.mount_options.extend(allows_others.then_some(MountOption::DefaultPermissions));
    config.n_threads = Some(THREADS);
    let mut session = fuser::Session::new(mounted, directory, &config).map_err(failed)?;
    let (mut unmounter, path) = (session.unmount_callable(), directory.to_path_buf());
    std::thread::spawn(move || {
        shards::host::wait_for_termination();
        // Programs that still have a file open get errors.
        if nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH).is_err() {
            let _ = unmounter.unmount();
        }
        std::process::exit(0);
    });
    on_mounted();
    session.run().map_err(failed)
}
