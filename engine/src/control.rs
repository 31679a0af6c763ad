//! The configuration of a chunk server, `DIR/control.json`, which `make-cs` creates and `configure-cs` replaces, and
//! the locations of the server's files that follow from it.

use crate::cache::CacheConfig;
use crate::memory::Caches;
use crate::store::StoreConfig;
use nix::fcntl::Flock;
use serde::{Deserialize, Serialize};
use shards::Segments;
use shards::control::Kind;
use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::{ClusterId, ClusterInfo, CsId, FeatureLevel};

/// The oldest format that is read. Each feature level adds one.
pub const FORMAT: u32 = 3;
pub const KIND: Kind = Kind {
    service: "cs",
    name: "chunk server",
    format: FORMAT,
    newest_format: format_at(FeatureLevel::NEWEST),
    make: "make-cs",
    add: "make-cs",
};

/// In a shard's directory: the level and identity that the shard has learned from its cluster.
pub(crate) const CLUSTER_INFO_FILE: &str = "cluster";

/// The format rises with the level, so that a program that is too old refuses the directory before it opens a store.
pub const fn format_at(level: FeatureLevel) -> u32 {
    FORMAT + level.0 as u32 - 1
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CsControl {
    pub format: u32,
    /// Always "cs", so that people and programs can recognise the directory.
    pub service: String,
    pub cluster: String,
    #[serde(default = "crate::legacy::unnamed_level")]
    pub feature_level: FeatureLevel,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    pub id: CsId,
    pub host_id: [u8; 16],
    pub tier: u8,
    /// room.row.rack, if it differs from the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// Never changes, because it determines which shard holds a chunk.
    pub shards: u16,
    /// The cores on which the shards run, in turn. Empty: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cores: Vec<u16>,
    /// Address to listen on.
    pub ip: IpAddr,
    /// Space for chunks, for all shards together.
    pub capacity_bytes: u64,
    /// A larger capacity, which takes effect when the server has the files for it (`capacity.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_capacity_bytes: Option<u64>,
    /// The largest size that the file system has had, if the capacity grows with it (`capacity.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_system_bytes: Option<u64>,
    /// The most that one shard may hold, if the shards draw on the capacity together (`budget.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_shard_bytes: Option<u64>,
    /// Bytes in each file of a shard's `data`, and the number of these files. `None`: one file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_segments: Option<(u64, u16)>,
    /// Directory of the journals; `None`: the chunk server's own.
    pub journal_dir: Option<PathBuf>,
    /// Journal size of each shard.
    pub journal_bytes: u64,
    /// Part of the names of the journal files. Every move uses a new tag, so that it can't overwrite the journal in
    /// use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal_tag: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheControl>,
    /// Memory of all shards together for map pages. `None`: it follows from the capacity and the host's budget (`memory.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_cache_bytes: Option<u64>,
    /// Its cluster has a key. Without the host's key file the server would take it for an open one, and admit everybody.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_key: bool,
}

/// The read cache on SSD.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CacheControl {
    pub dir: PathBuf,
    /// Cache size of each shard.
    pub bytes: u64,
    /// Chosen at random when the cache is configured, so that a file of another cache is never used.
    pub id: [u8; 16],
}

impl CsControl {
    pub fn cluster_info(&self) -> ClusterInfo {
        ClusterInfo { level: self.feature_level, id: self.cluster_id }
    }

    pub(crate) fn with_cluster_info(self, ClusterInfo { level, id }: ClusterInfo) -> CsControl {
        CsControl { format: format_at(level), feature_level: level, cluster_id: id, ..self }
    }

    /// Checks for values that make-cs would not write.
    fn check(&self) -> Result<(), String> {
        wire::check_cluster_name(&self.cluster)?;
        check_level(self.cluster_info())?;
        match self {
            CsControl { shards: 0, .. } => Err("no shards".into()),
            CsControl { tier: 4.., .. } => Err(format!("tier {}", self.tier)),
            CsControl { data_segments: Some((bytes, count)), .. }
                if *count == 0
                    || *bytes == 0
                    || bytes % wire::BLOCK_BYTES as u64 != 0
                    || bytes.checked_mul((*count).into()).is_none() =>
            {
                Err(format!("data in {count} files of {bytes} bytes"))
            }
            _ => Ok(()),
        }
    }

    pub fn wanted_capacity_bytes(&self) -> u64 {
        self.pending_capacity_bytes.unwrap_or(0).max(self.capacity_bytes)
    }

    /// The most that one shard may hold.
    pub fn shard_capacity_bytes(&self) -> u64 {
        (self.capacity_bytes / u64::from(self.shards)).max(self.max_shard_bytes.unwrap_or(0))
    }

    pub fn segments(&self) -> Segments {
        self.data_segments.map_or(Segments::ONE, |(bytes, count)| Segments { bytes, count })
    }

    /// The files of a shard's `data`, relative to the server's directory.
    pub(crate) fn data_files(&self, shard: u16) -> impl Iterator<Item = String> {
        let data = format!("{}/data", CsControl::shard_dir(shard));
        (0..self.segments().count).map(move |segment| Segments::path(&data, segment))
    }

    /// Space that the chunks of the server in `dir` take in its file system.
    pub fn taken_bytes(&self, dir: &Path) -> u64 {
        let files = (0..self.shards).flat_map(|shard| self.data_files(shard));
        files.filter_map(|file| dir.join(file).metadata().ok()).map(|file| file.blocks() * 512).sum()
    }

    /// Name of a shard's directory within the server's.
    pub fn shard_dir(shard: u16) -> String {
        format!("shard-{shard:03}")
    }

    /// Path of a shard's journal: in the shard's directory, or absolute on an SSD that other servers may share.
    pub fn journal_path(&self, shard: u16) -> String {
        let dir = CsControl::shard_dir(shard);
        match (&self.journal_dir, self.journal_tag.as_deref()) {
            (None, None) => format!("{dir}/journal"),
            (None, Some(tag)) => format!("{dir}/journal-{tag}"),
            (Some(on_ssd), tag) => {
                let tag = tag.unwrap_or_default(); // Another directory never goes without one.
                let name = format!("{}-cs{}-{dir}-{tag}.journal", self.cluster, self.id);
                on_ssd.join(name).to_string_lossy().into_owned()
            }
        }
    }

    /// Path of the copy of a shard's map pages, if its journal has a directory of its own.
    pub fn map_copy_path(&self, shard: u16) -> Option<String> {
        let journal = self.journal_dir.as_ref().map(|_| self.journal_path(shard))?;
        Some(format!("{}maps", journal.strip_suffix("journal")?))
    }

    /// Flags for the CS table of stat: J, journals on a separate device, or D, journals on the same disk; C, checksums.
    pub fn flags(&self) -> String {
        if self.journal_dir.is_some() { "JC" } else { "CD" }.into()
    }

    pub fn cache_path(&self, cache: &CacheControl, shard: u16) -> String {
        let tag = shards::text::hex(&cache.id[..4]);
        let name = format!("{}-cs{}-{}-{tag}.cache", self.cluster, self.id, CsControl::shard_dir(shard));
        cache.dir.join(name).to_string_lossy().into_owned()
    }

    pub fn store_config(&self, shard: u16, caches: Caches) -> StoreConfig {
        let Caches { map_bytes, overlay_bytes } = caches.per_shard(self.shards);
        let cache = self.cache.as_ref().map(|cache| CacheConfig {
            path: self.cache_path(cache, shard),
            bytes: cache.bytes,
            id: cache.id,
        });
        StoreConfig {
            dir: CsControl::shard_dir(shard),
            journal_path: self.journal_path(shard),
            journal_bytes: self.journal_bytes,
            capacity_bytes: self.shard_capacity_bytes(),
            data_segments: self.segments(),
            sharers: self.shards,
            map_cache_bytes: map_bytes,
            map_copy_path: self.map_copy_path(shard),
            overlay_bytes,
            is_flash: None,
            cache,
        }
    }
}

/// Creates the directory of a new chunk server.
pub fn create(dir: &Path, control: &CsControl) -> Result<(), String> {
    if control.feature_level < FeatureLevel::OLDEST {
        return Err(wire::legacy::too_old(control.feature_level, &control.cluster));
    }
    KIND.make_ready(dir)?;
    shards::control::write(dir, control)
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{0}")]
    Unreadable(String),
    #[error("{}: {}", .dir.display(), wire::legacy::too_old(*.level, .cluster))]
    TooOld { dir: PathBuf, level: FeatureLevel, cluster: String },
}

impl From<LoadError> for String {
    fn from(error: LoadError) -> String {
        error.to_string()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("{}: {}", .dir.join("lock").display(), shards::text::cause(.source))]
    Io { dir: PathBuf, source: std::io::Error },
    #[error(
        "a pstorage-csd or configure-cs is running in {dir} (it holds {dir}/lock): stop it first, then repeat this"
    )]
    InUse { dir: PathBuf },
}

impl From<LockError> for String {
    fn from(error: LockError) -> String {
        error.to_string()
    }
}

/// Lets only one process use the directory: the server, or configure-cs. The lock ends with the process.
/// `wait`: how long the one before may take to end. A directory that [`load`] refuses stays untouched.
pub fn lock(dir: &Path, wait: Duration) -> Result<Flock<File>, LockError> {
    load(dir)?;
    lock_any_level(dir, wait)
}

pub(crate) fn lock_any_level(dir: &Path, wait: Duration) -> Result<Flock<File>, LockError> {
    let file = shards::host::open_lock(dir).map_err(|source| LockError::Io { dir: dir.into(), source })?;
    shards::host::lock_within(file, wait).ok_or_else(|| LockError::InUse { dir: dir.into() })
}

/// Like [`lock`], but waits for a killed server as long as it takes. The caller has called [`load`].
pub(crate) fn lock_for_server(dir: &Path) -> Result<Flock<File>, LockError> {
    let lock = shards::predecessor::lock_directory(dir)
        .map_err(|source| LockError::Io { dir: dir.into(), source })?;
    lock.ok_or_else(|| LockError::InUse { dir: dir.into() })
}

/// Reads the file of any release, to tell whose directory it is. A program that uses the directory calls [`load`].
pub fn read(dir: &Path) -> Result<CsControl, String> {
    KIND.read(dir, CsControl::check)
}

/// Like [`read`], but refuses a directory below [`FeatureLevel::OLDEST`].
pub fn load(dir: &Path) -> Result<CsControl, LoadError> {
    crate::legacy::refuse_old(dir, read(dir).map_err(LoadError::Unreadable)?)
}

/// A level that is too old is no damage.
fn check_level(cluster_info: ClusterInfo) -> Result<(), String> {
    if crate::legacy::is_old(cluster_info.level) { Ok(()) } else { cluster_info.check() }
}

/// Adds the text of a shard's [`CLUSTER_INFO_FILE`] to what is known. The master tells the cluster info again, so a file
/// that is missing or damaged does no harm.
pub(crate) fn add_shard_record(
    known: ClusterInfo,
    path: &str,
    text: Option<&[u8]>,
) -> Result<ClusterInfo, String> {
    let Some(own) = text.and_then(parse_cluster_info) else { return Ok(known) };
    let Some(merged) = known.merge(own) else {
        return Err(format!(
            "{path} names another cluster than control.json: the directories of two servers were mixed. Nothing was \
             changed. Put back this server's own, or replace the server (rm-cs -f, make-cs)"
        ));
    };
    check_level(merged).map_err(|why| format!("{path}: {why}: start a newer pstorage-csd"))?;
    Ok(merged)
}

/// The contents of [`CLUSTER_INFO_FILE`]: level, identity, and the CRC-32 of both.
pub(crate) fn cluster_info_text(cluster_info: ClusterInfo) -> String {
    let fields =
        format!("{} {}", cluster_info.level, cluster_info.id.map_or_else(|| "-".into(), String::from));
    format!("{fields} {:08x}\n", wire::crc(fields.as_bytes()))
}

/// `None` if the text is damaged.
fn parse_cluster_info(text: &[u8]) -> Option<ClusterInfo> {
    let mut fields = std::str::from_utf8(text).ok()?.split(' ');
    let level = FeatureLevel(fields.next()?.parse().ok()?);
    let cluster_info = ClusterInfo { level, id: fields.next()?.to_string().try_into().ok() };
    (cluster_info_text(cluster_info).as_bytes() == text).then_some(cluster_info)
}

/// Copies what the first shard has learned of its cluster to `control.json`, if that is more than the file says.
pub(crate) fn record_cluster_info(dir: &Path, control: &mut CsControl) -> Result<(), String> {
    let text = std::fs::read(dir.join(CsControl::shard_dir(0)).join(CLUSTER_INFO_FILE)).unwrap_or_default();
    let learned = parse_cluster_info(&text).filter(|cluster_info| cluster_info.check().is_ok());
    let cluster_info =
        learned.and_then(|learned| control.cluster_info().merge(learned)).unwrap_or(control.cluster_info());
    if cluster_info != control.cluster_info() {
        let with_cluster_info = control.clone().with_cluster_info(cluster_info);
        shards::control::write(dir, &with_cluster_info)?;
        *control = with_cluster_info;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_file_has_these_bytes_and_any_flipped_bit_is_found() {
        let cluster_info = ClusterInfo { level: FeatureLevel(2), id: Some(ClusterId([0xab; 16])) };
        let text = cluster_info_text(cluster_info);
        assert_eq!(text, "2 abababababababababababababababab f142dbfd\n");
        assert_eq!(parse_cluster_info(text.as_bytes()), Some(cluster_info));
        for bit in 0..text.len() * 8 {
            let mut damaged = text.clone().into_bytes();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_cluster_info(&damaged), None, "bit {bit}");
            assert_eq!(parse_cluster_info(&damaged[..bit / 8]), None, "cut at {}", bit / 8);
        }
    }
}
