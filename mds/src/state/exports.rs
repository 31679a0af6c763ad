//! Exports ([`Export`]) are rows in the table of properties, so they go with their file and are not copied.

use super::{SetProperty, State};
use wire::ClientId;
use wire::FileId;
use wire::mds_api::{Export, FileKind, LeaseMode};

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

fn parse(name: &str, value: &str) -> Option<Export> {
    let (program, host) = name.strip_prefix(PREFIX)?.split_once(' ')?;
    Some(Export { host: host.into(), program: program.into(), has_failover: value == FAILOVER })
}

impl State {
    /// Those of all files that were not removed, in order. It reads the whole table.
    pub fn exports(&self) -> impl Iterator<Item = (FileId, Export)> {
        self.all_exports().filter(|(file, _)| self.is_live_file(*file))
    }

    /// Also those of files in the trash, which can come back.
    pub fn all_exports(&self) -> impl Iterator<Item = (FileId, Export)> {
        self.data.properties.iter().filter_map(|((file, name), value)| Some((*file, parse(name, value)?)))
    }

    pub(super) fn set_exports(&mut self, export: &Export, started: &[FileId], stopped: &[FileId]) {
        for (files, is_started) in [(started, true), (stopped, false)] {
            for &file in files {
                let SetProperty { name, value, .. } = set_export(file, export, is_started);
                if !is_started || self.is_live_file(file) {
                    self.put_property(file, &name, value.as_deref());
                }
            }
        }
    }

    pub fn exports_of(&self, file: FileId) -> impl Iterator<Item = Export> {
        let rows = self.data.properties.range((file, PREFIX.into())..);
        rows.take_while(move |((of, _), _)| *of == file).map_while(|((_, name), value)| parse(name, value))
    }

    /// The regular files on which a session has a lease, each with its mode.
    pub fn open_files(&self, client: ClientId) -> impl Iterator<Item = (FileId, LeaseMode)> {
        let files = self.data.sessions.get(&client).into_iter().flat_map(|session| &session.files);
        files.filter(|file| self.is_live_file(**file)).filter_map(move |file| {
            Some((*file, self.leases_of_file(*file).iter().find(|lease| lease.client == client)?.mode))
        })
    }

    pub fn is_live_file(&self, file: FileId) -> bool {
        let inode = self.data.inodes.get(file);
        inode.is_some_and(|inode| inode.kind() == FileKind::File && inode.is_named(file))
            && !self.is_in_trash(file)
    }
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
