//! Finds the other files that a qcow2 or VMDK image names, before QEMU opens it. No I/O.
//!
//! Invariant: QEMU opens no extent of a VMDK that is missing from [`Named::extents`]. Its backing file and its data file can
//! be dictated to QEMU, but its extents can't, so a descriptor that QEMU might read in another way is refused.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// What [`named_in`] needs of an image: the largest cluster of qcow2, which is more than QEMU reads of a descriptor.
pub const HEAD_BYTES: u64 = 2 << 20;
pub(super) const SECTOR: u64 = 512;

pub(super) const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
pub(super) const QCOW2_HAS_DATA_FILE: u64 = 1 << 2;
const QCOW2_BACKING_FORMAT: u64 = 0xe279_2aca;
const QCOW2_DATA_FILE: u64 = 0x4441_5441;
pub(super) const VMDK_MAGIC: &[u8] = b"KDMV";
/// QEMU cuts a longer name of an extent off, and opens the file that has the shorter one.
const MAX_EXTENT_NAME_BYTES: usize = 511;
/// Those of C's `isspace`.
const SPACES: [char; 6] = [' ', '\t', '\n', '\x0b', '\x0c', '\r'];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    Raw,
    Qcow2,
    Vmdk,
}

impl Format {
    pub const NAMES: [&str; 3] = ["raw", "qcow2", "vmdk"];
}

impl fmt::Display for Format {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        Format::NAMES[*self as usize].fmt(out)
    }
}

impl FromStr for Format {
    type Err = HeaderError;

    fn from_str(name: &str) -> Result<Format> {
        let all = [Format::Raw, Format::Qcow2, Format::Vmdk];
        all.into_iter()
            .find(|format| format.to_string() == name)
            .ok_or_else(|| HeaderError::Format(name.into()))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeaderError {
    #[error("it is not a {0} image, or its header is damaged")]
    Invalid(Format),
    #[error("the format '{0}' is not supported")]
    Format(String),
    #[error(
        "it does not record the format of its backing file '{0}': set that with 'qemu-img rebase -u -b FILE -F FORMAT'"
    )]
    NoBackingFormat(String),
    #[error("it is no whole VMDK: specify the small .vmdk file that describes the disk")]
    NoDescriptor,
    #[error("it holds the changes to a parent that it does not name")]
    NoParent,
    #[error("its header leads to a further descriptor, which is not supported")]
    NestedDescriptor,
    #[error("this extent is not supported: {0}")]
    Extent(String),
}

type Result<T> = std::result::Result<T, HeaderError>;

/// Names as the image has them. A relative one begins at the image's directory.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Named {
    /// Without a format if the image records none.
    pub backing: Option<(String, Option<String>)>,
    /// It has each cluster at the offset at which the guest sees it.
    pub data_file: Option<Extent>,
    pub extents: Vec<Extent>,
}

#[derive(PartialEq, Eq, Debug)]
pub struct Extent {
    pub name: String,
    pub size_bytes: u64,
    /// The offset of a flat extent in its file. Any other has a header, for [`check_sparse`].
    pub flat_at: Option<u64>,
}

/// What a file that was not said to be raw seems to be, if not raw. This only leads to a refusal, because a guest can write
/// any header into its raw disk.
pub fn resemblance(head: &[u8]) -> Option<(&'static str, Option<Format>)> {
    const SIGNATURES: [(usize, &[u8], &str, Option<Format>); 13] = [
        (0, QCOW2_MAGIC, "a qcow2 image", Some(Format::Qcow2)),
        (0, VMDK_MAGIC, "a VMDK image", Some(Format::Vmdk)),
        (0, b"COWD", "a VMDK image", Some(Format::Vmdk)),
        (0, b"# Disk DescriptorFile", "a VMDK image", Some(Format::Vmdk)),
        (0, b"vhdxfile", "a VHDX image", None),
        (0, b"conectix", "a VHD image", None),
        (64, b"\x7f\x10\xda\xbe", "a VDI image", None),
        (0, b"QED\0", "a QED image", None),
        (0, b"VMA\0", "a backup of Proxmox VE", None),
        (257, b"ustar", "a tar or OVA archive", None),
        (0, b"\x1f\x8b\x08", "a gzip file", None),
        (0, b"\xfd7zXZ\0", "an xz file", None),
        (0, b"\x28\xb5\x2f\xfd", "a zstd file", None),
    ];
    let found = SIGNATURES
        .iter()
        .find(|(at, magic, ..)| head.get(*at..).is_some_and(|there| there.starts_with(magic)));
    found.map(|&(_, _, kind, format)| (kind, format))
}

/// Whether a file's extension promises another format than raw.
pub fn is_named_like_image(path: &Path) -> bool {
    let is = |wanted: &str| path.extension().is_some_and(|found| found.eq_ignore_ascii_case(wanted));
    ["qcow2", "qcow", "vmdk", "vhd", "vhdx", "vdi", "ova"].into_iter().any(is)
}

/// `head`: the first [`HEAD_BYTES`] of the image, or all of it.
pub fn named_in(format: Format, head: &[u8]) -> Result<Named> {
    match format {
        Format::Raw => Ok(Named::default()),
        Format::Qcow2 => qcow2(head).ok_or(HeaderError::Invalid(format)),
        Format::Vmdk => vmdk(head),
    }
}

fn part(head: &[u8], start: u64, length: u64) -> Option<&[u8]> {
    head.get(usize::try_from(start).ok()?..)?.get(..usize::try_from(length).ok()?)
}

fn qcow2(head: &[u8]) -> Option<Named> {
    let number =
        |at, length| Some(part(head, at, length)?.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)));
    let text = |at, length| String::from_utf8(part(head, at, length)?.into()).ok();
    let (features, mut at) = match number(4, 4).filter(|_| head.starts_with(QCOW2_MAGIC))? {
        2 => (0, 72),
        3 => (number(72, 8)?, number(100, 4)?),
        _ => return None,
    };
    let backing_at = number(8, 8)?;
    let mut backing_format = None;
    let mut data_file = None;
    while (backing_at == 0 || at < backing_at) && number(at, 4)? != 0 {
        let length = number(at + 4, 4)?;
        match number(at, 4)? {
            QCOW2_BACKING_FORMAT => backing_format = Some(text(at + 8, length)?),
            QCOW2_DATA_FILE => data_file = Some(text(at + 8, length)?),
            _ => {}
        }
        at += 8 + length.next_multiple_of(8);
    }
    let backing = if backing_at == 0 { String::new() } else { text(backing_at, number(16, 4)?)? };
    let size_bytes = number(24, 8)?;
    let data_file = data_file.map(|name| Extent { name, size_bytes, flat_at: Some(0) });
    Some(Named {
        backing: (!backing.is_empty()).then_some((backing, backing_format)),
        data_file: if features & QCOW2_HAS_DATA_FILE == 0 { None } else { Some(data_file?) },
        extents: Vec::new(),
    })
}

fn little_endian(head: &[u8], at: u64) -> Result<u64> {
    let bytes = part(head, at, 8).and_then(|bytes| bytes.try_into().ok());
    bytes.map(u64::from_le_bytes).ok_or(HeaderError::Invalid(Format::Vmdk))
}

/// For a sparse extent without a capacity, QEMU opens the extents of the descriptor in it.
pub fn check_sparse(head: &[u8]) -> Result<()> {
    match head.starts_with(VMDK_MAGIC) && little_endian(head, 12)? == 0 {
        true => Err(HeaderError::NestedDescriptor),
        false => Ok(()),
    }
}

fn vmdk(head: &[u8]) -> Result<Named> {
    check_sparse(head)?;
    let is_monolithic = head.starts_with(VMDK_MAGIC);
    let descriptor = if is_monolithic {
        let [start, length] =
            [28, 36].map(|at| little_endian(head, at).map(|sectors| sectors.saturating_mul(SECTOR)));
        part(head, start?, length?).ok_or(HeaderError::Invalid(Format::Vmdk))?
    } else {
        head
    };
    let text = String::from_utf8_lossy(descriptor.split(|byte| *byte == 0).next().unwrap_or_default());
    let lines = || text.split('\n').map(|line| line.trim_matches(SPACES));
    let value = |key: &str| {
        let found = lines().filter_map(|line| line.split_once('=')).find(|(name, _)| name.trim() == key);
        found.map(|(_, value)| value.trim().trim_matches('"')).filter(|value| !value.is_empty())
    };
    value("createType").ok_or(HeaderError::NoDescriptor)?;
    let parent = value("parentFileNameHint");
    if parent.is_none() && value("parentCID").is_some_and(|id| !id.eq_ignore_ascii_case("ffffffff")) {
        return Err(HeaderError::NoParent);
    }
    // The one extent of a monolithic image is the image itself, whatever its descriptor says.
    let is_extent = |line: &&str| {
        !is_monolithic && matches!(line.split(SPACES).next(), Some("RW" | "RDONLY" | "NOACCESS"))
    };
    let extents =
        lines().filter(is_extent).map(|line| extent(line).ok_or_else(|| HeaderError::Extent(line.into())));
    Ok(Named {
        backing: parent.map(|name| (name.into(), Some(Format::Vmdk.to_string()))),
        data_file: None,
        extents: extents.collect::<Result<_>>()?,
    })
}

/// `None` also for the kinds of extents that QEMU passes over, which shifts all later data.
fn extent(line: &str) -> Option<Extent> {
    let [before, name, after] = line.split('"').collect::<Vec<_>>().try_into().ok()?;
    let bytes = |sectors: &str| sectors.parse::<u64>().ok()?.checked_mul(SECTOR);
    let words: Vec<&str> =
        before.strip_suffix(SPACES)?.split(SPACES).filter(|word| !word.is_empty()).collect();
    let ["RW", sectors, kind] = words[..] else { return None };
    let flat_at = match (kind, after.trim_matches(SPACES)) {
        ("FLAT", offset) => Some(bytes(offset)?),
        ("VMFS", "") => Some(0),
        ("SPARSE" | "VMFSSPARSE" | "SESPARSE", "") => None,
        _ => return None,
    };
    let is_plain = (1..=MAX_EXTENT_NAME_BYTES).contains(&name.len())
        && !name.contains(['\r', char::REPLACEMENT_CHARACTER]);
    is_plain.then_some(Extent { name: name.into(), size_bytes: bytes(sectors)?, flat_at })
}
