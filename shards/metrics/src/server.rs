//! Answers `GET /metrics` and `GET /healthz`.

use crate::figures::{Figures, Labels};
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};
use web::{Answer, Limits, Request, Server};

/// Time limit for each step: receiving a request, getting the metrics from the daemon, sending the answer.
const TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const LIMITS: Limits = Limits { connections: 16, timeout: TIMEOUT };

/// Gets the metrics from the daemon within a time limit. `None`: the daemon does not answer, or does not serve yet.
pub type Source = Box<dyn Fn(Duration) -> Option<Figures> + Send + Sync>;

/// A bound port, not yet answering.
pub struct Door(pub(crate) Server);

impl Door {
    /// Answers requests on threads of its own until the process ends. `labels` are added to every metric.
    pub fn open(self, labels: Labels, source: Source) {
        let shop = Shop { labels, source, told: Mutex::default() };
        self.0.open(Box::new(move |request| shop.answer(request)));
    }
}

/// Calls `ask` with a channel for the answer, and waits for it. `ask` may drop the sender if there is no answer.
pub fn asking<T>(timeout: Duration, ask: impl FnOnce(SyncSender<T>)) -> Option<T> {
    let (sender, answer) = sync_channel(1);
    ask(sender);
    answer.recv_timeout(timeout).ok()
}

struct Shop {
    labels: Labels,
    source: Source,
    /// The last answer. It is reused for requests that follow shortly.
    told: Mutex<Option<(Instant, Told)>>,
}

/// `None`: the daemon did not answer.
type Told = Option<Result<String, std::fmt::Error>>;

/// How long an answer is reused.
const KEPT: Duration = Duration::from_millis(200);

impl Shop {
    fn text(&self) -> Told {
        let mut told = self.told.lock().expect("no panic under this lock");
        if told.as_ref().is_none_or(|(since, _)| since.elapsed() >= KEPT) {
            let text = (self.source)(TIMEOUT).map(|figures| figures.with_turns().text(&self.labels));
            *told = Some((Instant::now(), text));
        }
        told.as_ref().and_then(|(_, text)| text.clone())
    }

    fn answer(&self, request: &Request) -> Answer {
        let unwell = || Answer::plain(503, "the server is starting or does not respond\n");
        match request.path.as_str() {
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
