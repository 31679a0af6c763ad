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
        variants!(CodingRequest: Encode { file }, Progress { file }),
        variants!(CodingReply: Progress(_)),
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
}

filled_structs! {
    Encoding { data, parity }
    Geometry { encoding, cell_blocks, blocks }
    Base { id, geometry, data_blocks, data_extents, stored_extents, digests }
    Place { cs, addr }
    PlacedBase { base, places }
    OverlayUsage { extents, base_blocks }
    Progress { encoding, chunks, coded, small, pending, obstacle }
}
