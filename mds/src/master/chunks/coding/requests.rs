//! The requests of tools about erasure coding.

use super::jobs::Jobs;
use crate::master::Master;
use crate::server::Context;
use crate::state::Refusal;
use wire::Status;
use wire::attribute::Policy;
use wire::coding::{CodingReply, CodingRequest, DESCRIBED_CHUNKS, EncodingInUse, Progress};
use wire::mds_api::MdsReply;

pub fn answer(
    request: &CodingRequest,
    shows_paths: bool,
    master: &mut Master,
    cx: &Context<'_>,
) -> Result<MdsReply, Refusal> {
    let jobs = &mut Jobs::new(&mut master.repair.work, &mut master.coding.pauses);
    let reply = match *request {
        CodingRequest::Encode { file } | CodingRequest::Progress { file } => {
            if matches!(request, CodingRequest::Encode { .. }) {
                master.coding.converter.hurry(file, jobs, cx.state);
            }
            let progress = master.coding.converter.progress(file, jobs, master.registry.servers(cx))?;
            let space = master.report(cx).coding_stat_of(file);
            CodingReply::Progress(Progress { term: master.term(), space, ..progress })
        }
        CodingRequest::Failures { file } => {
            CodingReply::Failures(master.coding.converter.failures(file, jobs, cx.state))
        }
        CodingRequest::Encodings => {
            let mut all: Vec<EncodingInUse> = Vec::new();
            for (encoding, Policy { domain, .. }, path) in master.report(cx).encodings(shows_paths) {
                if all.iter().all(|known| (known.encoding, known.domain) != (encoding, domain)) {
                    all.push(EncodingInUse { encoding, domain, path });
                }
            }
            CodingReply::Encodings(all)
        }
        CodingRequest::Cost => CodingReply::Cost(master.report(cx).space_cost()),
        CodingRequest::AtRest { file, first, count } => {
            let servers = master.registry.servers(cx);
            CodingReply::AtRest(master.coding.converter.at_rest(file, first, count, servers))
        }
        CodingRequest::Stat => CodingReply::Stat(master.report(cx).coding_stat()),
        CodingRequest::Chunks(ref chunks) => {
            let (report, asked) = (master.report(cx), chunks.iter().take(DESCRIBED_CHUNKS));
            CodingReply::Chunks(asked.filter_map(|chunk| report.coded_chunk(*chunk)).collect())
        }
        CodingRequest::Verify { fragment } => {
            if cx.state.chunks().coded().base_with(fragment).is_none() {
                return Err(Refusal {
                    status: Status::UnknownChunk,
                    detail: format!("there is no fragment {fragment}"),
                });
            }
            master.coding.rebuilder.suspect(fragment, jobs, cx.state);
            return Ok(MdsReply::Done);
        }
        CodingRequest::Unshared { root, from } => master.report(cx).unshared_bases(root, from)?,
    };
    Ok(MdsReply::Coding(Box::new(reply)))
}
