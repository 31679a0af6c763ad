//! `DIR/control.json`: says whose directory it is, and has the settings of that server. Errors are sentences for the
//! administrator.

use crate::machine::supports_direct_io;
use crate::text::{at, none_if_missing};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::Path;

const FILE: &str = "control.json";
/// What may be in a directory without a control file: a new file system's own, and what is made before that file, if the
/// command was interrupted.
const HARMLESS: [&str; 5] =
    ["lost+found", "foundation", "foundation.new", "control.new", crate::machine::DIRECT_IO_PROBE];

/// A kind of server.
pub struct Kind {
    /// `cs` or `mds`, as in the file.
    pub service: &'static str,
    /// For people.
    pub name: &'static str,
    /// Format of its file.
    pub format: u32,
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
        let Kind { service, name, format, make, .. } = self;
        let (path, shown) = (dir.join(FILE), dir.display());
        let Some(text) = none_if_missing(std::fs::read(&path)).map_err(at(&path))? else {
            return Err(format!(
                "{shown} has no {FILE}: it is not the directory of a {name} (create one with 'pstorage -c CLUSTER \
                 {make}')"
            ));
        };
        let damaged = |why: String| self.damaged(&path, &why);
        let card: Value = serde_json::from_slice(&text).map_err(|e| damaged(e.to_string()))?;
        if card["service"] != *service {
            let other = word(&card, "service");
            return Err(format!(
                "{shown} belongs to {}, not to a {name}: start pstorage-{other}d",
                owner(&card)
            ));
        }
        match card["format"].as_u64() {
            Some(found) if found == u64::from(*format) => {}
            Some(found) if found < u64::from(*format) => {
                return Err(format!(
                    "{shown} was created by a trial build from before 0.1: copy the files out with that build, \
                     and create a new cluster"
                ));
            }
            Some(found) => {
                return Err(format!(
                    "{} has format {found}; this program understands {format}: start the version of \
                     pstorage-{service}d that created it, or a newer one",
                    path.display()
                ));
            }
            None => return Err(damaged("no format number".into())),
        }
        let control = serde_json::from_value(card).map_err(|e| damaged(e.to_string()))?;
        check(&control).map_err(damaged)?;
        Ok(control)
    }

    /// For this file, and others that such a server can't do without.
    pub fn damaged(&self, path: &Path, why: &str) -> String {
        format!(
            "{} is damaged ({why}); nothing was changed. Restore a copy of it; without one this server is lost: remove it \
             (rm-{}) and create another in a new directory ({})",
            path.display(),
            self.service,
            self.add
        )
    }

    /// Makes the directory of a new server, or says why it can't be there.
    pub fn make_ready(&self, dir: &Path) -> Result<(), String> {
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

/// Fails if a directory belongs to a server, or holds anything else that matters.
pub fn check_free(dir: &Path) -> Result<(), String> {
    let shown = dir.display();
    let text = std::fs::read(dir.join(FILE)).unwrap_or_default();
    if let Ok(card) = serde_json::from_slice(&text) {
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
pub fn write(dir: &Path, control: &impl Serialize) -> Result<(), String> {
    let (path, text) = (dir.join(FILE), serde_json::to_string_pretty(control));
    let text = text.expect("settings always serialise") + "\n";
    crate::replace::replace_file(&path, text.as_bytes()).map_err(at(&path))
}

fn word(card: &Value, field: &str) -> String {
    card[field].as_str().map_or_else(|| card[field].to_string(), str::to_string)
}

/// The server that a file belongs to.
fn owner(card: &Value) -> String {
    format!("{} {} of cluster '{}'", word(card, "service"), word(card, "id"), word(card, "cluster"))
}
