//! Why a request has failed, and its HTTP status.

use super::input::InputError;
use crate::operations;
use serde_json::json;
use web::Answer;
use wire::Status;

#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("there is no such route: /api/v1/openapi.json lists them")]
    NoRoute,
    #[error("this route takes {}", .0.join(", "))]
    Method(Vec<&'static str>),
    #[error("{0}")]
    Unauthorized(String),
    #[error(transparent)]
    Input(#[from] InputError),
    #[error("too many requests are in progress")]
    Overloaded,
    #[error(transparent)]
    Operation(#[from] operations::Error),
}

impl Problem {
    pub fn unavailable(why: String) -> Problem {
        operations::Error::Unavailable(why).into()
    }

    /// The HTTP status, and the code for programs.
    fn kind(&self) -> (u16, &'static str) {
        match self {
            Problem::NoRoute => (404, "no_route"),
            Problem::Method(_) => (405, "method_not_allowed"),
            Problem::Unauthorized(_) | Problem::Input(InputError::Token(_)) => (401, "unauthorized"),
            Problem::Input(InputError::NotJson) => (415, "invalid_request"),
            Problem::Input(_) => (400, "invalid_request"),
            Problem::Overloaded => (503, "unavailable"),
            Problem::Operation(error) => match error.status() {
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
        let message = match &self {
            // The cause names servers and files of this host, and the caller may have no valid token.
            Problem::Operation(operations::Error::Unavailable(why)) => {
                eprintln!("pstorage: {why}");
                "the cluster can't serve the request; the log of the API server says why".into()
            }
            problem => problem.to_string(),
        };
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
