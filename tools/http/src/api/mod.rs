//! The HTTP API for control panels (docs/admin-guide/http-api.md, docs/openapi.json).
//!
//! The server keeps no state. Each request gets a connection to the master that has the rights of its token, so the master
//! enforces them as it does for a node. [`input`] reads requests, [`routes`] carries them out with [`admin::operations`].

mod call;
pub mod input;
mod openapi;
mod problem;
mod replies;
mod requests;
mod route;
mod routes;
mod workers;

use crate::{Endpoint, StartError, log};
use admin::Access;
use call::Call;
use problem::Problem;
use route::Route;
use routes::ROUTES;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use web::{Answer, Limits, Request};
use wire::Status;
use wire::mds_api::{AuditCaller, mds_to_try};
use wire::token::Token;
use workers::Workers;

const PREFIX: &str = "/api/v1";
const LIMITS: Limits = Limits { connections: 256, timeout: Duration::from_secs(10) };
const MAX_BODY_BYTES: usize = 16 << 10;
/// Requests that are carried out at a time, and how long others wait for their turn.
const MAX_WORKERS: usize = 16;
const MAX_WAIT: Duration = Duration::from_secs(20);

/// Serves on other threads until the process ends. Returns the URL.
pub fn start(access: Access, endpoint: &Endpoint) -> Result<String, StartError> {
    let link = access.link()?;
    if link.node().is_none() {
        return Err(StartError::NoTokens { cluster: access.cluster });
    }
    let (server, origin) = endpoint.bind(LIMITS)?;
    let service = Service {
        access,
        configured: link.known().to_vec(),
        reported: Mutex::default(),
        workers: Workers::new(MAX_WORKERS),
    };
    server.with_bodies(MAX_BODY_BYTES).open(Box::new(move |request| service.answer(request)));
    Ok(format!("{origin}{PREFIX}"))
}

struct Service {
    access: Access,
    /// The metadata servers that were found at the start, and those that the master has named last.
    configured: Vec<SocketAddr>,
    reported: Mutex<Vec<SocketAddr>>,
    workers: Workers,
}

impl Service {
    fn answer(&self, request: &Request) -> Answer {
        let answer = self.serve(request).unwrap_or_else(Problem::into_answer);
        answer.with("Cache-Control", "no-store").with("X-Content-Type-Options", "nosniff")
    }

    fn serve(&self, request: &Request) -> Result<Answer, Problem> {
        let Some(route) = route_of(request)? else {
            return Ok(Answer::new(200, "application/json", openapi::DOCUMENT.as_bytes()));
        };
        let token = input::bearer_token(request)?;
        let _worker = self.workers.enter(MAX_WAIT).ok_or(Problem::Overloaded)?;
        let mut call = self.connect(&token, request.peer)?;
        let answer = route.run(&mut call, request).unwrap_or_else(Problem::into_answer);
        if route.method != "GET" {
            let Request { peer, method, path, query, body, .. } = request;
            let id = token.id;
            let body = String::from_utf8_lossy(&body[..body.len().min(1024)]);
            log(&format!("{peer} token {id}: {} {method} {path}?{query} {body}", answer.status));
        }
        Ok(answer)
    }

    fn connect(&self, token: &Token, peer: IpAddr) -> Result<Call, Problem> {
        let reported = || self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let known = mds_to_try(&reported(), &self.configured);
        let caller = AuditCaller { host: peer.to_string(), program: "api".into(), ..AuditCaller::default() };
        match self.access.link_to(&known)?.acting_for(caller).for_token(token) {
            Ok((link, rights)) => {
                *reported() = link.known().to_vec();
                Ok(Call { link, rights, token: token.id })
            }
            Err(error) if error.status() == Some(Status::WrongPassword) => Err(error.into()),
            // Such as a node that is no administrator.
            Err(error) => Err(Problem::Unavailable(error)),
        }
    }
}

/// `None` for the OpenAPI document, which needs no token.
fn route_of(request: &Request) -> Result<Option<&'static Route>, Problem> {
    let path = request.path.strip_prefix(PREFIX).ok_or(Problem::NoRoute)?;
    let method = if request.method == "HEAD" { "GET" } else { &request.method };
    if path == "/openapi.json" {
        return if method == "GET" { Ok(None) } else { Err(Problem::Method(vec!["GET"])) };
    }
    let routes = || ROUTES.iter().filter(|route| route.path == path);
    match routes().find(|route| route.method == method) {
        Some(route) => Ok(Some(route)),
        None if routes().next().is_none() => Err(Problem::NoRoute),
        None => Err(Problem::Method(routes().map(|route| route.method).collect())),
    }
}
