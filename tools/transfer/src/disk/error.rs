//! Why an import or an export has failed.

use super::Format;
use super::header::HeaderError;
use client::ClientError;
use client::nbd::remote::RemoteError;
use shards::text::cause;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error(transparent)]
    System(#[from] system::Error),
    #[error("{path}: {}", cause(.source))]
    Io { path: PathBuf, source: io::Error },
    #[error("{path}: {source}")]
    Cluster { path: String, source: ClientError },
    #[error("{name}: {source}")]
    Nbd { name: String, source: RemoteError },
    #[error("{name}: {said}")]
    Qemu { name: String, said: String },

    #[error("{path} is neither a regular file nor a block device")]
    NotDisk { path: PathBuf },
    #[error("{path} is in use: stop its guest, unmount it, or deactivate the volume group on it")]
    InUse { path: PathBuf },
    #[error(
        "{path} is in use ({source}): stop its guest and detach it, or export a snapshot, as in {path}@NAME or \
         /DIRECTORY@NAME/FILE"
    )]
    VolumeInUse { path: String, source: ClientError },
    #[error("{name} has {size_bytes} bytes, and a volume has from 1 byte to 1P")]
    Size { name: String, size_bytes: u64 },
    #[error("{name} looks like {kind}: {} --format raw to copy its bytes as they are", match .format {
        Some(format) => format!("add --format {format} if you know that it is one, or"),
        None => "unpack or convert it first, or add".into(),
    })]
    FormatUnstated { name: String, kind: &'static str, format: Option<Format> },
    #[error(
        "{path} is not named like a raw disk, which an import makes: end its name in .raw, or add --format raw to copy the \
         bytes of an image as they are"
    )]
    NamedLikeImage { path: String },
    #[error("{path} is {kind} already: add --format raw to copy its bytes as they are")]
    VolumeIsImage { path: String, kind: &'static str },
    #[error("{path} is not named like a raw image: add --format qcow2, vmdk or raw")]
    TargetFormatUnstated { path: PathBuf },
    #[error("{name} can only be raw: leave out --format {format}")]
    OnlyRaw { name: String, format: Format },
    #[error("{path}: {source}")]
    Header { path: PathBuf, source: HeaderError },
    #[error("{path}: QEMU takes only paths in UTF-8")]
    NotUtf8 { path: PathBuf },
    #[error(
        "{image} names '{named}' as its {role}. An image can name any file of this host, so add --follow DIR to allow the \
         files below DIR"
    )]
    NotFollowed { image: PathBuf, role: &'static str, named: String },
    #[error("{image} names {named} as its {role}, which is no regular file below {allowed}")]
    Outside { image: PathBuf, role: &'static str, named: PathBuf, allowed: PathBuf },
    #[error("{path}: its backing files form a loop, or are too many")]
    LongChain { path: PathBuf },
    #[error(
        "{path} is cut off: it has {size_bytes} bytes, and its image needs {needed_bytes}. If you know that only zeros are \
         missing, extend it with truncate"
    )]
    CutOff { path: PathBuf, size_bytes: u64, needed_bytes: u64 },
    #[error(
        "{path} is damaged or cut off. If it is whole and its host has crashed, run 'qemu-img check -r all'. The check says: \
         {said}"
    )]
    Damaged { path: PathBuf, said: String },
    #[error(
        "{path}: its extents have {described_bytes} bytes, but QEMU finds {size_bytes}. It reads an extent twice if an empty \
         line is above it"
    )]
    Misread { path: PathBuf, described_bytes: u64, size_bytes: u64 },

    #[error("{path} does not exist: with --parents, missing directories are created")]
    NoDirectory { path: String },
    #[error("{path} exists: choose another name, or delete it")]
    VolumeExists { path: String },
    #[error("{name} exists: add --force to overwrite it")]
    TargetExists { name: String },
    #[error(
        "{name} exists, and is incomplete if an export to it was interrupted: add --force to go on, or to overwrite it"
    )]
    ImageExists { name: String },
    #[error("{name} is written in place, so an interrupted export has left it incomplete, and nothing else")]
    NothingToDiscard { name: String },
    #[error("{name} is read-only")]
    ReadOnly { name: String },
    #[error("{name} has {size_bytes} bytes, and the source has {source_bytes}")]
    OtherSize { name: String, size_bytes: u64, source_bytes: u64 },
    #[error("{path} is in the way: it is no private directory of this user, so remove it")]
    NotPrivate { path: PathBuf },
    #[error("another export to {path} is running")]
    ExportRunning { path: PathBuf },

    #[error("they differ, first in the 4 KiB at byte {offset}")]
    Differ { offset: u64 },
    #[error(
        "the copy differs from its source in the 4 KiB at byte {offset}. If a guest writes to either, stop it, or copy a \
         snapshot"
    )]
    CopyDiffers { offset: u64 },
    #[error("{path} was changed while it was read: stop the program that writes to it")]
    SourceChanged { path: PathBuf },
    #[error("{path} was opened for writing while this command was stopped or cut off")]
    VolumeChanged { path: String },
    #[error(
        "{source}. What is copied stays in {staging}: the same command goes on, and with --discard removes it"
    )]
    Interrupted { staging: String, source: Box<DiskError> },
    #[error("{source}. {name} is incomplete: the same command with --force goes on")]
    Incomplete { name: String, source: Box<DiskError> },
}

pub(super) fn at<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> DiskError + Copy {
    move |source| DiskError::Io { path: path.into(), source: source.into() }
}

pub(super) fn in_cluster(path: &str) -> impl Fn(ClientError) -> DiskError + Copy {
    move |source| DiskError::Cluster { path: path.into(), source }
}

impl From<DiskError> for String {
    fn from(error: DiskError) -> String {
        error.to_string()
    }
}
