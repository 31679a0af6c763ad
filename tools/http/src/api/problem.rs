//! Why a request has failed, and its HTTP status.

use super::input::InputError;
use schemars::JsonSchema;
use serde::Serialize;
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
    #[error("the CSV would have more than {} MiB: ask for a shorter period, or for pages of JSON", .max_bytes >> 20)]
    CsvTooLarge { max_bytes: usize },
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

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub struct ErrorReply {
    error: ErrorDetail,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ErrorDetail {
    code: Code,
    /// For people; it may change.
    message: String,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum Code {
    InvalidRequest,
    Unauthorized,
    Forbidden,
    NotFound,
    NoRoute,
    MethodNotAllowed,
    Exists,
    InUse,
    QuotaExceeded,
    NoSpace,
    ReadOnly,
    Conflict,
    Unavailable,
}

impl Problem {
    /// The HTTP status, and the code for programs.
    fn kind(&self) -> (u16, Code) {
        match self {
            Problem::NoRoute => (404, Code::NoRoute),
            Problem::Method(_) => (405, Code::MethodNotAllowed),
            Problem::ReadOnlyToken | Problem::LinkedOutside { .. } => (403, Code::Forbidden),
            Problem::NotFileOrDirectory { .. } | Problem::NotDirectory { .. } => (409, Code::Conflict),
            Problem::Input(InputError::NoToken | InputError::Token(_)) => (401, Code::Unauthorized),
            Problem::Input(InputError::NotJson) => (415, Code::InvalidRequest),
            Problem::Input(_) | Problem::CsvTooLarge { .. } => (400, Code::InvalidRequest),
            Problem::Overloaded | Problem::Unavailable(_) => (503, Code::Unavailable),
            Problem::Refused(error) => match error.status() {
                Some(Status::NameTooLong) => (400, Code::InvalidRequest),
                Some(Status::WrongPassword) => (401, Code::Unauthorized),
                Some(Status::Denied) => (403, Code::Forbidden),
                Some(Status::NotFound | Status::NotDirectory) => (404, Code::NotFound),
                Some(Status::Exists) => (409, Code::Exists),
                Some(Status::FileBusy | Status::HolderAway) => (409, Code::InUse),
                Some(Status::QuotaExceeded) => (409, Code::QuotaExceeded),
                Some(Status::NoSpace | Status::TooFewServers) => (409, Code::NoSpace),
                Some(Status::ReadOnly) => (409, Code::ReadOnly),
                None | Some(Status::Busy | Status::NotReady | Status::ShuttingDown | Status::StaleHandle) => {
                    (503, Code::Unavailable)
                }
                Some(_) => (409, Code::Conflict),
            },
        }
    }

    pub fn into_answer(self) -> Answer {
        let (status, code) = self.kind();
        if let Problem::Unavailable(cause) = &self {
            crate::log(&format!("pstorage: {cause}"));
        }
        let message = self.to_string();
        let body = json!(ErrorReply { error: ErrorDetail { code, message } });
        let answer = Answer::new(status, "application/json", body.to_string().into_bytes());
        match (self, status) {
            (Problem::Method(allowed), _) => answer.with("Allow", allowed.join(", ")),
            (_, 401) => answer.with("WWW-Authenticate", "Bearer"),
            (_, 503) => answer.with("Retry-After", "5"),
            _ => answer,
        }
    }
}
