//! Pauses changes of a file for a clone or a snapshot. The MDS asks the client that writes to the file to settle: the client
//! ends the changes in progress, reports that, and begins no others until the clone is made or a moment has passed.
//! Then it asks for its lease again and forgets the file's chunks, as they may be shared now.
//!
//! Invariants:
//! - between Settle and the new lease no change is in progress: the lock on all blocks of the file keeps them waiting,
//!   or, if the MDS is down for long, the missing lease;
//! - no write is acknowledged before it is durable: nothing is gathered meanwhile;
//! - the pause ends with a new lease, with the loss of the file, or after a long wait for either, whatever happens to
//!   the session; or earlier, if a change in progress does not end.

use super::{Ended, Kind, RequestId, Step, Task, done, waits_if};
use super::{acquire, release, spares, walk, write};
use crate::core::actions::Action;
use crate::core::context::Context;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::FileId;
use wire::mds_api::{LeaseMode, MdsRequest};

/// Longest pause of the writer if no clone is made. Whoever wants the clone asks again much sooner.
const STAND_STILL: Duration = Duration::from_millis(300);
/// Longest wait for the changes in progress, one of which may hang: later changes wait as well.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// Between looks at a request for spare chunks, which must not get into the clone.
const AWAIT_SPARES: Duration = Duration::from_millis(2);

pub struct Quiesce {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Changes,
    Answer,
    Clone,
}

impl Kind for Quiesce {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        if !cx.files.usable(file).is_ok_and(|f| f.lease().is_write() && !f.changes.is_paused()) {
            return done(());
        }
        write::write_gathered(cx, file);
        cx.after(LONGEST_WAIT, Action::GiveUpPause { file, request: task.id() });
        waits_if(!cx.files[file].changes.begin_pause(task.id()), Wait::Changes)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let Some(f) = cx.files.get(self.file).filter(|f| f.changes.paused_by() == Some(task.id())) else {
            return done(());
        };
        match (wait, f.lease().id()) {
            (Wait::Changes, Some(_)) if f.maps.spares.is_asking => {
                task.sleep(cx, AWAIT_SPARES, Wait::Changes)
            }
            (Wait::Changes, Some(lease)) => {
                let request = MdsRequest::Settle { client: Default::default(), lease: f.handed_in(lease) };
                spares::give_back(cx, self.file);
                task.ask(cx, request, Wait::Answer)
            }
            (Wait::Answer, _) if ended.is_ok() => task.sleep(cx, STAND_STILL, Wait::Clone),
            // Without a lease, one is being asked for already. It ends the pause when it comes.
            _ => {
                go_on(cx, self.file);
                done(())
            }
        }
    }
}

/// The clone was made, or nobody wants it any more.
pub fn go_on(cx: &mut Context, file: FileId) {
    if !cx.files.is(file, |f| f.changes.is_paused() && f.lease().grant().is_some() && !f.lease().is_asking())
    {
        return;
    }
    match on(Mutant::KeepMapsOfClone) {
        true => end_pause(cx, file),
        false => acquire::renew(cx, file, LeaseMode::Write, cx.config.busy_wait),
    }
}

pub fn give_up(cx: &mut Context, file: FileId, request: RequestId) {
    if cx.files.is(file, |f| f.changes.paused_by() == Some(request) && f.changes.pause_awaits_lock()) {
        end_pause(cx, file);
    }
}

pub fn end_pause(cx: &mut Context, file: FileId) {
    if let Some(f) = cx.files.get_mut(file).filter(|f| f.changes.is_paused()) {
        cx.requests.wake_all(f.changes.end_pause(), Ok(()));
        release::when_unused(cx, file);
    }
}

/// This client has given up its lease on a file for a rollback, which has ended.
pub fn may_be_rolled_back(cx: &mut Context, file: FileId) {
    walk::drop_caches(cx);
    if cx.files.is(file, |f| f.lease().is_shared_read() && !f.lease().is_releasing()) {
        cx.files.invalidate_pages(file);
        acquire::check_again(cx, file);
    }
}
