//! Runs a [`PosixChange`], and adds to attributes what feature level 4 knows of a file (docs/internals/posix.md).
//!
//! Invariant: below level 4 nothing here changes an answer or the state.

use super::answer::{Effect, Refusal, refuse};
use super::data::{Body, Inode};
use super::runs::Runs;
use super::{Op, Reply, State, acl, files};
use wire::mds_api::{FULL, FileAttr, FileKind, LeaseMode, MdsReply, PosixChange, Special, mode_bits};
use wire::{BLOCK_BYTES, ClientId, Feature, FileId, LeaseId, Status};

/// The extended attribute with the last [`PosixChange::SetFill`], as a u32; absent for [`FULL`]. Clones inherit it, and
/// mounts don't show it.
pub(super) const FILL_XATTR: &str = "pstorage.fill";
const SET_GROUP_ID: u32 = 0o2000;

impl State {
    pub(super) fn has_posix(&self) -> bool {
        self.level().has(Feature::Posix)
    }

    /// Checks a name for a directory entry, which may stand for bytes that are not UTF-8 ([`wire::name`]).
    pub(super) fn check_new_name(&self, name: &str) -> Result<(), Refusal> {
        match self.has_posix() && wire::name::is_valid(name) {
            true => Ok(()),
            false => files::check_name(name),
        }
    }

    pub(super) fn attr_of(&self, file: FileId, inode: &Inode) -> FileAttr {
        let mut attr = inode.attr(file);
        if !self.has_posix() {
            return attr;
        }
        let immutable = if self.is_immutable(file) { mode_bits::IMMUTABLE } else { 0 };
        attr.mode = attr.mode & mode_bits::STORED | acl::bits_of(inode) | immutable;
        if self.is_linked(file) {
            attr.links = self.link_count(file);
        }
        match &inode.body {
            Body::Symlink { target } => attr.size_bytes = wire::name::to_bytes(target).len() as u64,
            Body::File { chunks, .. } => {
                if inode.xattr(wire::encryption::KEY_XATTR).is_some() {
                    attr.mode |= mode_bits::ENCRYPTED;
                }
                if let Some(&fill) = inode.xattr(FILL_XATTR).and_then(|bytes| bytes.first_chunk()) {
                    attr.allocated_bytes = used_bytes(&attr, chunks, u32::from_le_bytes(fill));
                }
            }
            Body::Directory { .. } | Body::Special(_) => {}
        }
        attr
    }

    pub(super) fn posix_op(
        &mut self,
        client: ClientId,
        now_ms: u64,
        change: &PosixChange,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let now = (now_ms as i64).saturating_mul(1_000_000);
        match *change {
            PosixChange::Link { file, parent, ref name } => {
                self.link(client, file, (parent, name), now, effects)
            }
            PosixChange::CreateUnnamed { parent, mode, uid, gid } => {
                self.create_unnamed(client, parent, (mode, uid, gid), now)
            }
            PosixChange::RenameWhiteout { from_parent, ref from_name, uid, gid, .. } => {
                let rename = change.as_rename(client).as_ref().and_then(Op::from_request);
                let (_, rename) = rename.expect("a whiteout comes with a rename");
                let Reply::Wire(mut reply) = self.run(client, now_ms, &rename, effects) else {
                    unreachable!("a rename has no maps")
                };
                if let MdsReply::Renamed { from, .. } = &mut reply {
                    let body = Body::Special(Special::CharacterDevice { device: 0 });
                    let whiteout = self.new_inode(from_parent, body, (0, uid, gid), now)?;
                    self.link_into(whiteout, from_parent, from_name, now);
                    from.attr = self.attr(from_parent)?;
                }
                Ok(reply)
            }
            PosixChange::SetImmutable { file, is_immutable } => {
                self.set_immutable(client, file, is_immutable, now)
            }
            PosixChange::SetFill { file, lease, fill } => self.set_fill(client, file, lease, fill),
            PosixChange::ShareChunks { from, to, lease, size_bytes, offset, end } => {
                self.share_chunks(client, from, (to, lease, size_bytes), offset..end, effects)
            }
        }
    }

    /// Makes a file without a name, with what it inherits from a directory.
    fn new_inode(
        &mut self,
        directory: FileId,
        body: Body,
        (mode, uid, gid): (u32, u32, u32),
        now: i64,
    ) -> Result<FileId, Refusal> {
        let above = self.inode(directory)?;
        let gid = if above.mode & SET_GROUP_ID == 0 { gid } else { above.gid };
        let bare = Inode::new(body, above.policy, above.chunk_bytes, FileId(0));
        let mut inode = Inode { mode, uid, gid, atime_ns: now, mtime_ns: now, ctime_ns: now, ..bare };
        acl::inherit(above, &mut inode);
        let file = FileId(self.data.counters.next_file);
        self.data.counters.next_file += 1;
        self.inherit_key(directory, file, &mut inode, now);
        self.data.inodes.insert(file, inode);
        Ok(file)
    }

    fn create_unnamed(
        &mut self,
        client: ClientId,
        parent: FileId,
        owner: (u32, u32, u32),
        now: i64,
    ) -> Result<MdsReply, Refusal> {
        self.check_directory(parent)?;
        // Only the end of its lease deletes the file.
        if !self.session_exists(client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        let file =
            self.new_inode(parent, Body::File { size_bytes: 0, chunks: Runs::default() }, owner, now)?;
        let lease = Some(self.open(client, file, LeaseMode::Write)?);
        Ok(MdsReply::Created { attr: self.attr(file)?, lease, first: None, directory: None })
    }

    /// The ctime stays: backup programs would take the file for changed.
    fn set_fill(
        &mut self,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        fill: u32,
    ) -> Result<MdsReply, Refusal> {
        if !self.holds(client, file, lease) || self.inode(file)?.kind() != FileKind::File {
            return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
        }
        self.inode_mut(file)?.change_extras(|extras| match fill {
            FULL.. => extras.xattrs.remove(FILL_XATTR),
            _ => extras.xattrs.insert(FILL_XATTR.into(), fill.to_le_bytes().into()),
        });
        self.attr(file).map(MdsReply::Attr)
    }
}

/// The space that a file's data takes. Never 0 if it has a chunk: GNU tar does not read a file without blocks, and a
/// client takes it for one without data.
fn used_bytes(attr: &FileAttr, chunks: &Runs, fill: u32) -> u64 {
    let (block, chunk_bytes) = (BLOCK_BYTES as u64, u64::from(attr.chunk_bytes));
    let in_last = attr.size_bytes % chunk_bytes;
    let has_last = u32::try_from(attr.size_bytes / chunk_bytes).is_ok_and(|last| chunks.contains(last));
    let behind_end = if has_last { chunk_bytes - in_last.next_multiple_of(block) } else { 0 };
    let blocks = (chunks.len() * chunk_bytes - behind_end) / block;
    let used = (u128::from(blocks) * u128::from(fill)).div_ceil(FULL.into()) as u64;
    used.max(1).saturating_mul(block).min(attr.allocated_bytes)
}
