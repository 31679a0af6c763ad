//! Golden samples of what no release has yet, in the notation of `protocol_2.rs`.

use super::filled::Filler;
use super::golden::{Sample, sample};
use crate::archive::{ArchiveCommand, ArchiveReply, LogHash};
use crate::cs_api::{CsCommand, CsRequest};

filled_structs! {
    LogHash { hash, tag }
}

fn log_hashes() -> Vec<Sample> {
    let filler = &mut Filler::default();
    let write = fill!(filler, ArchiveCommand::WriteHashed { slot, offset, bytes, head });
    let slots = fill!(filler, ArchiveReply::HashedSlots { slots, membership });
    vec![
        sample("ArchiveCommand::WriteHashed", write.clone()),
        sample("ArchiveReply::HashedSlots", slots.clone()),
        sample("CsCommand::Archive with a hash", CsCommand::Archive(Box::new(write))),
        sample("CsRequest::Archive with hashes", CsRequest::Archive(Box::new(slots))),
    ]
}

pub(super) fn samples() -> Vec<Sample> {
    [log_hashes()].concat()
}
