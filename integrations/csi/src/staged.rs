//! What a node has set up for each volume: a JSON file in its state directory. A device or path is recorded before it is
//! used, so an entry means "perhaps", and only the kernel knows whether it is so.

use crate::catalog::{Kind, is_id};
use crate::request::Access;
use crate::ublk::Export;
use crate::{Outcome, at, internal, loops, none_if_missing};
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
    /// With it `device` is a link to a ublk device, and otherwise a loop device.
    #[serde(default)]
    pub export: Option<Export>,
    pub device: Option<PathBuf>,
    /// A second device for pods that may only read: a read-only mount of a device file does not stop writes.
    pub read_only_device: Option<PathBuf>,
    /// Where the volume is published, and whether read-only.
    pub targets: BTreeMap<PathBuf, bool>,
}

impl Staged {
    /// The device, if it is still that of this volume.
    pub fn attached_device(&self) -> Outcome<Option<PathBuf>> {
        let is_attached = match (&self.device, &self.export) {
            (None, _) => false,
            (Some(link), Some(export)) => export.is_attached(link)?,
            (Some(device), None) => loops::is_attached(device, &self.id)?,
        };
        Ok(self.device.clone().filter(|_| is_attached))
    }

    pub fn attached_read_only_device(&self) -> Outcome<Option<PathBuf>> {
        match &self.read_only_device {
            Some(device) if loops::is_attached(device, &self.id)? => Ok(Some(device.clone())),
            _ => Ok(None),
        }
    }

    pub fn detach_devices(&self) -> Outcome {
        self.read_only_device.iter().try_for_each(|device| loops::detach(device, &self.id))?;
        match &self.export {
            Some(export) => export.detach(),
            None => self.device.iter().try_for_each(|device| loops::detach(device, &self.id)),
        }
    }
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
