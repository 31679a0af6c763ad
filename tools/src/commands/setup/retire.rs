//! Removes from the host what a chunk server that has left the cluster had there: its unit, its files on an SSD, and the
//! mount of its disk. The data on its disk is left to [`super::erase`].

use super::Setup;
use crate::Outcome;
use crate::commands::services;
use shards::text::at;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use system::fstab::Entry;
use wire::CsId;

/// Beside the directory of a server that `replace-disk` has made: the number of the one that it replaces.
pub const REPLACES_FILE: &str = "replaces";

/// The line of fstab for a disk that holds nothing but the server in `dir`.
pub fn own_mount(setup: &Setup, dir: &Path) -> Outcome<Option<Entry>> {
    let others: Vec<PathBuf> =
        services::noted(&setup.context)?.into_iter().filter(|other| other != dir).collect();
    let is_known = |name: &std::ffi::OsStr| {
        Some(name) == dir.file_name() || name == "lost+found" || name == REPLACES_FILE
    };
    // A dead disk lists nothing.
    let has_nothing_else = |parent: &Path| {
        fs::read_dir(parent).into_iter().flatten().flatten().all(|entry| is_known(&entry.file_name()))
    };
    let is_own = |entry: &&Entry| {
        let point = entry.dir.canonicalize().unwrap_or_else(|_| entry.dir.clone());
        (point == dir || Some(&*point) == dir.parent() && has_nothing_else(&point))
            && !others.iter().any(|other| other.starts_with(&point))
    };
    Ok(setup
        .system
        .fstab
        .entries()?
        .iter()
        .filter(is_own)
        .max_by_key(|entry| entry.dir.as_os_str().len())
        .cloned())
}

/// `ssds`: the directories of its journals and its read cache.
pub fn retire(setup: &Setup, cs: CsId, dir: &Path, ssds: &[PathBuf]) -> Outcome {
    let Setup { context, system, steps, .. } = setup;
    steps.run(&format!("stop CS#{cs} for good"), || system.disable_server("cs", dir))?;
    clear_ssds(setup, cs, ssds);
    if let Some(entry) = own_mount(setup, dir)? {
        forget_mount(setup, &entry.dir)?;
    }
    // Last: while it is listed, a repeated command comes here again.
    let what = format!("remove {} from the servers of this host", dir.display());
    steps.run(&what, || services::unregister(context, dir)).map(drop)
}

/// An SSD that has failed must not stop a replacement, so an error only skips the step.
pub fn clear_ssds(setup: &Setup, cs: CsId, ssds: &[PathBuf]) {
    for ssd in ssds {
        let files = files_on_ssd(&setup.cluster, cs, ssd);
        let what = format!("delete the files of CS#{cs} in {}", ssd.display());
        if !files.is_empty() && setup.steps.run(&what, || delete_files(&files)).is_err() {
            setup.steps.skip(&what, "the SSD can't be written");
        }
    }
}

pub fn delete_files(files: &[PathBuf]) -> Outcome {
    files.iter().try_for_each(|file| delete_file(file).map_err(at(file)))
}

/// Frees the space at once. After a plain unlink that waits for the rings of a stopped server, and on XFS for a thread.
pub fn delete_file(file: &Path) -> std::io::Result<()> {
    let opened =
        file.symlink_metadata()?.is_file().then(|| fs::File::options().write(true).open(file)).transpose()?;
    fs::remove_file(file)?;
    match opened {
        Some(opened) if opened.metadata()?.nlink() == 0 => opened.set_len(0),
        _ => Ok(()),
    }
}

pub fn forget_mount(setup: &Setup, dir: &Path) -> Outcome {
    let what =
        format!("unmount {}, and remove it from {}", dir.display(), setup.system.fstab.path().display());
    setup.steps.run(&what, || setup.system.forget_mount(dir)).map(drop)
}

/// The journals, read caches and copies of map pages that are named after this server.
pub fn files_on_ssd(cluster: &str, cs: CsId, ssd: &Path) -> Vec<PathBuf> {
    let prefix = format!("{cluster}-cs{cs}-shard-");
    let entries = fs::read_dir(ssd).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect()
}
