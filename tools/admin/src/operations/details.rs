//! All that the cluster knows of one volume, for `volume info` and the dashboard. The cost does not grow with the cluster.

use super::listing::{self, Volume};
use super::snapshots::{self, Snapshot};
use super::{resolve, resolve_file, volumes};
use crate::mds_link::MdsLink;
use crate::{Result, properties};
use serde::Serialize;
use wire::ask;
use wire::coding::CodingStat;
use wire::mds_api::ChunkCounts;
use wire::property::{self, LAST_BACKUP, Property, QUOTA_USED};

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Details {
    #[serde(flatten)]
    pub volume: Volume,
    /// `NORMAL:MINIMUM`.
    pub replicas: String,
    pub failure_domain: String,
    pub tier: u8,
    pub chunk_bytes: u32,
    pub modified_ms: u64,
    /// False if it only looks like a volume, so that `rm` treats it as any file.
    pub protected: bool,
    /// Those of `set-attr` that bear on it: its own, then those of the directories above it from the nearest on.
    pub attributes: Vec<Attribute>,
    pub chunks: ChunkCounts,
    /// `None` without coded chunks.
    pub coding: Option<CodingStat>,
    /// Its own, and those that the directories above it have got since it was created. The oldest first.
    pub snapshot_list: Vec<Snapshot>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Attribute {
    pub name: String,
    /// As `get-attr` shows it.
    pub value: String,
    /// The directory that has it, unless it is the volume's own.
    pub from: Option<String>,
}

impl Attribute {
    fn new(property: &Property, from: Option<&str>) -> Attribute {
        // What a quota uses is shown as the quota is.
        let known =
            property::known(if property.name == QUOTA_USED { property::QUOTA } else { &property.name });
        let value = known.map_or_else(|| property.value.clone(), |known| (known.show)(&property.value));
        Attribute { name: property.name.clone(), value, from: from.map(String::from) }
    }
}

pub fn of(link: &mut MdsLink, path: &str) -> Result<Details> {
    let attr = resolve_file(link, path)?;
    let volume = listing::one(link, path)?;
    let (mut inherited, own): (Vec<Property>, Vec<Property>) =
        properties::of(link, attr.file)?.into_iter().partition(|property| property.inherited);
    let mut attributes: Vec<Attribute> = own.iter().map(|property| Attribute::new(property, None)).collect();
    let own_snapshots = snapshots::list(link, attr.file)?;
    let mut snapshot_list: Vec<Snapshot> =
        own_snapshots.iter().map(|info| Snapshot::new(&volume.path, info)).collect();
    for above in directories_above(path) {
        let directory = resolve(link, &above)?.file;
        for property in properties::of(link, directory)?.iter().filter(|property| !property.inherited) {
            let is_inherited = inherited.extract_if(.., |its| its.name == property.name).count() > 0;
            if is_inherited || bears_on_all_below(&property.name) {
                attributes.push(Attribute::new(property, Some(&above)));
            }
        }
        // Ids grow, and a snapshot's root gets its id when the snapshot is taken.
        let since = snapshots::list(link, directory)?.into_iter().filter(|info| info.root > attr.file);
        snapshot_list.extend(since.map(|info| Snapshot::new(&above, &info)));
    }
    // A tenant does not see the directories above its own.
    attributes.extend(inherited.iter().map(|property| Attribute::new(property, Some("/"))));
    // The volume has the age of its backup.
    attributes.retain(|attribute| attribute.name != LAST_BACKUP);
    snapshot_list.sort_by_key(|snapshot| snapshot.created_ms);
    let chunks = link.ask(ask::FileChunks { file: attr.file })?;
    let coding = link.ask(ask::CodingProgress { file: attr.file })?.space;
    let policy = wire::attribute::Policy::from(attr.replicas);
    Ok(Details {
        volume,
        replicas: format!("{}:{}", policy.normal, policy.minimum),
        failure_domain: policy.domain.to_string(),
        tier: policy.tier,
        chunk_bytes: attr.chunk_bytes,
        modified_ms: u64::try_from(attr.mtime_ns / 1_000_000).unwrap_or(0),
        protected: volumes::is_declared(link, attr.file)?,
        attributes,
        chunks,
        coding: Some(coding).filter(|space| !space.is_empty()),
        snapshot_list,
    })
}

/// Whether a directory's property holds for its files together, as a quota or a schedule does.
fn bears_on_all_below(name: &str) -> bool {
    name == QUOTA_USED || property::known(name).is_some_and(|known| !known.is_inherited)
}

/// The nearest first. The master follows no symbolic links, so `..` leads to the name before it.
fn directories_above(path: &str) -> Vec<String> {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => names.truncate(names.len().saturating_sub(1)),
            name => names.push(name),
        }
    }
    (0..names.len()).rev().map(|depth| format!("/{}", names[..depth].join("/"))).collect()
}
