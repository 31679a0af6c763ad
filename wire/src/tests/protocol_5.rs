//! Golden samples of what protocol 5 adds, in the notation of `protocol_2.rs`.

use super::golden::Sample;
use crate::cs_api::CsCommand;

pub(super) fn samples() -> Vec<Sample> {
    let mut all = Vec::new();
    all.extend(super::properties::samples());
    all.extend(super::snapshots::samples());
    all.extend(super::locks::samples());
    all.extend(super::trash::samples());
    all.extend(variants!(CsCommand: RelatedClones { chunk, epoch, related_clones }));
    all.extend(super::posix::samples());
    all.extend(super::takeover::samples());
    all.extend(super::mirrors::samples());
    all
}
