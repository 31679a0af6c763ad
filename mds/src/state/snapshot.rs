//! The whole state as blocks, for snapshots. They are made from a copy while the state goes on, a few thousand rows at
//! a time, and read block by block.

use super::coding::CodedRows;
use super::data::{Body, ChunkRecord, Counters, Data, Fork, Inode, Session, Small};
use super::frozen::{FrozenRows, Merge, MergeRows};
use super::level::Level;
use super::recovery::Recoveries;
use super::rights::RightsTable;
use super::stored::{Event, LeaseMode, Stored};
use super::{DEFAULT_POLICY, FileId, ROOT, State, data};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use roaring::RoaringTreemap;
use shards::sorted::SortedMap;
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::ops::Bound::{Excluded, Unbounded};
use wire::{ChunkId, ClientId, ClusterId, ClusterStamp, CsId, Epoch, FeatureLevel, LeaseId, ShardIndex};

/// Rows of a block: takes half a millisecond.
const ROWS: usize = 4096;
/// The same for sessions and events, whose rows are long.
const FEW_ROWS: usize = 64;
/// A block of files ends once their attributes and lists of chunks come to this size.
const LONG_BYTES: usize = 8 << 20;

#[derive(Archive, Serialize, Deserialize)]
pub(super) enum Block {
    /// Always first.
    Head(Box<(Counters, Small)>),
    Inodes(Vec<(FileId, Inode)>),
    Names(Vec<(FileId, SmolStr, FileId)>),
    Chunks(Vec<(ChunkId, ChunkRecord)>),
    InSyncUntil(Vec<(ChunkId, CsId, Epoch)>),
    BelowMinimumSince(Vec<(ChunkId, Epoch)>),
    PendingDeletes(Vec<(CsId, ChunkId)>),
    Gone(Vec<(ChunkId, u32, u32)>),
    Sessions(Vec<SessionRow>),
    Revoking(Vec<(LeaseId, FileId)>),
    Events(Vec<Event>),
    /// Always last.
    End {
        inodes: u64,
        chunks: u64,
    },
    Sharers(Vec<(ChunkId, FileId)>),
    Forks(Vec<(ChunkId, Fork)>),
    Journals(Vec<(CsId, ShardIndex, u64)>),
    Locks(Vec<(LeaseId, LeaseMode)>),
    HadInSync(Vec<(ChunkId, u8)>),

    // Level 2.
    Level(Box<LevelRow>),

    // Level 3.
    Maintenance(Vec<super::Maintenance>),
    Recoveries(Box<Recoveries>),
    ChangedFiles(Vec<(FileId, u8)>),
    Rights(Box<RightsTable>),

    // Level 4.
    Properties(Vec<(FileId, SmolStr, SmolStr)>),
    Frozen(Box<FrozenRows>),
    Holders(Vec<(FileId, Vec<super::locks::Holder>)>),
    Trash(Vec<(FileId, super::trash::Trashed)>),
    Families(Vec<(ChunkId, super::families::Member)>),
    FamiliesFrom(ChunkId),
    Links(Vec<(FileId, FileId, u32)>),
    Flags(Vec<(FileId, u8)>),

    // Level 5.
    Coded(Box<CodedRows>),

    // Level 7.
    Owners(Vec<(FileId, super::owners::OwnerRecord)>),
    TenantSnapshots(Vec<FileId>),
    Rollback(Box<MergeRows>),
    Reclaiming(Vec<FileId>),
    Abandoned(Vec<(ChunkId, super::AbandonedChunk)>),
    Drives(Vec<(CsId, wire::drive::ServerDrives)>),
    /// The index of a log entry, the number of its request, and the answer.
    ToolAnswers(Vec<(u64, u64, data::Answer)>),
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct SessionRow {
    client: ClientId,
    host: String,
    mount_point: String,
    nonce: u64,
    files: Vec<FileId>,
    answers: Vec<(u64, data::Answer)>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(super) struct LevelRow {
    level: u16,
    id: [u8; 16],
    unstamped: Vec<CsId>,
}

/// Returns the next block of its kind until there is none.
type Section = Box<dyn FnMut() -> Option<Block>>;

/// Makes the blocks of a snapshot, one after another.
pub struct StateWriter {
    sections: VecDeque<Section>,
}

impl StateWriter {
    fn new(data: Data) -> StateWriter {
        let Data {
            counters,
            inodes,
            names,
            chunks,
            in_sync_until,
            below_minimum_since,
            had_in_sync,
            pending_deletes,
            mut sharers,
            forks,
            families,
            gone,
            sessions,
            tool_answers,
            revoking,
            locks,
            holders,
            held_files: _,
            owners,
            trash,
            reclaiming,
            events,
            journals,
            links,
            flags,
            small,
            level,
            maintenance,
            recoveries,
            changed_files,
            marks: _,
            abandoned,
            drives,
            rights,
            properties,
            frozen,
            coded,
        } = data;
        let end = Block::End { inodes: inodes.len(), chunks: chunks.len() };
        let sections = [
            once(Block::Head(Box::new((counters, small)))),
            of_level(level),
            of_recoveries(recoveries),
            of_map(changed_files, ROWS, |file, changes| (*file, *changes), Block::ChangedFiles),
            of_rights(rights),
            of_map(
                properties,
                ROWS,
                |(file, name), value| (*file, name.clone(), value.clone()),
                Block::Properties,
            ),
            of_map(names, ROWS, |(parent, name), file| (*parent, name.clone(), *file), Block::Names),
            of_map(in_sync_until, ROWS, |(chunk, cs), epoch| (*chunk, *cs, *epoch), Block::InSyncUntil),
            of_map(below_minimum_since, ROWS, |chunk, epoch| (*chunk, *epoch), Block::BelowMinimumSince),
            of_map(had_in_sync, ROWS, |chunk, count| (*chunk, *count), Block::HadInSync),
            of_map(gone, ROWS, |(chunk, first), blocks| (*chunk, *first, *blocks), Block::Gone),
            of_map(sessions, FEW_ROWS, session_row, Block::Sessions),
            of_map(revoking, ROWS, |lease, file| (*lease, *file), Block::Revoking),
            of_map(locks, ROWS, |lease, mode| (*lease, LeaseMode::store(mode)), Block::Locks),
            of_map(holders, FEW_ROWS, |file, holders| (*file, holders.clone()), Block::Holders),
            of_map(owners, ROWS, |file, record| (*file, *record), Block::Owners),
            of_map(trash.records, ROWS, |file, record| (*file, record.clone()), Block::Trash),
            of_map(events, FEW_ROWS, |_, event| Event::store(event), Block::Events),
            of_map(journals, ROWS, |(cs, shard), batches| (*cs, *shard, *batches), Block::Journals),
            of_map(links, ROWS, |(file, directory), names| (*file, *directory, *names), Block::Links),
            of_map(flags, ROWS, |file, flags| (*file, *flags), Block::Flags),
            of_set(pending_deletes, Block::PendingDeletes),
            of_map(
                frozen.origins,
                ROWS,
                |a, b| (*a, *b),
                |rows| Block::Frozen(Box::new(FrozenRows::Origins(rows))),
            ),
            of_map(
                frozen.copies,
                ROWS,
                |a, b| (*a, *b),
                |rows| Block::Frozen(Box::new(FrozenRows::Copies(rows))),
            ),
            of_map(
                frozen.taken,
                FEW_ROWS,
                |a, b| (*a, b.clone()),
                |rows| Block::Frozen(Box::new(FrozenRows::Taken(rows))),
            ),
            match frozen.work == Default::default() {
                true => Box::new(|| None),
                false => once(Block::Frozen(Box::new(FrozenRows::Work(frozen.work)))),
            },
            of_map(
                coded.bases,
                ROWS,
                |a, b| (*a, b.clone()),
                |rows| Block::Coded(Box::new(CodedRows::Bases(rows))),
            ),
            of_map(coded.links, ROWS, |a, b| (*a, *b), |rows| Block::Coded(Box::new(CodedRows::Links(rows)))),
            of_map(
                coded.outgrown,
                ROWS,
                |a, b| (*a, *b),
                |rows| Block::Coded(Box::new(CodedRows::Outgrown(rows))),
            ),
            of_set(frozen.of_tenants, Block::TenantSnapshots),
            of_set(reclaiming, Block::Reclaiming),
            of_rollback(frozen.merge),
            of_map(abandoned, ROWS, |chunk, record| (*chunk, record.clone()), Block::Abandoned),
            of_map(drives.into_rows(), FEW_ROWS, |cs, drives| (*cs, drives.clone()), Block::Drives),
            of_map(
                tool_answers.into_rows(),
                FEW_ROWS,
                |entry, (request, answer)| (*entry, *request, answer.clone()),
                Block::ToolAnswers,
            ),
            of_set(sharers.rows(), Block::Sharers),
            Box::new(move || sharers.take_deferred(ROWS as u64).map(Block::Sharers)),
            of_map(forks, ROWS, |to, fork| (*to, fork.clone()), Block::Forks),
            of_map(families.members, ROWS, |chunk, member| (*chunk, *member), Block::Families),
            if families.listed_from.0 == 0 {
                Box::new(|| None)
            } else {
                once(Block::FamiliesFrom(families.listed_from))
            },
            of_table(inodes, Inode::long_bytes, Block::Inodes),
            of_table(chunks, |_| 0, Block::Chunks),
            if maintenance.is_empty() { Box::new(|| None) } else { once(Block::Maintenance(maintenance)) },
            once(end),
        ];
        StateWriter { sections: sections.into() }
    }
}

impl Iterator for StateWriter {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        while let Some(section) = self.sections.front_mut() {
            if let Some(block) = section() {
                return Some(wire::encode!(&block).into_vec());
            }
            // Frees this section's part of the copy.
            self.sections.pop_front();
        }
        None
    }
}

fn once(block: Block) -> Section {
    let mut block = Some(block);
    Box::new(move || block.take())
}

fn of_level(Level { stamp, unstamped }: Level) -> Section {
    let row = |id: ClusterId| LevelRow {
        level: stamp.level.0,
        id: id.0,
        unstamped: unstamped.into_iter().collect(),
    };
    let mut block = stamp.id.map(|id| Block::Level(Box::new(row(id))));
    Box::new(move || block.take())
}

fn of_recoveries(recoveries: Recoveries) -> Section {
    let mut block = (recoveries != Recoveries::default()).then(|| Block::Recoveries(Box::new(recoveries)));
    Box::new(move || block.take())
}

fn of_rollback(merge: Option<Merge>) -> Section {
    let mut rows = merge.into_iter().flat_map(Merge::into_rows);
    Box::new(move || rows.next().map(|rows| Block::Rollback(Box::new(rows))))
}

fn of_rights(rights: RightsTable) -> Section {
    let mut block = (rights != RightsTable::default()).then(|| Block::Rights(Box::new(rights)));
    Box::new(move || block.take())
}

fn of_map<K: Ord + Clone + 'static, V: Clone + 'static, R: 'static>(
    map: CowMap<K, V>,
    limit: usize,
    row: fn(&K, &V) -> R,
    block: fn(Vec<R>) -> Block,
) -> Section {
    let mut last: Option<K> = None;
    Box::new(move || {
        let from = last.take().map_or(Unbounded, Excluded);
        let mut rows = Vec::new();
        for (key, value) in map.range((from, Unbounded)).take(limit) {
            rows.push(row(key, value));
            last = Some(key.clone());
        }
        last.as_ref()?;
        Some(block(rows))
    })
}

fn of_set<K: Ord + Copy + 'static>(set: CowSet<K>, block: fn(Vec<K>) -> Block) -> Section {
    let mut last: Option<K> = None;
    Box::new(move || {
        let from = last.map_or(Unbounded, Excluded);
        let rows: Vec<_> = set.range((from, Unbounded)).take(ROWS).copied().collect();
        last = rows.last().copied().or(last);
        (!rows.is_empty()).then(|| block(rows))
    })
}

fn of_table<K: super::table::Id + 'static, V: Clone + 'static>(
    mut table: super::table::Table<K, V>,
    long_bytes: fn(&V) -> usize,
    block: fn(Vec<(K, V)>) -> Block,
) -> Section {
    let mut next = 0;
    Box::new(move || {
        let mut before = 0;
        let rows = table.range(K::of(next)).take(ROWS).take_while(|(_, value)| {
            let has_room = before < LONG_BYTES;
            before += long_bytes(value);
            has_room
        });
        let rows: Vec<_> = rows.map(|(id, value)| (id, value.clone())).collect();
        next = rows.last()?.0.number() + 1;
        table.forget_before(K::of(next));
        Some(block(rows))
    })
}

fn session_row(client: &ClientId, session: &Session) -> SessionRow {
    SessionRow {
        client: *client,
        host: session.host.clone(),
        mount_point: session.mount_point.clone(),
        nonce: session.nonce,
        files: session.files.iter().copied().collect(),
        answers: session.answers.iter().map(|(request, answer)| (*request, answer.clone())).collect(),
    }
}

/// Reads the blocks of a snapshot, in order.
#[derive(Default)]
pub struct StateReader {
    state: Option<State>,
    /// Replicas that are not in `State::on_cs` yet. They are entered in large batches, sorted by server: one by one,
    /// each would miss the CPU's cache.
    replicas: Vec<(CsId, ChunkId)>,
    is_whole: bool,
}

/// Replicas entered at once.
const REPLICAS: usize = 200_000;

impl StateReader {
    pub fn take(&mut self, block: &[u8]) -> Result<(), String> {
        let block = wire::decode!(Block, block)?;
        if self.is_whole {
            return Err("a block behind the end".into());
        }
        let Some(state) = &mut self.state else {
            let Block::Head(head) = block else { return Err("the first block is not the head".into()) };
            let (counters, small) = *head;
            self.state = Some(State {
                data: Data { counters, small, ..Data::default() },
                on_cs: SortedMap::new(),
                quotas: Default::default(),
            });
            return Ok(());
        };
        let data = &mut state.data;
        match block {
            Block::Head(_) => return Err("a second head".into()),
            Block::Inodes(rows) => rows.into_iter().for_each(|(file, inode)| {
                data.marks.update(file, Some(&inode));
                data.inodes.insert(file, inode);
            }),
            Block::Names(rows) => {
                data.names.extend(rows.into_iter().map(|(p, name, file)| ((p, name), file)))
            }
            Block::Chunks(rows) => rows.into_iter().for_each(|(chunk, record)| {
                self.replicas.extend(record.replicas.iter().map(|(cs, _)| (cs, chunk)));
                data.chunks.insert(chunk, record);
            }),
            Block::InSyncUntil(rows) => {
                data.in_sync_until.extend(rows.into_iter().map(|(chunk, cs, epoch)| ((chunk, cs), epoch)))
            }
            Block::BelowMinimumSince(rows) => data.below_minimum_since.extend(rows),
            Block::HadInSync(rows) => data.had_in_sync.extend(rows),
            Block::PendingDeletes(rows) => data.pending_deletes.extend(rows),
            Block::Frozen(rows) => data.frozen.take(*rows),
            Block::Reclaiming(rows) => data.reclaiming.extend(rows),
            Block::Abandoned(rows) => data.abandoned.extend(rows),
            Block::Drives(rows) => rows.into_iter().for_each(|(cs, drives)| data.drives.set(cs, drives)),
            Block::ToolAnswers(rows) => rows
                .into_iter()
                .for_each(|(entry, request, answer)| data.tool_answers.insert(entry, request, answer)),
            Block::TenantSnapshots(rows) => data.frozen.of_tenants.extend(rows),
            Block::Rollback(rows) => Merge::take_rows(&mut data.frozen.merge, *rows)?,
            Block::Coded(rows) => data.coded.take(*rows),
            Block::Sharers(rows) => data.sharers.extend(rows),
            Block::Forks(rows) => data.forks.extend(rows),
            Block::Families(rows) => data.families.members.extend(rows),
            Block::FamiliesFrom(chunk) => data.families.listed_from = chunk,
            Block::Gone(rows) => {
                data.gone.extend(rows.into_iter().map(|(chunk, first, blocks)| ((chunk, first), blocks)))
            }
            Block::Sessions(rows) => data.sessions.extend(rows.into_iter().map(|row| {
                let (files, answers) = (row.files.into_iter().collect(), row.answers.into_iter().collect());
                let (host, mount_point) = (row.host, row.mount_point);
                (row.client, Session { host, mount_point, nonce: row.nonce, files, answers })
            })),
            Block::Revoking(rows) => data.revoking.extend(rows),
            Block::Level(row) => {
                let stamp = ClusterStamp { level: FeatureLevel(row.level), id: Some(ClusterId(row.id)) };
                data.level = Level { stamp, unstamped: row.unstamped.into_iter().collect() };
            }
            Block::Maintenance(hosts) => data.maintenance = hosts,
            Block::Recoveries(recoveries) => data.recoveries = *recoveries,
            Block::ChangedFiles(rows) => data.changed_files.extend(rows),
            Block::Rights(rights) => data.rights = *rights,
            Block::Properties(rows) => {
                data.properties.extend(rows.into_iter().map(|(file, name, value)| ((file, name), value)))
            }
            Block::Holders(rows) => rows.into_iter().for_each(|(file, holders)| {
                data.held_files.extend(holders.iter().map(|holder| (holder.client, file)));
                data.holders.insert(file, holders);
            }),
            Block::Trash(rows) => rows.into_iter().for_each(|(file, record)| data.trash.insert(file, record)),
            Block::Locks(rows) => {
                data.locks.extend(rows.into_iter().map(|(lease, mode)| (lease, mode.load())))
            }
            Block::Links(rows) => {
                data.links.extend(rows.into_iter().map(|(file, directory, names)| ((file, directory), names)))
            }
            Block::Owners(rows) => data.owners.extend(rows),
            Block::Flags(rows) => data.flags.extend(rows),
            Block::Journals(rows) => {
                data.journals.extend(rows.into_iter().map(|(cs, shard, batches)| ((cs, shard), batches)))
            }
            Block::Events(rows) => {
                data.events.extend(rows.load().into_iter().map(|event| (event.number, event)))
            }
            Block::End { inodes, chunks } => {
                let found = (data.inodes.len(), data.chunks.len());
                if found != (inodes, chunks) {
                    return Err(format!(
                        "{} files and {} chunks where there should be {inodes} and {chunks}",
                        found.0, found.1
                    ));
                }
                state.open_accounts();
                self.is_whole = true;
            }
        }
        if self.is_whole || self.replicas.len() >= REPLICAS {
            self.replicas.sort_unstable();
            for of_one in self.replicas.chunk_by(|a, b| a.0 == b.0) {
                let on_cs = state.on_cs.entry(of_one[0].0).or_default();
                on_cs.extend(of_one.iter().map(|(_, chunk)| chunk.0));
            }
            self.replicas.clear();
        }
        Ok(())
    }

    /// Whether the last block has come.
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    pub fn finish(self) -> Result<State, String> {
        self.state.filter(|_| self.is_whole).ok_or_else(|| "it ends before its last block".into())
    }
}

impl State {
    /// An empty cluster: the root directory.
    pub fn new() -> State {
        let mut data = Data::default();
        let root = Body::Directory { entries: 0, subdirectories: 0 };
        data.inodes.insert(ROOT, Inode::new(root, DEFAULT_POLICY, wire::DEFAULT_CHUNK_BYTES, FileId(0)));
        State { data, on_cs: SortedMap::<CsId, RoaringTreemap>::new(), quotas: Default::default() }
    }

    /// A copy of the current state, to be written while the state goes on.
    pub fn snapshot(&self) -> StateWriter {
        StateWriter::new(self.data.clone())
    }

    /// A hash over everything, for comparing servers at the same applied index.
    pub fn digest(&self) -> u64 {
        let mut data = self.data.clone();
        let deferred = data.sharers.take_deferred(u64::MAX);
        data.sharers.extend(deferred.into_iter().flatten());
        // FNV-1a: enough to tell states apart, and the same everywhere.
        StateWriter::new(data)
            .flatten()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
    }
}
