//! Why a request failed, grouped by what the caller can do about it, and the errno that a file system shows for it.

use wire::Status;
use wire::ask::Request;
use wire::mds_api::MdsReply;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClientError {
    /// A server refused the request. Repeating it unchanged gives the same answer.
    #[error("{}", if .detail.is_empty() { .status.text() } else { .detail })]
    Refused { status: Status, detail: String },
    /// No metadata server answered in time; `detail` names each one tried and why it failed.
    #[error("no metadata server of the cluster can be reached: {detail}")]
    MdsUnreachable { detail: String },
    /// Chunk servers did not finish within the time allowed; `detail` holds the last reason.
    #[error("input/output error: {detail}")]
    Io { detail: String },
    /// Another client or an administrator took the file; open it again.
    #[error("the lease of the file was lost: {detail}; open it again")]
    LeaseLost { detail: String },
    /// The handle is not open, or the client is stopping.
    #[error("{0}")]
    Closed(&'static str),
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    #[error("beyond the largest size of a file")]
    TooLarge,
}

pub type Result<T> = std::result::Result<T, ClientError>;

/// The contents of the master's answer to a request `R`. An answer of another kind is an error.
pub(crate) fn reply_to<R: Request>(answer: Result<MdsReply>) -> Result<R::Reply> {
    R::reply(answer?).map_err(|unexpected| ClientError::Io { detail: unexpected.to_string() })
}

pub(crate) const WITHDRAWN: ClientError = ClientError::Closed("the request was withdrawn");
pub(crate) const STOPPING: ClientError = ClientError::Closed("the client is stopping");
pub(crate) const STOPPED: ClientError = ClientError::Closed("the client has stopped");

impl ClientError {
    /// Whether the request was [withdrawn](crate::Queue::withdraw), or has ended with its client. The disk has not failed,
    /// so a guest that will repeat the request with the next server should get no answer.
    pub fn is_interruption(&self) -> bool {
        [WITHDRAWN, STOPPING, STOPPED].contains(self)
    }

    pub(crate) fn refused(status: Status, detail: impl Into<String>) -> Self {
        ClientError::Refused { status, detail: detail.into() }
    }

    pub fn status(&self) -> Option<Status> {
        match self {
            ClientError::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// The errno a program sees.
    pub fn errno(&self) -> i32 {
        match self {
            ClientError::Refused { status, .. } => status_errno(*status),
            ClientError::MdsUnreachable { .. } | ClientError::Io { .. } | ClientError::LeaseLost { .. } => {
                libc::EIO
            }
            ClientError::Closed(_) => libc::EBADF,
            ClientError::Invalid(_) => libc::EINVAL,
            ClientError::TooLarge => libc::EFBIG,
        }
    }
}

fn status_errno(status: Status) -> i32 {
    match status {
        Status::NoSpace => libc::ENOSPC,
        Status::QuotaExceeded => libc::EDQUOT,
        Status::NotFound => libc::ENOENT,
        Status::Exists => libc::EEXIST,
        Status::NotDirectory => libc::ENOTDIR,
        Status::IsDirectory => libc::EISDIR,
        Status::NotEmptyDirectory => libc::ENOTEMPTY,
        Status::FileBusy | Status::HolderAway => libc::EBUSY,
        Status::InvalidArgument => libc::EINVAL,
        Status::NoAttribute => libc::ENODATA,
        Status::NotSupported => libc::EOPNOTSUPP,
        Status::NameTooLong => libc::ENAMETOOLONG,
        Status::StaleHandle => libc::ESTALE,
        Status::NotPermitted => libc::EPERM,
        Status::TooManyLinks => libc::EMLINK,
        Status::CrossDevice => libc::EXDEV,
        Status::NoKey => libc::ENOKEY,
        Status::ReadOnly => libc::EROFS,
        Status::WrongPassword | Status::TakenOut | Status::Denied => libc::EACCES,
        _ => libc::EIO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_of_another_kind_is_an_io_error_that_names_the_request() {
        use wire::ask::ReadLink;
        assert_eq!(reply_to::<ReadLink>(Ok(MdsReply::Link { target: "a".into() })), Ok("a".into()));
        assert_eq!(reply_to::<ReadLink>(Err(STOPPED)), Err(STOPPED));
        let error = reply_to::<ReadLink>(Ok(MdsReply::Done)).unwrap_err();
        assert!(error.errno() == libc::EIO && error.to_string().ends_with("ReadLink"), "{error}");
    }

    #[test]
    fn errors_have_a_text_and_an_errno() {
        let e = ClientError::refused(Status::NotFound, "");
        assert_eq!((e.errno(), e.to_string()), (libc::ENOENT, "no such file or directory".to_string()));
        let e = ClientError::refused(Status::NoSpace, "all chunk servers are full");
        assert_eq!((e.errno(), e.to_string()), (libc::ENOSPC, "all chunk servers are full".to_string()));
    }
}
