//! The answers to the last changes that tools have made. A tool has no session, and repeats a request whose answer it has
//! not got, so the request's own number identifies it ([`wire::mds_api::is_unique_request`]).
//!
//! A refusal is not remembered: its request may be tried again.

use super::Answer;
use crate::state::format::stored::{Reply, Stored};
use crate::state::verify::Report;
use base::cow::CowMap;
use std::collections::BTreeMap;
use wire::mds_api::MdsReply;

/// Many times what all tools of a cluster change while one of them looks for a new master.
const MAX_ANSWERS: usize = 4096;

#[derive(Clone, Default)]
pub struct ToolAnswers {
    /// By the index of the log entry: the request's number, and its answer.
    by_entry: CowMap<u64, (u64, Answer)>,
    entry_of_request: CowMap<u64, u64>,
}

impl ToolAnswers {
    /// The first answer to this request of a tool, if it has been carried out.
    pub fn answer_to(&self, request: u64) -> Option<MdsReply> {
        self.get(request).map(|reply| reply.clone().load())
    }

    pub(in crate::state) fn insert(&mut self, entry: u64, request: u64, answer: Answer) {
        self.by_entry.insert(entry, (request, answer));
        self.entry_of_request.insert(request, entry);
        if self.by_entry.len() > MAX_ANSWERS {
            let oldest = self.by_entry.get_min().map(|(_, (request, _))| *request);
            self.forget(oldest.expect("it is not empty"));
        }
    }

    pub(in crate::state) fn forget(&mut self, request: u64) {
        if let Some(entry) = self.entry_of_request.remove(&request) {
            self.by_entry.remove(&entry);
        }
    }

    pub(in crate::state) fn into_rows(self) -> CowMap<u64, (u64, Answer)> {
        self.by_entry
    }

    pub(in crate::state) fn get(&self, request: u64) -> Option<&Reply> {
        match self.by_entry.get(self.entry_of_request.get(&request)?)? {
            (_, Answer::Wire(reply)) => Some(reply),
            (_, Answer::Maps) => None,
        }
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let rebuilt: BTreeMap<u64, u64> =
            self.by_entry.iter().map(|(entry, (request, _))| (*request, *entry)).collect();
        report.compare(
            "the index of the answers to tools follows from them",
            &self.entry_of_request,
            &rebuilt,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_answers_are_kept() {
        let mut answers = ToolAnswers::default();
        let newest = MAX_ANSWERS as u64 + 1;
        (1..=newest).for_each(|entry| answers.insert(entry, !entry, Answer::of(&MdsReply::Done)));
        assert!(answers.get(!1).is_none() && answers.get(!2).is_some() && answers.get(!newest).is_some());
        assert_eq!((answers.by_entry.len(), answers.entry_of_request.len()), (MAX_ANSWERS, MAX_ANSWERS));
    }
}
