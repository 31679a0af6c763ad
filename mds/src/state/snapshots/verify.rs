//! The rules of [`Snapshots`], and those that tie snapshots to inodes.

use super::{Copying, Job, Snapshots, Taken};
use crate::state::namespace::{Namespace, Saved};
use crate::state::verify::{ROW_HAS_FILE, Report, require};
use std::collections::BTreeSet;
use wire::FileId;
use wire::mds_api::FileKind;

pub(in crate::state) fn verify(snapshots: &Snapshots, namespace: &Namespace, report: &mut Report) {
    verify_lists(snapshots, namespace, report);
    verify_frozen(snapshots, namespace, report);
    snapshots.successors.verify(snapshots, report);
    for (file, name, _) in namespace.properties().rows_from(FileId(0), "") {
        let is_right = snapshots.is_frozen(file) || !Saved::is_row(name);
        require!(report, is_right, "only a frozen inode has saved attributes", "{name} of file {file}");
    }
    for file in snapshots.frozen_for_tenants().chain(snapshots.copies.values().copied()) {
        require!(report, snapshots.is_frozen(file), "an inode of a snapshot is frozen", "file {file}");
    }
    // The root of a deleted snapshot goes early if it is closed before its turn, which is harmless once it is empty.
    for file in snapshots.doomed.iter().filter(|file| namespace.label_of_root(**file).is_some()) {
        report.broken("a snapshot that is being deleted is not listed", format_args!("file {file}"));
    }
    let needed = match &snapshots.job {
        Job::Idle => Vec::new(),
        Job::Creating(Copying { new, taken, directories, .. }) => {
            directories.iter().map(|(_, copy)| *copy).chain([new.owner, taken.root]).collect()
        }
        Job::RollingBack(merge) => vec![merge.rollback().file, merge.rollback().to],
    };
    for file in needed {
        require!(
            report,
            namespace.contains(file),
            "a snapshot or rollback in progress keeps its inodes",
            "file {file}"
        );
    }
    let copies = snapshots.copies.len();
    require!(
        report,
        copies == 0 || snapshots.creation().is_some(),
        "files are copied only for a snapshot in progress",
        "{copies} files"
    );
}

fn verify_lists(snapshots: &Snapshots, namespace: &Namespace, report: &mut Report) {
    let mut listed = 0;
    for (&owner, all) in &snapshots.taken {
        let is_live = namespace.named_policy(owner).is_some() && !snapshots.is_frozen(owner);
        require!(report, is_live, "the owner of a snapshot is a live file with a name", "file {owner}");
        require!(report, !all.is_empty(), "an owner has a snapshot", "file {owner}");
        let mut names = BTreeSet::new();
        for Taken { name, root, .. } in all {
            listed += 1;
            let snapshot = format_args!("{name:?} of file {owner}");
            require!(
                report,
                names.insert(name),
                "the snapshots of an owner have different names",
                "{snapshot}"
            );
            let has_root =
                snapshots.is_frozen(*root) && namespace.get(*root).is_some_and(|inode| inode.parent == owner);
            require!(report, has_root, "the root of a snapshot is frozen, and names its owner", "{snapshot}");
            require!(
                report,
                namespace.label_of_root(*root) == Some(format!("@{name}")),
                LABELS,
                "{snapshot}"
            );
        }
    }
    report.compare(LABELS, [namespace.label_count()], [listed]);
}

fn verify_frozen(snapshots: &Snapshots, namespace: &Namespace, report: &mut Report) {
    for (file, _) in snapshots.frozen_files() {
        require!(report, namespace.contains(file), ROW_HAS_FILE, "file {file} in the frozen inodes");
    }
    let directories =
        namespace.inodes_from(FileId(0)).filter(|(_, inode)| inode.kind() == FileKind::Directory);
    for (directory, _) in directories.take_while(|_| snapshots.has_frozen_files()) {
        let kind = |file| (snapshots.is_frozen(file), snapshots.is_tenants_snapshot(file));
        for (name, file) in namespace.entries(directory, "") {
            require!(
                report,
                kind(file) == kind(directory),
                "an entry is in a snapshot exactly if its directory is",
                "{name:?} in directory {directory}"
            );
        }
    }
}

const LABELS: &str = "the labels of roots follow from the list of snapshots";
