//! Clones of files: they share the chunks of the original until one of them writes (docs/internals/clones.md).

use crate::state::answer::{Effect, Refusal, refuse, refuse_name};
use crate::state::chunks::Chunks;
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Inode, Namespace};
use wire::mds_api::{ClientNote, FileAttr, LeaseMode};
use wire::{FileId, ROOT, Status};

/// Makes a file with the current contents of another one.
pub(in crate::state) fn clone_file(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &Leases,
    file: FileId,
    parent: FileId,
    name: &str,
    now: i64,
    effects: &mut Vec<Effect>,
) -> Result<FileAttr, Refusal> {
    namespace.check_new_name(name)?;
    if namespace.entry(parent, name)?.is_some() {
        return refuse_name(Status::Exists, name);
    }
    if namespace.inode(parent)?.parent == FileId(0) && parent != ROOT {
        return refuse(Status::NotFound, "the directory was removed");
    }
    let original = namespace.inode(file)?;
    let Body::File { chunks: runs, .. } = &original.body else {
        return refuse(Status::InvalidArgument, "the original is not a regular file");
    };
    if let Some(lease) = original.leases().iter().find(|l| l.mode == LeaseMode::Write && !l.settled) {
        let holder = leases.given_host(lease.client).unwrap_or("a host");
        effects.push(Effect::TellClient { client: lease.client, note: ClientNote::Settle { file } });
        // Without its path: finding that takes long in large directories, and the request is repeated.
        let detail = format!(
            "the original is open for writing on {holder} (client {}), which did not pause its writes for the \
                 clone: check that host, or stop the program that uses the file there",
            lease.client
        );
        return refuse(Status::FileBusy, detail);
    }
    let settled = original.leases().iter().filter(|l| l.settled);
    effects.extend(settled.map(|l| Effect::TellClient { client: l.client, note: ClientNote::GoOn { file } }));
    let runs = runs.clone();
    let clone = Inode { atime_ns: now, mtime_ns: now, ctime_ns: now, ..original.copy_in(parent) };
    let id = namespace.create(clone);
    namespace.insert_name(parent, name, id, now);
    chunks.share_with_copy(file, id, &runs);
    namespace.copy_space(file, id);
    namespace.attr(id)
}
