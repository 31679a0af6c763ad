//! `api`: the HTTP API for control panels (docs/admin-guide/http-api.md, docs/openapi.json).
//!
//! The server keeps no state. Each request gets a connection to the master that has the rights of its token, so the master
//! enforces them as it does for a node. [`input`] reads requests, [`routes`] carries them out with [`crate::operations`].

pub mod input;
mod problem;
mod routes;
mod workers;

use crate::mds_link::MdsLink;
use crate::{Context, Outcome};
use clap::Args;
use problem::Problem;
use routes::{Call, ROUTES, Route};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use web::{Answer, Limits, Request, Server, TlsFiles};
use wire::Status;
use wire::auth::Credentials;
use wire::mds_api::mds_to_try;
use wire::rights::Rights;
use wire::token::Token;
use workers::Workers;

const PREFIX: &str = "/api/v1";
const OPENAPI: &str = include_str!("../../../../docs/openapi.json");
const LIMITS: Limits = Limits { connections: 256, timeout: Duration::from_secs(10) };
const MAX_BODY_BYTES: usize = 16 << 10;
/// Requests that are carried out at a time, and how long others wait for their turn.
const MAX_WORKERS: usize = 16;
const MAX_WAIT: Duration = Duration::from_secs(20);

#[derive(Args)]
pub struct Arguments {
    /// Address to listen on. Addresses other than loopback need TLS.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9531", value_parser = shards::input::address_with_port)]
    listen: SocketAddr,
    /// Serve https with this certificate and those of its authorities (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Arguments {
    fn tls(&self) -> Outcome<Option<TlsFiles>> {
        match self.tls_cert.clone().zip(self.tls_key.clone()) {
            Some((certificates, key)) => Ok(Some(TlsFiles { certificates, key })),
            None if self.listen.ip().is_loopback() => Ok(None),
            None => Err(format!(
                "tokens would be sent to {} unencrypted: add --tls-cert and --tls-key, or listen on 127.0.0.1",
                self.listen
            )),
        }
    }
}

/// Serves until SIGTERM or SIGINT.
pub fn api(context: &Context, arguments: &Arguments) -> Outcome {
    // First of all, so that every thread inherits it.
    shards::host::block_termination_signals();
    let (tls, cluster, link) = (arguments.tls()?, context.cluster()?, context.link()?);
    if link.node().is_none() {
        return Err(format!(
            "the API needs tokens, and cluster '{cluster}' has none because it has no password"
        ));
    }
    let addr = arguments.listen;
    let failed = |error: std::io::Error| {
        let cause = shards::text::cause(&error);
        format!("can't serve at {addr}: {cause}; specify an address of this host and a free port")
    };
    let mut server = Server::bind(addr, LIMITS).map_err(failed)?.with_bodies(MAX_BODY_BYTES);
    if let Some(files) = &tls {
        server = server.with_tls(files).map_err(|error| error.to_string())?;
    }
    let url = format!(
        "{}://{}{PREFIX}",
        if tls.is_some() { "https" } else { "http" },
        server.addr().map_err(failed)?
    );
    let facts = serde_json::json!({ "cluster": cluster, "url": url });
    context.announce(facts, &format!("The API of cluster '{cluster}' is at {url}"));
    let service = Service {
        context: context.clone(),
        configured: link.known().to_vec(),
        reported: Mutex::default(),
        workers: Workers::new(MAX_WORKERS),
    };
    server.open(Box::new(move |request| service.answer(request)));
    shards::host::wait_for_termination();
    Ok(())
}

struct Service {
    context: Context,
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
            return Ok(Answer::new(200, "application/json", OPENAPI.as_bytes()));
        };
        let token = input::bearer_token(request)?;
        let _worker = self.workers.enter(MAX_WAIT).ok_or(Problem::Overloaded)?;
        let (link, rights) = self.connect(&token)?;
        let answer = Call::run(route, request, link, rights).unwrap_or_else(Problem::into_answer);
        if route.method != "GET" {
            let (Request { peer, method, path, query, body, .. }, id) = (request, token.id);
            let body = String::from_utf8_lossy(&body[..body.len().min(1024)]);
            eprintln!("{peer} token {id}: {} {method} {path}?{query} {body}", answer.status);
        }
        Ok(answer)
    }

    fn connect(&self, token: &Token) -> Result<(MdsLink, Rights), Problem> {
        let reported = || self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let known = mds_to_try(&reported(), &self.configured);
        // The key is read each time, because it is renewed while this runs.
        let link = self.context.cluster().and_then(|cluster| {
            let credentials = Credentials::load(&self.context.etc, cluster)?;
            Ok(MdsLink::new(cluster, credentials, &known).without(self.context.taken_out()?))
        });
        match link.map_err(Problem::unavailable)?.for_token(token) {
            Ok((link, rights)) => {
                *reported() = link.known().to_vec();
                Ok((link, rights))
            }
            Err(error) if error.status() == Some(Status::WrongPassword) => {
                Err(Problem::Unauthorized(error.into()))
            }
            // Such as a node that is no administrator, or a cluster that is not finalized.
            Err(error) => Err(Problem::unavailable(error.into())),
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn keys(object: &Value) -> Vec<&str> {
        object.as_object().expect("an object").keys().map(String::as_str).collect()
    }

    #[test]
    fn the_document_has_exactly_the_routes_and_their_parameters() {
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let mut described = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let names: Vec<&str> =
                    parameters.map(|parameter| parameter["name"].as_str().unwrap()).collect();
                described.push((path.as_str(), method.to_uppercase(), names));
            }
        }
        let mut served: Vec<_> = ROUTES
            .iter()
            .map(|route| (route.path, route.method.to_string(), route.parameters.to_vec()))
            .collect();
        described.sort();
        served.sort();
        assert_eq!(described, served);
        assert_eq!(document["servers"][0]["url"], PREFIX);
    }

    #[test]
    fn the_document_has_every_key_of_a_volume() {
        let document: Value = serde_json::from_str(OPENAPI).unwrap();
        let volume = serde_json::json!(crate::operations::listing::Volume::default());
        assert_eq!(keys(&document["components"]["schemas"]["Volume"]["properties"]), keys(&volume));
    }

    #[test]
    fn only_loopback_goes_without_tls() {
        for (listen, is_allowed) in [
            ("127.0.0.1:1", true),
            ("[::1]:1", true),
            ("0.0.0.0:1", false),
            ("[::]:1", false),
            ("192.0.2.1:1", false),
        ] {
            let plain = Arguments { listen: listen.parse().unwrap(), tls_cert: None, tls_key: None };
            assert_eq!(plain.tls().is_ok(), is_allowed, "{listen}");
            assert!(
                Arguments { tls_cert: Some("c".into()), tls_key: Some("k".into()), ..plain }.tls().is_ok()
            );
        }
    }
}
