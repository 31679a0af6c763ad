//! Golden samples of what protocol 6 adds, in the notation of `protocol_2.rs`.

use super::golden::Sample;
use crate::coding::*;
use crate::cs_api::{CsCommand, CsReply, CsRequest};
use crate::mds_api::{MdsReply, MdsRequest};

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Coding(_)),
        variants!(MdsReply: Coding(_)),
        variants!(CsRequest: Coding(_)),
        variants!(CsReply: Base(_)),
        variants!(CsCommand: Coding(_)),
        variants!(CodingRequest: Encode { file }, Progress { file }, Stat, Chunks(_), Verify { fragment },
            Unshared { root, from }),
        variants!(CodingReply: Progress(_), Stat(_), Chunks(_), Unshared { bytes, next }),
        variants!(CodingStage: Sealing, Attaching, Coded, Thawing, Unconfirmed),
        variants!(FragmentState: Ok, Writing, Damaged, Down, Lost),
        wholes!(BaseMap),
        variants!(CodingCommand: Survey(_), Convert { job, set, conversion },
            Rebuild { job, placed, fragment, is_deep, is_urgent }),
        variants!(Conversion: Seal { base, encoding, places, min_blocks }, Attach(_), Thaw(_), Measure),
        variants!(JobEnd: Sealed(_), TooSmall, Measured { base, usage }, Rebuilt { blocks }, Incomplete, Failed(_)),
        variants!(CodingReport: Surveyed(_), Ended { job, end }, Suspect { fragment }, Locate { chunk }),
    ];
    lists.concat()
}

filled_with! {
    CodingRequest = |f| CodingRequest::Encode { file: f.fill() };
    CodingReply = |f| CodingReply::Progress(f.fill());
    CodingCommand = |f| CodingCommand::Survey(f.fill());
    CodingReport = |f| CodingReport::Locate { chunk: f.fill() };
    Conversion = |_f| Conversion::Measure;
    JobEnd = |_f| JobEnd::TooSmall;
    CodingStage = |_f| CodingStage::Thawing;
    FragmentState = |_f| FragmentState::Damaged;
}

filled_structs! {
    Encoding { data, parity }
    Geometry { encoding, cell_blocks, blocks }
    Base { id, geometry, data_blocks, data_extents, stored_extents, digests }
    Place { cs, addr }
    PlacedBase { base, places }
    OverlayUsage { extents, base_blocks }
    Progress { encoding, chunks, coded, small, pending, obstacle, requested, term, space }
    BaseMap { placed, blocks }
    BlockSet(_)
    CodingStat { coded, sealing, thawing, data_bytes, stored_bytes, overlay_bytes, saved_bytes }
    FragmentInfo { fragment, is_parity, state, cs, host, addr, moving_to }
    CodedChunk { chunk, stage, encoding, base, fragments, users, data_bytes, stored_bytes, overlay_bytes }
}
