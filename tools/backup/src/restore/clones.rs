//! Finds the files of a backup that have much data in common, by samples of their maps.
//!
//! The choice decides only how much is shared: a restore compares the digest of each extent with that of the original.

use crate::manifest::{Entry, Manifest};
use crate::repository::Repository;
use crate::{EXTENT_BYTES, fetch};
use std::collections::{BTreeMap, HashMap};

/// A smaller file is written sooner than cloned.
const MIN_BYTES: u64 = 4 * EXTENT_BYTES;
/// The samples of a file are so many of its first extents, and one in so many of the others.
const SAMPLING: u8 = 64;
/// Two files are related if at least one in so many samples of the smaller is common to both.
const MIN_SHARE: usize = 8;

/// For the index of a file, that of an earlier one which it can begin as.
pub fn originals(repository: &Repository, manifest: &Manifest) -> HashMap<usize, usize> {
    let files =
        manifest.entries.iter().enumerate().filter_map(|(file, entry)| Some((file, entry.contents()?)));
    let files: Vec<_> = files.filter(|(_, contents)| contents.data_bytes() >= MIN_BYTES).collect();
    let mut originals = HashMap::new();
    if files.len() < 2 {
        return originals;
    }
    let windows = files.iter().flat_map(|(file, contents)| {
        contents.windows.iter().map(|window| ((*file, window.number), Some(window)))
    });
    let mut maps = fetch::maps(repository, windows).peekable();
    let mut first_holders = HashMap::new();
    let mut samples_of: HashMap<usize, usize> = HashMap::new();
    let salt = |entry: &Entry| entry.key().and_then(|key| key.salt);
    for &(file, _) in &files {
        let mut votes: BTreeMap<usize, usize> = BTreeMap::new();
        let mut samples = 0;
        while let Some(((_, window), map)) = maps.next_if(|((of, _), _)| *of == file) {
            // The restore itself reports a map that can't be read.
            for (extent, blob) in map.into_iter().flatten().flat_map(|map| map.0) {
                if samples < SAMPLING.into() || blob.digest[0] % SAMPLING == 0 {
                    samples += 1;
                    *votes
                        .entry(*first_holders.entry((window, extent, blob.digest)).or_insert(file))
                        .or_default() += 1;
                }
            }
        }
        samples_of.insert(file, samples);
        votes.retain(|other, _| {
            *other != file && salt(&manifest.entries[*other]) == salt(&manifest.entries[file])
        });
        // A file also has most of what its originals were the first to hold.
        let common = |other: usize| -> usize {
            std::iter::successors(Some(other), |at| originals.get(at).copied())
                .filter_map(|at| votes.get(&at))
                .sum()
        };
        let nearest = votes.keys().copied().max_by_key(|other| common(*other));
        if let Some(other) =
            nearest.filter(|other| common(*other) * MIN_SHARE >= samples.min(samples_of[other]))
        {
            originals.insert(file, other);
        }
    }
    originals
}
