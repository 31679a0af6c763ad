//! The backups of a repository. Those of one path of one cluster are a *series*, which their numbers put in order.

use crate::manifest::{LeftOut, Manifest, parse_name, words_of};
use crate::pack::PackId;
use crate::parallel::in_order;
use crate::repository::Repository;
use crate::store::Listed;
use crate::{Error, Result};
use std::collections::{BTreeMap, HashMap};

/// A manifest takes about so many times its stored length in memory.
pub(crate) const EXPANSION: u64 = 20;

/// A manifest without its tree.
#[derive(Clone, Default, serde::Serialize)]
pub struct Summary {
    pub name: String,
    pub cluster: String,
    pub path: String,
    pub number: Option<u64>,
    pub created_ms: u64,
    pub files: usize,
    pub size_bytes: u64,
    pub data_bytes: u64,
    pub uploaded_bytes: u64,
    pub left_out: Vec<LeftOut>,
    /// Its time in seconds by the clocks of the cluster, of the host that made it, and of the store.
    #[serde(skip)]
    pub(crate) times_s: [u64; 3],
    #[serde(skip)]
    pub(crate) follows: Vec<String>,
    #[serde(skip)]
    pub(crate) needs: Vec<(PackId, Option<u64>)>,
    #[serde(skip)]
    pub(crate) pins: Vec<String>,
}

impl Summary {
    pub fn of(manifest: Manifest, written_s: u64) -> Summary {
        let created_s = manifest.created_ms / 1000;
        Summary {
            files: manifest.files().count(),
            size_bytes: manifest.size_bytes(),
            data_bytes: manifest.data_bytes(),
            needs: manifest.needs(),
            times_s: [created_s, parse_name(&manifest.name).map_or(created_s, |(_, at_s)| at_s), written_s],
            name: manifest.name,
            cluster: manifest.cluster,
            path: manifest.path,
            number: manifest.number,
            created_ms: manifest.created_ms,
            uploaded_bytes: manifest.uploaded_bytes,
            left_out: manifest.left_out,
            follows: manifest.follows,
            pins: manifest.pins,
        }
    }

    /// One wrong clock does not move the median.
    fn time_s(&self) -> u64 {
        let mut times_s = self.times_s;
        times_s.sort_unstable();
        times_s[1]
    }
}

#[derive(Default)]
pub struct Catalog {
    /// By cluster and path, each with its oldest backup first.
    pub series: BTreeMap<(String, String), Vec<Summary>>,
    /// The names of the manifests that can't be read, with the reasons.
    pub unreadable: Vec<(String, Error)>,
}

pub(crate) fn may_be_of(name: &str, path: &str) -> bool {
    parse_name(name).is_some_and(|(words, _)| words == words_of(path))
}

impl Catalog {
    /// With a path, it reads only the manifests whose names fit that.
    pub fn read(repository: &Repository, path: Option<&str>) -> Result<Catalog> {
        let mut listed = repository.list_manifests()?;
        listed.retain(|object| path.is_none_or(|path| may_be_of(&object.name, path)));
        let jobs = listed.into_iter().map(|Listed { name, bytes, written_s, .. }| {
            let repository = repository.clone();
            let read =
                move || (repository.manifest(&name).map(|manifest| Summary::of(manifest, written_s)), name);
            (bytes.saturating_mul(EXPANSION), read)
        });
        let mut catalog = Catalog::default();
        for (summary, name) in in_order(jobs) {
            match summary {
                Ok(summary) => catalog.push(summary),
                // A prune has just deleted it.
                Err(Error::Missing { .. }) => {}
                Err(fault) if fault.is_of_one_object() => catalog.unreadable.push((name, fault)),
                Err(other) => return Err(other),
            }
        }
        catalog.series.values_mut().for_each(|series| sort(series));
        Ok(catalog)
    }

    /// Adds the newest backup of its series.
    pub fn push(&mut self, backup: Summary) {
        self.series.entry((backup.cluster.clone(), backup.path.clone())).or_default().push(backup);
    }

    /// The oldest first, as far as that keeps each series in its order.
    pub fn all(&self) -> Vec<&Summary> {
        let mut all = Vec::new();
        for series in self.series.values() {
            let mut time_ms = u64::MAX;
            for (nth, backup) in series.iter().enumerate().rev() {
                time_ms = time_ms.min(backup.created_ms);
                all.push(((time_ms, nth), backup));
            }
        }
        all.sort_by_key(|(place, _)| *place);
        all.into_iter().map(|(_, backup)| backup).collect()
    }

    pub fn of_path(&self, cluster: &str, path: &str) -> &[Summary] {
        self.series.get(&(cluster.into(), path.into())).map_or(&[], Vec::as_slice)
    }

    pub fn unreadable_of(&self, path: &str) -> impl Iterator<Item = &(String, Error)> {
        self.unreadable.iter().filter(move |(name, _)| may_be_of(name, path))
    }

    /// The fault of a manifest that can't be read, and is not known to be older than this backup.
    pub fn doubt_about(&self, newest: &Summary) -> Option<&Error> {
        let may_be_newer = |name: &String| parse_name(name).is_some() && !newest.follows.contains(name);
        self.unreadable.iter().find(|(name, _)| may_be_newer(name)).map(|(_, fault)| fault)
    }

    /// Puts a new backup behind all others of its series.
    pub fn number(&self, new: &mut Manifest) {
        let series = self.of_path(&new.cluster, &new.path);
        let unreadable: Vec<&String> = self.unreadable_of(&new.path).map(|(name, _)| name).collect();
        // A manifest that can't be read may have the highest number, and may be repaired.
        let unknown =
            unreadable.iter().filter(|name| series.last().is_none_or(|last| !last.follows.contains(name)));
        let highest = series.iter().filter_map(|backup| backup.number).max().unwrap_or(0);
        new.number = Some(highest.saturating_add(unknown.count() as u64 + 1));
        new.follows = crate::legacy::unnumbered(series).chain(unreadable).cloned().collect();
    }
}

/// A backup comes before each one that follows it. Only those without numbers need a clock.
pub(crate) fn sort(series: &mut [Summary]) {
    series.sort_by_key(|backup| std::cmp::Reverse(backup.number));
    let mut followers = HashMap::new();
    for backup in series.iter() {
        followers.extend(backup.follows.iter().filter_map(|name| Some((name.clone(), backup.number?))));
    }
    series.sort_by_key(|backup| {
        let own = (backup.number.unwrap_or(u64::MAX), true);
        let place = followers.get(&backup.name).map_or(own, |follower| own.min((*follower, false)));
        (place, backup.number, backup.time_s(), backup.created_ms)
    });
}
