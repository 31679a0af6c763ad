//! Why a request has failed, and its HTTP status.

use super::input::InputError;
use serde_json::json;
use web::Answer;
use wire::Status;

#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("there is no such route: /api/v1/openapi.json lists them")]
    NoRoute,
    #[error("this route takes {}", .0.join(", "))]
    Method(Vec<&'static str>),
    #[error("permission denied: the token is read-only")]
    ReadOnlyToken,
    /// `below` is empty if the file is `path` itself.
    #[error("permission denied: {below}{}{path} has a hard link outside the token's directory", if .below.is_empty() { "" } else { " in " })]
    LinkedOutside { path: String, below: String },
    #[error("{path} is neither a regular file nor a directory")]
    NotFileOrDirectory { path: String },
    #[error("{path} is not a directory")]
    NotDirectory { path: String },
    #[error(transparent)]
    Input(#[from] InputError),
    #[error("too many requests are in progress")]
    Overloaded,
    #[error(transparent)]
    Refused(admin::Error),
    /// The cause names servers and files of this host, and the caller may have no valid token.
    #[error("the cluster can't serve the request; the log of the API server says why")]
    Unavailable(#[source] admin::Error),
}

impl From<admin::Error> for Problem {
    fn from(error: admin::Error) -> Problem {
        match error.status() {
            Some(_) => Problem::Refused(error),
            None => Problem::Unavailable(error),
        }
    }
}

impl Problem {
    /// The HTTP status, and the code for programs.
    fn kind(&self) -> (u16, &'static str) {
        match self {
            Problem::NoRoute => (404, "no_route"),
            Problem::Method(_) => (405, "method_not_allowed"),
            Problem::ReadOnlyToken | Problem::LinkedOutside { .. } => (403, "forbidden"),
            Problem::NotFileOrDirectory { .. } | Problem::NotDirectory { .. } => (409, "conflict"),
            Problem::Input(InputError::Token(_)) => (401, "unauthorized"),
            Problem::Input(InputError::NotJson) => (415, "invalid_request"),
            Problem::Input(_) => (400, "invalid_request"),
            Problem::Overloaded | Problem::Unavailable(_) => (503, "unavailable"),
            Problem::Refused(error) => match error.status() {
                Some(Status::NameTooLong) => (400, "invalid_request"),
                Some(Status::WrongPassword) => (401, "unauthorized"),
                Some(Status::Denied) => (403, "forbidden"),
                Some(Status::NotFound | Status::NotDirectory) => (404, "not_found"),
                Some(Status::Exists) => (409, "exists"),
                Some(Status::FileBusy | Status::HolderAway) => (409, "in_use"),
                Some(Status::QuotaExceeded) => (409, "quota_exceeded"),
                Some(Status::NoSpace | Status::TooFewServers) => (409, "no_space"),
                Some(Status::ReadOnly) => (409, "read_only"),
                None | Some(Status::Busy | Status::NotReady | Status::ShuttingDown | Status::StaleHandle) => {
                    (503, "unavailable")
                }
                Some(_) => (409, "conflict"),
            },
        }
    }

    pub fn into_answer(self) -> Answer {
        let (status, code) = self.kind();
        if let Problem::Unavailable(cause) = &self {
            crate::log(&format!("pstorage: {cause}"));
        }
        let message = self.to_string();
        let body = json!({ "error": { "code": code, "message": message } });
        let answer = Answer::new(status, "application/json", body.to_string().into_bytes());
        match (self, status) {
            (Problem::Method(allowed), _) => answer.with("Allow", allowed.join(", ")),
            (_, 401) => answer.with("WWW-Authenticate", "Bearer"),
            (_, 503) => answer.with("Retry-After", "5"),
            _ => answer,
        }
    }
}
