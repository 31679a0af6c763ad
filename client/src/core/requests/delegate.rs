//! Asks for directories, tells the MDS what was done in them, and gives them back
//! ([`crate::core::namespace::Delegations`]).

use super::{Answer, loss, open, release, sync, write};
use super::{Ended, Kind, RequestId, Step, Task, done, done_as, spawn, waits_if};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::namespace::{Batch, EnteredFile};
use crate::error::ClientError;
use shards::mutant::{Mutant, on};
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::{MdsRequest, ReleasedLease};
use wire::{FileId, LeaseId, Status};

/// Asks for a directory that this client does not hold, and for spare files if there are few. A refusal is no error.
pub struct Delegate {
    pub directory: FileId,
}

impl Kind for Delegate {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let directory = self.directory;
        let Some(files) = cx.delegations.begin_asking(cx.names, directory) else { return done(()) };
        task.ask(cx, MdsRequest::Delegate { client: Default::default(), directory, files }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        match ended.reply::<ask::Delegate>() {
            Ok(delegated) => {
                let useless = cx.delegations.granted(cx.names, *delegated, cx.io.now());
                done(release::give_back(cx, useless))
            }
            refusal => {
                cx.delegations.refused(self.directory, cx.io.now());
                if let Err(why @ ClientError::MdsUnreachable { .. }) = refusal { Err(why) } else { done(()) }
            }
        }
    }
}

/// The MDS has changed a name in a directory. After a few in a row, the directory is requested.
pub fn changed_in(cx: &mut Context, directory: FileId) {
    if cx.delegations.note_change(cx.names, directory, cx.io.now()) {
        spawn(cx, Delegate { directory });
    }
}

pub fn enter_soon(cx: &mut Context, directory: FileId) {
    if let Some(wait) = cx.delegations.get_mut(directory).and_then(|held| held.watch()) {
        cx.after(wait, Action::EnterNames(directory));
    }
}

pub fn timer_fired(cx: &mut Context, directory: FileId) {
    cx.delegations.get_mut(directory).into_iter().for_each(|held| held.timer_fired());
    enter(cx, directory);
    enter_soon(cx, directory);
}

/// A file of the directory is complete. It is entered if somebody waits, or with many others.
pub fn enter_if_due(cx: &mut Context, directory: FileId) {
    if cx.delegations.get(directory).is_some_and(|held| held.is_batch_due() || cx.is_stopping) {
        enter(cx, directory);
    }
}

/// True: something was done in the directory that is not entered, and `waiter` is woken when it is.
pub fn await_entered(cx: &mut Context, directory: FileId, waiter: RequestId) -> bool {
    let waits = cx.delegations.get_mut(directory).is_some_and(|held| held.await_entered(waiter));
    if waits {
        enter(cx, directory);
        enter_soon(cx, directory);
    }
    waits
}

/// Tells the MDS what has been done in the directory, unless a batch is in flight.
fn enter(cx: &mut Context, directory: FileId) {
    let Some(held) = cx.delegations.get(directory) else { return };
    if cx.is_stopping || held.is_urgent() {
        write::write_closed_files(cx);
    }
    if let Some((batch, times_ns)) =
        cx.delegations.begin_batch(cx.names, cx.files, directory, cx.is_stopping, cx.io.now())
    {
        spawn(cx, Enter { directory, batch: Box::new(batch), times_ns });
    }
}

pub struct Enter {
    pub directory: FileId,
    batch: Box<Batch>,
    times_ns: Option<(i64, i64)>,
}

impl Kind for Enter {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Enter { directory, times_ns, .. } = *self;
        for (file, name, error) in std::mem::take(&mut self.batch.unwritten) {
            tracing::error!(%directory, name, %file, %error, "new_file_lost");
            cx.delegations.names_lost(cx.names, directory, error.clone(), cx.io.now());
            let lease = cx.files[file].lease().id();
            lose_new_file(cx, file, &error.to_string());
            release::give_back(
                cx,
                lease.map(|lease| ReleasedLease::unchanged(file, lease)).into_iter().collect(),
            );
        }
        self.batch
            .files
            .iter()
            .filter(|entered| entered.is_closed)
            .for_each(|entered| cx.cache.closed(entered.file));
        let changes = std::mem::take(&mut self.batch.changes);
        task.ask(cx, MdsRequest::Enter { client: Default::default(), directory, changes, times_ns }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let directory = self.directory;
        if !cx.delegations.end_batch(cx.names, directory, &self.batch) {
            return done(());
        }
        let refused = ended.reply::<ask::Enter>().map(|entered| entered.refused);
        for entered in std::mem::take(&mut self.batch.files) {
            let why_not = match &refused {
                Ok(refused) => {
                    refused.iter().find(|r| r.name == entered.name).map(|r| r.status.text().to_string())
                }
                Err(why) => Some(why.to_string()),
            };
            file_entered(cx, entered, why_not);
        }
        let failure = match refused {
            Ok(refused) => {
                refused.first().map(|first| ClientError::refused(first.status, first.name.as_str()))
            }
            Err(why) => {
                tracing::error!(%directory, %why, "names_not_entered");
                Some(why)
            }
        };
        if let Some(why) = failure {
            cx.delegations.names_lost(cx.names, directory, why, cx.io.now());
        }
        settle(cx, &[directory]);
        enter_if_due(cx, directory);
        enter_soon(cx, directory);
        done(())
    }
}

fn file_entered(cx: &mut Context, entered: EnteredFile, why_not: Option<String>) {
    let EnteredFile { name, file, lease, size_bytes, is_closed } = entered;
    let Some(f) = cx.files.get_mut(file) else { return };
    if let Some(why) = why_not {
        tracing::error!(%file, name, why, "new_file_lost");
        lose_new_file(cx, file, &format!("its name could not be committed: {why}"));
        return release::give_back(cx, vec![ReleasedLease::unchanged(file, lease)]);
    }
    f.name.settle();
    if is_closed {
        return release::released(cx, file, lease, Ok(()));
    }
    match size_bytes {
        Some(size) => sync::committed(cx, file, size, Ok(())),
        None => release::when_unused(cx, file),
    }
    cx.files.update_record(file);
}

/// The file will never have its name.
fn lose_new_file(cx: &mut Context, file: FileId, why: &str) {
    let Some(f) = cx.files.get_mut(file) else { return };
    f.name.settle();
    f.change_lease().cancel_release();
    loss::lose(cx, file, why);
    open::serve_openers(cx, file);
    release::when_unused(cx, file); // It may have been lost before.
}

/// Wakes the requests whose changes are entered by now, and gives those directories back that were recalled.
fn settle(cx: &mut Context, directories: &[FileId]) {
    let mut leases = Vec::new();
    for &directory in directories {
        let (satisfied, lease) = cx.delegations.settle(cx.names, directory, cx.io.now());
        leases.extend(lease.map(|lease| ReleasedLease::unchanged(directory, lease)));
        cx.requests.wake_all(satisfied, Ok(()));
    }
    release::give_back(cx, leases);
}

/// Gives each directory back as soon as everything in it is entered.
pub fn give_back(cx: &mut Context, directories: &[FileId]) {
    directories.iter().for_each(|directory| cx.delegations.recall(*directory));
    settle(cx, directories);
    for &directory in directories {
        enter(cx, directory);
        enter_soon(cx, directory);
    }
}

pub fn give_all_back(cx: &mut Context) {
    give_back(cx, &cx.delegations.directories());
}

/// The MDS wants a directory back. It repeats this until it has it.
pub fn recalled(cx: &mut Context, directory: FileId, lease: LeaseId) {
    cx.delegations.back_off(directory, cx.io.now());
    match cx.delegations.get(directory) {
        Some(held) if held.is_recalled() => {}
        Some(_) => give_back(cx, &[directory]),
        None => {
            cx.delegations.lease_ends(lease);
            release::give_back(cx, vec![ReleasedLease::unchanged(directory, lease)]);
        }
    }
}

/// Ends when all that was done in a directory is entered, and reports names that could not be.
pub struct SyncNames {
    pub directory: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SyncWait {
    Names,
}

impl Kind for SyncNames {
    type Wait = SyncWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if on(Mutant::SyncNamesAtOnce) {
            return done(());
        }
        waits_if(await_entered(cx, self.directory, task.id()), SyncWait::Names)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        cx.delegations.check_not_failed(self.directory, cx.io.now())?;
        done_as(ended)
    }
}

/// Gives back directories and spare files that are not used any more.
pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    give_back(cx, &cx.delegations.idle_directories(now));
    let spare = cx.delegations.take_idle_spare(now);
    release::give_back(cx, spare);
}

/// The last session is gone, and with it all delegated directories.
pub fn session_lost(cx: &mut Context) {
    let why = ClientError::refused(Status::LeaseLost, "the session has ended");
    for (directory, mut held) in cx.delegations.session_lost(cx.names, &why, cx.io.now()) {
        for change in held.changes() {
            let Some(file) = change.file else {
                tracing::error!(%directory, name = change.name, "name_not_removed");
                continue;
            };
            tracing::error!(%directory, name = change.name, %file, "new_file_lost");
            lose_new_file(cx, file, "the session ended before its name was committed");
        }
        cx.requests.wake_all(held.take_waiting(), Err(why.clone()));
    }
}
