//! The drives that each chunk server has reported last. They outlive the server: its drive is pulled after `rm-cs`.

use base::cow::CowMap;
use std::ops::Bound::{Excluded, Unbounded};
use wire::CsId;
use wire::drive::ServerDrives;

#[derive(Clone, Default)]
pub struct Drives(CowMap<CsId, ServerDrives>);

impl Drives {
    pub fn of(&self, cs: CsId) -> Option<&ServerDrives> {
        self.0.get(&cs)
    }

    pub fn after(&self, cs: CsId) -> impl Iterator<Item = (CsId, &ServerDrives)> {
        self.0.range((Excluded(cs), Unbounded)).map(|(cs, drives)| (*cs, drives))
    }

    pub(in crate::state) fn set(&mut self, cs: CsId, drives: ServerDrives) {
        self.0.insert(cs, drives);
    }

    pub(super) fn into_rows(self) -> CowMap<CsId, ServerDrives> {
        self.0
    }
}
