//! Lists marks, sets those of restored files, and removes those that somebody accepts.

use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Internal, MARK_XATTR, Op, Refusal, State, queries};
use shards::plural;
use wire::mds_api::{MARKS_PER_PAGE, MarkRequest, MdsReply, Severity, doubt};
use wire::{ClientId, FileId, Status};

pub fn list(request: &MarkRequest, state: &State) -> MdsReply {
    let &MarkRequest::List { top, after } = request else {
        unreachable!("the other requests are no queries")
    };
    queries::list_marks(state, top, after).map_or_else(MdsReply::from, MdsReply::Marks)
}

/// A file that has a mark keeps it.
pub fn set_salvaged(requester: Requester, file: FileId, cx: &mut Context<'_>) {
    if cx.state.namespace().marks().contains(file) {
        return cx.reply(requester, &MdsReply::Done);
    }
    let value = vec![doubt::SALVAGED];
    let op = Op::SetXattr { file, name: MARK_XATTR.into(), value, create_only: false, replace_only: false };
    let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
    cx.propose_for(&command, Waiter::Client(requester));
}

pub fn accept(requester: Requester, files: &[FileId], cx: &mut Context<'_>) {
    let marked: Vec<FileId> =
        files.iter().copied().filter(|file| cx.state.namespace().marks().contains(*file)).collect();
    let is_confined = cx.net.sender(requester.conn).subtree().is_some();
    if cx.refuses(requester, check(&marked, is_confined, cx.state)) {
        return;
    }
    let Some(&first) = marked.first() else { return cx.reply(requester, &MdsReply::Done) };
    for &file in &marked {
        let op = Op::RemoveXattr { file, name: MARK_XATTR.into() };
        let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
        if cx.propose_by(Some(&cx.author_of(requester)), &command, Waiter::Nobody).is_err() {
            return cx.refuse_waiter(Waiter::Client(requester));
        }
    }
    let message = match marked.len() - 1 {
        0 => format!("The mark of {} was accepted", cx.state.path_of(first)),
        more => format!(
            "The marks of {} and {} were accepted",
            cx.state.path_of(first),
            plural(more, "other file")
        ),
    };
    cx.propose_for_admin(
        requester,
        Internal::Event { system: "MDS".into(), severity: Severity::Info, message },
    );
}

fn check(files: &[FileId], is_confined: bool, state: &State) -> Result<(), Refusal> {
    let is_administrators =
        |file: &FileId| state.snapshots().is_frozen(*file) && !state.snapshots().is_tenants_snapshot(*file);
    let (status, detail) = if files.len() > MARKS_PER_PAGE {
        (Status::InvalidArgument, "too many files in one request")
    } else if is_confined && files.iter().any(is_administrators) {
        (
            Status::Denied,
            "permission denied: only the administrator can accept a snapshot that the administrator took",
        )
    } else if files.iter().any(|file| state.namespace().is_immutable(*file)) {
        (Status::NotPermitted, "a marked file is immutable: run chattr -i on it first")
    } else {
        return Ok(());
    };
    Err(Refusal { status, detail: detail.into() })
}
