//! Fetches the entries for one `READDIR`: finds the place that its offset stands for, and reads on from there.

use super::offsets::{self, Cursor, END, Position};
use wire::mds_api::DirEntry;

/// Entries that a search asks for at once.
const SEARCH_ENTRIES: u32 = 1024;

pub struct Pager {
    /// Of the next entry to fetch.
    position: Position,
    /// The last name that a search has passed.
    searched: String,
    limit: u32,
    entries: Vec<DirEntry>,
}

impl Pager {
    /// `limit`: for how many entries the answer may have room.
    pub fn new(position: Position, limit: u32) -> Pager {
        Pager { position, searched: String::new(), limit, entries: Vec::new() }
    }

    /// Behind which name to read, and how many entries. `None`: [`Pager::entries`] has the answer.
    pub fn wanted(&self) -> Option<(String, u32)> {
        match &self.position {
            // The offset behind an entry depends on the next one, and an empty answer would end the listing.
            Position::At(cursor) => (self.entries.len() < 2).then(|| (cursor.after.clone(), self.limit + 1)),
            Position::Hashed(_) => Some((self.searched.clone(), SEARCH_ENTRIES)),
            Position::End => None,
        }
    }

    /// Takes what was read. `more`: other entries follow.
    pub fn advance(&mut self, entries: Vec<DirEntry>, more: bool) {
        let last = entries.last().filter(|_| more).map(|entry| entry.name.clone());
        self.position = match std::mem::replace(&mut self.position, Position::End) {
            Position::At(Cursor { separator, .. }) => {
                self.entries.extend(entries.into_iter().filter(|entry| entry.name >= separator));
                last.clone().map_or(Position::End, |after| Position::At(Cursor { after, separator }))
            }
            Position::Hashed(hashed) => match entries.iter().find_map(|entry| hashed.recover(&entry.name)) {
                Some(cursor) => Position::At(cursor),
                None if last.is_some() => Position::Hashed(hashed),
                // All names near the offset are gone. To begin again may repeat names, but loses none.
                None => Position::At(Cursor::default()),
            },
            Position::End => unreachable!("nothing is read behind the end"),
        };
        self.searched = last.unwrap_or_default();
    }

    /// Each entry with the offset behind it.
    pub fn entries(&self) -> impl Iterator<Item = (&DirEntry, u64)> {
        let inner =
            self.entries.windows(2).map(|pair| (&pair[0], offsets::between(&pair[0].name, &pair[1].name)));
        inner.chain(self.entries.last().filter(|_| self.position == Position::End).map(|last| (last, END)))
    }

    /// The names of the first `count` entries, and the next one.
    pub fn into_names(self, count: usize) -> Vec<String> {
        self.entries.into_iter().take(count + 1).map(|entry| entry.name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;
    use std::collections::BTreeSet;
    use wire::mds_api::FileAttr;

    /// The entry at `offset` and the offset behind it, for a mount that remembers nothing, and gets short pages.
    fn read(names: &BTreeSet<String>, offset: u64, rng: &mut Rng) -> Option<(String, u64)> {
        let mut pager = Pager::new(Position::of(offset), 9);
        while let Some((after, _)) = pager.wanted() {
            let mut rest = names.iter().filter(|name| **name > after).cloned();
            let page = rest.by_ref().take(1 + rng.below(5) as usize);
            pager.advance(
                page.map(|name| DirEntry { name, attr: FileAttr::default() }).collect(),
                rest.next().is_some(),
            );
        }
        pager.entries().next().map(|(entry, next)| (entry.name.clone(), next))
    }

    #[test]
    fn a_listing_has_each_name_that_stays_once_while_others_come_and_go() {
        for seed in 0..40 {
            let mut rng = Rng::new(seed);
            let name = |n: u64| format!("{}{n:03}.raw", ["", "a-long-prefix-"][seed as usize % 2]);
            let mut names: BTreeSet<String> = (0..200).step_by(3).map(name).collect();
            let (mut stayed, mut listed, mut offset) = (names.clone(), Vec::new(), 0);
            while let Some((last, next)) = read(&names, offset, &mut rng) {
                let following = names.iter().find(|name| **name > last).cloned();
                for gone in following.into_iter().chain([last.clone()]).filter(|_| rng.one_in(3)) {
                    names.remove(&gone);
                    stayed.remove(&gone);
                }
                names.insert(name(rng.below(200)));
                listed.push(last);
                offset = next;
            }
            assert!(listed.is_sorted_by(|a, b| a < b), "seed {seed}: {listed:?}");
            assert!(stayed.iter().all(|name| listed.contains(name)), "seed {seed}");
        }
    }

    #[test]
    fn an_offset_whose_neighbourhood_is_gone_loses_no_name() {
        let (names, offset) =
            (["a".into(), "z".into()].into(), offsets::between("long-name-1", "long-name-2"));
        assert_eq!(read(&names, offset, &mut Rng::new(1)).unwrap().0, "a");
    }
}
