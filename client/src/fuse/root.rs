//! `stat` of the mount point answers also without a master, with the attributes that were last seen.
//!
//! systemd looks at every mount point when it reloads, and meanwhile starts no unit, not even the metadata server that
//! the mount waits for. The kernel also needs these attributes on the way to `.pstorage.info`. `statfs` still waits:
//! `doctor` and the Proxmox plugin use it to find out whether the cluster answers.

use crate::call::{Call, Done};
use crate::error::{ClientError, Result};
use shards::ring::Mailbox;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use wire::ROOT;
use wire::mds_api::FileAttr;

/// Longer than the master holds a reader back for a host that has the directory by delegation.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct RootAttr {
    mailbox: Mailbox<Call>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last: Option<FileAttr>,
    /// Requests that the client has not answered, with their deadlines. One without a caller is overdue.
    pending: BTreeMap<u64, (Instant, Option<Done<FileAttr>>)>,
    last_id: u64,
    has_timer: bool,
}

impl RootAttr {
    /// Asks for the attributes at once: the master may be gone before the kernel first does.
    pub fn new(mailbox: Mailbox<Call>) -> RootAttr {
        let root = RootAttr { mailbox, state: Arc::default() };
        root.get(Box::new(drop));
        root
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    /// Takes note of attributes, if they are those of the root.
    pub fn learn(&self, attr: &FileAttr) {
        if attr.file == ROOT {
            self.state().last = Some(attr.clone());
        }
    }

    pub fn get(&self, done: Done<FileAttr>) {
        let mut state = self.state();
        let is_outage = state.pending.values().any(|(_, caller)| caller.is_none());
        if let Some(last) = state.last.clone().filter(|_| is_outage) {
            drop(state);
            return done(Ok(last));
        }
        state.last_id += 1;
        let (id, this) = (state.last_id, self.clone());
        state.pending.insert(id, (Instant::now() + ANSWER_WITHIN, Some(done)));
        if !state.has_timer && state.last.is_some() {
            let (timer, thread) = (self.clone(), std::thread::Builder::new().name("root-attr".into()));
            state.has_timer = thread.spawn(move || timer.answer_overdue()).is_ok();
        }
        drop(state);
        self.mailbox.send(Call::GetAttr { file: ROOT, done: Box::new(move |attr| this.answered(id, attr)) });
    }

    fn answered(&self, id: u64, mut attr: Result<FileAttr>) {
        let mut state = self.state();
        match (&attr, &state.last) {
            (Ok(new), _) => state.last = Some(new.clone()),
            (Err(ClientError::MdsUnreachable { .. }), Some(last)) => attr = Ok(last.clone()),
            (Err(_), _) => {}
        }
        let (_, caller) = state.pending.remove(&id).expect("a call completes once");
        drop(state);
        if let Some(done) = caller {
            done(attr);
        }
    }

    /// Runs while callers wait, and at least for [`ANSWER_WITHIN`], so that a busy mount starts few threads.
    fn answer_overdue(&self) {
        let mut pause = ANSWER_WITHIN;
        loop {
            std::thread::sleep(pause);
            let mut state = self.state();
            let last = state.last.clone().expect("the timer starts only with known attributes");
            let Some((deadline, caller)) = state.pending.values_mut().find(|(_, caller)| caller.is_some())
            else {
                state.has_timer = false;
                return;
            };
            pause = deadline.saturating_duration_since(Instant::now());
            if let Some(done) = caller.take_if(|_| pause.is_zero()) {
                drop(state);
                done(Ok(last));
            }
        }
    }
}
