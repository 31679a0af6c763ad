//! Files whose reads or writes wait, as their clients report them.

use crate::server::{Context, Requester};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::ClientId;
use wire::mds_api::{MAX_WAITING_FILES, WaitingFile};

/// Clients repeat their reports every second.
const REPORT_LASTS: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Waits {
    reports: BTreeMap<ClientId, (Timestamp, Vec<WaitingFile>)>,
}

impl Waits {
    /// The whole list of a client.
    pub fn report(
        &mut self,
        requester: Requester,
        client: ClientId,
        mut files: Vec<WaitingFile>,
        cx: &Context<'_>,
    ) {
        let sender = cx.net.sender(requester.conn);
        files.truncate(MAX_WAITING_FILES);
        files.retain(|waiting| sender.sees(cx.state, waiting.file));
        match files.is_empty() || !cx.state.leases().session_exists(client) {
            true => self.reports.remove(&client),
            false => self.reports.insert(client, (cx.now(), files)),
        };
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.reports.retain(|_, (at, _)| now.since(*at) < REPORT_LASTS);
    }

    /// The longest wait first.
    pub fn all(&self) -> Vec<(ClientId, WaitingFile)> {
        let mut all = Vec::new();
        for (client, (_, files)) in &self.reports {
            all.extend(files.iter().map(|waiting| (*client, *waiting)));
        }
        all.sort_by_key(|(_, waiting)| std::cmp::Reverse(waiting.waited_s));
        all
    }
}
