//! Checks the path by which the kernel has reached a node, before a request acts on it ([`super::names`]).

use super::device::Reply;
use super::filesystem::Fs;
use super::requests::{Completion, wait};
use super::retries::Purpose;
use super::{attributes, create, directory, entries, open, threads};
use crate::call::{Call, Dentry};
use wire::FileId;

/// What a request does once its path is known to be current.
pub enum Action {
    Open { flags: i32 },
    OpenDirectory { handle: u64 },
    Create(create::Create),
    Truncate(attributes::SetAttr),
    Change(String, entries::Change),
}

/// A request that waits for [`Call::Revalidate`].
pub struct Check {
    action: Action,
    path: Vec<Dentry>,
    is_retry: bool,
}

/// Starts `action` if the names by which the kernel has reached these nodes still lead to them.
pub fn check(fs: &Fs, reply: Reply, files: &[FileId], action: Action) {
    let (path, is_retry) = fs.names.end_walk(reply.head().pid, files);
    // The predecessor may have carried the request out, and so have changed the path.
    if reply.is_resent() {
        return action.start(fs, reply, is_retry);
    }
    let check = Check { action, path, is_retry };
    // The truncation of an `open` is of a node that this process has given to the kernel, and can't be refused again.
    let follows_open =
        || matches!(check.action, Action::Truncate(_)) && fs.names.permissions(reply.node()).is_some();
    if !is_retry && fs.names.is_blind_to(files) && !follows_open() {
        return check.refuse(fs, reply);
    }
    if check.path.is_empty() {
        return check.action.start(fs, reply, is_retry);
    }
    // The kernel has checked the permissions by the attributes that it has cached. The second walk gives it new ones.
    let is_limited = check.action.purpose() == Purpose::MayOpen && !is_retry && reply.head().uid != 0;
    let permissions = is_limited.then(|| fs.names.permissions(reply.node())).flatten();
    fs.send(Call::Revalidate { path: check.path.clone(), permissions, done: wait(fs, reply, check) });
}

impl Check {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match completion.result() {
            Ok(true) => self.action.start(fs, reply, self.is_retry),
            Ok(false) => self.refuse(fs, reply),
            Err(error) => reply.fail(&error),
        }
    }

    /// Has the kernel walk the path again, if it can.
    fn refuse(self, fs: &Fs, reply: Reply) {
        let purpose = self.action.purpose();
        if !walks_again(reply.head().pid, purpose) {
            return self.action.start(fs, reply, self.is_retry);
        }
        let refused = matches!(purpose, Purpose::MayOpen | Purpose::Truncates).then_some(reply.node());
        fs.names.refuse_path(reply, purpose, refused, &self.path);
    }
}

impl Action {
    fn purpose(&self) -> Purpose {
        match self {
            Action::Open { .. } | Action::OpenDirectory { .. } => Purpose::MayOpen,
            Action::Create(_) => Purpose::Creates,
            Action::Truncate(_) => Purpose::Truncates,
            Action::Change(_, entries::Change::Link { .. }) => Purpose::Links,
            Action::Change(..) => Purpose::ChangesName,
        }
    }

    /// `is_retry`: the system call has had its `ESTALE`, and a file may be pinned for its thread.
    fn start(self, fs: &Fs, reply: Reply, is_retry: bool) {
        match self {
            Action::Open { flags } => open::start(fs, reply, flags, is_retry),
            Action::OpenDirectory { handle } => directory::opened(reply, handle),
            Action::Create(create) => create.start(fs, reply, is_retry),
            Action::Truncate(set) => set.start(fs, reply),
            Action::Change(name, change) => change.start(fs, reply, name),
        }
    }
}

/// Whether `ESTALE` makes the thread walk its path again. The truncation of an `open` follows a check of the same path, which
/// may have used up the one retry for another, outdated name of the file.
fn walks_again(pid: u32, purpose: Purpose) -> bool {
    let was_checked = purpose == Purpose::Truncates && threads::is_opening(pid);
    !(was_checked || threads::is_kernel(pid) || threads::opens_without_path(pid))
}
