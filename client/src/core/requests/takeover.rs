//! Hands the session over to a successor of this process, and continues that of a predecessor
//! (docs/internals/takeover.md). Each part keeps its own state in the takeover log.

use super::{Ended, Kind, Step, Task, done, spawn};
use super::{acquire, delegate, flock, metadata, sync, write};
use crate::core::context::Context;
use crate::core::session::Requester;
use crate::error::ClientError;
use shards::Timestamp;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::Status;
use wire::mds_api::{LeaseMode, MdsRequest};

/// Pause before a step of a takeover looks again whether it has ended.
const CHECK_AGAIN: Duration = Duration::from_millis(2);

/// Once the predecessor's requests have been repeated, adopts its session and asks for the lease of each open file.
pub struct Adopt;

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AdoptWait {
    RepeatedRequests,
    Answer,
    Leases,
}

/// If the session has expired meanwhile, its files are being requested already.
fn reopen_files(cx: &mut Context) {
    for file in cx.files.ids(|f| f.lease().grant().is_some() && !f.lease().is_changing()) {
        let f = &cx.files[file];
        match f.lease().mode().expect("it has a lease") {
            LeaseMode::Write => acquire::renew(cx, file, LeaseMode::Write, cx.config.busy_wait),
            LeaseMode::Read if f.users.has_readers() || f.flocks.is_held() => {
                acquire::renew(cx, file, LeaseMode::Read, cx.config.busy_wait);
            }
            LeaseMode::Read => acquire::renew(cx, file, LeaseMode::Look, Duration::ZERO),
            LeaseMode::Look => acquire::ask(cx, file, LeaseMode::Look, Duration::ZERO),
        }
    }
}

fn resume_files(cx: &mut Context) {
    for file in cx.files.ids(|_| true) {
        let f = &mut cx.files[file];
        let Some(written_ns) = f.record.take_inherited_mtime() else { continue };
        // A later change, such as a time that a program has set, stays.
        if written_ns > f.attr.ctime_ns && f.lease().is_write() {
            f.size.mtime_written(written_ns);
        }
        // The predecessor may have been telling the MDS of another lock, or of a weaker lease.
        f.flocks.doubt();
        flock::settle(cx, file);
        flock::stop_writing_soon(cx, file);
    }
}

impl Kind for Adopt {
    type Wait = AdoptWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if cx.session.calls().any(|call| call.requester() == Requester::Predecessor) {
            return task.sleep(cx, CHECK_AGAIN, AdoptWait::RepeatedRequests);
        }
        let keep = cx.files.ids(|f| !f.lease().is_lost());
        metadata::send(cx, task, MdsRequest::Adopt { client: Default::default(), keep }, AdoptWait::Answer)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match (wait, ended.status()) {
            (AdoptWait::RepeatedRequests, _) | (_, Err(ClientError::MdsUnreachable { .. })) => {
                return self.start(cx, task);
            }
            (AdoptWait::Answer, result) => result.map(|()| reopen_files(cx))?,
            (AdoptWait::Leases, _) => {}
        }
        if cx.files.iter().any(|(_, f)| f.lease().is_asking() && f.coherence.checked_at() == Timestamp(0)) {
            return task.sleep(cx, CHECK_AGAIN, AdoptWait::Leases);
        }
        resume_files(cx);
        tracing::info!(client = ?cx.session.client(), files = cx.files.iter().len(), "session_adopted");
        done(())
    }
}

/// Ends when a crash would lose nothing.
pub struct SaveAll {
    pub within: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SaveWait {
    Changes,
    CacheFile,
}

impl Kind for SaveAll {
    type Wait = SaveWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        write::write_closed_files(cx);
        let mut busy = None;
        for file in cx.files.ids(|f| !f.lease().is_lost()) {
            write::write_gathered(cx, file);
            let f = &cx.files[file];
            let is_written =
                f.is_written() && !f.size.is_committing() && !f.lease().is_releasing() && f.name.is_entered();
            if !is_written || f.size.is_dirty() || f.size.dirty_mtime().is_some() {
                busy = Some(file);
                if is_written {
                    spawn(cx, sync::TellWritten { file });
                }
            }
        }
        if !cx.delegations.are_all_entered() {
            busy = busy.or(cx.delegations.directories().first().copied());
            delegate::give_all_back(cx);
        }
        let Some(file) = busy else {
            cx.files.update_all_records();
            return done(cx.delegations.update_all_records());
        };
        if cx.io.now().since(task.began()) >= self.within {
            return Err(ClientError::refused(
                Status::Busy,
                format!("changes of file {file} wait for the cluster"),
            ));
        }
        task.sleep(cx, CHECK_AGAIN, SaveWait::Changes)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        self.start(cx, task)
    }
}

pub struct SaveCache;

impl Kind for SaveCache {
    type Wait = SaveWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if cx.cache.save(cx.io) { done(()) } else { task.sleep(cx, CHECK_AGAIN, SaveWait::CacheFile) }
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        self.start(cx, task)
    }
}
