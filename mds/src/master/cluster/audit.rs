//! Answers searches of the audit log.

use super::access::Sender;
use crate::state::{AuditReader, Refusal, State};
use wire::mds_api::{AuditRequest, MdsReply};
use wire::{ROOT, Status};

/// The log has no longer path.
const MAX_PATH_BYTES: usize = 16 << 10;

pub fn search(request: &AuditRequest, sender: Sender, state: &State) -> MdsReply {
    let AuditRequest::List(query) = request else { unreachable!("a declaration is no query") };
    let refuse = |status, detail: &str| Refusal { status, detail: detail.into() }.into();
    if query.path.len() > MAX_PATH_BYTES {
        return refuse(Status::NameTooLong, "the path is too long");
    }
    let root = match sender {
        _ if sender.is_admin() => None,
        Sender::Node(caller) => Some(caller.rights.root),
        _ => return refuse(Status::Denied, "the connection has ended"),
    };
    let reader = AuditReader { root, root_path: state.namespace().unmasked_path_of(root.unwrap_or(ROOT)) };
    MdsReply::Audit(Box::new(state.audit().search(&reader, query)))
}
