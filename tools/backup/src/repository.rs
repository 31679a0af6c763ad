//! A repository: opening it, and the objects that are read and written whole.

use crate::header::{HEADER, HEADER_COPY, Header};
use crate::key::Key;
use crate::manifest::{self, Manifest};
use crate::seal::{Compressor, Keys};
use crate::store::{Listed, Part, Store};
use crate::{Error, Result, if_present};
use shards::host::random_bytes;
use shards::input::warn;
use std::sync::Arc;

pub const MANIFESTS: &str = "manifests";
const SALT_BYTES: usize = 16;
/// Of a manifest or a pin, stored or decompressed. It is enough for two million files.
pub const MAX_OBJECT_BYTES: usize = 1 << 30;
/// Without a header, so many manifests are asked for the id.
const WITNESSES: usize = 16;

/// Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) keys: Arc<Keys>,
    id: [u8; 16],
}

/// A repository, its header as it should be, and what is wrong with the stored one.
type Opened = (Repository, Header, Option<Error>);

impl Repository {
    /// It writes nothing.
    pub fn open(store: Arc<dyn Store>, key: &Key) -> Result<Repository> {
        let (repository, _, fault) = Repository::find_keys(store, key)?;
        if let Some(fault) = fault {
            warn(&format!("{fault}. The key fits the backups all the same, and the next one repairs this"));
        }
        Ok(repository)
    }

    pub fn open_and_repair(store: Arc<dyn Store>, key: &Key) -> Result<Repository> {
        let (repository, header, fault) = Repository::find_keys(store, key)?;
        let put = |name| {
            repository.store.put(name, &header.encode()).inspect_err(|why| warn(&why.to_string())).is_ok()
        };
        if let Some(fault) = fault
            && put(HEADER)
        {
            warn(&format!("{fault}. It has been written anew"));
        }
        // Each time, so that a lifecycle rule takes the copy no sooner than the newest backup.
        if header.needs_copy() {
            put(HEADER_COPY);
        }
        Ok(repository)
    }

    /// If another process creates one at the same time, both get the same.
    pub fn create(store: Arc<dyn Store>, key: &Key) -> Result<Repository> {
        let id = random_bytes();
        store.put_if_absent(HEADER, &Header::of_first_key(id, &Keys::derive(key.to_set(), &id)).encode())?;
        Repository::open(store, key)
    }

    /// The old key works until the new one is stored and read back.
    pub fn change_key(&self, new: &Key) -> Result<()> {
        let header = Header::of_later_key(self.id, &self.keys, new);
        assert!(header.unlock(new).is_some(), "a header that its own key does not open");
        for name in [HEADER_COPY, HEADER] {
            self.store.put(name, &header.encode())?;
            if Header::read(&*self.store, name)? != header {
                return Err(self.damaged(name)("it is not what was just written"));
            }
        }
        Ok(())
    }

    fn find_keys(store: Arc<dyn Store>, key: &Key) -> Result<Opened> {
        let mut first_fault = None;
        for name in [HEADER, HEADER_COPY] {
            match Header::read(&*store, name) {
                Ok(header) => {
                    let wrong = || {
                        let fits_copy =
                            Header::read(&*store, HEADER_COPY).is_ok_and(|copy| copy.unlock(key).is_some());
                        let header = store.place_of(name);
                        if fits_copy { Error::KeyFitsOnlyCopy { header } } else { Error::WrongKey { header } }
                    };
                    let keys = Arc::new(header.unlock(key).ok_or_else(wrong)?);
                    return Ok((Repository { store, keys, id: header.id }, header, first_fault));
                }
                Err(fault) if fault.is_of_one_object() => first_fault = first_fault.or(Some(fault)),
                Err(other) => return Err(other),
            }
        }
        Repository::without_header(store, key, first_fault.expect("both have failed"))
    }

    fn without_header(store: Arc<dyn Store>, key: &Key, fault: Error) -> Result<Opened> {
        let mut listed = store.list(MANIFESTS)?;
        listed.retain(|object| manifest::parse_name(&object.name).is_some());
        if listed.is_empty() {
            return Err(match fault {
                Error::Missing { object } => Error::NoRepository { header: object },
                other => Error::OnlyBadHeader(Box::new(other)),
            });
        }
        listed.sort_by_key(|object| std::cmp::Reverse(object.written_s));
        let mut witnesses: Vec<([u8; 16], &str)> = Vec::new();
        for Listed { name, .. } in listed.iter().take(WITNESSES) {
            match store.get(&format!("{MANIFESTS}/{name}"), Part::Bytes(0..16)) {
                Err(fault) if fault.is_of_one_object() => {}
                read => witnesses.extend(read?.try_into().ok().map(|id| (id, &**name))),
            }
        }
        // Some may be damaged too, or be strays from another repository.
        witnesses.sort_unstable();
        let mut groups: Vec<_> = witnesses.chunk_by(|a, b| a.0 == b.0).collect();
        groups.sort_by_key(|group| std::cmp::Reverse(group.len()));
        for (group, reading) in
            groups.iter().flat_map(|group| key.readings().map(move |reading| (group, reading)))
        {
            let id = group[0].0;
            let repository =
                Repository { store: store.clone(), keys: Arc::new(Keys::derive(reading, &id)), id };
            if group.iter().any(|(_, name)| repository.manifest(name).is_ok()) {
                let header = Header::of_first_key(id, &repository.keys);
                return Ok((repository, header, Some(fault)));
            }
        }
        Err(Error::KeyOpensNothing(Box::new(fault)))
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
            return Err(Error::TooLarge { object: self.store.place_of(name) });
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

    /// A short text that identifies the bytes, and tells nothing about them without the key.
    pub fn fingerprint(&self, bytes: &[u8]) -> String {
        hex::encode(self.keys.digest(bytes))
    }

    /// In the order of their names, and without what other programs leave in a folder, such as `Thumbs.db`.
    pub(crate) fn list_manifests(&self) -> Result<Vec<Listed>> {
        let mut all = Vec::new();
        for object in self.store.list(MANIFESTS)? {
            let name = &object.name;
            // A manifest that somebody has renamed must still keep a prune from deleting its data.
            if manifest::is_name(name)
                && !name.starts_with('.')
                && (manifest::parse_name(name).is_some() || self.has_manifest(name)?)
            {
                all.push(object);
            }
        }
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Whether such an object begins like a manifest of this repository.
    pub(crate) fn has_manifest(&self, name: &str) -> Result<bool> {
        match self.store.get(&format!("{MANIFESTS}/{name}"), Part::Bytes(0..16)) {
            Err(fault) if fault.is_of_one_object() => Ok(false),
            read => read.map(|id| id == self.id),
        }
    }

    /// The names of all backups, in order.
    pub fn names(&self) -> Result<Vec<String>> {
        Ok(self.list_manifests()?.into_iter().map(|object| object.name).collect())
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
