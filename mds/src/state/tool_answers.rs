//! The answers to the last changes that tools have made. A tool has no session, and repeats a request whose answer it has
//! not got, so the request's own number identifies it ([`wire::mds_api::is_unique_request`]).
//!
//! A refusal is not remembered: its request may be tried again.

use super::State;
use super::data::Answer;
use super::stored::{Reply, Stored};
use base::cow::CowMap;
use wire::Feature;
use wire::mds_api::{MdsReply, is_unique_request};

/// Many times what all tools of a cluster change while one of them looks for a new master.
const MAX_ANSWERS: usize = 4096;

#[derive(Clone, Default)]
pub(super) struct ToolAnswers {
    /// By the index of the log entry: the request's number, and its answer.
    by_entry: CowMap<u64, (u64, Answer)>,
    entry_of_request: CowMap<u64, u64>,
}

impl ToolAnswers {
    pub fn insert(&mut self, entry: u64, request: u64, answer: Answer) {
        self.by_entry.insert(entry, (request, answer));
        self.entry_of_request.insert(request, entry);
        if self.by_entry.len() > MAX_ANSWERS {
            let oldest = self.by_entry.get_min().map(|(_, (request, _))| *request);
            self.forget(oldest.expect("it is not empty"));
        }
    }

    pub fn forget(&mut self, request: u64) {
        if let Some(entry) = self.entry_of_request.remove(&request) {
            self.by_entry.remove(&entry);
        }
    }

    pub fn into_rows(self) -> CowMap<u64, (u64, Answer)> {
        self.by_entry
    }

    fn get(&self, request: u64) -> Option<&Reply> {
        match self.by_entry.get(self.entry_of_request.get(&request)?)? {
            (_, Answer::Wire(reply)) => Some(reply),
            (_, Answer::Maps) => None,
        }
    }
}

impl State {
    /// The first answer to this request of a tool, if it has been carried out.
    pub fn answer_to_tool(&self, request: u64) -> Option<MdsReply> {
        self.data.tool_answers.get(request).map(|reply| reply.clone().load())
    }

    /// Whether a request with this number, and without a session, is carried out only once.
    pub fn remembers_answer_to(&self, request: u64) -> bool {
        is_unique_request(request) && self.level().has(Feature::ToolAnswers)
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
