//! The session in the [`TakeoverLog`], so that a successor of this process can continue it (docs/internals/takeover.md).
//!
//! A successor repeats the requests that were in flight, under their own numbers, and keeps the answers for the calls
//! that the kernel sends again.

use super::semantics::{is_once_only, set_client};
use crate::error::Result;
use crate::takeover_log::{Kind, TakeoverLog};
use shards::mutant::{Mutant, on};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{MdsReply, MdsRequest};
use wire::{ClientId, ClusterId, ClusterInfo, FeatureLevel};

const SESSION_WORDS: usize = 6;

/// The metadata servers that the predecessor knew, the master first.
pub(crate) fn known_servers(takeover_log: &TakeoverLog) -> Vec<SocketAddr> {
    let Some(session) = takeover_log.only(Kind::Session) else { return Vec::new() };
    let text = String::from_utf8_lossy(session.bytes_after(SESSION_WORDS));
    text.split(' ').filter_map(|addr| addr.parse().ok()).collect()
}

pub struct StoredSession {
    pub client: ClientId,
    pub cluster_info: ClusterInfo,
    pub lease_timeout: Duration,
}

#[derive(Default)]
pub struct SessionRecord {
    takeover_log: Option<Arc<TakeoverLog>>,
    /// The answers to the predecessor's requests, with their numbers.
    first_answers: Vec<(u64, MdsRequest, Result<MdsReply>)>,
}

fn without_client(mut request: MdsRequest) -> MdsRequest {
    set_client(&mut request, ClientId(0));
    request
}

impl SessionRecord {
    pub fn new(takeover_log: Arc<TakeoverLog>) -> SessionRecord {
        SessionRecord { takeover_log: Some(takeover_log), first_answers: Vec::new() }
    }

    pub fn load(&self) -> Option<StoredSession> {
        let session = self.takeover_log.as_ref()?.only(Kind::Session)?;
        let id = u128::from(session.word(3)) << 64 | u128::from(session.word(4));
        let id = (session.word(2) != 0).then_some(ClusterId(id.to_be_bytes()));
        let cluster_info = ClusterInfo { level: FeatureLevel(session.word(1) as u16), id };
        let lease_timeout = Duration::from_millis(session.word(5));
        Some(StoredSession { client: ClientId(session.word(0)), cluster_info, lease_timeout })
    }

    /// `servers` begins with the master.
    pub fn store(&self, session: StoredSession, servers: &[SocketAddr]) {
        let Some(takeover_log) = &self.takeover_log else { return };
        let StoredSession { client, cluster_info: ClusterInfo { level, id }, lease_timeout } = session;
        let number = id.map_or(0, |id| u128::from_be_bytes(id.0));
        let timeout_ms = lease_timeout.as_millis() as u64;
        let words =
            [client.0, level.0.into(), id.is_some().into(), (number >> 64) as u64, number as u64, timeout_ms];
        let servers: Vec<String> = servers.iter().map(SocketAddr::to_string).collect();
        takeover_log.put(Kind::Session, 0, &words, servers.join(" ").as_bytes());
    }

    /// Records a request before it is sent. True: [`SessionRecord::forget_request`] must follow.
    pub fn add_request(&self, number: u64, request: &MdsRequest) -> bool {
        let takeover_log = self.takeover_log.as_ref().filter(|_| is_once_only(request));
        takeover_log
            .inspect(|takeover_log| takeover_log.put(Kind::Request, number, &[], &wire::encode!(request)))
            .is_some()
    }

    pub fn forget_request(&self, number: u64) {
        self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::Request, number));
    }

    /// The requests that the predecessor had sent.
    pub fn inherited_requests(&self) -> Vec<(u64, MdsRequest)> {
        let takeover_log = self.takeover_log.iter().filter(|_| !on(Mutant::ForgetFirstAnswers));
        let records = takeover_log.flat_map(|takeover_log| takeover_log.records(Kind::Request));
        records
            .filter_map(|record| Some((record.key, MdsRequest::decode(record.bytes_after(0)).ok()?)))
            .collect()
    }

    pub fn add_first_answer(&mut self, number: u64, request: &MdsRequest, mut answer: Result<MdsReply>) {
        if let Ok(MdsReply::Created { lease, .. }) = &mut answer {
            *lease = None; // It ends with the adoption, so the caller opens the file.
        }
        self.first_answers.push((number, without_client(request.clone()), answer));
    }

    /// The answer that the predecessor's request got, if this is the same request.
    /// [`SessionRecord::forget_request`] must follow.
    pub fn take_first_answer(&mut self, request: &MdsRequest) -> Option<(u64, Result<MdsReply>)> {
        if self.first_answers.is_empty() {
            return None;
        }
        let request = without_client(request.clone());
        let at = self.first_answers.iter().position(|(_, asked, _)| *asked == request)?;
        let (number, _, answer) = self.first_answers.remove(at);
        Some((number, answer))
    }

    /// The kernel has sent again all that it will.
    pub fn forget_first_answers(&mut self) {
        std::mem::take(&mut self.first_answers)
            .into_iter()
            .for_each(|(number, ..)| self.forget_request(number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_reads_the_session_in_format_1() {
        let takeover_log = Arc::new(TakeoverLog::new().unwrap());
        takeover_log.put(Kind::Session, 0, &[7, 9, 1, 0, 5, 3000], b"127.0.0.1:9 [::1]:8");
        assert_eq!(known_servers(&takeover_log).iter().map(SocketAddr::port).collect::<Vec<_>>(), [9, 8]);
        let StoredSession { client, cluster_info, lease_timeout } =
            SessionRecord::new(takeover_log).load().unwrap();
        let id = Some(ClusterId(5u128.to_be_bytes()));
        assert_eq!((client, lease_timeout), (ClientId(7), Duration::from_secs(3)));
        assert_eq!(cluster_info, ClusterInfo { level: FeatureLevel(9), id });
    }
}
