//! The attribute `encryption-key` of `set-attr`.

use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use shards::input::{self, keyword};
use wire::ask;
use wire::encryption::{ENCRYPTION_KEY, KEY_XATTR, KeyRecord};
use wire::mds_api::{FileAttr, FileKind, mode_bits};
use wire::{ClientId, FileId, Status};

/// The warning about plain files looks at so many names.
const MAX_NAMES: usize = 100_000;

/// A checked assignment. `None` removes the directory's own key.
pub struct Change(Option<KeyRecord>);

impl Change {
    /// `None` if the name is that of another attribute.
    pub fn parse(context: &Context, (name, typed): (&str, &str), of: &FileAttr) -> Outcome<Option<Change>> {
        if wire::attribute::Attribute::canonical(name, "").0 != ENCRYPTION_KEY {
            return Ok(None);
        }
        if of.kind != FileKind::Directory {
            return Err(format!(
                "only a directory can have {ENCRYPTION_KEY}: 'clone --key' encrypts a copy of a file"
            ));
        }
        if ["none", "off"].contains(&&*keyword(typed)) {
            return Ok(Some(Change(None)));
        }
        let key = typed.trim();
        let secrets =
            context.keyring()?.secrets(key).map_err(|why| format!("{why}, or see 'pstorage key create'"))?;
        Ok(Some(Change(Some(secrets.newest().record(key)))))
    }

    pub fn name(&self) -> Option<&str> {
        self.0.as_ref().map(|record| &*record.name)
    }

    pub fn make(&self, link: &mut MdsLink, path: &str, file: FileId) -> Outcome {
        let (client, name) = (ClientId(0), KEY_XATTR.into());
        let Some(record) = &self.0 else {
            return match link.ask(ask::RemoveXattr { client, file, name }) {
                Err(error) if error.status() == Some(Status::NoAttribute) => {
                    warn_if_inherited(link, path, file)
                }
                Err(error) => Err(error.into()),
                Ok(()) => warn_if_inherited(link, path, file),
            };
        };
        let (value, create_only, replace_only) = (record.encode(), false, false);
        link.ask(ask::SetXattr { client, file, name, value, create_only, replace_only })?;
        if let Some(plain) = first_plain_file(link, path, file)? {
            input::warn(&format!(
                "only new files are encrypted. Those that exist stay plain, such as {plain}: 'clone --key {}' encrypts a copy",
                record.name
            ));
        }
        Ok(())
    }
}

fn warn_if_inherited(link: &mut MdsLink, path: &str, file: FileId) -> Outcome {
    if let Some(key) =
        super::properties::of(link, file)?.iter().find(|property| property.name == ENCRYPTION_KEY)
    {
        input::warn(&format!(
            "new files in {path} still get the key '{}' of a directory above it",
            key.value
        ));
    }
    Ok(())
}

fn first_plain_file(link: &mut MdsLink, path: &str, top: FileId) -> Outcome<Option<String>> {
    let (mut left, mut names) = (vec![(path.trim_end_matches('/').to_string(), top, String::new())], 0);
    while let Some((path, directory, after)) = left.pop().filter(|_| names < MAX_NAMES) {
        let (entries, more) = match link.ask(ask::ReadDir { directory, after, limit: 1000 }) {
            Ok(page) => page,
            Err(error) if error.status() == Some(Status::NotFound) => continue,
            Err(why) => return Err(why.into()),
        };
        names += entries.len();
        left.extend(entries.last().filter(|_| more).map(|last| (path.clone(), directory, last.name.clone())));
        for entry in entries {
            let path = format!("{path}/{}", entry.name);
            match entry.attr.kind {
                FileKind::File if entry.attr.mode & mode_bits::ENCRYPTED == 0 => return Ok(Some(path)),
                FileKind::Directory => left.push((path, entry.attr.file, String::new())),
                _ => {}
            }
        }
    }
    Ok(None)
}
