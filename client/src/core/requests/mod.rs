//! All that the control node does over time is a request: a row of plain data in a table, with an enum for what it waits
//! for. A call of a program is one, and so is each step that has waits of its own, and each background job.
//!
//! | file | kinds |
//! |---|---|
//! | [`open`], [`acquire`], [`release`], [`loss`] | opening and closing files; their leases |
//! | [`handover`], [`standby`] | moving a lease between two hosts that have the file open |
//! | [`read`], [`seek`] | reads; holes and extents |
//! | [`write`], [`change`], [`blocks`] | writes of programs; the locking of a change; parts of blocks, zeroing |
//! | [`edges`] | reads ahead of a writer of parts of blocks |
//! | [`truncate`], [`sync`], [`estimate`] | changes of the size; durability; the data of a thin file |
//! | [`maps`], [`fork`], [`quiesce`] | chunk maps; forks ahead of a writer; the pause for a clone |
//! | [`copy`], [`discards`] | copies that share chunks; dropping chunks that discards have emptied |
//! | [`metadata`], [`attributes`], [`names`], [`walk`], [`delegate`] | requests to the MDS, and the name space |
//! | [`flock`], [`lock`] | locks of programs |
//! | [`cache`], [`lanes`], [`limits`] | the read cache; requests of lanes; turns under a limit |
//! | [`withdraw`] | ending the requests of a guest that has gone |
//! | [`survey`], [`takeover`] | statistics and the list of requests; replacing the process |
//!
//! A request runs until it waits. When it ends, its parent goes on at once. Whatever else it makes possible is only
//! queued ([`Requests::wake`]), so no step runs inside another one, except the first step of a request that it begins.

pub mod acquire;
pub mod attributes;
pub mod blocks;
pub mod cache;
pub mod change;
pub mod copy;
pub mod delegate;
pub mod discards;
mod edges;
pub mod estimate;
pub mod flock;
pub mod fork;
pub mod handover;
mod key;
pub mod lanes;
pub mod limits;
pub mod lock;
pub mod loss;
pub mod maps;
pub mod metadata;
pub mod names;
pub mod open;
pub mod quiesce;
pub mod read;
pub mod release;
pub mod seek;
pub mod spares;
pub mod standby;
pub mod survey;
pub mod sync;
mod table;
pub mod takeover;
mod task;
pub mod truncate;
mod value;
pub mod walk;
mod withdraw;
pub mod write;

pub use table::{Ready, Requests, Waiter};
pub use task::{Answer, Kind, Next, Step, Task, done, done_as, resumes, waits, waits_if};
pub use value::{Ended, PathCheck, Payload, Value};

use self::table::Row;
use super::context::Context;
use crate::call::Done;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::FileId;

/// Pause before asking again for something that another client or a recovery holds.
pub const ASK_AGAIN: Duration = Duration::from_millis(50);

/// Ids grow with time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// Each line has a kind's module and type, its name in the list of pending requests, and the field with its file.
macro_rules! kinds {
    ($($module:ident::$kind:ident $name:literal $($file:ident)?,)+) => {
        /// The data of a request, and what it waits for. That is `None` before its first step.
        pub enum Request {
            $($kind($module::$kind, Option<<$module::$kind as Kind>::Wait>),)+
        }

        $(impl From<$module::$kind> for Request {
            fn from(kind: $module::$kind) -> Request {
                Request::$kind(kind, None)
            }
        })+

        impl Request {
            fn run(&mut self, cx: &mut Context, task: &mut Task, ended: Ended) -> Option<Ended> {
                match self {
                    $(Request::$kind(kind, wait) => run_steps(kind, wait, cx, task, ended),)+
                }
            }

            /// Its name, and that of its wait.
            fn names(&self) -> (&'static str, &'static str) {
                match self {
                    $(Request::$kind(_, wait) => ($name, wait.map_or("start", Into::into)),)+
                }
            }

            fn file(&self) -> Option<FileId> {
                match self {
                    $(Request::$kind(_kind, _) => None$(.or(Some(_kind.$file)))?,)+
                }
            }
        }
    };
}

kinds! {
    acquire::Acquire "acquire-lease" file,
    attributes::AttrCall "attributes",
    attributes::DropPrivileges "drop-privileges" file,
    attributes::GetAttr "getattr" file,
    attributes::SetAttr "setattr" file,
    attributes::SetImmutable "set-immutable" file,
    blocks::EnsureZero "ensure-zero" file,
    blocks::WritePartial "write-partial-blocks" file,
    blocks::ZeroEdge "zero-partial-block" file,
    blocks::ZeroRange "zero-range" file,
    cache::CachedRead "read-from-cache" file,
    cache::Fill "fill-cache" file,
    cache::StartCache "start-cache",
    change::Change "change" file,
    copy::CopyRange "copy-range" to,
    copy::ShareChunks "share-chunks" to,
    copy::TrimTail "trim-tail" file,
    delegate::Delegate "delegate" directory,
    delegate::Enter "enter-names" directory,
    delegate::SyncNames "sync-directory" directory,
    discards::CheckChunks "check-discarded-chunks" file,
    discards::DropChunks "drop-chunks" file,
    discards::DropIfEmpty "drop-chunk-if-empty" file,
    discards::FindData "find-data-in-chunk" file,
    edges::ReadEdges "read-partial-blocks-ahead" file,
    estimate::TellEstimate "tell-estimate" file,
    flock::ConfirmSession "confirm-session" file,
    flock::Flock "flock" file,
    flock::ShareLease "share-lease" file,
    flock::StopLeasing "stop-leasing" file,
    flock::StopWriting "downgrade-lease" file,
    fork::Fork "fork-chunk" file,
    fork::ForkRange "fork-chunks" file,
    handover::Advance "advance-generation" file,
    handover::Gate "await-handover" file,
    handover::Offer "offer-lease" file,
    standby::OpenBeside "open" file,
    standby::Review "record-standby" file,
    handover::Take "take-lease" file,
    key::LoadKey "load-key" file,
    lanes::Perform "request" file,
    lanes::Retry "retry" file,
    lock::Lock "lock" file,
    lock::ReportLocks "report-locks" file,
    lock::TestLock "test-lock" file,
    lock::Unlock "unlock" file,
    loss::ReturnRevoked "return-lease" file,
    maps::Allocate "allocate" file,
    spares::AllocateSpares "allocate-spares" file,
    spares::ReturnSpares "return-spares" file,
    maps::AskForMaps "ask-for-maps" file,
    maps::ConfirmMap "confirm-map" file,
    maps::FetchMaps "fetch-maps" file,
    maps::KnowMaps "know-maps" file,
    maps::ListChunks "list-chunks" file,
    maps::MakeRoom "make-room" file,
    maps::Refresh "refresh-map" file,
    metadata::AwaitSession "connect",
    metadata::Metadata "metadata",
    metadata::ReturnLate "return-late-lease",
    names::Create "create" parent,
    names::CreateUnnamed "create-unnamed" parent,
    names::Link "link" file,
    names::Lookup "lookup" parent,
    names::RawCall "call",
    names::ReadDir "readdir" directory,
    names::Unlink "unlink" parent,
    open::Close "close" file,
    open::Open "open" file,
    quiesce::Quiesce "quiesce" file,
    read::Read "read" file,
    release::Release "release-leases",
    seek::Checksums "checksums" file,
    seek::Extents "extents" file,
    seek::Seek "seek" file,
    survey::ListRequests "list-requests",
    survey::Statistics "statistics",
    sync::Commit "commit-size" file,
    sync::Extend "extend" file,
    sync::Flush "flush" file,
    sync::Sync "sync" file,
    sync::SyncAll "sync-all",
    sync::TellWritten "tell-written" file,
    takeover::Adopt "adopt-session",
    takeover::SaveAll "save-files",
    takeover::SaveCache "save-cache",
    truncate::Cut "cut" file,
    truncate::SetSize "set-size" file,
    truncate::Truncate "truncate" file,
    walk::CheckName "check-name",
    walk::CheckPath "check-path",
    walk::LookupAndPin "lookup-and-pin" parent,
    walk::Revalidate "revalidate",
    walk::Walk "lookup" parent,
    write::Discard "discard" file,
    write::Write "write" file,
}

/// Runs a request until it waits, or ends with the result that is returned.
fn run_steps<K: Kind>(
    kind: &mut K,
    waits_for: &mut Option<K::Wait>,
    cx: &mut Context,
    task: &mut Task,
    ended: Ended,
) -> Option<Ended> {
    let mut step = match *waits_for {
        None => kind.start(cx, task),
        Some(wait) => kind.resume(cx, task, wait, ended),
    };
    let mut result = loop {
        match step {
            Ok(Next::Wait(wait)) => {
                *waits_for = Some(wait);
                return None;
            }
            Ok(Next::Resume(wait, ended)) => step = kind.resume(cx, task, wait, ended),
            Ok(Next::Done(value)) => break Ok(value),
            Err(why) => break Err(why),
        }
    };
    kind.end(cx, task, &mut result);
    task.release(cx);
    Some(result.into())
}

fn advance(cx: &mut Context, mut row: Row, ended: Ended) -> Option<(Waiter, Ended)> {
    let _subject = shards::faults::working_for(row.request.file().map_or(0, |file| file.0));
    let is_leaked = on(Mutant::KeepEndedRequests) && matches!(row.waiter, Waiter::Nobody);
    match row.request.run(cx, &mut row.task, ended) {
        Some(ended) if !is_leaked => Some((row.waiter, ended)),
        _ => {
            cx.requests.park(row);
            None
        }
    }
}

fn begin(cx: &mut Context, request: Request, waiter: Waiter) -> Option<(Waiter, Ended)> {
    let task = cx.requests.new_task(cx.io.now());
    advance(cx, Row { task, request, waiter }, Ended::OK)
}

fn start(cx: &mut Context, request: impl Into<Request>, waiter: Waiter) {
    match begin(cx, request.into(), waiter) {
        Some((Waiter::Caller(caller), ended)) => caller.answer(ended),
        Some((Waiter::Parent(parent), ended)) => cx.requests.wake_with(parent, ended),
        Some((Waiter::Nobody, _)) | None => {}
    }
}

/// Begins the request of a program.
pub fn serve<T: Payload>(cx: &mut Context, request: impl Into<Request>, done: Done<T>) {
    start(cx, request, Waiter::Caller(T::caller(done)));
}

/// Begins a request whose result nobody needs.
pub fn spawn(cx: &mut Context, request: impl Into<Request>) {
    start(cx, request, Waiter::Nobody);
}

/// Goes on with a request whose wait has ended, and with its parents as it ends. Only the event loop calls this.
pub fn resume(cx: &mut Context, mut id: RequestId, mut ended: Ended) {
    while let Some(row) = cx.requests.take(id) {
        match advance(cx, row, ended) {
            Some((Waiter::Parent(parent), result)) => (id, ended) = (parent, result),
            Some((Waiter::Caller(caller), result)) => return caller.answer(result),
            Some((Waiter::Nobody, _)) | None => return,
        }
    }
}
