//! A repository: its header, its key, and the objects that are read and written whole.

use crate::manifest::{self, Manifest};
use crate::seal::{Compressor, Digest, Keys};
use crate::store::{Part, Store};
use crate::{Error, Result, if_present};
use shards::host::random_bytes;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

const HEADER: &str = "repository";
pub const MANIFESTS: &str = "manifests";
const MAGIC: [u8; 8] = *b"PSBACKUP";
const VERSION: u32 = 1;
const SALT_BYTES: usize = 16;
/// Of a manifest or a pin, stored or decompressed. It is enough for two million files.
pub const MAX_OBJECT_BYTES: usize = 1 << 30;
const KEY_FILE_BYTES: std::ops::RangeInclusive<usize> = 8..=65_536;

/// The only object that is not encrypted. Manifests repeat its `id`, so they can be read without it.
pub struct Header {
    id: [u8; 16],
    /// Tells a wrong key from damage.
    key_check: Digest,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let fields = [&MAGIC[..], &VERSION.to_le_bytes(), &self.id, &self.key_check].concat();
        [&fields[..], &wire::crc(&fields).to_le_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Header, &'static str> {
        let rest = bytes.strip_prefix(&MAGIC).ok_or("it is not the header of a repository")?;
        let (fields, crc) = bytes.split_last_chunk().expect("it has the magic");
        if wire::crc(fields) != u32::from_le_bytes(*crc) {
            return Err("it was changed or cut");
        }
        let rest = rest.strip_prefix(&VERSION.to_le_bytes()).ok_or("a newer release has written it")?;
        match rest.as_chunks() {
            (&[id, key_check], [_, _, _, _]) => Ok(Header { id, key_check }),
            _ => Err("it has the wrong length"),
        }
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) keys: Arc<Keys>,
    id: [u8; 16],
}

/// Any bytes are a key. Of a text, the blanks at both ends don't count, because editors change them.
fn read_key(path: &Path) -> Result<Zeroizing<Vec<u8>>> {
    let wrong = |why: &str| {
        Error::Other(format!(
            "{}: {why}. 'openssl rand -hex 32' prints a key for a new repository",
            path.display()
        ))
    };
    let (mut bytes, limit) =
        (Zeroizing::new(Vec::with_capacity(KEY_FILE_BYTES.end() + 64)), *KEY_FILE_BYTES.end() as u64);
    let read = std::fs::File::open(path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes));
    read.map_err(|error| wrong(&shards::text::cause(&error)))?;
    let key = str::from_utf8(&bytes)
        .map_or(&bytes[..], |text| text.trim_start_matches('\u{feff}').trim().as_bytes());
    match KEY_FILE_BYTES.contains(&key.len()) && KEY_FILE_BYTES.contains(&bytes.len()) {
        true => Ok(Zeroizing::new(key.to_vec())),
        false => Err(wrong("a key has 8 bytes to 64 KiB")),
    }
}

impl Repository {
    pub fn open(store: Arc<dyn Store>, key_file: &Path) -> Result<Repository> {
        Repository::with_key(store, &read_key(key_file)?, false)
    }

    pub fn open_or_create(store: Arc<dyn Store>, key_file: &Path) -> Result<Repository> {
        Repository::with_key(store, &read_key(key_file)?, true)
    }

    pub(crate) fn with_key(store: Arc<dyn Store>, key: &[u8], may_create: bool) -> Result<Repository> {
        let (place, read) = (store.place_of(HEADER), || store.get(HEADER, Part::Whole { limit: 4096 }));
        let bytes = match if_present(read())? {
            Some(bytes) => bytes,
            None => match store.list(MANIFESTS)?.first() {
                Some(any) => return Repository::without_header(store.clone(), key, &any.name),
                None if may_create => {
                    let id = random_bytes();
                    store.put_if_absent(
                        HEADER,
                        &Header { id, key_check: Keys::derive(key, &id).digest(&MAGIC) }.encode(),
                    )?;
                    read()?
                }
                None => return Err(Error::Other(format!("there is no repository: {place} is missing"))),
            },
        };
        let Header { id, key_check } =
            Header::decode(&bytes).map_err(|why| Error::Damaged { object: place.clone(), why })?;
        let keys = Keys::derive(key, &id);
        if keys.digest(&MAGIC) != key_check {
            return Err(Error::Other(format!("wrong key: the key file is not the one of {place}")));
        }
        Ok(Repository { store, keys: Arc::new(keys), id })
    }

    /// The loss of one small object must not cost all backups.
    fn without_header(store: Arc<dyn Store>, key: &[u8], manifest: &str) -> Result<Repository> {
        let missing = Error::Missing { object: store.place_of(HEADER) };
        let id = store
            .get(&format!("{MANIFESTS}/{manifest}"), Part::Bytes(0..16))?
            .try_into()
            .map_err(|_| missing.clone())?;
        let repository = Repository { store, keys: Arc::new(Keys::derive(key, &id)), id };
        repository.manifest(manifest).map_err(|_| missing.clone())?;
        shards::input::warn(&format!("{missing}, but the key fits the backups"));
        Ok(repository)
    }

    pub fn id(&self) -> [u8; 16] {
        self.id
    }

    pub(crate) fn damaged(&self, name: &str) -> impl Fn(&'static str) -> Error {
        let object = self.store.place_of(name);
        move |why| Error::Damaged { object: object.clone(), why }
    }

    /// Returns the length of the object.
    pub(crate) fn put_sealed(&self, name: &str, plain: &[u8]) -> Result<u64> {
        if plain.len() > MAX_OBJECT_BYTES {
            return Err(Error::Other(format!(
                "{} would exceed 1 GiB: back up fewer files at once",
                self.store.place_of(name)
            )));
        }
        let salt: [u8; SALT_BYTES] = random_bytes();
        let mut object = [self.id, salt].concat();
        self.keys.of_object(name, &salt).seal(&mut object, plain, Some(&mut Compressor::default()));
        self.store.put(name, &object).map(|()| object.len() as u64)
    }

    pub(crate) fn get_sealed(&self, name: &str) -> Result<Vec<u8>> {
        let mut object = self.store.get(name, Part::Whole { limit: MAX_OBJECT_BYTES as u64 + 4096 })?;
        let (head, sealed) =
            object.split_at_mut_checked(16 + SALT_BYTES).ok_or("it is cut").map_err(self.damaged(name))?;
        let salt = head
            .strip_prefix(&self.id)
            .ok_or("it belongs to another repository")
            .map_err(self.damaged(name))?;
        self.keys.of_object(name, salt).open(head.len(), sealed, MAX_OBJECT_BYTES).map_err(self.damaged(name))
    }

    /// The names of all backups, in order.
    pub fn names(&self) -> Result<Vec<String>> {
        let mut names: Vec<String> =
            self.store.list(MANIFESTS)?.into_iter().map(|object| object.name).collect();
        names.sort_unstable();
        Ok(names)
    }

    pub fn manifest(&self, name: &str) -> Result<Manifest> {
        let object = format!("{MANIFESTS}/{name}");
        if !manifest::is_name(name) {
            return Err(self.damaged(&object)("no backup has such a name"));
        }
        let manifest = Manifest::decode(&self.get_sealed(&object)?);
        let named =
            manifest.and_then(
                |manifest| if manifest.name == name { Ok(manifest) } else { Err("it has another name") },
            );
        named.map_err(self.damaged(&object))
    }

    pub fn find(&self, name: &str) -> Result<Option<Manifest>> {
        if_present(self.manifest(name))
    }
}
