//! Extended attributes: `user.*`, `trusted.*`, `security.*` and ACLs are stored;
//! the cluster's own attributes are shown and set as `user.pstorage.*`
//! (replicas, tier, failure-domain, chunk-size) but not listed, so that copying tools leave them alone.

use super::convert;
use super::device::{Body, Head, Reply};
use super::filesystem::finish;
use super::names::Names;
use crate::call::Call;
use crate::error::{ClientError, Result};
use shards::ring::Mailbox;
use wire::mds_api::{FileAttr, MdsReply, MdsRequest, is_acl};
use wire::{ClientId, FileId, Status};

const OWN: &str = "user.pstorage.";
const MAX_VALUE_BYTES: usize = 64 << 10;
/// `FUSE_SETXATTR_ACL_KILL_SGID`: the caller is not in the file's group.
const ACL_KILLS_SET_GID: u32 = 1;

/// How an attribute is treated, by its name.
enum Name {
    Stored(String),
    Own(String),
    Unsupported,
}

fn classify(name: &std::ffi::OsStr) -> Name {
    match name.to_str() {
        Some(name) if name.starts_with(OWN) => Name::Own(name[OWN.len()..].to_string()),
        Some(name) if is_acl(name) => Name::Stored(name.to_string()),
        Some(name) if ["user.", "trusted.", "security."].iter().any(|of| name.starts_with(of)) => {
            Name::Stored(name.to_string())
        }
        _ => Name::Unsupported,
    }
}

fn own_value(attr: &FileAttr, name: &str) -> Option<String> {
    let r = &attr.replicas;
    match name {
        "replicas" => Some(format!("{}:{}", r.normal, r.minimum)),
        "tier" => Some(r.tier.to_string()),
        "chunk-size" => Some(attr.chunk_bytes.to_string()),
        "failure-domain" => Some(r.domain.to_string()),
        _ => None,
    }
}

fn give(reply: Reply, size: u32, value: Result<Vec<u8>>) {
    match value {
        Err(error) => reply.error(convert::inode_errno(&error)),
        Ok(value) if size > 0 && value.len() > size as usize => reply.error(libc::ERANGE),
        Ok(value) => {
            let _ = if size == 0 { reply.size(value.len() as u32) } else { reply.data(&value) };
        }
    }
}

fn unexpected(reply: &MdsReply) -> ClientError {
    ClientError::Io { detail: format!("unexpected answer {reply:?}") }
}

pub fn get(names: &Names, file: FileId, name: &std::ffi::OsStr, size: u32, reply: Reply) {
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        Name::Own(name) => names.send(Call::GetAttr {
            file,
            done: Box::new(move |attr| match attr.map(|a| own_value(&a, &name)) {
                Ok(Some(value)) => give(reply, size, Ok(value.into_bytes())),
                Ok(None) => reply.error(libc::ENODATA),
                Err(error) => reply.error(convert::inode_errno(&error)),
            }),
        }),
        Name::Stored(name) if is_acl(&name) && names.lacks_acls(file) => reply.error(libc::ENODATA),
        Name::Stored(name) => {
            let is_acl = is_acl(&name);
            let done = Box::new(move |answer: Result<MdsReply>| match answer {
                Ok(MdsReply::Xattr { value }) => give(reply, size, Ok(value)),
                Ok(other) => give(reply, size, Err(unexpected(&other))),
                // A permission check must not fail for it: the request that follows makes the kernel walk the path again.
                Err(error) if is_acl && error.status() == Some(Status::NotFound) => {
                    reply.error(libc::ENODATA)
                }
                Err(error) => give(reply, size, Err(error)),
            });
            names.send(Call::Mds { request: MdsRequest::GetXattr { file, name }, done });
        }
    }
}

pub fn list(mailbox: &Mailbox<Call>, file: FileId, size: u32, reply: Reply) {
    mailbox.send(Call::Mds {
        request: MdsRequest::ListXattr { file },
        done: Box::new(move |answer| {
            let names = answer.and_then(|a| match a {
                MdsReply::XattrNames { names } => {
                    // Attributes that are not for programs (the cluster's identity) have another prefix.
                    let shown = names.iter().filter(|n| matches!(classify(n.as_ref()), Name::Stored(_)));
                    Ok(shown.flat_map(|n| n.bytes().chain(std::iter::once(0))).collect())
                }
                other => Err(unexpected(&other)),
            });
            give(reply, size, names);
        }),
    });
}

/// `None`: the request is too short.
pub fn set(names: &Names, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
    let (len, flags) = (body.u32()? as usize, body.u32()? as i32);
    // With `FUSE_SETXATTR_EXT` two more numbers come before the name. They contain zeros, and a name does not.
    let before_value = body.0.get(..body.0.len().checked_sub(len + 1)?)?;
    let (more_flags, _) = if before_value.contains(&0) { (body.u32()?, body.u32()?) } else { (0, 0) };
    let name = body.text()?;
    set_as(names, head, name, body.0.get(..len)?, (flags, more_flags), reply);
    Some(())
}

fn set_as(
    names: &Names,
    head: Head,
    name: &std::ffi::OsStr,
    value: &[u8],
    (flags, more_flags): (i32, u32),
    reply: Reply,
) {
    if value.len() > MAX_VALUE_BYTES {
        return reply.error(libc::E2BIG);
    }
    let file = FileId(head.node);
    let request = match classify(name) {
        Name::Unsupported => return reply.error(libc::EOPNOTSUPP),
        // The owner of a file does not decide how much space it takes, and where.
        Name::Own(_) if head.uid != 0 => return reply.error(libc::EPERM),
        Name::Own(name) => {
            let (name, value) = wire::attribute::Attribute::canonical(&name, &String::from_utf8_lossy(value));
            MdsRequest::SetPolicy { file, name, value, recursive: false }
        }
        Name::Stored(name) => MdsRequest::SetXattr {
            client: ClientId(0),
            file,
            name,
            value: value.to_vec(),
            create_only: flags & libc::XATTR_CREATE != 0,
            replace_only: flags & libc::XATTR_REPLACE != 0,
        },
    };
    let (again, answer) = (names.clone(), finish(reply, convert::inode_errno));
    let done = Box::new(move |result: Result<MdsReply>| {
        again.doubt_acls(file);
        answer(result);
    });
    match more_flags & ACL_KILLS_SET_GID {
        0 => names.send(Call::Mds { request, done }),
        _ => super::privileges::clear_set_gid_before(names, file, |_| true, Call::Mds { request, done }),
    }
}

pub fn remove(mailbox: &Mailbox<Call>, file: FileId, name: &std::ffi::OsStr, reply: Reply) {
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        Name::Own(_) => reply.error(libc::EPERM),
        Name::Stored(name) => {
            let (is_acl, answer) = (is_acl(&name), finish(reply, convert::inode_errno));
            let done = Box::new(move |result: Result<MdsReply>| match result {
                // As on a local file system: an ACL that is not there equals the mode.
                Err(error) if is_acl && error.status() == Some(Status::NoAttribute) => answer(Ok(())),
                result => answer(result.map(drop)),
            });
            mailbox.send(Call::Mds {
                request: MdsRequest::RemoveXattr { client: ClientId(0), file, name },
                done,
            });
        }
    }
}
