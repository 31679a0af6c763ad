//! Keeps the kernel's cache of names from misleading programs (docs/decisions/015-what-leases-cover.md).
//!
//! The kernel uses names for [`TTL`] without asking. Before a request opens, truncates, removes or renames something,
//! and before a name is reported as absent, the path by which the kernel came is checked ([`super::dentries`]). If it
//! is outdated the answer is `ESTALE`, and the kernel walks the path again ([`super::retries`]). A lookup that may be for
//! a new name gets `ENOENT` instead ([`super::probe`]), and the request that makes the name is checked. When a lock is
//! granted, all that the kernel has cached expires.
//!
//! Invariant: every entry that the kernel gets is recorded, and so is every time it gets attributes.

use super::convert::{self, Attr, Overrides};
use super::dentries::{Dentries, Expiry, Key};
use super::device::{Lifetime, Reply};
use super::filesystem::TTL;
use super::kernel::INodeNo;
use super::pages::KernelPages;
use super::retries::{Purpose, Retries, Step};
use super::root::RootAttr;
use super::threads;
use crate::call::{Call, Dentry, Freshness, Permissions};
use crate::core::is_linked;
use crate::error::ClientError;
use shards::ring::Mailbox;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use wire::mds_api::{FileAttr, FileKind, mode_bits};
use wire::{FileId, Status};

#[derive(Clone)]
pub struct Names(Arc<Shared>);

struct Shared {
    over: Overrides,
    pages: KernelPages,
    /// Whether the kernel can expire a dentry without dropping it, which would detach what is mounted on it.
    can_expire: bool,
    root: RootAttr,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    dentries: Dentries,
    retries: Retries,
    /// Until then the kernel may use what a predecessor has given it, which `dentries` lacks.
    blind_until: Option<Instant>,
    /// Meanwhile a path that `dentries` lacks is walked again.
    refuses_unknown: bool,
}

impl State {
    fn is_blind_to(&self, file: FileId, now: Instant) -> bool {
        self.refuses_unknown
            && self.blind_until.is_some_and(|until| now < until)
            && !self.dentries.is_rooted(file)
    }
}

/// A lookup in progress.
pub struct Lookup {
    pid: u32,
    pub key: Key,
    epoch: u64,
    /// The node that the kernel has for the name. After any other answer it drops its dentry and asks again.
    cached: Option<FileId>,
    /// The thread has had an `ESTALE` a moment ago.
    was_refused: bool,
    /// This lookup belongs to its second walk.
    is_retry: bool,
    pub path: Vec<Dentry>,
    pub freshness: Freshness,
}

/// What the kernel must drop before it hears of a lock.
pub struct CacheDrop {
    expiry: Expiry,
    /// Files whose pages may be outdated.
    written: Vec<FileId>,
    blind: Duration,
}

fn describe(dentries: &mut Dentries, attr: &FileAttr, valid_until: Instant) {
    let lacks_acls = attr.mode & (mode_bits::ACCESS_ACL | mode_bits::DEFAULT_ACL) == 0;
    dentries.describe(
        attr.file,
        is_linked(attr),
        attr.mode & libc::S_ISGID != 0,
        lacks_acls.then_some(valid_until),
    );
    dentries.note_permissions(Permissions::of(attr));
}

impl Names {
    pub fn new(mailbox: Mailbox<Call>, over: Overrides, pages: KernelPages, can_expire: bool) -> Names {
        let root = RootAttr::new(mailbox);
        Names(Arc::new(Shared { over, pages, can_expire, root, state: Mutex::default() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("no panic under this lock")
    }

    pub fn root(&self) -> &RootAttr {
        &self.0.root
    }

    pub fn convert(&self, attr: &FileAttr) -> Attr {
        convert::attr(attr, self.0.over)
    }

    // Answers.

    /// To be noted when a request arrives whose answer has attributes.
    pub fn epoch(&self) -> u64 {
        self.state().dentries.epoch()
    }

    /// How long the kernel may use an answer that was requested in this epoch.
    pub fn lifetime(&self, epoch: u64, attr: &FileAttr) -> Lifetime {
        let state = self.state();
        let ttl = if epoch == state.dentries.epoch() { TTL } else { Duration::ZERO };
        // The kernel follows a symbolic link by itself, and no later request shows that it did. Nor does one show by which
        // hard link it came.
        let is_unchecked = attr.kind == FileKind::Symlink
            || is_linked(attr)
            || state.retries.exempts(attr.file, Instant::now());
        // The kernel does not hear that a direct write or `fallocate` has cleared a set-ID bit.
        let is_set_id = attr.kind == FileKind::File && attr.mode & 0o6000 != 0;
        let unless = |is_uncached| if is_uncached { Duration::ZERO } else { ttl };
        Lifetime { name: unless(is_unchecked), attr: unless(is_set_id) }
    }

    /// The kernel has accepted an entry.
    pub fn given(&self, key: Option<Key>, attr: &FileAttr, lifetime: Lifetime) {
        let is_directory = attr.kind == FileKind::Directory;
        let (dentries, now) = (&mut self.state().dentries, Instant::now());
        let is_hard_link = key.is_some() && is_linked(attr);
        dentries.entry_given(key, attr.file, is_directory, lifetime.name, now);
        if is_hard_link {
            dentries.given_as_hard_link(attr.file);
        }
        describe(dentries, attr, now + lifetime.attr);
    }

    pub fn reply_entry(&self, reply: Reply, key: Option<Key>, attr: &FileAttr, lifetime: Lifetime) {
        if reply.entry(&self.convert(attr), lifetime) {
            self.given(key, attr, lifetime);
        }
    }

    /// False if nobody waits for it any more.
    pub fn reply_attr(&self, reply: Reply, attr: &FileAttr, epoch: u64) -> bool {
        self.0.root.learn(attr);
        let (ttl, now) = (self.lifetime(epoch, attr).attr, Instant::now());
        let mut state = self.state();
        state.dentries.attr_given(attr.file, now);
        describe(&mut state.dentries, attr, now + ttl);
        drop(state);
        reply.attr(&self.convert(attr), ttl)
    }

    /// Whether the kernel's attributes of a node say that it has no ACL. The kernel asks for one whenever it has read
    /// attributes and checks the permissions of somebody else than the owner. A mode from `-m` replaces ACLs too.
    pub fn lacks_acls(&self, file: FileId) -> bool {
        self.0.over.mode.is_some() || self.state().dentries.lacks_acls(file, Instant::now())
    }

    /// This host may have given the node an ACL.
    pub fn doubt_acls(&self, file: FileId) {
        self.state().dentries.doubt_acls(file);
    }

    pub fn is_set_gid(&self, file: FileId) -> bool {
        self.state().dentries.is_set_gid(file)
    }

    pub fn file_of(&self, key: &Key) -> Option<FileId> {
        self.state().dentries.file_of(key)
    }

    pub fn is_linked(&self, key: &Key) -> bool {
        self.state().dentries.is_linked(key)
    }

    /// The directory above a directory, if the kernel came from there.
    pub fn parent(&self, directory: FileId) -> Option<FileId> {
        if directory == wire::ROOT { Some(directory) } else { self.state().dentries.parent(directory) }
    }

    /// Fails a request about a node. If the node is gone, another host may have given its name to another one.
    pub fn reply_error(&self, reply: Reply, error: &ClientError) {
        match error.status() {
            Some(Status::NotFound) => self.look_up_again(reply),
            _ => reply.error(convert::errno(error)),
        }
    }

    /// Makes the kernel walk the path again.
    pub fn look_up_again(&self, reply: Reply) {
        self.refuse_path(reply, Purpose::MayOpen, None, &[]);
    }

    /// The same because `path` is outdated, which has led to the node `refused`.
    pub fn refuse_path(&self, reply: Reply, purpose: Purpose, refused: Option<FileId>, path: &[Dentry]) {
        self.state().retries.begin(reply.head().pid, purpose, refused, path, Instant::now());
        reply.error(libc::ESTALE);
    }

    // Changes of the kernel's cache.

    pub fn forget(&self, file: FileId, lookups: u64) {
        self.state().dentries.forget(file, lookups);
    }

    pub fn removed(&self, key: &Key) {
        self.state().dentries.removed(key);
    }

    pub fn renamed(&self, from: Key, to: Key, exchange: bool) {
        self.state().dentries.renamed(from, to, exchange);
    }

    // Takeover.

    pub fn list(&self, each: &mut dyn FnMut(FileId, u64, Option<&Key>)) {
        self.state().dentries.list(Instant::now(), each);
    }

    pub fn restore(&self, file: FileId, lookups: u64, key: Option<Key>) {
        self.state().dentries.restore(file, lookups, key, Instant::now());
    }

    /// The predecessor has died with its mirror: what the kernel has cached can't be expired, only waited out.
    pub fn begin_blind(&self, refuses_unknown: bool) {
        let mut state = self.state();
        (state.blind_until, state.refuses_unknown) = (Some(Instant::now() + TTL), refuses_unknown);
    }

    // Checks.

    /// Whether the kernel may have reached one of these nodes by names that only a predecessor knew.
    pub fn is_blind_to(&self, files: &[FileId]) -> bool {
        let state = self.state();
        state.refuses_unknown && files.iter().any(|file| state.is_blind_to(*file, Instant::now()))
    }

    pub fn permissions(&self, file: FileId) -> Option<Permissions> {
        self.state().dentries.permissions(file)
    }

    pub fn begin_lookup(&self, pid: u32, key: Key) -> Lookup {
        let now = Instant::now();
        let mut state = self.state();
        let State { dentries, retries, .. } = &mut *state;
        let (retry, second_walk) = retries.lookup(pid, &key, now);
        let path = dentries.path(&[key.0], |file| retry.is_some_and(|retry| retry.is_exempt(file)), now);
        let (cached, was_refused) = (dentries.cached(&key, now), retry.is_some());
        // The kernel asks for a name that it trusts only if it must know: for `O_EXCL`, or the target of a rename.
        let must_know = cached.is_some_and(|(_, is_trusted)| is_trusted);
        let freshness = second_walk.unwrap_or(if must_know { Freshness::Exact } else { Freshness::Cached });
        let (epoch, cached, is_retry) =
            (dentries.epoch(), cached.map(|(file, _)| file), second_walk.is_some());
        Lookup { pid, key, epoch, cached, was_refused, is_retry, path, freshness }
    }

    pub fn absent_by_outdated_path(&self, lookup: Lookup, reply: Reply) {
        self.state().dentries.note_moved(lookup.key.0, Instant::now());
        self.refuse(lookup, libc::ENOENT, None, reply);
    }

    /// `purpose`: the error makes the kernel walk the path again.
    pub fn refuse(&self, lookup: Lookup, errno: i32, purpose: Option<Purpose>, reply: Reply) {
        let (pid, now) = (lookup.pid, Instant::now());
        let mut state = self.state();
        state.dentries.outdated(&lookup.key, lookup.cached, now);
        match purpose {
            _ if lookup.cached.is_some() => state.retries.answered(pid, Step::Passed, now),
            Some(purpose) => state.retries.begin(pid, purpose, None, &lookup.path, now),
            None => state.retries.answered(pid, Step::Last(None), now),
        }
        drop(state);
        reply.error(errno);
    }

    /// Another host has renamed a file from a to b, and the kernel still has it as a. If a program renames a to b, the
    /// kernel finds the same node twice and reports success without asking.
    fn would_rename_to_itself(&self, lookup: &Lookup, attr: &FileAttr) -> bool {
        let is_known_twice = attr.links == 1 && self.state().dentries.has_other_name(attr.file, &lookup.key);
        is_known_twice && !lookup.was_refused && threads::is_renaming(lookup.pid)
    }

    pub fn found(&self, lookup: Lookup, attr: &FileAttr, reply: Reply) {
        if self.would_rename_to_itself(&lookup, attr) {
            return self.refuse(lookup, libc::ESTALE, Some(Purpose::ChangesName), reply);
        }
        let is_replaced = lookup.cached.is_some_and(|cached| cached != attr.file);
        let step = match attr.kind {
            FileKind::Directory => Step::Directory(attr.file),
            FileKind::Symlink => Step::Passed,
            _ if is_replaced => Step::Replaced(attr.file),
            _ => Step::Last(Some(attr.file)),
        };
        self.state().retries.answered(lookup.pid, step, Instant::now());
        let mut lifetime = self.lifetime(lookup.epoch, attr);
        if lookup.is_retry || is_replaced {
            lifetime.name = Duration::ZERO;
        }
        if is_replaced {
            // The kernel only compares the nodes: it forgets this one at once, and asks again. If it had dropped its dentry
            // already, it keeps this one, which is not recorded and so must not be cached.
            self.state().dentries.outdated(&lookup.key, lookup.cached, Instant::now());
            return self.reply_entry(reply, None, attr, lifetime);
        }
        self.reply_entry(reply, Some(lookup.key), attr, lifetime);
    }

    /// The nodes to check before a name is made in `parent`, for the file `linked` or a new one. The lookup of the absent
    /// name has checked the path to `parent`, and a second walk has found the file itself.
    pub fn unchecked(&self, pid: u32, parent: FileId, linked: Option<FileId>) -> Vec<FileId> {
        let (state, now) = (self.state(), Instant::now());
        let retried = state.retries.purpose(pid, now);
        // The second walk of a `link` ends, for `retries`, with the first of its two paths.
        let is_relinking = linked.is_some() && retried == Some(Purpose::Links);
        let may_have_moved = state.dentries.has_moved(parent, now) || state.is_blind_to(parent, now);
        let has_moved = may_have_moved && !is_relinking;
        linked.filter(|_| retried.is_none()).into_iter().chain(has_moved.then_some(parent)).collect()
    }

    /// The request that a walk was for has arrived. Returns the names to check, by which the kernel has reached these
    /// nodes, and whether the system call has had its `ESTALE` already.
    pub fn end_walk(&self, pid: u32, files: &[FileId]) -> (Vec<Dentry>, bool) {
        let (mut state, now) = (self.state(), Instant::now());
        let retry = state.retries.end(pid, now);
        let path = state.dentries.path(files, |file| retry.as_ref().is_some_and(|r| r.is_exempt(file)), now);
        (path, retry.is_some())
    }

    /// A lock was granted. `written`: the open files that other hosts may have written to. `None`: the kernel has cached
    /// nothing.
    pub fn begin_cache_drop(&self, mut written: Vec<FileId>) -> Option<CacheDrop> {
        written.extend(self.0.pages.being_dropped());
        let (mut state, now) = (self.state(), Instant::now());
        let expiry = state.dentries.begin_expiry(now);
        let blind = state.blind_until.map_or(Duration::ZERO, |until| until.duration_since(now));
        let is_empty = written.is_empty() && expiry.attributes.is_empty() && blind.is_zero();
        (!is_empty).then_some(CacheDrop { expiry, written, blind })
    }

    /// Not for the client's thread: the kernel waits for directories and pages that wait for that thread.
    pub fn drop_caches(&self, CacheDrop { expiry, written, blind }: CacheDrop) {
        std::thread::sleep(blind);
        // Errors say that the kernel does not have the name or node any more.
        let kernel = &self.0.pages.kernel;
        for (parent, name) in expiry.names.iter().filter(|_| self.0.can_expire) {
            let _ = kernel.expire_entry(INodeNo(parent.0), &wire::name::to_bytes(name));
        }
        expiry.attributes.iter().for_each(|file| drop(kernel.inval_inode(INodeNo(file.0), -1, 0)));
        written.iter().for_each(|file| drop(kernel.inval_inode(INodeNo(file.0), 0, 0)));
        self.state().dentries.end_expiry(expiry.serial);
    }
}
