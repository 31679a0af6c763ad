//! The tables of erasure coding: the bases with their fragments, and the chunks that use each.
//!
//! Invariants:
//! - a base exists exactly while a chunk is linked to it, or is being rebased to it;
//! - the indexes and totals follow from the rows, which change only through [`Coded::put_base`], [`Coded::put_link`] and
//!   [`Coded::put_rebase`].

use super::bases::{BaseRecord, Fragment, Link, NO_SERVER, Outgrown, Rebase, Stage};
use super::record::ChunkRecord;
use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::table::Table;
use crate::state::verify::{ROW_HAS_CHUNK, Report, require};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ChunkId, CsId, FileId};

/// The most rows in [`Coded::births`].
const MAX_BIRTHS: usize = 32;

/// Sums over all complete bases.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    pub bases: u64,
    pub fragments: u64,
    pub data_extents: u64,
    pub stored_extents: u64,
}

impl Totals {
    fn change(&mut self, record: &BaseRecord, by: fn(u64, u64) -> u64) {
        if let Some(sealed) = &record.sealed {
            self.bases = by(self.bases, 1);
            self.fragments = by(self.fragments, record.fragments.len() as u64);
            self.data_extents = by(self.data_extents, sealed.data_extents.into());
            self.stored_extents = by(self.stored_extents, sealed.stored_extents.into());
        }
    }
}

/// Rows of a raft snapshot.
#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum CodedRows {
    Bases(Vec<(ChunkId, BaseRecord)>),
    Links(Vec<(ChunkId, Link)>),
    Outgrown(Vec<(ChunkId, Outgrown)>),
    Rebases(Vec<(ChunkId, Rebase)>),
    Sources(Vec<(ChunkId, ChunkId)>),
    DataExtents(Vec<(ChunkId, u32)>),
    Thaws(Vec<(ChunkId, u64)>),
    Births(Vec<(ChunkId, u64)>),
    Disks(Vec<(ChunkId, FileId)>),
    Successors(Vec<((ChunkId, ChunkId), u32)>),
}

#[derive(Clone, Default)]
pub struct Coded {
    /// By the id of the first fragment.
    bases: CowMap<ChunkId, BaseRecord>,
    links: CowMap<ChunkId, Link>,
    outgrown: CowMap<ChunkId, Outgrown>,
    /// This table and the next four have rows from feature level 9 on.
    rebases: CowMap<ChunkId, Rebase>,
    /// The chunk that each base was sealed from. It may be gone.
    sources: CowMap<ChunkId, ChunkId>,
    /// The extents in which a coded chunk reads data, as last measured.
    data_extents: CowMap<ChunkId, u32>,
    /// The Unix time in ms at which writes last thawed a chunk.
    thaws: CowMap<ChunkId, u64>,
    /// The newest id at some Unix times in ms. Ids only grow, so these few rows give the age of every chunk and base.
    births: CowMap<ChunkId, u64>,
    /// The disk that each base was sealed from, from feature level 10 on. It may be gone.
    disks: CowMap<ChunkId, FileId>,
    /// A base and one that replaces it in another encoding, with the extents in which the two may differ. From feature level
    /// 10 on. The second may be gone.
    successors: CowMap<(ChunkId, ChunkId), u32>,
    /// The chunks whose conversion has begun and not ended.
    converting: CowSet<ChunkId>,
    /// Base and chunk.
    users: CowSet<(ChunkId, ChunkId)>,
    copies: CowSet<(CsId, ChunkId)>,
    copy_counts: BTreeMap<CsId, u64>,
    totals: Totals,
}

impl Coded {
    pub fn base_link(&self, chunk: ChunkId) -> Option<Link> {
        self.links.get(&chunk).copied()
    }

    pub fn rebase_of(&self, chunk: ChunkId) -> Option<Rebase> {
        self.rebases.get(&chunk).copied()
    }

    /// The complete base that a chunk is being rebased to.
    pub fn next_base(&self, chunk: ChunkId) -> Option<ChunkId> {
        let to = self.rebase_of(chunk)?.to;
        self.base(to)?.sealed.is_some().then_some(to)
    }

    /// Whether the header of a chunk may name this base.
    pub fn may_read(&self, chunk: ChunkId, base: ChunkId) -> bool {
        self.bases_of(chunk).any(|id| id == base)
    }

    /// The bases that the header of a chunk may name, the older one first.
    pub fn bases_of(&self, chunk: ChunkId) -> impl Iterator<Item = ChunkId> + use<> {
        self.base_of(chunk).map(|(id, _)| id).into_iter().chain(self.next_base(chunk))
    }

    /// `None` for a base from before level 10, or from before a recovery of the metadata.
    pub fn disk_of(&self, base: ChunkId) -> Option<FileId> {
        self.disks.get(&base).copied()
    }

    /// The bases in other encodings that were sealed from chunks of this one, each with the extents in which it may differ.
    pub fn successors_of(&self, base: ChunkId) -> impl Iterator<Item = (ChunkId, &BaseRecord, u32)> {
        let rows = self.successors.range((base, ChunkId(0))..=(base, ChunkId(u64::MAX)));
        rows.filter_map(|((_, next), extents)| Some((*next, self.base(*next)?, *extents)))
    }

    /// Whether a chunk is older than the one that its base was sealed from. Its overlay then holds older data than the base.
    pub fn precedes_base(&self, chunk: ChunkId, base: ChunkId) -> bool {
        self.sources.get(&base).is_some_and(|source| chunk < *source)
    }

    /// Whether a chunk has written the header that names its base. A later fork shares the header of its original.
    pub fn has_own_header(&self, chunk: ChunkId, base: ChunkId) -> bool {
        chunk < base
    }

    /// The extents in which a coded chunk reads data, from its overlay or its base. `None` if they were not measured.
    pub fn data_extents_of(&self, chunk: ChunkId) -> Option<u32> {
        self.data_extents.get(&chunk).copied()
    }

    pub fn thawed_ms(&self, chunk: ChunkId) -> Option<u64> {
        self.thaws.get(&chunk).copied()
    }

    /// The earliest Unix time in ms at which a chunk or base is known to have existed.
    pub fn born_by_ms(&self, id: ChunkId) -> Option<u64> {
        self.births.range(id..).next().map(|(_, at_ms)| *at_ms)
    }

    /// The newest id whose age is known, with its time.
    pub fn last_birth(&self) -> Option<(ChunkId, u64)> {
        self.births.get_prev(&ChunkId(u64::MAX)).map(|(id, at_ms)| (*id, *at_ms))
    }

    /// The chunks behind this one that are being sealed, attached, rebased, thawed or confirmed.
    pub fn converting_after(&self, after: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.converting.range(ChunkId(after.0 + 1)..).copied()
    }

    fn note_stage(&mut self, chunk: ChunkId) {
        let is_staged = self.base_link(chunk).is_some_and(|link| link.stage != Stage::Coded);
        match is_staged || self.rebases.contains_key(&chunk) {
            true => _ = self.converting.insert(chunk),
            false => _ = self.converting.remove(&chunk),
        }
    }

    pub fn link_count(&self) -> usize {
        self.links.len()
    }

    pub fn has_links(&self) -> bool {
        !self.links.is_empty()
    }

    pub fn base(&self, id: ChunkId) -> Option<&BaseRecord> {
        self.bases.get(&id)
    }

    /// The base that a chunk may be read from.
    pub fn base_of(&self, chunk: ChunkId) -> Option<(ChunkId, &BaseRecord)> {
        let link = self.base_link(chunk).filter(|link| link.stage != Stage::Sealing)?;
        Some((link.base, self.base(link.base)?))
    }

    /// The bases above `after`, in order.
    pub fn bases(&self, after: ChunkId) -> impl Iterator<Item = (ChunkId, &BaseRecord)> {
        self.bases.range(ChunkId(after.0.saturating_add(1))..).map(|(id, record)| (*id, record))
    }

    /// The base that has a fragment, and the number of the fragment there.
    pub fn base_with(&self, fragment: ChunkId) -> Option<(ChunkId, &BaseRecord, usize)> {
        let (id, record) = self.bases.get_prev(&fragment)?;
        let nth = fragment.0 - id.0;
        (nth < record.fragments.len() as u64).then_some((*id, record, nth as usize))
    }

    /// With those that are being rebuilt there, in order.
    pub fn fragments_on(&self, cs: CsId) -> impl DoubleEndedIterator<Item = ChunkId> {
        self.fragments_behind(cs, ChunkId(0))
    }

    pub fn fragments_behind(&self, cs: CsId, after: ChunkId) -> impl DoubleEndedIterator<Item = ChunkId> {
        let copies = self.copies.range((cs, ChunkId(after.0 + 1))..=(cs, ChunkId(u64::MAX)));
        copies.map(|(_, fragment)| *fragment)
    }

    pub fn fragment_count(&self, cs: CsId) -> u64 {
        self.copy_counts.get(&cs).copied().unwrap_or(0)
    }

    pub(in crate::state) fn has_fragment(&self, cs: CsId, fragment: ChunkId) -> bool {
        self.copies.contains(&(cs, fragment))
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub fn outgrown(&self, chunk: ChunkId) -> Outgrown {
        self.outgrown.get(&chunk).copied().unwrap_or_default()
    }

    /// Whether a complete base could not be decoded from the fragments that count, without this one on this server.
    pub fn is_needed(&self, cs: CsId, fragment: ChunkId, counts: &dyn Fn(&Fragment) -> bool) -> bool {
        self.base_with(fragment).is_some_and(|(_, record, nth)| {
            let is_other = |fragment: &Fragment| ![cs, NO_SERVER].contains(&fragment.cs) && counts(fragment);
            record.sealed.is_some() && record.fragments[nth].cs == cs && record.spare(is_other) < 0
        })
    }

    /// The chunks of a recovered cluster whose base is unknown, or has too few known fragments.
    pub fn chunks_without_base(&self) -> impl Iterator<Item = ChunkId> {
        let lacks_fragments = |(_, record): &(ChunkId, &BaseRecord)| record.spare(|f| f.cs != NO_SERVER) < 0;
        let lacking = self.bases(ChunkId(0)).filter(lacks_fragments).map(|(base, _)| base);
        [ChunkId(0)].into_iter().chain(lacking).flat_map(|base| self.users_of(base))
    }

    /// Deleting a chunk takes as long as deleting so many that are not coded.
    pub(in crate::state) fn deletion_weight(&self, chunk: ChunkId) -> usize {
        let base = self.base_link(chunk).and_then(|link| self.base(link.base));
        1 + base.map_or(0, |base| base.fragments.len())
    }

    pub(super) fn load(&mut self, rows: CodedRows) {
        match rows {
            CodedRows::Bases(rows) => {
                rows.into_iter().for_each(|(id, record)| _ = self.put_base(id, Some(record)))
            }
            CodedRows::Links(rows) => {
                rows.into_iter().for_each(|(chunk, link)| _ = self.put_link(chunk, Some(link)))
            }
            CodedRows::Outgrown(rows) => self.outgrown.extend(rows),
            CodedRows::Rebases(rows) => {
                rows.into_iter().for_each(|(chunk, rebase)| _ = self.put_rebase(chunk, Some(rebase)))
            }
            CodedRows::Sources(rows) => self.sources.extend(rows),
            CodedRows::DataExtents(rows) => self.data_extents.extend(rows),
            CodedRows::Thaws(rows) => self.thaws.extend(rows),
            CodedRows::Births(rows) => self.births.extend(rows),
            CodedRows::Disks(rows) => self.disks.extend(rows),
            CodedRows::Successors(rows) => self.successors.extend(rows),
        }
    }

    /// Returns the copies of fragments that the base no longer has.
    pub(in crate::state) fn put_base(
        &mut self,
        id: ChunkId,
        record: Option<BaseRecord>,
    ) -> Vec<(CsId, ChunkId)> {
        let mut left = Vec::new();
        if let Some(old) = self.bases.remove(&id) {
            self.totals.change(&old, u64::strict_sub);
            left.extend(old.copies(id));
        }
        for copy in &left {
            self.copies.remove(copy);
            *self.copy_counts.entry(copy.0).or_default() -= 1;
        }
        if let Some(record) = record {
            self.totals.change(&record, u64::strict_add);
            for copy in record.copies(id) {
                assert!(self.copies.insert(copy).is_none(), "fragment {} moves to its own server", copy.1);
                *self.copy_counts.entry(copy.0).or_default() += 1;
            }
            self.bases.insert(id, record);
        } else {
            self.sources.remove(&id);
            self.disks.remove(&id);
            self.forget_successors(id, |_, _| true);
        }
        left.retain(|copy| !self.copies.contains(copy));
        left
    }

    /// Returns the base that has lost its last user.
    pub(in crate::state) fn put_link(&mut self, chunk: ChunkId, link: Option<Link>) -> Option<ChunkId> {
        let old = self.links.remove(&chunk).inspect(|old| _ = self.users.remove(&(old.base, chunk)));
        if let Some(link) = link {
            self.users.insert((link.base, chunk));
            self.links.insert(chunk, link);
        } else {
            self.data_extents.remove(&chunk);
        }
        self.note_stage(chunk);
        old.map(|old| old.base).filter(|base| self.is_unused(*base))
    }

    /// Returns the base that has lost its last user.
    pub(in crate::state) fn put_rebase(&mut self, chunk: ChunkId, rebase: Option<Rebase>) -> Option<ChunkId> {
        let old = self.rebases.remove(&chunk).inspect(|old| _ = self.users.remove(&(old.to, chunk)));
        if let Some(rebase) = rebase {
            self.users.insert((rebase.to, chunk));
            self.rebases.insert(chunk, rebase);
        }
        self.note_stage(chunk);
        old.map(|old| old.to).filter(|base| self.is_unused(*base))
    }

    pub(in crate::state) fn is_unused(&self, base: ChunkId) -> bool {
        self.users_of(base).next().is_none()
    }

    pub(in crate::state) fn note_source(&mut self, base: ChunkId, source: ChunkId) {
        self.sources.insert(base, source);
    }

    pub(in crate::state) fn note_disk(&mut self, base: ChunkId, disk: FileId) {
        self.disks.insert(base, disk);
    }

    pub(in crate::state) fn note_successor(&mut self, base: ChunkId, next: ChunkId, differing_extents: u32) {
        self.forget_successors(base, |coded, earlier| coded.base(earlier).is_none());
        self.successors.insert((base, next), differing_extents);
    }

    fn forget_successors(&mut self, base: ChunkId, is_meant: fn(&Coded, ChunkId) -> bool) {
        let rows = self.successors.range((base, ChunkId(0))..=(base, ChunkId(u64::MAX))).map(|(key, _)| *key);
        for key in rows.filter(|(_, next)| is_meant(self, *next)).collect::<Vec<_>>() {
            self.successors.remove(&key);
        }
    }

    pub(in crate::state) fn set_data_extents(&mut self, chunk: ChunkId, extents: Option<u32>) {
        match extents {
            Some(extents) => self.data_extents.insert(chunk, extents),
            None => self.data_extents.remove(&chunk),
        };
    }

    pub(in crate::state) fn note_thaw(&mut self, chunk: ChunkId, at_ms: u64) {
        self.thaws.insert(chunk, at_ms);
    }

    /// The ids of the oldest row then count as born at the time of the next one.
    pub(in crate::state) fn note_birth(&mut self, newest: ChunkId, at_ms: u64) {
        if self.born_by_ms(newest).is_none() {
            self.births.insert(newest, at_ms);
        }
        let oldest = self.births.keys().next().copied();
        if let Some(oldest) = oldest.filter(|_| self.births.len() > MAX_BIRTHS) {
            self.births.remove(&oldest);
        }
    }

    /// With the chunks that are being rebased to it.
    pub fn users_of(&self, base: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.users.range((base, ChunkId(0))..=(base, ChunkId(u64::MAX))).map(|(_, chunk)| *chunk)
    }

    /// A fork has the header of its original.
    pub(super) fn inherit_base(&mut self, from: ChunkId, fork: ChunkId) {
        self.put_link(fork, self.base_link(from).filter(|link| link.stage != Stage::Sealing));
        if let Some(outgrown) = self.outgrown.get(&from).copied() {
            self.outgrown.insert(fork, outgrown);
        }
        self.put_rebase(fork, self.next_base(from).and(self.rebase_of(from)));
        self.set_data_extents(fork, self.data_extents_of(from));
        if let Some(at_ms) = self.thawed_ms(from) {
            self.note_thaw(fork, at_ms);
        }
    }

    /// Writes have made a chunk leave this base.
    pub(in crate::state) fn note_outgrown(&mut self, chunk: ChunkId, base: ChunkId) {
        let times = self.outgrown(chunk).times.saturating_add(1);
        self.outgrown.insert(chunk, Outgrown { times, base });
    }

    /// The chunk is deleted. Returns the bases that have lost their last user.
    pub(super) fn remove_user(&mut self, chunk: ChunkId) -> [Option<ChunkId>; 2] {
        self.outgrown.remove(&chunk);
        self.thaws.remove(&chunk);
        [self.put_link(chunk, None), self.put_rebase(chunk, None)]
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        fn block(rows: CodedRows) -> Block {
            Block::Coded(Box::new(rows))
        }
        let Coded { bases, links, outgrown, rebases, sources, data_extents, thaws, births, disks, .. } =
            self.clone();
        sections.add(
            Order::Coded,
            of_map(bases, ROWS, |id, base| (*id, base.clone()), |rows| block(CodedRows::Bases(rows))),
        );
        sections.add(
            Order::Coded,
            of_map(links, ROWS, |chunk, link| (*chunk, *link), |rows| block(CodedRows::Links(rows))),
        );
        sections.add(
            Order::Coded,
            of_map(outgrown, ROWS, |chunk, left| (*chunk, *left), |rows| block(CodedRows::Outgrown(rows))),
        );
        let of_level_9 = [
            of_map(rebases, ROWS, |chunk, to| (*chunk, *to), |rows| block(CodedRows::Rebases(rows))),
            of_map(sources, ROWS, |base, chunk| (*base, *chunk), |rows| block(CodedRows::Sources(rows))),
            of_map(data_extents, ROWS, |chunk, n| (*chunk, *n), |rows| block(CodedRows::DataExtents(rows))),
            of_map(thaws, ROWS, |chunk, at_ms| (*chunk, *at_ms), |rows| block(CodedRows::Thaws(rows))),
            of_map(births, ROWS, |id, at_ms| (*id, *at_ms), |rows| block(CodedRows::Births(rows))),
        ];
        of_level_9.into_iter().for_each(|section| sections.add(Order::Coded, section));
        sections.add(
            Order::Coded,
            of_map(disks, ROWS, |base, disk| (*base, *disk), |rows| block(CodedRows::Disks(rows))),
        );
        sections.add(
            Order::Coded,
            of_map(
                self.successors.clone(),
                ROWS,
                |pair, n| (*pair, *n),
                |rows| block(CodedRows::Successors(rows)),
            ),
        );
    }

    pub(super) fn verify(&self, records: &Table<ChunkId, ChunkRecord>, report: &mut Report) {
        for chunk in self.links.keys().chain(self.outgrown.keys()).chain(self.thaws.keys()) {
            require!(report, records.contains(*chunk), ROW_HAS_CHUNK, "chunk {chunk} in the coded chunks");
        }
        for (chunk, Link { base, stage, .. }) in &self.links {
            let has_base = match stage {
                Stage::Unconfirmed => *base == ChunkId(0),
                _ => self
                    .bases
                    .get(base)
                    .is_some_and(|record| record.sealed.is_none() == (*stage == Stage::Sealing)),
            };
            require!(
                report,
                has_base,
                "a coded chunk has a base that fits its stage",
                "chunk {chunk}, {stage:?}, with base {base}"
            );
        }
        for (chunk, Rebase { to, .. }) in &self.rebases {
            let is_coded =
                self.base_link(*chunk).is_some_and(|link| link.stage == Stage::Coded && link.base != *to);
            let rule = "a chunk that is being rebased is coded, and has two bases";
            require!(report, is_coded && self.bases.contains_key(to), rule, "chunk {chunk} with base {to}");
        }
        for chunk in self.data_extents.keys() {
            require!(
                report,
                self.links.contains_key(chunk),
                "only a coded chunk is measured",
                "chunk {chunk}"
            );
        }
        for base in
            self.sources.keys().chain(self.disks.keys()).chain(self.successors.keys().map(|(base, _)| base))
        {
            require!(report, self.bases.contains_key(base), "only a base has a source", "base {base}");
        }
        let mut totals = Totals::default();
        let mut copies = BTreeSet::new();
        let mut counts = BTreeMap::<CsId, u64>::new();
        for (&id, record) in &self.bases {
            require!(report, self.users_of(id).next().is_some(), "a base has a user", "base {id}");
            totals.change(record, u64::wrapping_add);
            for copy in record.copies(id) {
                copies.insert(copy);
                *counts.entry(copy.0).or_default() += 1;
            }
        }
        let rule = "the indexes and totals of erasure coding follow from the bases and their users";
        let mut users: BTreeSet<_> = self.links.iter().map(|(chunk, link)| (link.base, *chunk)).collect();
        users.extend(self.rebases.iter().map(|(chunk, rebase)| (rebase.to, *chunk)));
        report.compare(rule, &self.users, &users);
        report.compare(rule, &self.copies, &copies);
        report.compare(rule, self.copy_counts.iter().filter(|(_, count)| **count > 0), &counts);
        require!(report, totals == self.totals, rule, "{:?} in place of {totals:?}", self.totals);
    }
}
