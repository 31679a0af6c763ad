//! Clears set-ID bits where the kernel leaves that to the file system (`FUSE_HANDLE_KILLPRIV_V2`), and the MDS can't
//! decide: it does not know the caller.

use super::device::Head;
use super::names::Names;
use super::threads;
use crate::call::{Call, Handle};
use crate::core::refuse;
use crate::error::Result;
use wire::FileId;
use wire::mds_api::{AttrChange, FileAttr};

/// Sends a change of data that is no write. It clears set-ID bits too, but the kernel says when only for writes.
pub fn drop_before(names: &Names, head: Head, handle: Handle, call: Call) {
    if head.uid == 0 {
        return names.send(call);
    }
    let again = names.clone();
    let done = Box::new(move |dropped| match dropped {
        Ok(()) => again.send(call),
        Err(error) => refuse(call, error),
    });
    drop_foreign_group_before(
        names,
        head,
        handle.file,
        handle.asks(Call::DropPrivileges { file: handle.file, done }),
    );
}

/// Sends a call that drops privileges. The MDS leaves a set-gid bit without group execution, which only members of the
/// file's group may keep.
pub fn drop_foreign_group_before(names: &Names, head: Head, file: FileId, call: Call) {
    if !names.is_set_gid(file) {
        return names.send(call);
    }
    let is_foreign = move |attr: &FileAttr| {
        attr.mode & libc::S_IXGRP == 0
            && attr.gid != head.gid
            && !threads::may_be_in_group(head.pid, attr.gid)
    };
    clear_set_gid_before(names, file, is_foreign, call);
}

/// Sends `call` once the file has lost its set-gid bit, if `must` holds for it.
pub fn clear_set_gid_before(
    names: &Names,
    file: FileId,
    must: impl FnOnce(&FileAttr) -> bool + Send + 'static,
    call: Call,
) {
    let again = names.clone();
    let done = Box::new(move |attr: Result<FileAttr>| match attr {
        Ok(attr) if attr.mode & libc::S_ISGID != 0 && must(&attr) => {
            let change =
                AttrChange { mode: Some(attr.mode & 0o7777 & !libc::S_ISGID), ..AttrChange::default() };
            let names = again.clone();
            let done = Box::new(move |cleared: Result<FileAttr>| match cleared {
                Ok(_) => names.send(call),
                Err(error) => refuse(call, error),
            });
            again.send(Call::SetAttr { file, change, done });
        }
        Ok(_) => again.send(call),
        Err(error) => refuse(call, error),
    });
    names.send(Call::GetAttr { file, done });
}
