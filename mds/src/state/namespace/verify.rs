//! The rules of [`Namespace`].

use super::Namespace;
use super::inode::{Body, Inode};
use super::marks::MARK_XATTR;
use crate::state::legacy::EntryRules;
use crate::state::verify::{ID_WAS_GIVEN, ROW_HAS_FILE, Report, require};
use roaring::RoaringTreemap;
use wire::mds_api::FileKind;
use wire::{FileId, ROOT};

/// `is_kept`: whether another part accounts for an inode without a name.
pub(in crate::state) fn verify(
    namespace: &Namespace,
    rules: EntryRules,
    is_kept: &dyn Fn(FileId, &Inode) -> bool,
    report: &mut Report,
) {
    report.compare("the namespace has the cluster's feature level", [namespace.rules], [rules]);
    let has_root = namespace.is_directory(ROOT) && namespace.directory_of(ROOT).is_none();
    require!(report, has_root, "the root is a directory without a parent", "file {ROOT}");
    let named = verify_names(namespace, report);
    let mut files = 0;
    for (file, inode) in namespace.inodes.iter() {
        files += 1;
        require!(report, file < namespace.next_id(), ID_WAS_GIVEN, "file {file}");
        let is_removed = namespace.trash.contains(file) || namespace.is_being_reclaimed(file);
        require!(
            report,
            !(is_removed && inode.is_named(file)),
            "a file in the trash or being deleted has no name",
            "file {file}"
        );
        let has_reason = file == ROOT || named.contains(file.0) || is_removed || is_kept(file, inode);
        require!(report, has_reason, "an inode has a name, or something keeps it", "file {file}");
        verify_body(namespace, file, inode, report);
    }
    report.compare("the number of files follows from the inodes", [namespace.file_count()], [files]);
    verify_no_cycle(namespace, report);
    verify_rows(namespace, report);
}

/// Returns the files that have a name.
fn verify_names(namespace: &Namespace, report: &mut Report) -> RoaringTreemap {
    let mut named = RoaringTreemap::new();
    for (&(directory, ref name), &file) in &namespace.names {
        let entry = format_args!("{name:?} in directory {directory}, for file {file}");
        require!(report, namespace.is_directory(directory), "a name is in a directory", "{entry}");
        let Some(inode) = namespace.get(file) else {
            report.broken("a name has its inode", entry);
            continue;
        };
        let is_first = named.insert(file.0);
        let is_linked = namespace.is_linked(file) && inode.kind() != FileKind::Directory;
        require!(report, is_first || is_linked, "only a file with hard links has a second name", "{entry}");
        let has_parent = match is_linked {
            true => !is_first || namespace.directories_of(file).any(|above| above == inode.parent),
            false => inode.parent == directory,
        };
        require!(report, has_parent, "the parent of an inode has a name of it", "{entry}");
    }
    namespace.links.verify(namespace.names.iter().map(|((directory, _), file)| (*file, *directory)), report);
    named
}

fn verify_body(namespace: &Namespace, file: FileId, inode: &Inode, report: &mut Report) {
    match &inode.body {
        Body::Directory { entries, subdirectories } => {
            let children = || namespace.entries(file, "").map(|(_, child)| child);
            let found = children().count();
            let below = children().filter(|child| namespace.is_directory(*child)).count();
            require!(
                report,
                (found, below) == (*entries as usize, *subdirectories as usize),
                "a directory counts its entries and subdirectories",
                "directory {file} counts {entries} and {subdirectories}, and has {found} and {below}"
            );
        }
        Body::File { chunks, .. } => {
            require!(
                report,
                chunks.is_well_formed(),
                "the chunks of a file are in order, and counted",
                "file {file}"
            );
        }
        Body::Symlink { .. } | Body::Special(_) => {}
    }
}

fn verify_no_cycle(namespace: &Namespace, report: &mut Report) {
    let mut seen = RoaringTreemap::new();
    let mut path = Vec::new();
    for (file, _) in namespace.inodes.iter() {
        path.clear();
        for above in namespace.counted_upwards(file) {
            if !seen.insert(above.0) {
                require!(report, !path.contains(&above), "no directory lies below itself", "file {above}");
                break;
            }
            path.push(above);
        }
    }
}

fn verify_rows(namespace: &Namespace, report: &mut Report) {
    let mut has_inode = |table: &str, file: FileId| {
        require!(report, namespace.contains(file), ROW_HAS_FILE, "file {file} in {table}");
    };
    namespace.spaces.keys().for_each(|file| has_inode("the sums of space", *file));
    namespace.flags.keys().for_each(|file| has_inode("the flags", *file));
    namespace.properties.rows_from(FileId(0), "").for_each(|(file, ..)| has_inode("the properties", file));
    namespace.trash.after(FileId(0)).for_each(|(file, _)| has_inode("the trash", *file));
    namespace.reclaiming.iter().for_each(|file| has_inode("those being deleted", *file));
    let marked = namespace.inodes.iter().filter(|(_, inode)| inode.xattr(MARK_XATTR).is_some());
    report.compare(
        "the index of marks follows from the inodes",
        namespace.marks.after(FileId(0)),
        marked.map(|(file, _)| file),
    );
    namespace.trash.verify(report);
}
