//! Properties: the attributes of `set-attr` that few files have. The metadata servers keep them in a table of their
//! own, as text. Unlike a [`crate::attribute::Attribute`], a property is not copied to new files: a file without a value
//! of its own has that of the nearest directory above it.

use crate::coding::Compression;
use crate::{Feature, FeatureLevel, FileId};
use host::input;
use rkyv::{Archive, Deserialize, Serialize};

/// Reads, writes and discards per second of each file. 0: unlimited.
pub const IOPS_LIMIT: &str = "iops-limit";
/// Bytes per second of each file. 0: unlimited.
pub const BANDWIDTH_LIMIT: &str = "bandwidth-limit";
/// Operations that an idle file saves up.
pub const IOPS_BURST: &str = "iops-burst";
/// Bytes that an idle file saves up.
pub const BANDWIDTH_BURST: &str = "bandwidth-burst";
/// Like [`IOPS_LIMIT`], for each GiB of a file's size. The lower of the two holds.
pub const IOPS_LIMIT_PER_GB: &str = "iops-limit-per-gb";
/// The same for [`BANDWIDTH_LIMIT`].
pub const BANDWIDTH_LIMIT_PER_GB: &str = "bandwidth-limit-per-gb";
/// Operations per second of a file that spends its burst. 0: unlimited.
pub const IOPS_BURST_LIMIT: &str = "iops-burst-limit";
/// Bytes per second of a file that spends its burst. 0: unlimited.
pub const BANDWIDTH_BURST_LIMIT: &str = "bandwidth-burst-limit";
/// Reads, writes and discards per second of all files below a directory together.
pub const TOTAL_IOPS_LIMIT: &str = "total-iops-limit";
/// Bytes per second of all files below a directory together.
pub const TOTAL_BANDWIDTH_LIMIT: &str = "total-bandwidth-limit";
/// Bytes of all files below a directory.
pub const QUOTA: &str = "quota";
/// Not a property: what a directory with a quota uses, in the answer to [`PropertyRequest::Get`].
pub const QUOTA_USED: &str = "quota-used";
/// Seconds for which deleted files are kept. 0: they are not. [`AUTO`]: all are kept as volumes are without this property.
pub const TRASH: &str = "trash";
/// Seconds for which the trash keeps a volume where no [`TRASH`] is set.
pub const DEFAULT_TRASH_S: u64 = 86_400;
/// `K+M` for [erasure coding](crate::coding), or [`NONE`].
pub const ENCODING: &str = "encoding";
/// A value of [`TRASH`]. As the [`ENCODING`] it is never stored: the master stores the encoding that it has chosen.
pub const AUTO: &str = "auto";
/// The tier of the fragments that hold parity. Without it they are on the tier of the data.
pub const PARITY_TIER: &str = "parity-tier";
/// The [`Compression`] of new bases, or [`NONE`].
pub const COMPRESSION: &str = "compression";
/// Bytes of a file whose new chunks prefer the same servers and shard, on flash. 0: each chunk is placed by itself.
pub const KEEP_TOGETHER: &str = "keep-together";
/// Where no [`KEEP_TOGETHER`] is set.
pub const DEFAULT_KEEP_TOGETHER_BYTES: u64 = 64 << 30;

/// Seconds after which the backup of a file or directory is overdue.
pub const BACKUP_MAX_AGE: &str = "backup-max-age";
/// Unix time of its last backup's snapshot, in seconds.
pub const LAST_BACKUP: &str = "last-backup";
/// What is wrong with its backups: a list of [`BackupFaults`].
pub const BACKUP_FAULTS: &str = "backup-faults";

/// What one types to remove a property. For [`ENCODING`] and [`COMPRESSION`] it is a value, which
/// overrides that of a directory above.
pub const NONE: &str = "none";
const MAX_VALUE_BYTES: usize = 1024;
/// The smallest chunk. Less is a size without its unit.
const MIN_STRETCH_BYTES: u64 = 1 << 20;

/// A property that `set-attr` and `get-attr` know.
pub struct Known {
    pub name: &'static str,
    pub directories_only: bool,
    /// Whether it holds for what lies below the directory that has it.
    pub is_inherited: bool,
    /// It restrains a tenant, so a node that is confined to a subtree may not change it.
    pub restrains: bool,
    /// The lowest feature level at which it may be set: an older master would not act on it.
    pub level: FeatureLevel,
    /// From typed text to stored text. It must accept its own results: the master calls it again.
    pub parse: fn(&str) -> Result<String, String>,
    /// From stored text to text for people, which `parse` accepts.
    pub show: fn(&str) -> String,
}

const fn limit(
    name: &'static str,
    parse: fn(&str) -> Result<String, String>,
    show: fn(&str) -> String,
) -> Known {
    Known {
        name,
        directories_only: false,
        is_inherited: true,
        restrains: true,
        level: FeatureLevel::OLDEST,
        parse,
        show,
    }
}

pub const KNOWN: &[Known] = &[
    limit(IOPS_LIMIT, parse_iops, str::to_string),
    limit(IOPS_BURST, parse_count, str::to_string),
    limit(BANDWIDTH_LIMIT, parse_bandwidth, show_bytes),
    limit(BANDWIDTH_BURST, parse_bytes, show_bytes),
    Known { directories_only: true, is_inherited: false, ..limit(QUOTA, parse_quota, show_bytes) },
    Known { directories_only: true, restrains: false, ..limit(TRASH, parse_trash, show_seconds) },
    Known {
        is_inherited: false,
        restrains: false,
        ..limit(crate::schedule::SNAPSHOT_SCHEDULE, crate::schedule::canonical, str::to_string)
    },
    Known { restrains: false, ..limit(ENCODING, parse_encoding, str::to_string) },
    Known { restrains: false, ..limit(COMPRESSION, parse_compression, str::to_string) },
    Known { is_inherited: false, restrains: false, ..limit(BACKUP_MAX_AGE, parse_seconds, show_seconds) },
    Known { is_inherited: false, restrains: false, ..limit(LAST_BACKUP, parse_number, str::to_string) },
    Known { is_inherited: false, restrains: false, ..limit(BACKUP_FAULTS, parse_faults, str::to_string) },
    limit(IOPS_LIMIT_PER_GB, parse_iops, str::to_string),
    limit(BANDWIDTH_LIMIT_PER_GB, parse_bandwidth, show_bytes),
    limit(IOPS_BURST_LIMIT, parse_iops, str::to_string),
    limit(BANDWIDTH_BURST_LIMIT, parse_bandwidth, show_bytes),
    Known {
        directories_only: true,
        is_inherited: false,
        ..limit(TOTAL_IOPS_LIMIT, parse_iops, str::to_string)
    },
    Known {
        directories_only: true,
        is_inherited: false,
        ..limit(TOTAL_BANDWIDTH_LIMIT, parse_bandwidth, show_bytes)
    },
    Known { restrains: false, ..limit(PARITY_TIER, parse_tier, str::to_string) },
    Known {
        restrains: false,
        level: Feature::Stretches.level(),
        ..limit(KEEP_TOGETHER, parse_stretch, show_stretch)
    },
];

pub fn known(name: &str) -> Option<&'static Known> {
    KNOWN.iter().find(|known| known.name == name)
}

impl Known {
    /// The text to store for a typed value; `None` removes the property.
    ///
    /// # Errors
    /// A sentence for the administrator.
    pub fn stored(&self, typed: &str) -> Result<Option<String>, String> {
        let typed = self.without_synonyms(typed);
        let stored = match typed {
            _ if input::keyword(typed) == NONE => return Ok(self.stores_none().then(|| NONE.into())),
            _ if typed.len() > MAX_VALUE_BYTES => Err("the value is too long".into()),
            _ => (self.parse)(typed),
        };
        stored.map(Some).map_err(|why| format!("{}: {why}", self.name))
    }

    fn stores_none(&self) -> bool {
        matches!(self.name, ENCODING | COMPRESSION)
    }

    /// `off` must also hold below a directory that has a value, so it is 0 where [`NONE`] would inherit that.
    fn without_synonyms<'a>(&self, typed: &'a str) -> &'a str {
        let is_off = input::boolean(typed) == Ok(false) && input::number(typed).is_err();
        let is_limit = self.restrains && !matches!(self.name, IOPS_BURST | BANDWIDTH_BURST);
        match is_off || is_limit && input::keyword(typed) == "unlimited" {
            true if self.name == PARITY_TIER => NONE, // 0 is a tier.
            true if self.is_inherited && !self.stores_none() => "0",
            true => NONE,
            false => typed,
        }
    }
}

fn parse_iops(text: &str) -> Result<String, String> {
    parse_count(input::bare(text).strip_suffix("/s").unwrap_or(text))
}

fn parse_bandwidth(text: &str) -> Result<String, String> {
    parse_bytes(input::per_second(text)?)
}

fn parse_count(text: &str) -> Result<String, String> {
    match input::number(text)? {
        count @ ..=1_000_000_000 => Ok(count.to_string()),
        _ => Err("at most 1000000000".into()),
    }
}

fn parse_bytes(text: &str) -> Result<String, String> {
    match input::size(text, 1)? {
        bytes @ 1..4096 => Err(format!("{bytes} bytes are less than a block: give a unit, as in 100M")),
        bytes => Ok(bytes.to_string()),
    }
}

fn parse_quota(text: &str) -> Result<String, String> {
    match parse_bytes(text)? {
        bytes if bytes == "0" => Err("a quota can't be 0; quota=none removes it".into()),
        bytes => Ok(bytes),
    }
}

fn parse_encoding(text: &str) -> Result<String, String> {
    if input::keyword(text) == AUTO {
        return Ok(AUTO.into());
    }
    crate::coding::Encoding::parse(text).map(|encoding| encoding.to_string())
}

fn parse_compression(text: &str) -> Result<String, String> {
    match input::keyword(text).parse::<Compression>() {
        Ok(compression) => Ok(compression.to_string()),
        Err(_) if input::boolean(text) == Ok(true) => Ok(Compression::Lz4.to_string()),
        Err(_) => Err(format!("'{}' is neither {} nor {NONE}", input::excerpt(text), Compression::Lz4)),
    }
}

fn parse_tier(text: &str) -> Result<String, String> {
    match input::number(text) {
        Ok(tier @ 0..=3) => Ok(tier.to_string()),
        _ => Err("a tier from 0 to 3, or none".into()),
    }
}

fn parse_stretch(text: &str) -> Result<String, String> {
    match input::size(text, 1) {
        Ok(bytes @ (0 | MIN_STRETCH_BYTES..)) => Ok(bytes.to_string()),
        _ => Err(format!("'{}' is neither off nor a size of at least 1M, such as 16G", input::excerpt(text))),
    }
}

fn show_stretch(stored: &str) -> String {
    if stored == "0" { "off".into() } else { show_bytes(stored) }
}

fn parse_trash(text: &str) -> Result<String, String> {
    if input::keyword(text) == AUTO { Ok(AUTO.into()) } else { parse_seconds(text) }
}

fn parse_seconds(text: &str) -> Result<String, String> {
    input::duration_in(text, input::SECOND, 0..=3650 * 86_400).map(|seconds| seconds.to_string())
}

fn parse_number(text: &str) -> Result<String, String> {
    input::number(text).map(|number| number.to_string())
}

fn parse_faults(text: &str) -> Result<String, String> {
    let all = BackupFaults::parse_list(text).ok_or("'pstorage backup' sets it, and 'none' removes it")?;
    Ok(BackupFaults::list_to_text(&all))
}

/// What is wrong with a path's backups in one repository.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupFaults {
    /// The first bytes of the repository's id.
    pub repository: u32,
    /// Backups that need a damaged or missing object.
    pub damaged: u32,
    /// Files that the newest backup has left out.
    pub left_out: u32,
}

impl BackupFaults {
    /// `REPOSITORY:DAMAGED:LEFT_OUT`, with commas between several.
    pub fn parse_list(text: &str) -> Option<Vec<BackupFaults>> {
        let parse = |text: &str| {
            let (repository, counts) = text.split_once(':')?;
            let (damaged, left_out) = counts.split_once(':')?;
            let repository = u32::from_str_radix(repository, 16).ok()?;
            Some(BackupFaults {
                repository,
                damaged: damaged.parse().ok()?,
                left_out: left_out.parse().ok()?,
            })
        };
        text.split(',').map(parse).collect()
    }

    pub fn list_to_text(all: &[BackupFaults]) -> String {
        let text = |one: &BackupFaults| format!("{:08x}:{}:{}", one.repository, one.damaged, one.left_out);
        all.iter().map(text).collect::<Vec<_>>().join(",")
    }
}

fn show_bytes(stored: &str) -> String {
    show_in(stored, &[(1 << 50, "P"), (1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")])
}

pub(crate) fn show_seconds(stored: &str) -> String {
    show_in(stored, &[(86_400, "d"), (3600, "h"), (60, "m"), (1, "s")])
}

/// A number in the first of the units that divides it.
fn show_in(stored: &str, units: &[(u64, &str)]) -> String {
    let number: u64 = stored.parse().unwrap_or(0);
    let unit = units.iter().find(|(unit, _)| number > 0 && number.is_multiple_of(*unit));
    unit.map_or_else(|| stored.to_string(), |(unit, letter)| format!("{}{letter}", number / unit))
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum PropertyRequest {
    /// The known properties that hold for a file. Answered by Properties.
    Get { file: FileId },
    /// Without a value, removes the file's own. `recursive` also removes the values of everything below.
    Set { file: FileId, name: String, value: Option<String>, recursive: bool },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Property {
    pub name: String,
    pub value: String,
    /// The value is that of a directory above.
    pub inherited: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_levels_gain_no_property() {
        assert_eq!(KNOWN.iter().filter(|known| known.level <= FeatureLevel::RELEASED).count(), 19);
    }

    #[test]
    fn typed_values_are_stored_and_shown_without_loss() {
        for (name, typed, stored, shown) in [
            (IOPS_LIMIT, " 0500", "500", "500"),
            (BANDWIDTH_LIMIT, "1.5 GiB", "1610612736", "1536M"),
            (BANDWIDTH_LIMIT, "0", "0", "0"),
            (QUOTA, "4097", "4097", "4097"),
            (BACKUP_FAULTS, "A:1:0,b:0:2", "0000000a:1:0,0000000b:0:2", "0000000a:1:0,0000000b:0:2"),
            (KEEP_TOGETHER, "16 GiB", "17179869184", "16G"),
            (KEEP_TOGETHER, "Off", "0", "off"),
            (TRASH, "1w", "604800", "7d"),
            (TRASH, "1mo", "2592000", "30d"),
            (TRASH, "Off", "0", "0"),
            (TRASH, "Auto", "auto", "auto"),
            (IOPS_LIMIT, "500/s", "500", "500"),
            (IOPS_LIMIT, "unlimited", "0", "0"),
            (BANDWIDTH_LIMIT, "100MB/s", "104857600", "100M"),
            (crate::schedule::SNAPSHOT_SCHEDULE, "1mo:12,1y:3", "30d:12,365d:3", "30d:12,365d:3"),
        ] {
            let known = known(name).unwrap();
            assert_eq!((known.show)(stored), shown);
            for text in [typed, stored, shown] {
                assert_eq!(known.stored(text), Ok(Some(stored.into())), "{name}={text}");
            }
            assert_eq!(known.stored("None"), Ok(None));
        }
        assert_eq!(known(QUOTA).unwrap().stored("off"), Ok(None));
        assert_eq!(known(ENCODING).unwrap().stored("off"), Ok(Some(NONE.into())));
        for (typed, stored) in [(" LZ4", "lz4"), ("on", "lz4"), ("off", NONE), ("None", NONE)] {
            assert_eq!(known(COMPRESSION).unwrap().stored(typed), Ok(Some(stored.into())));
        }
        let refusal = known(COMPRESSION).unwrap().stored("zstd");
        assert_eq!(refusal, Err("compression: 'zstd' is neither lz4 nor none".into()));
        assert_eq!(known(ENCODING).unwrap().stored(" Auto"), Ok(Some(AUTO.into())));
        assert_eq!(known(PARITY_TIER).unwrap().stored("off"), Ok(None));
        assert_eq!(known(PARITY_TIER).unwrap().stored("0"), Ok(Some("0".into())));
        assert!(known(PARITY_TIER).unwrap().stored("4").is_err());
        for typed in ["64", "on", "-1G"] {
            let why =
                format!("keep-together: '{typed}' is neither off nor a size of at least 1M, such as 16G");
            assert_eq!(known(KEEP_TOGETHER).unwrap().stored(typed), Err(why));
        }
        assert!(known(TRASH).unwrap().stored("unlimited").is_err(), "it must not mean off");
        for (name, typed) in [(IOPS_LIMIT, "-1"), (BANDWIDTH_LIMIT, "100"), (QUOTA, "0"), (TRASH, "soon")] {
            assert!(known(name).unwrap().stored(typed).unwrap_err().starts_with(name));
        }
    }
}
