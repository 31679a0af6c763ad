//! A page of the cluster for browsers, which can change nothing.
//!
//! One thread polls the cluster as `top` does and keeps a [`model`]. [`api`] answers requests from it, [`guard`]
//! decides who may ask. The page (`page/`) requests only what it shows. [`lists`] and [`volume`] serve its other
//! pages.

mod api;
mod feed;
mod guard;
mod hosts;
mod lists;
mod model;
mod topology;
mod volume;

pub use guard::{PasswordHash, Readers};
pub use volume::Backups;

use crate::{Endpoint, StartError};
use admin::Access;
use admin::mds_link::MdsLink;
use admin::poll::Watch;
use api::{place_ids, unescaped};
use guard::Guard;
use lists::Lists;
use model::{Model, Moment};
use serde_json::Value;
use shards::ring::SocketOwner;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use topology::Wish;
use volume::VolumePages;
use web::{Answer, Limits, Request};
use wire::CsId;
use wire::mds_api::{ExplainTarget, Severity, mds_to_try};

const LIMITS: Limits = Limits { connections: 64, timeout: Duration::from_secs(5) };
/// How many events are sent if the request does not say.
const EVENTS: usize = 100;

/// Nothing is loaded from elsewhere, nothing may be framed or cached, and only the page's own scripts run.
const HEADERS: [(&str, &str); 6] = [
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("X-Frame-Options", "DENY"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
];

/// The page: path, kind, contents.
const FILES: [(&str, &str, &[u8]); 5] = [
    ("/", "text/html; charset=utf-8", include_bytes!("page/index.html")),
    ("/app.js", "text/javascript; charset=utf-8", include_bytes!("page/app.js")),
    ("/lists.js", "text/javascript; charset=utf-8", include_bytes!("page/lists.js")),
    ("/volume.js", "text/javascript; charset=utf-8", include_bytes!("page/volume.js")),
    ("/style.css", "text/css; charset=utf-8", include_bytes!("page/style.css")),
];

/// Serves on other threads until the process ends. Returns the URL.
pub fn start(
    access: &Access,
    endpoint: &Endpoint,
    readers: Readers,
    refresh: Duration,
    backups: Option<Backups>,
) -> Result<String, StartError> {
    let link = || access.link().map(MdsLink::hasty);
    let mut watch = Watch::new(link()?);
    let (server, origin) = endpoint.bind(LIMITS)?;
    let server = match readers {
        Readers::Users(_) => server.with_users(|stream| SocketOwner::of_peer(stream).map(|owner| owner.user)),
        Readers::WithPassword(_) => server,
    };
    let site = Arc::new(Site {
        guard: Guard::new(readers),
        model: Mutex::new(Model::new(&access.cluster, refresh, Moment::now())),
        explaining: Mutex::new(link()?),
        listing: Mutex::new(link()?),
        lists: Lists::new(&access.etc, refresh),
        volumes: VolumePages::new(refresh, backups),
    });
    let watching = site.clone();
    std::thread::spawn(move || {
        loop {
            let polled = watch.poll();
            let is_needed = polled.stat.is_ok() && watching.model().shows_servers();
            watching.model().on_poll(polled, Moment::now());
            let replica_writes = if is_needed { watch.replica_writes() } else { Default::default() };
            watching.model().replica_writes = replica_writes;
            std::thread::sleep(refresh);
        }
    });
    server.open(Box::new(move |request| site.answer(request)));
    Ok(format!("{origin}/"))
}

struct Site {
    guard: Guard,
    model: Mutex<Model>,
    /// For questions that the model can't answer.
    explaining: Mutex<MdsLink>,
    /// Never connected: each fetch of a list gets another one like it.
    listing: Mutex<MdsLink>,
    lists: Lists,
    volumes: VolumePages,
}

impl Site {
    fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, request: &Request) -> Answer {
        let answer = match self.guard.admit(request, Instant::now()) {
            Ok(()) => self.page(request),
            Err(refused) => refused,
        };
        HEADERS.into_iter().fold(answer, |answer, (name, value)| answer.with(name, value))
    }

    fn page(&self, request: &Request) -> Answer {
        if let Some((_, kind, bytes)) = FILES.iter().find(|(path, ..)| *path == request.path) {
            return Answer::new(200, kind, *bytes);
        }
        if let Some(list) = self.lists.answer(request, || self.new_link()) {
            return json(200, &list);
        }
        let number = |name| request.parameter(name).and_then(|n| n.parse::<u64>().ok());
        let value = match request.path.as_str() {
            "/api/status" => api::status(&self.model(), Moment::now()),
            "/api/samples" => api::samples(&self.model(), number("after").unwrap_or(0)),
            "/api/servers" => {
                let mut model = self.model();
                model.servers_shown_at = Some(Instant::now());
                api::servers(&model, &wish(request))
            }
            "/api/clients" => api::clients(&self.model()),
            "/api/volume" => match self.volumes.answer(request, self.new_link()) {
                Ok(value) => value,
                Err(refused) => return refused,
            },
            "/api/events" => {
                let limit = number("limit").map_or(EVENTS, |n| n as usize);
                let least = match request.parameter("least") {
                    Some("err") => Severity::Err,
                    Some("warn") => Severity::Warn,
                    _ => Severity::Info,
                };
                api::events(&self.model(), limit, least)
            }
            "/api/explain" => match number("cs").and_then(|n| u32::try_from(n).ok()) {
                Some(cs) => return self.explain(CsId(cs)),
                None => return Answer::plain(400, "which chunk server? /api/explain?cs=N\n"),
            },
            _ => return Answer::plain(404, "not found\n"),
        };
        json(200, &value)
    }

    /// The metadata servers may have changed since the start.
    fn tell_servers(&self, link: &mut MdsLink) {
        let told: Vec<SocketAddr> =
            self.model().stat.iter().flat_map(|stat| &stat.mds).map(|m| m.addr).collect();
        let servers = mds_to_try(&told, link.known());
        link.know(servers);
    }

    fn new_link(&self) -> MdsLink {
        let mut link = self.listing.lock().unwrap_or_else(PoisonError::into_inner).another().hasty();
        self.tell_servers(&mut link);
        link
    }

    fn explain(&self, cs: CsId) -> Answer {
        // One at a time: nobody can keep the metadata server busy through this.
        let Ok(mut link) = self.explaining.try_lock() else {
            return Answer::plain(503, "another request is in progress\n");
        };
        self.tell_servers(&mut link);
        let story = link.explain(ExplainTarget::Cs(cs));
        // The next question may come much later.
        link.hang_up();
        match story {
            Ok(story) => json(200, &serde_json::to_value(story).unwrap_or_default()),
            Err(why) => json(503, &serde_json::json!({ "error": why.to_string() })),
        }
    }
}

fn json(status: u16, value: &Value) -> Answer {
    Answer::new(status, "application/json", value.to_string().into_bytes())
}

fn wish(request: &Request) -> Wish {
    let is = |name| request.parameter(name) == Some("1");
    let text = |name| request.parameter(name).map(unescaped).unwrap_or_default();
    Wish {
        open: place_ids(&text("open")).collect(),
        all: is("all"),
        unwell: is("unwell"),
        find: text("find"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(password: Option<&str>) -> Site {
        let (model, _) = model::tests::watched(3, 2);
        let nobody = MdsLink::new("pcs1", wire::auth::Credentials::Open, &[]).hasty();
        Site {
            guard: Guard::new(password.map_or_else(
                || Readers::Users(vec![0]),
                |p| Readers::WithPassword(PasswordHash::of(p.as_bytes())),
            )),
            model: Mutex::new(model),
            listing: Mutex::new(nobody.another()),
            explaining: Mutex::new(nobody),
            lists: Lists::new("/nonexistent".as_ref(), Duration::from_secs(1)),
            volumes: VolumePages::new(Duration::from_secs(1), None),
        }
    }

    fn get(site: &Site, path: &str) -> Answer {
        let head = format!("GET {path} HTTP/1.1\r\nHost: localhost:9530\r\n\r\n");
        let mut request = Request::parse(head.as_bytes(), [127, 0, 0, 1].into()).unwrap();
        request.user = Some(0);
        site.answer(&request)
    }

    #[test]
    fn everything_answers_and_nothing_without_the_password() {
        let paths = [
            ("/", 200),
            ("/app.js", 200),
            ("/style.css", 200),
            ("/api/status", 200),
            ("/api/samples?after=x", 200),
            ("/api/servers?all=1", 200),
            ("/api/clients", 200),
            ("/lists.js", 200),
            ("/api/volumes", 200),
            ("/volume.js", 200),
            ("/api/volume?path=/a", 200),
            ("/api/volume?path=/a&days=30", 200),
            ("/api/volume?path=/a&days=31", 400),
            ("/api/volume?path=/a&backups=1", 200),
            ("/api/volume", 400),
            ("/api/events?limit=1&least=warn", 200),
            ("/api/explain", 400),
            ("/api/explain?cs=1", 503),
            ("/api/../status", 404),
            ("/favicon.ico", 404),
        ];
        let open = site(None);
        let closed = site(Some("secret"));
        for (path, status) in paths {
            assert_eq!(get(&open, path).status, status, "{path}");
            assert_eq!(get(&closed, path).status, 401, "{path}");
        }
    }

    #[test]
    fn wishes_of_a_browser_are_read() {
        let head = b"GET /api/servers?open=0%3A17%2C2%3A5&unwell=1&find=a%20b HTTP/1.1\r\nHost: a\r\n\r\n";
        let asked = Request::parse(head, [127, 0, 0, 1].into()).unwrap();
        let open = [(0, CsId(17)), (2, CsId(5))].into();
        assert_eq!(wish(&asked), Wish { open, all: false, unwell: true, find: "a b".into() });
    }

    #[test]
    fn the_page_needs_nothing_from_elsewhere() {
        let files = FILES.map(|(_, _, bytes)| std::str::from_utf8(bytes).unwrap());
        for text in files {
            let text = text.replace("http://www.w3.org/", "");
            assert!(
                !text.contains("http:") && !text.contains("https:") && !text.contains("url(//"),
                "{text}"
            );
        }
        // What comes from the cluster is shown as text, never as HTML.
        for way in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
            assert!(files.iter().all(|text| !text.contains(way)), "{way}");
        }
        assert!(!files[0].contains("style=") && !files[0].contains("onclick"), "the policy forbids these");
    }
}
