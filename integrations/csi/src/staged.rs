//! What a node has set up for each volume: a JSON file in its state directory. A device or path is recorded before it is
//! used, so an entry means "perhaps", and only the kernel knows whether it is so.

use crate::catalog::{Kind, is_id};
use crate::request::Access;
use crate::{Outcome, at, internal, none_if_missing};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

#[derive(Serialize, Deserialize)]
pub struct Staged {
    pub id: String,
    pub kind: Kind,
    pub path: PathBuf,
    pub access: Access,
    /// Of the attachment under which the image was opened.
    pub token: u64,
    pub device: Option<PathBuf>,
    /// A second device for pods that may only read: a read-only mount of a device file does not stop writes.
    pub read_only_device: Option<PathBuf>,
    /// Where the volume is published, and whether read-only.
    pub targets: BTreeMap<PathBuf, bool>,
}

pub struct StateDir(pub PathBuf);

impl StateDir {
    fn file(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}.json"))
    }

    /// A mount point for the volume's own use.
    pub fn scratch(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}.bind"))
    }

    pub fn load(&self, id: &str) -> Outcome<Option<Staged>> {
        if !is_id(id) {
            return Ok(None);
        }
        let path = self.file(id);
        let Some(bytes) = none_if_missing(fs::read(&path), &path)? else { return Ok(None) };
        serde_json::from_slice(&bytes).map(Some).map_err(|why| internal(format!("{}: {why}", path.display())))
    }

    pub fn save(&self, staged: &Staged) -> Outcome {
        let (path, bytes) = (self.file(&staged.id), serde_json::to_vec(staged).map_err(internal)?);
        let write = |new: &Path| {
            fs::create_dir_all(&self.0)?;
            let mut file = File::create(new)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(new, &path)
        };
        write(&path.with_extension("new")).map_err(at(&path))
    }

    pub fn remove(&self, id: &str) -> Outcome {
        let path = self.file(id);
        none_if_missing(fs::remove_file(path.with_extension("new")), &path)?;
        none_if_missing(fs::remove_file(&path), &path).map(drop)
    }
}
