//! A pack: sealed blobs, a sealed table of them, and the table's length. A restore does not need the table.

use crate::repository::Repository;
use crate::seal::{Compressor, Digest, ObjectKey};
use crate::store::Part;
use crate::{EXTENT_BYTES, Result};
use serde::{Deserialize, Serialize};

pub const PACKS: &str = "packs";
/// The folder of the packs that hold a spare copy of each map, and no data.
pub const MAPS: &str = "maps";
/// The place in the ids of those packs.
pub const SPARE_MAPS: Place = [0xff; 8];
/// A pack ends with the blob that takes it beyond one of these.
const FULL_BYTES: usize = 32 << 20;
const FULL_BLOBS: usize = 8192;
/// A map with each extent in another pack is shorter.
pub const MAX_BLOB_BYTES: usize = 4 * EXTENT_BYTES as usize;
const ROW_BYTES: usize = 24;
const MAX_TABLE_BYTES: usize = FULL_BLOBS * ROW_BYTES + 64;
pub const MAX_PACK_BYTES: usize = FULL_BYTES + MAX_BLOB_BYTES + MAX_TABLE_BYTES + 64;

/// Eight bytes each: the *run*, which a backup shares with its interrupted tries; the *place* of its first blob, which is a
/// digest of a path and a window; and random ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct PackId(#[serde(with = "hex")] pub [u8; 24]);

pub type Run = [u8; 8];
pub type Place = [u8; 8];

impl PackId {
    pub fn new(run: Run, place: Place) -> PackId {
        PackId([run, place, shards::host::random_bytes()].as_flattened().try_into().expect("24 bytes"))
    }

    /// `None` for a name that is not that of a pack.
    pub fn parse(name: &str) -> Option<PackId> {
        shards::text::unhex(name).map(PackId).filter(|id| hex::encode(id.0) == name)
    }

    pub fn run(&self) -> Run {
        self.0.as_chunks().0[0]
    }

    pub fn place(&self) -> Place {
        self.0.as_chunks().0[1]
    }

    pub fn object(&self) -> String {
        format!("{}/{}", if self.place() == SPARE_MAPS { MAPS } else { PACKS }, hex::encode(self.0))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Blob {
    pub pack: PackId,
    pub offset: u32,
    pub stored_bytes: u32,
    #[serde(with = "hex")]
    pub digest: Digest,
}

impl Blob {
    pub fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.stored_bytes)
    }

    pub fn is_plausible(&self) -> bool {
        (17..=MAX_BLOB_BYTES as u32 + 17).contains(&self.stored_bytes) && self.end() <= MAX_PACK_BYTES as u64
    }

    pub fn encode_row(&self, into: &mut Vec<u8>) {
        into.extend(
            self.offset.to_le_bytes().into_iter().chain(self.stored_bytes.to_le_bytes()).chain(self.digest),
        );
    }

    pub fn decode_row(pack: PackId, row: &[u8]) -> Option<Blob> {
        let (offset, rest) = row.split_first_chunk()?;
        let (stored_bytes, digest) = rest.split_first_chunk()?;
        let (offset, stored_bytes) = (u32::from_le_bytes(*offset), u32::from_le_bytes(*stored_bytes));
        Some(Blob { pack, offset, stored_bytes, digest: digest.try_into().ok()? }).filter(Blob::is_plausible)
    }
}

/// A pack that is being filled.
pub struct Builder {
    pub id: PackId,
    key: ObjectKey,
    pub bytes: Vec<u8>,
    table: Vec<u8>,
}

impl Builder {
    /// `memory`: that of an earlier pack, or an empty vector.
    pub fn new(repository: &Repository, id: PackId, mut memory: Vec<u8>) -> Builder {
        memory.clear();
        memory.reserve_exact(MAX_PACK_BYTES);
        Builder { id, key: repository.keys.of_object(&id.object(), &[]), bytes: memory, table: Vec::new() }
    }

    pub fn add(&mut self, plain: &[u8], digest: Digest, compressor: Option<&mut Compressor>) -> Blob {
        assert!(
            plain.len() <= MAX_BLOB_BYTES && !self.is_full(),
            "a blob of {} bytes does not fit",
            plain.len()
        );
        let offset = self.bytes.len();
        self.key.seal(&mut self.bytes, plain, compressor);
        let blob = Blob {
            pack: self.id,
            offset: offset as u32,
            stored_bytes: (self.bytes.len() - offset) as u32,
            digest,
        };
        blob.encode_row(&mut self.table);
        blob
    }

    pub fn is_full(&self) -> bool {
        self.bytes.len() >= FULL_BYTES || self.table.len() >= FULL_BLOBS * ROW_BYTES
    }

    pub fn finish(mut self) -> Vec<u8> {
        let offset = self.bytes.len();
        self.key.seal(&mut self.bytes, &self.table, None);
        let table_bytes = (self.bytes.len() - offset) as u32;
        self.bytes.extend(table_bytes.to_le_bytes());
        self.bytes
    }
}

/// The blobs have no pack yet.
pub fn decode_table(table: &[u8]) -> Option<Vec<Blob>> {
    table.chunks(ROW_BYTES).map(|row| Blob::decode_row(PackId([0; 24]), row)).collect()
}

/// The table in the last bytes of a pack, which begin at `from`.
pub fn open_table(repository: &Repository, pack: PackId, from: usize, end: &mut [u8]) -> Result<Vec<Blob>> {
    let name = pack.object();
    let mut open = || {
        let (rest, length) = end.split_last_chunk_mut().ok_or("it is cut")?;
        let at =
            rest.len().checked_sub(u32::from_le_bytes(*length) as usize).ok_or("it was changed or cut")?;
        let table =
            repository.keys.of_object(&name, &[]).open(from + at, &mut rest[at..], MAX_TABLE_BYTES)?;
        decode_table(&table).ok_or("its table is malformed")
    };
    Ok(open().map_err(repository.damaged(&name))?.into_iter().map(|blob| Blob { pack, ..blob }).collect())
}

pub fn read_table(repository: &Repository, pack: PackId, pack_bytes: u64) -> Result<Vec<Blob>> {
    let from = pack_bytes.saturating_sub(MAX_TABLE_BYTES as u64);
    let mut end = repository.store.get(&pack.object(), Part::Bytes(from..pack_bytes.max(1)))?;
    open_table(repository, pack, from as usize, &mut end)
}

/// The contents of a blob within `bytes`, which begin at `from` in its pack. It overwrites the blob there.
pub fn open_blob(repository: &Repository, blob: &Blob, from: u64, bytes: &mut [u8]) -> Result<Vec<u8>> {
    let name = blob.pack.object();
    let sealed = bytes
        .get_mut((u64::from(blob.offset) - from) as usize..(blob.end() - from) as usize)
        .ok_or("it is cut");
    let key = repository.keys.of_object(&name, &[]);
    sealed
        .and_then(|sealed| key.open(blob.offset as usize, sealed, MAX_BLOB_BYTES))
        .map_err(repository.damaged(&name))
}

pub fn read_blob(repository: &Repository, blob: &Blob) -> Result<Vec<u8>> {
    let mut bytes = repository.store.get(&blob.pack.object(), Part::Bytes(blob.offset.into()..blob.end()))?;
    open_blob(repository, blob, blob.offset.into(), &mut bytes)
}
