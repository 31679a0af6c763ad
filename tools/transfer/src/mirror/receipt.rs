//! What a mirror notes in each snapshot that it delivers: an extended attribute of its root (docs/formats.md).
//!
//! Rollbacks and later snapshots copy the attribute, so it counts only in the snapshot that it names.

use crate::site::Site;
use client::Result;
use serde::{Deserialize, Serialize};
use wire::ask;
use wire::mds_api::{SnapshotId, SnapshotInfo};
use wire::{FileId, Status};

const XATTR: &str = "pstorage.receipt";
/// The longest value of an extended attribute.
const MAX_BYTES: usize = 64 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Receipt {
    pub snapshot: String,
    /// The identities that the two clusters had.
    pub sender: String,
    pub receiver: String,
    /// How many files could not be sent.
    pub skipped: usize,
    /// These files, as far as they fit.
    pub files: Vec<Skipped>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Skipped {
    pub path: String,
    /// The copy has no earlier version of it either.
    pub is_absent: bool,
    /// The sender's snapshot and path of the version that the copy has, if that is known.
    pub version: Option<(String, String)>,
    /// Where the sender could not read it.
    pub unreadable_at: Option<u64>,
}

impl Receipt {
    pub fn new(snapshot: SnapshotId, [sender, receiver]: [&str; 2]) -> Receipt {
        let (snapshot, sender, receiver) = (snapshot.to_string(), sender.into(), receiver.into());
        Receipt { snapshot, sender, receiver, skipped: 0, files: Vec::new() }
    }

    /// The one that a file or directory has, whichever snapshot it names.
    pub fn read(site: &Site, root: FileId) -> Result<Option<Receipt>> {
        match site.ask(ask::GetXattr { file: root, name: XATTR.into() }) {
            Ok(value) => Ok(serde_json::from_slice(&value).ok()),
            Err(error) if error.status() == Some(Status::NoAttribute) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// `None` for a snapshot that was taken in this cluster, or came without a receipt, as by a stream.
    pub fn of(site: &Site, snapshot: &SnapshotInfo) -> Result<Option<Receipt>> {
        Ok(Receipt::read(site, snapshot.root)?.filter(|receipt| receipt.snapshot == snapshot.id.to_string()))
    }

    pub fn write(&self, site: &Site, root: FileId) -> Result<()> {
        site.set_xattr(root, XATTR.into(), self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut fitting = self.clone();
        loop {
            let bytes = serde_json::to_vec(&fitting).expect("it has only texts and numbers");
            if bytes.len() <= MAX_BYTES {
                return bytes;
            }
            fitting.files.truncate(fitting.files.len() * 7 / 8);
        }
    }

    pub fn lists_all(&self) -> bool {
        self.files.len() == self.skipped
    }

    pub fn file(&self, path: &str) -> Option<&Skipped> {
        self.files.iter().find(|file| file.path == path)
    }

    pub fn skip(&mut self, file: Skipped) {
        self.files.push(file);
        self.skipped += 1;
    }

    /// Whether the sender has to keep this snapshot, to send the changes of a skipped file.
    pub fn needs(&self, snapshot: SnapshotId) -> bool {
        let id = snapshot.to_string();
        self.files.iter().filter_map(|file| file.version.as_ref()).any(|(of, _)| *of == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_is_pinned_and_lists_as_many_files_as_fit() {
        let mut receipt = Receipt::new(SnapshotId([1; 16]), ["aa", "bb"]);
        let version = Some(("02".into(), "old".into()));
        let file = Skipped { path: "d/f".into(), is_absent: false, version, unreadable_at: Some(4096) };
        receipt.skip(file.clone());
        let pinned = r#"{"snapshot":"01010101010101010101010101010101","sender":"aa","receiver":"bb","skipped":1,"files":[{"path":"d/f","is_absent":false,"version":["02","old"],"unreadable_at":4096}]}"#;
        assert_eq!(String::from_utf8(receipt.encode()).unwrap(), pinned);
        (0..5000).for_each(|_| receipt.skip(file.clone()));
        let stored: Receipt = serde_json::from_slice(&receipt.encode()).unwrap();
        assert!(stored.skipped == 5001 && stored.files.len() > 500 && !stored.lists_all());
    }
}
