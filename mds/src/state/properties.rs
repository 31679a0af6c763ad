//! The table of properties ([`wire::property`]): values by file and name. A file's rows go with its inode.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use wire::mds_api::MdsReply;
use wire::property::{self, KNOWN, Property, QUOTA, QUOTA_USED};
use wire::{ClientId, FileId, Status};

/// Stored in log entries. The master has checked name and value.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SetProperty {
    pub file: FileId,
    pub name: String,
    /// `None` removes it.
    pub value: Option<String>,
    /// Everything below loses its own value.
    pub recursive: bool,
}

impl State {
    pub fn has_properties(&self) -> bool {
        !self.data.properties.is_empty()
    }

    /// The files at or below `top` on which each client has a lease.
    pub fn leased_below(&self, top: FileId) -> Vec<(ClientId, Vec<FileId>)> {
        let sessions = self.data.sessions.iter().map(|(client, session)| {
            (*client, session.files.iter().copied().filter(|file| self.lies_in(*file, top)).collect())
        });
        sessions.collect()
    }

    pub fn own_property(&self, file: FileId, name: &str) -> Option<&str> {
        self.data.properties.get(&(file, SmolStr::new(name))).map(SmolStr::as_str)
    }

    /// The value of the file, or else of the nearest directory above it that has one; and whose it is.
    pub fn property(&self, file: FileId, name: &str) -> Option<(FileId, &str)> {
        if self.data.properties.is_empty() {
            return None;
        }
        self.upwards(file).find_map(|at| Some((at, self.own_property(at, name)?)))
    }

    /// As [`State::property`], but an entry of the trash has that of the directory that it was removed from.
    pub(super) fn inherited(&self, file: FileId, name: &str) -> Option<&str> {
        self.counted_upwards(file).find_map(|at| self.own_property(at, name))
    }

    pub fn property_number(&self, file: FileId, name: &str) -> Option<u64> {
        self.property(file, name)?.1.parse().ok()
    }

    /// The files that have a value of their own, in order. It reads the whole table.
    pub fn files_with_property<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (FileId, &'a str)> {
        let rows = self.data.properties.iter().filter(move |((_, of), _)| of == name);
        rows.map(|((file, _), value)| (*file, value.as_str()))
    }

    /// The file and the directories above it.
    pub fn upwards(&self, file: FileId) -> impl Iterator<Item = FileId> {
        let above = |at: &FileId| self.data.inodes.get(*at).map(|i| i.parent).filter(|up| *up != FileId(0));
        std::iter::successors(Some(file), above)
    }

    pub(super) fn put_property(&mut self, file: FileId, name: &str, value: Option<&str>) {
        if name == QUOTA {
            self.keep_account(file, value.is_some());
        }
        let key = (file, SmolStr::new(name));
        match value {
            Some(value) => self.data.properties.insert(key, value.into()),
            None => self.data.properties.remove(&key),
        };
    }

    pub(super) fn set_property(
        &mut self,
        set: &SetProperty,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let SetProperty { file, ref name, ref value, recursive } = *set;
        if !self.inode(file)?.is_named(file) {
            return refuse(Status::NotFound, format!("file {file} was removed"));
        }
        if recursive {
            let setters = self.files_with_property(name).map(|(setter, _)| setter);
            let below: Vec<FileId> = setters.filter(|setter| self.lies_in(*setter, file)).collect();
            for setter in below {
                self.put_property(setter, name, None);
                self.mark_as_tenants(setter, name, false);
            }
        }
        self.put_property(file, name, value.as_deref());
        self.mark_as_tenants(file, name, false);
        if property::known(name).is_some_and(|known| known.restrains) {
            effects.push(Effect::LimitsChanged { below: file });
        }
        Ok(MdsReply::Done)
    }

    /// The file's inode is gone.
    pub(super) fn forget_properties(&mut self, file: FileId) {
        let first = (file, SmolStr::default());
        while let Some((key, _)) = self.data.properties.get_next(&first).filter(|(key, _)| key.0 == file) {
            let key = key.clone();
            self.data.properties.remove(&key);
        }
    }

    /// What `get-attr` shows.
    pub fn properties_of(&self, file: FileId) -> Result<Vec<Property>, Refusal> {
        self.inode(file)?;
        let found = KNOWN.iter().filter_map(|known| {
            let (setter, value) = self.property(file, known.name)?;
            let property =
                Property { name: known.name.into(), value: value.into(), inherited: setter != file };
            (known.is_inherited || !property.inherited).then_some(property)
        });
        let own_quota = self.quotas_over(file).next().filter(|quota| quota.directory == file);
        let used = own_quota.map(|quota| Property {
            name: QUOTA_USED.into(),
            value: quota.used_bytes.to_string(),
            inherited: false,
        });
        let key = self.key_of(file).map(|(owner, record)| Property {
            name: wire::encryption::ENCRYPTION_KEY.into(),
            value: record.name,
            inherited: owner != file,
        });
        Ok(found.chain(used).chain(key).collect())
    }
}
