//! Answers `GET /metrics`, `GET /healthz` and `GET /targets`.

use crate::discovery::{Discovery, MEANT, Program};
use crate::figures::{Figures, Labels};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use web::{Answer, Limits, Request, Server, Site};

/// Time limit for each step: receiving a request, getting the metrics from the daemon, sending the answer.
const TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const LIMITS: Limits = Limits { connections: 16, timeout: TIMEOUT };

/// Gets the metrics from the daemon within a time limit. `None`: the daemon does not answer, or does not serve yet.
pub type Source = Box<dyn Fn(Duration) -> Option<Figures> + Send + Sync>;

/// A bound port, not yet answering.
pub struct Door(pub(crate) Server);

/// Calls `ask` with a channel for the answer, and waits for it. `ask` may drop the sender if there is no answer.
pub fn asking<T>(timeout: Duration, ask: impl FnOnce(SyncSender<T>)) -> Option<T> {
    let (sender, answer) = sync_channel(1);
    ask(sender);
    answer.recv_timeout(timeout).ok()
}

type AskTargets = Box<dyn Fn(Duration) -> Discovery + Send + Sync>;

#[derive(Default)]
pub(crate) struct Shop {
    source: OnceLock<(Labels, Source)>,
    discovery: OnceLock<AskTargets>,
    program: Mutex<Option<Program>>,
    /// The last answer. It is reused for requests that follow shortly.
    told: Mutex<Option<(Instant, Told)>>,
}

/// `None`: the daemon did not answer.
type Told = Option<Result<String, std::fmt::Error>>;

/// How long an answer is reused.
const KEPT: Duration = Duration::from_millis(200);

impl Shop {
    pub fn set_source(&self, labels: Labels, source: Source) {
        assert!(self.source.set((labels, source)).is_ok(), "a program has one source of metrics");
    }

    pub fn set_discovery(&self, ask: AskTargets) {
        assert!(self.discovery.set(ask).is_ok(), "a program has one list of targets");
    }

    pub(crate) fn set_program(&self, program: Program) {
        *self.program.lock().expect("no panic under this lock") = Some(program);
    }

    pub fn site(self: Arc<Shop>) -> Site {
        Box::new(move |request| self.answer(request))
    }

    fn is_meant(&self, request: &Request) -> bool {
        let program = *self.program.lock().expect("no panic under this lock");
        request.parameter(MEANT).is_none_or(|meant| program.is_some_and(|own| own.to_string() == meant))
    }

    fn text(&self) -> Told {
        let (labels, source) = self.source.get()?;
        let mut told = self.told.lock().expect("no panic under this lock");
        if told.as_ref().is_none_or(|(since, _)| since.elapsed() >= KEPT) {
            let text = source(TIMEOUT).map(|figures| figures.with_iterations().text(labels));
            *told = Some((Instant::now(), text));
        }
        told.as_ref().and_then(|(_, text)| text.clone())
    }

    fn answer(&self, request: &Request) -> Answer {
        let unwell = || Answer::plain(503, "the server is starting or does not respond\n");
        match request.path.as_str() {
            _ if !self.is_meant(request) => Answer::plain(404, "another program has this port now\n"),
            "/targets" => match self.discovery.get() {
                Some(ask) => ask(TIMEOUT).answer(),
                None => Answer::plain(404, "only metadata servers have /targets\n"),
            },
            "/metrics" => match self.text() {
                Some(Ok(text)) => Answer::new(
                    200,
                    "application/openmetrics-text; version=1.0.0; charset=utf-8",
                    text.into_bytes(),
                ),
                Some(Err(_)) => Answer::plain(500, "the metrics can't be encoded\n"),
                None => unwell(),
            },
            "/healthz" => self.text().map_or_else(unwell, |_| Answer::plain(200, "ok\n")),
            _ => Answer::plain(404, "not found: there are /metrics and /healthz\n"),
        }
    }
}
