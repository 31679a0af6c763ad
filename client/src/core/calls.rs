//! Turns each [`Call`] into its request.

use super::context::{Context, STOPPING};
use super::namespace::NewFile;
use super::requests::change::Emptied;
use super::requests::{
    attributes, copy, delegate, flock, handover, lanes, lock, maps, metadata, names, open, read, seek,
};
use super::requests::{serve, survey, sync, takeover, walk, write};
use crate::call::{Call, LockCall, Takeover};
use crate::data::request::ToControl;
use crate::error::ClientError;
use crate::posix::PosixCall;
use wire::mds_api::{AuditRequest, MdsReply, MdsRequest};

pub fn route(cx: &mut Context, call: Call) {
    let ends_work = matches!(call, Call::Close { .. } | Call::Locks(LockCall::PagesWritten(_)));
    if cx.is_stopping && !ends_work && !matches!(call, Call::Lane(_) | Call::Pending { .. }) {
        return refuse(call, STOPPING);
    }
    if let Some(why) = cx.session.fence().filter(|_| moves_data(&call)) {
        return refuse(call, why.clone());
    }
    let Some(call) = handover::admit(cx, call) else { return };
    cx.counters.stats.fsyncs += u64::from(matches!(call, Call::Sync { .. } | Call::SyncNames { .. }));
    match call {
        Call::Through { handle, call } => match cx.files.check_handle(handle) {
            Ok(()) => route(cx, *call),
            Err(lost) => refuse(*call, lost),
        },
        Call::Ready { done } => serve(cx, metadata::AwaitSession, done),
        Call::Stats { done } => serve(cx, survey::Statistics::default(), done),
        Call::Pending { done } => serve(cx, survey::ListRequests::default(), done),
        Call::Mds { request: MdsRequest::Audit(request), done } => match *request {
            AuditRequest::Declare(caller) => {
                cx.session.set_caller(caller);
                done(Ok(MdsReply::Done));
            }
            list => serve(cx, names::RawCall::new(list.into()), done),
        },
        Call::Mds { request, done } => serve(cx, names::RawCall::new(request), done),
        Call::Posix(call) => route_posix(cx, call),
        Call::Lookup { parent, name, done } => serve(cx, names::Lookup::new(parent, name), done),
        Call::GetAttr { file, done } => serve(cx, attributes::GetAttr { file }, done),
        Call::SetAttr { file, change, done } => serve(cx, attributes::SetAttr::new(file, change), done),
        Call::ReadDir { directory, after, limit, done } => {
            serve(cx, names::ReadDir { directory, after, limit }, done)
        }
        Call::Open { file, mode, done } => serve(cx, open::Open::new(file, mode), done),
        Call::OpenInTurn { file, is_nested, done } => {
            let yields = cx.files.is(file, |f| f.is_wanted(cx.io.now())) && !is_nested();
            serve(cx, open::Open::in_turn(file, yields), done);
        }
        Call::Create { parent, name, mode, uid, gid, exclusive, may_wait, done } => {
            serve(
                cx,
                names::Create {
                    parent,
                    new: NewFile { name, mode, uid, gid, exclusive, may_wait },
                    refusal: None,
                },
                done,
            );
        }
        Call::Unlink { parent, name, done } => serve(cx, names::Unlink { parent, name, file: None }, done),
        Call::UnlinkFile { parent, name, file, done } => {
            serve(cx, names::Unlink { parent, name, file: Some(file) }, done)
        }
        Call::Make { parent, name, kind, mode, uid, gid, target, done } => {
            let new = NewFile { name, mode, uid, gid, exclusive: true, may_wait: false };
            match names::make(parent, &new, kind, target) {
                Ok(request) => serve(cx, request, done),
                Err(why) => done(Err(why)),
            }
        }
        Call::Close { file, mode, done } => serve(cx, open::Close::by_program(file, mode), done),
        Call::Read { file, offset, len, done } => serve(cx, read::Read::new(file, offset, len), done),
        Call::Write { file, offset, data, how, done } => {
            serve(cx, write::Write::new(file, offset, data, how), done)
        }
        Call::Append { file, offset, data, how, done } => {
            let append = write::Write::append(cx, file, offset, data, how);
            serve(cx, append, done);
        }
        Call::Flush { file, done } => serve(cx, sync::Flush { file }, done),
        Call::Sync { file, done } => serve(cx, sync::Sync::new(file), done),
        Call::SyncNames { directory, done } => serve(cx, delegate::SyncNames { directory }, done),
        Call::SyncAll { done } => serve(cx, sync::SyncAll::default(), done),
        Call::Zero { file, offset, len, keep_size, done } => {
            serve(cx, write::Discard { file, offset, len, keep_size, chunks: Emptied::Dropped }, done)
        }
        Call::Reserve { file, offset, len, done } => {
            serve(cx, super::requests::change::Change::reserve(file, offset, len), done)
        }
        Call::DropPrivileges { file, done } => serve(cx, attributes::DropPrivileges { file }, done),
        Call::Seek { file, within, what, done } => serve(cx, seek::Seek { file, within, what }, done),
        Call::Checksums { file, bytes, done } => serve(cx, seek::Checksums { file, bytes }, done),
        Call::Extents { file, index, relative, done } => {
            serve(cx, seek::Extents { file, index, relative }, done)
        }
        Call::Map { file, done } => serve(cx, maps::ListChunks::new(file), done),
        Call::Flock { file, owner, lock, waits, done } => {
            serve(cx, flock::Flock { file, owner, lock, waits }, done)
        }
        Call::Locks(LockCall::Lock { file, lock, waits, done }) => {
            serve(cx, lock::Lock { file, lock, waits }, done)
        }
        Call::Locks(LockCall::Unlock { file, which, done }) => serve(cx, lock::Unlock { file, which }, done),
        Call::Locks(LockCall::Test { file, lock, done }) => serve(cx, lock::TestLock { file, lock }, done),
        Call::Locks(LockCall::WritePagesBy(writer)) => cx.locks.page_writer = Some(writer),
        Call::Locks(LockCall::PagesWritten(request)) => lock::pages_written(cx, request),
        Call::Locks(LockCall::AgainstShrink { file, handle, size_bytes, done }) => {
            let shrinks = cx.files.is(file, |f| size_bytes < f.size.bytes());
            done(Ok(cx.locks.of_other_qemu(file, handle).filter(|_| shrinks)))
        }
        Call::Interrupt { waits } => {
            flock::interrupt(cx, waits);
            lock::interrupt(cx, waits);
            handover::interrupt(cx, waits);
        }
        Call::Walk { parent, name, path, freshness, done } => {
            serve(cx, walk::Walk::new(parent, name, path, freshness), done)
        }
        Call::Revalidate { path, permissions, done } => {
            serve(cx, walk::Revalidate { path, permissions }, done)
        }
        Call::Unpin { owner } => walk::unpin(cx, owner),
        Call::DropCaches { done } => done(Ok(walk::drop_caches(cx))),
        Call::Handover(call) => handover::route(cx, call),
        Call::Encrypts { done } => done(Ok(cx.session.encrypts())),
        Call::ClusterInfo { done } => done(Ok(cx.session.cluster_info())),
        Call::Lane(call) => lanes::on_message(cx, call.0),
        Call::Takeover(Takeover::Adopt { done }) => serve(cx, takeover::Adopt, done),
        Call::Takeover(Takeover::Save { within, done }) => serve(cx, takeover::SaveAll { within }, done),
        Call::Takeover(Takeover::SaveCache { done }) => serve(cx, takeover::SaveCache, done),
        Call::Takeover(Takeover::EndResends) => {
            cx.session.record().forget_first_answers();
            cx.appends.forget_inherited();
        }
    }
}

fn moves_data(call: &Call) -> bool {
    match call {
        Call::Through { call, .. } => moves_data(call),
        Call::Read { .. }
        | Call::Write { .. }
        | Call::Append { .. }
        | Call::Zero { .. }
        | Call::Posix(PosixCall::WriteZeroes { .. })
        | Call::Sync { .. } => true,
        _ => false,
    }
}

fn route_posix(cx: &mut Context, call: PosixCall) {
    match call {
        PosixCall::IsWritten { file, done } => done(Ok(cx.files.is(file, |f| f.users.has_writers()))),
        PosixCall::WriteZeroes { file, offset, len, keep_size, done } => {
            serve(cx, write::Discard { file, offset, len, keep_size, chunks: Emptied::Kept }, done)
        }
        PosixCall::Link { file, parent, name, done } => serve(cx, names::Link { file, parent, name }, done),
        PosixCall::CreateUnnamed { parent, mode, uid, gid, done } => {
            serve(cx, names::CreateUnnamed { parent, mode, uid, gid }, done)
        }
        PosixCall::SetImmutable { file, is_immutable, done } => {
            serve(cx, attributes::SetImmutable { file, is_immutable }, done)
        }
        PosixCall::Share { from, to, offset, len, done } => {
            serve(cx, copy::CopyRange::new(from, to, offset..offset.saturating_add(len)), done);
        }
    }
}

/// Ends a call that can't be started.
pub(crate) fn refuse(call: Call, why: ClientError) {
    match call {
        Call::Through { call, .. } => refuse(*call, why),
        Call::Ready { done } => done(Err(why)),
        Call::Stats { done } => done(Err(why)),
        Call::Pending { done } => done(Err(why)),
        Call::Mds { done, .. } => done(Err(why)),
        Call::Lookup { done, .. }
        | Call::GetAttr { done, .. }
        | Call::SetAttr { done, .. }
        | Call::Make { done, .. } => done(Err(why)),
        Call::ReadDir { done, .. } => done(Err(why)),
        Call::Open { done, .. } | Call::Create { done, .. } => done(Err(why)),
        Call::Read { done, .. } => done(Err(why)),
        Call::Close { done, .. }
        | Call::Write { done, .. }
        | Call::Unlink { done, .. }
        | Call::UnlinkFile { done, .. }
        | Call::Flush { done, .. }
        | Call::Sync { done, .. }
        | Call::SyncNames { done, .. }
        | Call::SyncAll { done }
        | Call::Zero { done, .. }
        | Call::Reserve { done, .. }
        | Call::DropPrivileges { done, .. } => done(Err(why)),
        Call::Append { done, .. } => done(Err(why)),
        Call::Seek { done, .. } => done(Err(why)),
        Call::Checksums { done, .. } => done(Err(why)),
        Call::Extents { done, .. } => done(Err(why)),
        Call::Posix(call) => call.refuse(why),
        Call::Map { done, .. } => done(Err(why)),
        Call::Flock { done, .. } => done(Err(why)),
        Call::Locks(call) => call.refuse(why),
        Call::Handover(call) => call.refuse(why),
        Call::Encrypts { done } => done(Err(why)),
        Call::ClusterInfo { done } => done(Err(why)),
        Call::OpenInTurn { done, .. } => done(Err(why)),
        Call::Walk { done, .. } => done(Err(why)),
        Call::Revalidate { done, .. } => done(Err(why)),
        Call::DropCaches { done } => done(Err(why)),
        Call::Lane(call) => {
            if let ToControl::Perform { done, .. } = call.0 {
                done(Err(why));
            }
        }
        Call::Takeover(
            Takeover::Adopt { done } | Takeover::Save { done, .. } | Takeover::SaveCache { done },
        ) => done(Err(why)),
        Call::Takeover(Takeover::EndResends) => {}
        Call::Interrupt { .. } | Call::Unpin { .. } => {}
    }
}
