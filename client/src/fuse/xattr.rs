//! Extended attributes: `user.*`, `trusted.*`, `security.*` and ACLs are stored;
//! the cluster's own attributes are shown and set as `user.pstorage.*`
//! (replicas, tier, failure-domain, per-domain, chunk-size) but not listed, so that copying tools leave them alone.

use super::convert;
use super::device::{Body, Reply};
use super::filesystem::Fs;
use super::requests::{Completion, wait};
use super::{privileges, threads};
use crate::call::Call;
use crate::error::Result;
use wire::attribute::PER_DOMAIN;
use wire::mds_api::{FileAttr, MdsRequest, is_acl};
use wire::property::{NONE, Property, PropertyRequest};
use wire::{ClientId, Status, ask};

const OWN: &str = "user.pstorage.";
const MAX_VALUE_BYTES: usize = 64 << 10;
/// `FUSE_SETXATTR_ACL_KILL_SGID`: the caller is not in the file's group.
const ACL_KILLS_SET_GID: u32 = 1;

/// `size`: the room in the program's buffer; 0 asks for the length.
pub enum Step {
    GetOwn { name: String, size: u32 },
    GetPerDomain { size: u32 },
    Get { is_acl: bool, size: u32 },
    List { size: u32 },
    Set,
    Remove { is_acl: bool },
}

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

pub fn get(fs: &Fs, reply: Reply, name: &std::ffi::OsStr, size: u32) {
    let file = reply.node();
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        // A file's attributes don't carry it.
        Name::Own(name) if name == PER_DOMAIN => {
            let request = MdsRequest::Properties(Box::new(PropertyRequest::Get { file }));
            fs.send(Call::Mds { request, done: wait(fs, reply, Step::GetPerDomain { size }) });
        }
        Name::Own(name) => {
            fs.send(Call::GetAttr { file, done: wait(fs, reply, Step::GetOwn { name, size }) })
        }
        Name::Stored(name) if is_acl(&name) && fs.names.lacks_acls(file) => reply.error(libc::ENODATA),
        Name::Stored(name) => {
            let done = wait(fs, reply, Step::Get { is_acl: is_acl(&name), size });
            fs.send(Call::Mds { request: MdsRequest::GetXattr { file, name }, done });
        }
    }
}

pub fn list(fs: &Fs, reply: Reply, size: u32) {
    let request = MdsRequest::ListXattr { file: reply.node() };
    fs.send(Call::Mds { request, done: wait(fs, reply, Step::List { size }) });
}

/// `None`: the request is too short.
pub fn set(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (len, flags) = (body.u32()? as usize, body.u32()? as i32);
    // With `FUSE_SETXATTR_EXT` two more numbers come before the name. They contain zeros, and a name does not.
    let before_value = body.0.get(..body.0.len().checked_sub(len + 1)?)?;
    let (more_flags, _) = if before_value.contains(&0) { (body.u32()?, body.u32()?) } else { (0, 0) };
    let name = body.text()?;
    set_as(fs, reply, name, body.0.get(..len)?, flags, more_flags);
    Some(())
}

fn set_as(fs: &Fs, reply: Reply, name: &std::ffi::OsStr, value: &[u8], flags: i32, more_flags: u32) {
    if value.len() > MAX_VALUE_BYTES {
        return reply.error(libc::E2BIG);
    }
    let file = reply.node();
    let request = match classify(name) {
        Name::Unsupported => return reply.error(libc::EOPNOTSUPP),
        // Neither the owner of a file nor root in a container decides how much space it takes, and where.
        Name::Own(_) if reply.head().uid != 0 || !threads::has_sys_admin(reply.head().pid) => {
            return reply.error(libc::EPERM);
        }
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
    match more_flags & ACL_KILLS_SET_GID {
        0 => store(fs, reply, request),
        _ => privileges::drop_before(fs, reply, privileges::Change::SetAcl(request)),
    }
}

pub fn store(fs: &Fs, reply: Reply, request: MdsRequest) {
    fs.send(Call::Mds { request, done: wait(fs, reply, Step::Set) });
}

pub fn remove(fs: &Fs, reply: Reply, name: &std::ffi::OsStr) {
    match classify(name) {
        Name::Unsupported => reply.error(libc::EOPNOTSUPP),
        Name::Own(_) => reply.error(libc::EPERM),
        Name::Stored(name) => {
            let (file, done) = (reply.node(), wait(fs, reply, Step::Remove { is_acl: is_acl(&name) }));
            fs.send(Call::Mds { request: MdsRequest::RemoveXattr { client: ClientId(0), file, name }, done });
        }
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::GetOwn { name, size } => match completion.result().map(|attr| own_value(&attr, &name)) {
                Ok(Some(value)) => give(reply, size, Ok(value.into_bytes())),
                Ok(None) => reply.error(libc::ENODATA),
                Err(error) => give(reply, size, Err(error)),
            },
            Step::GetPerDomain { size } => {
                give(reply, size, completion.reply::<ask::GetProperties>().map(per_domain))
            }
            Step::Get { is_acl, size } => match completion.reply::<ask::GetXattr>() {
                // A permission check must not fail for it: the request that follows makes the kernel walk the path again.
                Err(error) if is_acl && error.status() == Some(Status::NotFound) => {
                    reply.error(libc::ENODATA)
                }
                value => give(reply, size, value),
            },
            Step::List { size } => give(reply, size, completion.reply::<ask::ListXattr>().map(listed)),
            Step::Set => {
                fs.names.doubt_acls(reply.node());
                reply.status(completion.status(), convert::inode_errno);
            }
            Step::Remove { is_acl } => match completion.status() {
                // As on a local file system: an ACL that is not there equals the mode.
                Err(error) if is_acl && error.status() == Some(Status::NoAttribute) => reply.ok(),
                removed => reply.status(removed, convert::inode_errno),
            },
        }
    }
}

fn per_domain(all: Vec<Property>) -> Vec<u8> {
    let found = all.into_iter().find(|property| property.name == PER_DOMAIN);
    found.map_or_else(|| NONE.into(), |property| property.value.into_bytes())
}

fn listed(names: Vec<String>) -> Vec<u8> {
    // Attributes that are not for programs (the cluster's identity) have another prefix.
    let shown = names.iter().filter(|name| matches!(classify(name.as_ref()), Name::Stored(_)));
    shown.flat_map(|name| name.bytes().chain([0])).collect()
}
