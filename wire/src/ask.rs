//! The requests to the master, each with the type of its reply.
//!
//! [`MdsRequest`] and [`MdsReply`] are the messages on the wire. A sender builds one of the structs here instead, and gets
//! the contents of the one reply that answers it. The meaning of each request is documented at its message.

mod replies;
mod table;

pub use replies::*;
pub use table::*;

use crate::mds_api::{MdsReply, MdsRequest, VOLUME_XATTR};
use crate::{ClientId, FileId};

pub trait Request {
    type Reply;

    fn into_message(self) -> MdsRequest;

    /// The caller has dealt with [`MdsReply::Failed`], which may answer any request.
    fn reply(message: MdsReply) -> Result<Self::Reply, UnexpectedReply>;
}

/// The master has answered with the reply to another kind of request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the metadata server sent an unexpected answer to {request}")]
pub struct UnexpectedReply {
    pub request: &'static str,
}

/// Makes a file a volume. It is refused with `Exists` if the file is declared one already, whose ctime then stays.
pub fn declare_volume(file: FileId) -> SetXattr {
    let (name, value) = (VOLUME_XATTR.into(), b"1".into());
    SetXattr { client: ClientId(0), file, name, value, create_only: true, replace_only: false }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaseId;
    use crate::mds_api::{SnapshotReply, SnapshotRequest, TrashRequest};

    #[test]
    fn a_request_becomes_its_message() {
        let file = FileId(7);
        assert_eq!(GetAttr { file }.into_message(), MdsRequest::GetAttr { file });
        assert_eq!(StatFs.into_message(), MdsRequest::StatFs);
        let list = MdsRequest::Snapshot(Box::new(SnapshotRequest::List { file }));
        assert_eq!(ListSnapshots { file }.into_message(), list);
        let purge = MdsRequest::Trash(Box::new(TrashRequest::Purge(vec![file])));
        assert_eq!(PurgeTrash { files: vec![file] }.into_message(), purge);
    }

    #[test]
    fn only_its_own_replies_answer_a_request() {
        assert_eq!(GetXattr::reply(MdsReply::Xattr { value: vec![1] }), Ok(vec![1]));
        assert_eq!(GetXattr::reply(MdsReply::Done), Err(UnexpectedReply { request: "GetXattr" }));
        assert_eq!(Revoke::reply(MdsReply::Done), Ok(Vec::new()));
        assert_eq!(Revoke::reply(MdsReply::Revoking { leases: vec![LeaseId(3)] }), Ok(vec![LeaseId(3)]));

        let origins = || MdsReply::Snapshot(Box::new(SnapshotReply::Origins(vec![None])));
        assert_eq!(SnapshotOrigins::reply(origins()), Ok(vec![None]));
        assert!(ListSnapshots::reply(origins()).is_err());
        let none = MdsReply::Snapshot(Box::new(SnapshotReply::List(Vec::new())));
        assert!(CreateSnapshot::reply(none).is_err());
    }
}
