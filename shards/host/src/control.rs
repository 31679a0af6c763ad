//! `DIR/control.json`: says whose directory it is, and has the settings of that server. Errors are sentences for the
//! administrator.

use crate::input::{self, TextFile};
use crate::machine::supports_direct_io;
use crate::text::{at, none_if_missing};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _, Visitor};
use serde_json::Value;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

pub const FILE: &str = "control.json";
/// Lets a repeated `make-cs` get the number that the cluster gave to an interrupted one.
pub const NONCE_FILE: &str = "make-cs.nonce";
/// What may be in a directory without a control file: a new file system's own, and what is made before that file, if the
/// command was interrupted.
const HARMLESS: [&str; 6] = [
    NONCE_FILE,
    "lost+found",
    "foundation",
    "foundation.new",
    "control.new",
    crate::machine::DIRECT_IO_PROBE,
];

/// A kind of server.
pub struct Kind {
    /// `cs` or `mds`, as in the file.
    pub service: &'static str,
    /// For people.
    pub name: &'static str,
    /// The oldest and the newest format of its file that this program reads.
    pub format: u32,
    pub newest_format: u32,
    /// The commands that make the first one, and one more.
    pub make: &'static str,
    pub add: &'static str,
}

impl Kind {
    /// Reads the file. `check` says what is wrong with its values.
    pub fn read<T: DeserializeOwned>(
        &self,
        dir: &Path,
        check: impl FnOnce(&T) -> Result<(), String>,
    ) -> Result<T, String> {
        let Kind { service, name, format, newest_format, make, .. } = self;
        let (path, shown) = (dir.join(FILE), dir.display());
        let Some(file) = TextFile::read(&path)? else {
            return Err(format!(
                "{shown} has no {FILE}: it is not the directory of a {name} (create one with 'pstorage -c CLUSTER \
                 {make}')"
            ));
        };
        let damaged = |why: String| self.damaged(&path, &why);
        let json = file.json().map_err(damaged)?;
        let card: Value = serde_json::from_str(&json.text).map_err(|e| damaged(e.to_string()))?;
        let wrong = |name: &str, expected: &str| match json.keys.iter().rfind(|key| key.name == name) {
            Some(key) => damaged(format!("'{name}' at line {} is not {expected}", key.line)),
            None => damaged(format!("'{name}' is missing")),
        };
        if card["service"] != *service && card["service"] != "cs" && card["service"] != "mds" {
            return Err(wrong("service", &format!("\"{service}\"")));
        }
        if card["service"] != *service {
            let other = word(&card, "service");
            return Err(format!(
                "{shown} belongs to {}, not to a {name}: start pstorage-{other}d",
                owner(&card)
            ));
        }
        match card["format"].as_u64() {
            Some(found) if (u64::from(*format)..=u64::from(*newest_format)).contains(&found) => {}
            Some(found) if found < u64::from(*format) => {
                return Err(format!(
                    "{shown} was created by a trial build from before 0.1: copy the files out with that build, \
                     and create a new cluster"
                ));
            }
            Some(found) => {
                return Err(format!(
                    "{} has format {found}; this program understands {newest_format}: start the version of \
                     pstorage-{service}d that created it, or a newer one",
                    path.display()
                ));
            }
            None => return Err(wrong("format", "a whole number")),
        }
        for (index, key) in json.keys.iter().enumerate() {
            let why = match key {
                _ if is_unknown::<T>(&key.name) => "is no setting, and has no effect",
                _ if json.keys[..index].iter().any(|earlier| earlier.name == key.name) => {
                    "is set again; the last value applies"
                }
                _ => continue,
            };
            input::warn(&format!(
                "{}: line {}: '{}' {why}",
                path.display(),
                key.line,
                input::excerpt(&key.name)
            ));
        }
        // A value has no line numbers, and the text may not have a key twice: the text is parsed only for the message.
        let with_line = |error| serde_json::from_str::<T>(&json.text).err().unwrap_or(error);
        let control = serde_json::from_value(card).map_err(|e| damaged(with_line(e).to_string()))?;
        check(&control).map_err(damaged)?;
        Ok(control)
    }

    /// For this file, and others that such a server can't do without.
    pub fn damaged(&self, path: &Path, why: &str) -> String {
        format!(
            "{} is damaged ({why}); nothing was changed. Correct it, or restore a copy of it; otherwise this server is lost: remove it \
             (rm-{}) and create another in a new directory ({})",
            path.display(),
            self.service,
            self.add
        )
    }

    /// Makes the directory of a new server, or says why it can't be there.
    pub fn make_ready(&self, dir: &Path) -> Result<(), String> {
        refuse_device(dir)?;
        std::fs::create_dir_all(dir).map_err(at(dir))?;
        check_free(dir)?;
        self.check_direct_io(dir)
    }

    /// Fails if the file system is of no use for such a server.
    pub fn check_direct_io(&self, dir: &Path) -> Result<(), String> {
        if supports_direct_io(dir).map_err(at(dir))? {
            return Ok(());
        }
        Err(format!(
            "{}: its file system does not support direct I/O (O_DIRECT), which {}s need; use ext4 or XFS on a disk",
            dir.display(),
            self.name
        ))
    }
}

/// Fails if a block device is named in place of a directory.
pub fn refuse_device(dir: &Path) -> Result<(), String> {
    let is_device = |path: &&Path| path.metadata().is_ok_and(|found| found.file_type().is_block_device());
    match dir.ancestors().find(is_device) {
        None => Ok(()),
        Some(device) => Err(format!(
            "{} is a block device, and servers store their data in directories: create a file system on it (XFS or \
             ext4), mount that, and name a directory there",
            device.display()
        )),
    }
}

/// The file of a server of any kind, unchecked; `None` if it is missing or can't be parsed.
pub fn peek(dir: &Path) -> Option<Value> {
    serde_json::from_str(&TextFile::read(&dir.join(FILE)).ok()??.json().ok()?.text).ok()
}

/// Fails if a directory belongs to a server, or holds anything else that matters.
pub fn check_free(dir: &Path) -> Result<(), String> {
    let shown = dir.display();
    refuse_device(dir)?;
    if let Some(card) = peek(dir) {
        return Err(format!(
            "{shown} already belongs to {}: choose an empty directory, or remove that service first",
            owner(&card)
        ));
    }
    for entry in none_if_missing(std::fs::read_dir(dir)).map_err(at(dir))?.into_iter().flatten() {
        let name = entry.map_err(at(dir))?.file_name();
        let name = name.to_string_lossy();
        if !HARMLESS.contains(&&*name) {
            return Err(format!("{shown} is not empty (it holds '{name}'): choose an empty directory"));
        }
    }
    Ok(())
}

/// Writes the file, or replaces it atomically.
pub fn write<T: Serialize + DeserializeOwned>(dir: &Path, control: &T) -> Result<(), String> {
    let path = dir.join(FILE);
    crate::replace::replace_file(&path, text(Some(dir), control)?.as_bytes()).map_err(at(&path))
}

/// The new contents of the file in `dir`. Keys that are no settings stay, and comments move to the top.
pub fn text<T: Serialize + DeserializeOwned>(dir: Option<&Path>, control: &T) -> Result<String, String> {
    let mut text = serde_json::to_string_pretty(control).expect("settings always serialize") + "\n";
    let old = dir.map(|dir| TextFile::read(&dir.join(FILE))).transpose()?.flatten();
    if let Some(old) = old.and_then(|file| file.json().ok()) {
        let keys = serde_json::from_str::<serde_json::Map<String, Value>>(&old.text).unwrap_or_default();
        for (key, value) in keys.into_iter().filter(|(key, _)| is_unknown::<T>(key)) {
            text.insert_str(text.len() - "\n}\n".len(), &format!(",\n  {}: {value}", Value::from(key)));
        }
        text.insert_str(0, &old.comments.iter().map(|comment| format!("{comment}\n")).collect::<String>());
    }
    Ok(text)
}

/// Whether the struct `T` has no field of this name.
fn is_unknown<T: DeserializeOwned>(key: &str) -> bool {
    /// Notes the field names that a derived `Deserialize` passes to its deserializer.
    struct Fields<'a>(&'a mut &'static [&'static str]);

    impl<'de> serde::Deserializer<'de> for Fields<'_> {
        type Error = serde::de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(Self::Error::custom("no data"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0 = fields;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut fields: &[&str] = &[];
    let _ = T::deserialize(Fields(&mut fields));
    !fields.is_empty() && !fields.contains(&key)
}

fn word(card: &Value, field: &str) -> String {
    card[field].as_str().map_or_else(|| card[field].to_string(), str::to_string)
}

/// The server that a file belongs to.
fn owner(card: &Value) -> String {
    format!("{} {} of cluster '{}'", word(card, "service"), word(card, "id"), word(card, "cluster"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug, serde::Serialize, serde::Deserialize)]
    struct Control {
        format: u32,
        service: String,
        tier: u8,
        #[serde(skip_serializing_if = "Option::is_none")]
        location: Option<String>,
    }

    const KIND: Kind = Kind {
        service: "cs",
        name: "chunk server",
        format: 1,
        newest_format: 1,
        make: "make-cs",
        add: "make-cs",
    };

    #[test]
    fn an_edited_file_is_read_and_a_rewrite_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let read = || KIND.read::<Control>(dir.path(), |_| Ok(()));
        let edited = b"\xef\xbb\xbf{\"format\": 1, \"service\": \"cs\",\r\n\"Tier\":\xa02, # Gr\xf6\xdfe\r\n\
                       \"location\": \"a.b.c\", \"note\": [1]}";
        std::fs::write(&path, edited).unwrap();
        let control = read().unwrap();
        assert_eq!((control.tier, control.location.as_deref()), (2, Some("a.b.c")));
        let changed = Control { location: None, ..control };
        write(dir.path(), &changed).unwrap();
        assert_eq!(read(), Ok(changed));
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# Größe\n{") && text.ends_with("\"note\": [1]\n}\n"), "{text}");
        for (good, bad, line) in
            [("\"tier\": 2", "\"tier\": \"two\"", 5), ("\"cs\"", "\"cs.\"", 4), (": 1,", ": 1.0,", 3)]
        {
            std::fs::write(&path, text.replace(good, bad)).unwrap();
            assert!(read().unwrap_err().contains(&format!("at line {line}")), "{:?}", read());
        }
    }
}
