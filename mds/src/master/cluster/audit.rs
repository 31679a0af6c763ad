//! Answers searches of the audit log.

use super::access::Sender;
use crate::state::{Refusal, State, search_audit};
use wire::Status;
use wire::mds_api::{AuditRequest, MdsReply};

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
    MdsReply::Audit(Box::new(search_audit(state, root, query)))
}
