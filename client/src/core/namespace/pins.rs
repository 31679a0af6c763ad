//! A pinned file is open, so it stays if its name is replaced between a lookup and the `open` that follows.

use crate::core::requests::RequestId;
use std::collections::BTreeMap;
use wire::FileId;

/// The pinned file of each owner, and the request that has pinned it.
#[derive(Default)]
pub struct Pins(BTreeMap<u64, (FileId, RequestId)>);

impl Pins {
    pub fn add(&mut self, owner: u64, file: FileId, pin: RequestId) {
        assert!(self.0.insert(owner, (file, pin)).is_none(), "an owner has one pin");
    }

    pub fn is_current(&self, owner: u64, pin: RequestId) -> bool {
        self.0.get(&owner).is_some_and(|(_, current)| *current == pin)
    }

    pub fn remove(&mut self, owner: u64) -> Option<FileId> {
        self.0.remove(&owner).map(|(file, _)| file)
    }
}
