//! What only the backups of earlier releases need.
//!
//! A manifest of release 0.7 lacks the fields that have a default: the backup's number, the lengths of its packs, and the
//! spare copies of its maps. Later backups that keep one of its windows keep it without a spare map.

use crate::Result;
use crate::catalog::Summary;
use crate::inventory::Inventory;
use crate::pack::{PackId, read_table};
use crate::parallel::in_order;
use crate::repository::Repository;

/// Up to release 0.9, a manifest without left-out files has this version. Its fields are the same.
pub const MANIFEST_VERSION: u32 = 1;

/// The backups that have no number. A new one names them, which keeps them before it whatever their clocks say.
pub fn unnumbered(series: &[Summary]) -> impl Iterator<Item = &String> {
    series.iter().filter(|backup| backup.number.is_none()).map(|backup| &backup.name)
}

/// Sets aside those of these listed packs that were cut. No manifest has their lengths, so their tables are read.
pub fn check_packs_without_length(
    repository: &Repository,
    packs: Vec<PackId>,
    inventory: &mut Inventory,
) -> Result<()> {
    let job = |pack: PackId| {
        let (repository, bytes) = (repository.clone(), inventory.packs[&pack].bytes);
        (0, move || (pack, read_table(&repository, pack, bytes).map(drop)))
    };
    let jobs: Vec<_> = packs.into_iter().map(job).collect();
    in_order(jobs.into_iter()).try_for_each(|(pack, checked)| match checked {
        Err(fault) if fault.is_of_one_object() => Ok(inventory.record(pack, &fault)),
        other => other,
    })
}

#[cfg(test)]
mod tests {
    use crate::Manifest;

    #[test]
    fn a_manifest_of_release_0_7_is_read_and_a_newer_version_is_refused() {
        let root = r#"{"path":"","node":"directory","mode":493,"uid":0,"gid":0,"atime_ns":0,"mtime_ns":0}"#;
        let of_version = |version: u32| {
            let snapshot = "01".repeat(16);
            let json = format!(
                r#"{{"version":{version},"name":"a","cluster":"c","path":"/","created_ms":1,"snapshot":"{snapshot}",
                "uploaded_bytes":0,"pins":[],"entries":[{root}]}}"#
            );
            Manifest::decode(json.as_bytes())
        };
        let old = of_version(1).unwrap();
        assert!(old.number.is_none() && old.pack_bytes.is_empty() && old.left_out.is_empty());
        assert!(of_version(0).is_err() && of_version(3).is_err());
    }
}
