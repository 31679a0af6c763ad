//! Exports ([`Export`]) are rows in the table of properties, so they go with their file and are not copied.

use crate::state::State;
use crate::state::namespace::Namespace;
use crate::state::ops::SetProperty;
use std::collections::BTreeSet;
use wire::FileId;
use wire::mds_api::{Export, FileKind};

/// The name of a row goes on with the program, a blank and the host.
const PREFIX: &str = "export ";
const FAILOVER: &str = "failover";
const SINGLE: &str = "single";

/// The change that starts or stops an export.
pub fn set_export(file: FileId, export: &Export, is_started: bool) -> SetProperty {
    let name = format!("{PREFIX}{} {}", export.program, export.host);
    let value = is_started.then(|| if export.has_failover { FAILOVER } else { SINGLE }.into());
    SetProperty { file, name, value, recursive: false }
}

/// Whether a row of the table of properties is an export.
pub fn is_export_row(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn parse(name: &str, value: &str) -> Option<Export> {
    let (program, host) = name.strip_prefix(PREFIX)?.split_once(' ')?;
    Some(Export { host: host.into(), program: program.into(), has_failover: value == FAILOVER })
}

/// Those of all files that were not removed, in order. It reads the whole table.
pub fn exports(state: &State) -> impl Iterator<Item = (FileId, Export)> {
    exports_except(state, |_, _| false)
}

/// Like [`exports`], without those of the programs for which `is_skipped` holds, by host and program.
pub fn exports_except<'a>(
    state: &'a State,
    is_skipped: impl Fn(&str, &str) -> bool + 'a,
) -> impl Iterator<Item = (FileId, Export)> + 'a {
    let properties = state.namespace().properties();
    let is_meant =
        move |name: &&str| parse(name, "").is_some_and(|export| !is_skipped(&export.host, &export.program));
    let rows = properties.names_with(PREFIX).filter(is_meant).flat_map(move |name| {
        properties.files_with(name).filter_map(move |(file, value)| Some((file, parse(name, value)?)))
    });
    rows.filter(|(file, _)| is_live_file(state.namespace(), *file))
}

/// The directories of the started iSCSI targets that have no accounts and no initiators, and that no administrator has opened.
/// Their records are the JSON of `iscsi_records::record::Target`.
pub fn targets_left_open(state: &State) -> impl Iterator<Item = FileId> {
    let namespace = state.namespace();
    let luns = exports_except(state, |_, program| program != "pstorage-iscsid").map(|(lun, _)| lun);
    let directories: BTreeSet<FileId> = luns.flat_map(|lun| namespace.directories_of(lun)).collect();
    directories.into_iter().filter(move |directory| {
        let record = namespace.get(*directory).and_then(|inode| inode.xattr("trusted.iscsi.target"));
        let record = record.and_then(|record| str::from_utf8(record).ok()).unwrap_or_default();
        record.contains(r#""users":[]"#)
            && record.contains(r#""initiators":[]"#)
            && !record.contains(r#""admission":"open""#)
    })
}

/// The files that one program of one host exports, those in the trash too.
pub fn exported_by(state: &State, export: &Export) -> Vec<FileId> {
    let name = set_export(FileId(0), export, true).name;
    state.namespace().properties().files_from(&name, FileId(0)).collect()
}

pub fn exports_of(state: &State, file: FileId) -> impl Iterator<Item = Export> {
    let rows = state.namespace().properties().rows_from(file, PREFIX);
    rows.take_while(move |(of, ..)| *of == file).map_while(|(_, name, value)| parse(name, value))
}

pub fn is_live_file(namespace: &Namespace, file: FileId) -> bool {
    let inode = namespace.get(file);
    inode.is_some_and(|inode| inode.kind() == FileKind::File && inode.is_named(file))
        && !namespace.trash().contains(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        for (has_failover, stored) in [(true, "failover"), (false, "single")] {
            let export = Export { host: "my host".into(), program: "gateway".into(), has_failover };
            let row = set_export(FileId(7), &export, true);
            assert_eq!((&*row.name, row.value.as_deref()), ("export gateway my host", Some(stored)));
            assert_eq!(parse(&row.name, stored), Some(export));
        }
        assert_eq!(parse("encoding", "4+2"), None);
    }
}
