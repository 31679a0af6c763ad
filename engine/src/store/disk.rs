//! The devices of a store: its files, its journal and its read cache, and the table of operations in flight on them.

use super::pages::PageKind;
use super::pages::cache::PageRead;
use super::pages::copy::MapCopy;
use super::read::ReadOp;
use super::recovery::RecoveryOp;
use super::remap::Remap;
use super::split::{Part, Split};
use super::write::DataOp;
use super::writeback::CheckpointOp;
use super::{NAMESPACE, StoreConfig, StoreError, record};
use crate::cache::Cache;
use crate::records::Records;
use shards::journal::Journal;
use shards::{BLOCK_BYTES, Buf, BufMut, Durability, FileHandle, Io, OpId, OpenHow, Segments};
use std::io;
use std::ops::Range;

const MARK_NAME: &str = "pstorage chunk store ";
/// Contents of the file `store`, which says that the store was completely created.
const MARK: &[u8] = b"pstorage chunk store 4\n";

/// The low bits of an operation's id are its key in the table. Those above tell it from earlier ones with that key.
const KEY_BITS: u32 = 24;

/// The purpose of a disk operation in flight.
pub(super) enum Op {
    Read(ReadOp),
    Write(DataOp),
    MapPage(PageRead),
    /// A write to the copy of the map pages.
    MapCopy,
    /// A read that fills that copy, and the write of the marker that ends this.
    CopyFill,
    CopyFilled,
    Punch {
        first: u32,
        count: u32,
    },
    Part(Part),
    /// Zeros for these extents of the stock.
    Stock(Range<u32>),
    Checkpoint(CheckpointOp),
    Scrub,
    Recovery(RecoveryOp),
}

/// A file of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum File {
    /// By the addresses of extents, which the remap table translates.
    Data,
    /// The same file, by its physical blocks.
    Physical,
    Journal,
    Pages(PageKind),
}

impl From<PageKind> for File {
    fn from(kind: PageKind) -> File {
        File::Pages(kind)
    }
}

/// What waits for a store's devices at one moment, and how much they have completed.
#[derive(Clone, Copy, Default)]
pub struct DiskSample {
    pub journal_waits: bool,
    pub batches: u64,
    pub journal_bytes: u64,
    pub reads_wait: bool,
    /// Large and direct writes, whose data does not pass through the journal.
    pub writes_wait: bool,
    /// Operations outside the journal, and the oldest that is in flight.
    pub completed: u64,
    pub oldest: Option<OpId>,
    pub is_throttling: bool,
}

pub(super) struct Disk {
    pub config: StoreConfig,
    pub journal: Journal,
    pub cache: Option<Cache>,
    pub map_copy: Option<MapCopy>,
    pub remap: Remap,
    pub splits: Records<Split>,
    data: FileHandle,
    /// By [`PageKind`].
    pages: [FileHandle; PageKind::ALL.len()],
    /// Disk operations and requests share these ids, which only grow.
    next_id: u64,
    in_flight: Records<(OpId, Op)>,
    /// How many of them are for reads.
    reads: usize,
    completed: u64,
}

impl Disk {
    /// Opens the files, or creates them if the store is new. The journal starts to replay, or to fill itself.
    pub fn open(io: &mut dyn Io, config: &StoreConfig) -> Result<Disk, StoreError> {
        let mark = mark_path(config);
        let failed = |source| StoreError::Io { file: mark.clone(), source };
        let exists =
            io.get_blob(&mark).map_err(failed)?.map(|bytes| check_mark(&mark, &bytes)).transpose()?;
        // Files of an existing store are never created again: an empty file in place of a lost one would read as holes.
        let data = open_file(io, config, "data", config.data_segments, exists.is_none())?;
        let mut pages = [data; PageKind::ALL.len()];
        for kind in PageKind::ALL {
            let create = exists.is_none() || super::legacy::may_lack(kind);
            pages[kind as usize] = open_file(io, config, kind.file(), Segments::ONE, create)?;
        }
        let journal = if exists.is_some() {
            Journal::open(io, &config.journal_path, record::verify)?
        } else {
            for file in [data].into_iter().chain(pages) {
                if io.file_len(file).map_err(failed)? > 0 {
                    return Err(StoreError::Missing { file: mark });
                }
            }
            Journal::create(io, &config.journal_path, config.journal_bytes)?
        };
        let map_copy = config.map_copy_path.as_ref().and_then(|path| MapCopy::open(io, path));
        let config = config.clone();
        Ok(Disk {
            config,
            journal,
            cache: None,
            map_copy,
            remap: Remap::default(),
            splits: Records::default(),
            data,
            pages,
            next_id: 1,
            in_flight: Records::default(),
            reads: 0,
            completed: 0,
        })
    }

    pub fn handle(&self, file: impl Into<File>) -> FileHandle {
        match file.into() {
            File::Data | File::Physical => self.data,
            File::Journal => self.journal.file(),
            File::Pages(kind) => self.pages[kind as usize],
        }
    }

    pub fn path(&self, file: impl Into<File>) -> String {
        match file.into() {
            File::Data | File::Physical => format!("{}/data", self.config.dir),
            File::Journal => self.config.journal_path.clone(),
            File::Pages(kind) => format!("{}/{}", self.config.dir, kind.file()),
        }
    }

    pub fn io_error(&self, file: impl Into<File>, source: io::Error) -> StoreError {
        StoreError::Io { file: self.path(file), source }
    }

    pub fn corrupt(
        &self,
        file: impl Into<File>,
        offset: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> StoreError {
        StoreError::Corrupt { file: self.path(file), offset, expected: expected.into(), found: found.into() }
    }

    /// An id for a request, higher than all earlier ones.
    pub fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Registers the purpose of the next disk operation, and returns its id.
    #[inline(always)]
    pub fn expect(&mut self, op: Op) -> OpId {
        let serial = u64::from(self.fresh_id() as u32);
        self.reads += usize::from(matches!(op, Op::Read(_)));
        let (key, (id, _)) =
            self.in_flight.insert_with(|key| (OpId(NAMESPACE | serial << KEY_BITS | key as u64), op));
        assert!(key >> KEY_BITS == 0, "too many disk operations are in flight");
        *id
    }

    /// The purpose of an operation that has completed.
    #[inline]
    pub fn completed(&mut self, id: OpId) -> Op {
        let (expected, op) = self.in_flight.take(key_of(id));
        assert!(id == expected, "an operation completes once");
        self.completed += 1;
        self.reads -= usize::from(matches!(op, Op::Read(_)));
        op
    }

    pub fn in_flight(&mut self, id: OpId) -> Option<&mut Op> {
        self.in_flight.get_mut(key_of(id)).filter(|(running, _)| *running == id).map(|(_, op)| op)
    }

    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty() || !self.journal.is_quiet()
    }

    pub fn sample(&self, is_throttling: bool) -> DiskSample {
        let mut sample = DiskSample {
            journal_waits: !self.journal.is_quiet(),
            batches: self.journal.durable_batches(),
            journal_bytes: self.journal.end().0,
            reads_wait: self.has_reads(),
            writes_wait: false,
            completed: self.completed,
            oldest: None,
            is_throttling,
        };
        for (id, op) in self.in_flight.values().take(self.in_flight.len()) {
            sample.reads_wait |= matches!(op, Op::MapPage(_));
            sample.writes_wait |= matches!(op, Op::Write(_));
            if sample.oldest.is_none_or(|oldest| id.0 < oldest.0) {
                sample.oldest = Some(*id);
            }
        }
        sample
    }

    /// Whether a request waits for a read.
    pub fn has_reads(&self) -> bool {
        self.reads > 0
    }

    #[inline]
    pub fn read(&mut self, io: &mut dyn Io, file: impl Into<File>, offset: u64, len: usize, op: Op) {
        let file = file.into();
        match self.offset_in_file(file, offset, || len) {
            Some(offset) => io.read(self.handle(file), offset, len, self.expect(op)),
            None => self.read_split(io, offset, len, op),
        }
    }

    /// Like [`Disk::read`]. The completion returns this buffer or another.
    pub fn read_into(&mut self, io: &mut dyn Io, file: File, offset: u64, buffer: BufMut, op: Op) {
        match self.offset_in_file(file, offset, || buffer.len()) {
            Some(offset) => io.read_into(self.handle(file), offset, buffer, self.expect(op)),
            None => self.read_split(io, offset, buffer.len(), op),
        }
    }

    /// `None` if the range is in pieces.
    #[inline]
    fn offset_in_file(&self, file: File, offset: u64, bytes: impl FnOnce() -> usize) -> Option<u64> {
        if self.remap.is_empty() || file != File::Data {
            Some(offset)
        } else {
            self.physical_offset(offset, bytes())
        }
    }

    /// After a read error in `file`: reads something else on its disk, to find out whether the disk works at all. A
    /// disk that is absent for a while must not cause any loss.
    pub fn probe(&mut self, io: &mut dyn Io, file: impl Into<File>, op: Op) {
        // A hole in `data` or `maps` could be read without accessing the disk.
        let other = if file.into() == File::Journal { File::Journal } else { PageKind::Units.into() };
        self.read(io, other, 0, BLOCK_BYTES, op);
    }

    pub fn write(
        &mut self,
        io: &mut dyn Io,
        file: File,
        offset: u64,
        parts: Vec<Buf>,
        how: Durability,
        op: Op,
    ) {
        match self.offset_in_file(file, offset, || parts.iter().map(|part| part.len()).sum()) {
            Some(offset) => io.write(self.handle(file), offset, parts, how, self.expect(op)),
            None => self.write_split(io, offset, parts, how, op),
        }
    }

    /// Puts the map page with this number in `maps` into the copy on the SSD, if there is one. Nothing waits for that.
    pub fn copy_map_page(&mut self, io: &mut dyn Io, number: u64, page: Buf) {
        if let Some(copy) = &mut self.map_copy
            && copy.begin_write()
        {
            let (file, offset) = (copy.file, copy.offset(number));
            io.write(file, offset, vec![page], Durability::Buffered, self.expect(Op::MapCopy));
        }
    }

    /// Gives a range of a file its space in the file system. False if the driver can't, and `op` will not complete.
    pub fn preallocate(&mut self, io: &mut dyn Io, file: File, bytes: Range<u64>, op: Op) -> bool {
        let id = self.expect(op);
        let has_started = io.preallocate(self.handle(file), bytes.start, bytes.end - bytes.start, id);
        if !has_started {
            self.completed(id);
        }
        has_started
    }

    pub fn sync(&mut self, io: &mut dyn Io, file: impl Into<File>, op: Op) {
        io.sync(self.handle(file), self.expect(op));
    }

    pub fn write_mark(&mut self, io: &mut dyn Io, op: Op) {
        io.put_blob(&mark_path(&self.config), MARK.to_vec(), self.expect(op));
    }
}

fn key_of(id: OpId) -> usize {
    (id.0 % (1 << KEY_BITS)) as usize
}

pub(super) fn mark_path(config: &StoreConfig) -> String {
    format!("{}/store", config.dir)
}

fn check_mark(path: &str, bytes: &[u8]) -> Result<(), StoreError> {
    if bytes == MARK {
        return Ok(());
    }
    let (expected, found) = (String::from_utf8_lossy(MARK), String::from_utf8_lossy(bytes));
    let (file, expected, found) = (path.into(), expected.trim().to_string(), found.trim().to_string());
    Err(if found.starts_with(MARK_NAME) {
        StoreError::Format { file, expected, found }
    } else {
        StoreError::Corrupt { file, offset: 0, expected, found: format!("'{}'", found.escape_debug()) }
    })
}

fn open_file(
    io: &mut dyn Io,
    config: &StoreConfig,
    name: &str,
    segments: Segments,
    create: bool,
) -> Result<FileHandle, StoreError> {
    let file = format!("{}/{name}", config.dir);
    let how = OpenHow { create, direct: true, read_only: false };
    io.open_segmented(&file, how, segments).map_err(|source| match source.kind() {
        // Of several segments, only the error names the one that is missing.
        io::ErrorKind::NotFound if !create && segments.count == 1 => StoreError::Missing { file },
        _ => StoreError::Io { file, source },
    })
}
