//! Reads and changes the attributes of files.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, done_as, resumes};
use super::{Answer, truncate};
use crate::core::context::Context;
use crate::core::namespace::PRIVILEGES;
use crate::error::{ClientError, Result};
use strum::IntoStaticStr;
use wire::ask::{self, Request as _};
use wire::mds_api::mode_bits;
use wire::mds_api::{AttrChange, FileAttr, MdsRequest};
use wire::{FileId, Status};

/// Attributes of the MDS, updated with what this client knows of an open file, or of a directory that it changes.
pub fn overlay(cx: &mut Context, attr: FileAttr) -> FileAttr {
    match cx.files.get_mut(attr.file) {
        Some(f) => {
            f.refresh_attr(attr);
            f.current_attr()
        }
        None => cx.names.recent().newest(attr),
    }
}

/// Ends a request with the attributes in the master's answer to `R`.
pub fn done_with_attr<R: ask::Request<Reply = FileAttr>, W>(cx: &mut Context, ended: Ended) -> Step<W> {
    done(overlay(cx, ended.reply::<R>()?))
}

/// Any request whose answer has attributes.
pub struct AttrCall {
    request: Option<Box<MdsRequest>>,
    attr_in: fn(Ended) -> Result<FileAttr>,
}

impl AttrCall {
    pub fn new<R: ask::Request<Reply = FileAttr>>(request: R) -> AttrCall {
        AttrCall { request: Some(Box::new(request.into_message())), attr_in: Ended::reply::<R> }
    }

    pub fn create(request: ask::Create) -> AttrCall {
        let attr_in = |ended: Ended| Ok(ended.reply::<ask::Create>()?.attr);
        AttrCall { request: Some(Box::new(request.into_message())), attr_in }
    }
}

impl Kind for AttrCall {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.ask(cx, *self.request.take().expect("it starts once"), Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(overlay(cx, (self.attr_in)(ended)?))
    }
}

pub struct GetAttr {
    pub file: FileId,
}

impl Kind for GetAttr {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        // The kernel asks right after most `open`s.
        let fresh =
            cx.files.get(self.file).and_then(|f| f.fresh_attr(cx.names.recent().touched, cx.io.now()));
        match fresh.filter(|_| cx.is_sure()) {
            Some(attr) => done(attr),
            None => task.ask(cx, MdsRequest::GetAttr { file: self.file }, Answer),
        }
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done_with_attr::<ask::GetAttr, _>(cx, ended)
    }
}

pub struct SetAttr {
    pub file: FileId,
    change: Box<AttrChange>,
}

impl SetAttr {
    pub fn new(file: FileId, change: AttrChange) -> SetAttr {
        SetAttr { file, change: Box::new(change) }
    }
}

impl Kind for SetAttr {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, change, wall_ns) = (self.file, AttrChange::clone(&self.change), cx.wall_ns());
        if change.size_bytes.is_some() {
            return task.call(cx, truncate::Truncate::new(file, Box::new(change)), Answer);
        }
        if let Some(f) = cx.files.get_mut(file) {
            change.mtime_ns.into_iter().for_each(|mtime_ns| f.size.set_mtime(mtime_ns));
            // The MDS gets the attributes with the name, but only it decides what becomes of set-uid and set-gid bits.
            if f.name.is_local() && (f.attr.mode | change.mode.unwrap_or(0)) & PRIVILEGES == 0 {
                let attr = &mut f.attr;
                attr.mode = change.mode.unwrap_or(attr.mode) & mode_bits::STORED;
                attr.uid = change.uid.unwrap_or(attr.uid);
                attr.gid = change.gid.unwrap_or(attr.gid);
                attr.atime_ns = change.atime_ns.unwrap_or(attr.atime_ns);
                attr.ctime_ns = wall_ns.max(attr.ctime_ns + 1);
                return done(f.local_attr());
            }
        }
        task.call(cx, AttrCall::new(ask::SetAttr { client: Default::default(), file, change }), Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done_as(ended)
    }
}

/// Clears the set-uid and set-gid bits of an open file, if it has any.
pub struct DropPrivileges {
    pub file: FileId,
}

impl Kind for DropPrivileges {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if !cx.files.is(self.file, |f| f.attr.mode & PRIVILEGES != 0) {
            return done(());
        }
        task.call(
            cx,
            SetAttr::new(self.file, AttrChange { drops_privileges: true, ..AttrChange::default() }),
            Answer,
        )
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(ended.status()?)
    }
}

pub struct SetImmutable {
    pub file: FileId,
    pub is_immutable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ImmutableWait {
    Answer,
    /// A writer may just have closed the file.
    Writer,
}

impl Kind for SetImmutable {
    type Wait = ImmutableWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let SetImmutable { file, is_immutable } = *self;
        if is_immutable && cx.files.is(file, |f| f.users.has_writers() || f.changes.any_in_progress()) {
            let busy = ClientError::refused(Status::FileBusy, "open for writing on this host");
            return resumes(ImmutableWait::Answer, Err::<(), _>(busy));
        }
        task.call(
            cx,
            AttrCall::new(ask::SetImmutable { client: Default::default(), file, is_immutable }),
            ImmutableWait::Answer,
        )
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == ImmutableWait::Writer {
            return self.start(cx, task);
        }
        match ended.result::<FileAttr>() {
            Err(why)
                if why.status() == Some(Status::FileBusy)
                    && cx.io.now().since(task.began()) < cx.config.busy_wait =>
            {
                task.sleep(cx, ASK_AGAIN, ImmutableWait::Writer)
            }
            result => done(result?),
        }
    }
}
