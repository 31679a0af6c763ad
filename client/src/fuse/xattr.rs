//! Extended attributes: `user.*` are stored; the cluster's own attributes are shown and set as `user.pstorage.*`
//! (replicas, tier, failure-domain, chunk-size) but not listed, so that copying tools leave them alone.

use super::convert;
use super::device::{Head, Reply};
use super::filesystem::finish;
use crate::call::Call;
use crate::error::{ClientError, Result};
use shards::ring::Mailbox;
use wire::mds_api::{FileAttr, MdsReply, MdsRequest};
use wire::{ClientId, FileId};

const OWN: &str = "user.pstorage.";
const MAX_VALUE_BYTES: usize = 64 << 10;

/// How an attribute is treated, by its name.
enum Name {
    Stored(String),
    Own(String),
    /// Answered as not supported, not as missing: `ls -l` then stops asking for labels and access lists of files.
    Unsupported,
}

fn classify(name: &std::ffi::OsStr) -> Name {
    match name.to_str() {
        Some(name) if name.starts_with(OWN) => Name::Own(name[OWN.len()..].to_string()),
        // A host's labels mean nothing on another host.
        Some("security.selinux") => Name::Unsupported,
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

pub fn get(mailbox: &Mailbox<Call>, file: FileId, name: &std::ffi::OsStr, size: u32, reply: Reply) {
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        Name::Own(name) => mailbox.send(Call::GetAttr {
            file,
            done: Box::new(move |attr| match attr.map(|a| own_value(&a, &name)) {
                Ok(Some(value)) => give(reply, size, Ok(value.into_bytes())),
                Ok(None) => reply.error(libc::ENODATA),
                Err(error) => reply.error(convert::inode_errno(&error)),
            }),
        }),
        Name::Stored(name) => mailbox.send(Call::Mds {
            request: MdsRequest::GetXattr { file, name },
            done: Box::new(move |answer| {
                let value = answer.and_then(|a| match a {
                    MdsReply::Xattr { value } => Ok(value),
                    other => Err(unexpected(&other)),
                });
                give(reply, size, value);
            }),
        }),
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

pub fn set(
    mailbox: &Mailbox<Call>,
    head: Head,
    name: &std::ffi::OsStr,
    value: &[u8],
    flags: i32,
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
    mailbox.send(Call::Mds { request, done: finish(reply, convert::inode_errno) });
}

pub fn remove(mailbox: &Mailbox<Call>, file: FileId, name: &std::ffi::OsStr, reply: Reply) {
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        Name::Own(_) => reply.error(libc::EPERM),
        Name::Stored(name) => mailbox.send(Call::Mds {
            request: MdsRequest::RemoveXattr { client: ClientId(0), file, name },
            done: finish(reply, convert::inode_errno),
        }),
    }
}
