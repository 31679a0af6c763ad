//! Truncates a large file from its end, in several log entries. The request waits, and is the last of them.
//!
//! Invariant: between two steps the file is a prefix of what it was, and its writer waits for the answer. So a new master
//! goes on when the request is repeated.

use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Op, queries};
use std::collections::BTreeMap;
use wire::FileId;
use wire::mds_api::{AttrChange, MdsRequest};

#[derive(Default)]
pub struct Truncations {
    /// The log index of each file's step that is not applied yet.
    steps: BTreeMap<FileId, u64>,
}

impl Truncations {
    /// Proposes the next step if the request needs one. Returns the file if the request has to wait.
    pub fn advance(
        &mut self,
        requester: Requester,
        request: &MdsRequest,
        cx: &mut Context<'_>,
    ) -> Option<FileId> {
        let &MdsRequest::SetAttr { client, file, ref change } = request else { return None };
        let size_bytes = change.size_bytes?;
        if !queries::may_truncate(cx.state, client, file) {
            return None;
        }
        if !self.steps.contains_key(&file) {
            let size_bytes = Some(queries::truncation_step(cx.state, file, size_bytes)?);
            let op = Op::SetAttr { file, change: AttrChange { size_bytes, ..change.clone() } };
            let command = Command::Client { client, request: 0, time_ms: cx.wall_ms(), op };
            if cx.propose_by(Some(&cx.author_of(requester)), &command, Waiter::Nobody).is_ok() {
                self.steps.insert(file, cx.consensus.last_index());
            }
        }
        Some(file)
    }

    /// Returns the files whose requests may go on.
    pub fn applied(&mut self, index: u64) -> Vec<FileId> {
        self.steps.extract_if(.., |_, step| *step <= index).map(|(file, _)| file).collect()
    }
}
