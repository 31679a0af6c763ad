//! Signs and sends requests, repeats them through an outage, and learns the bucket's address, region and time from refusals.

use super::answer::Answer;
use super::settings::Route;
use crate::store::{LocationError, StoreError, TlsFault};
use jiff::{SignedDuration, Timestamp};
use rusty_s3::{Credentials, Method};
use shards::input::warn;
use std::io::Read;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use url::Url;

/// Each try is signed anew. This allows for a slow upload.
const SIGNED_FOR_S: u64 = 3600;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(8);
/// A server that has never answered is more likely misspelled than down.
const FIRST_CONTACT: Duration = Duration::from_secs(30);
const MAX_CORRECTIONS: usize = 6;
const MAX_SKEW: SignedDuration = SignedDuration::from_secs(60);
const MAX_ERROR_BYTES: u64 = 16 << 10;

#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub method: Method,
    /// Empty for the bucket itself.
    pub key: &'a str,
    pub query: &'a [(&'a str, &'a str)],
    pub headers: &'a [(&'a str, &'a str)],
    pub range: Option<&'a str>,
    pub body: &'a [u8],
    /// At most so many bytes of the answer are read.
    pub limit: u64,
}

impl<'a> Request<'a> {
    pub fn new(method: Method, key: &'a str) -> Request<'a> {
        Request { method, key, query: &[], headers: &[], range: None, body: &[], limit: MAX_ERROR_BYTES }
    }

    /// The key as a signature wants it in an address.
    fn path(&self) -> String {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
        self.key
            .bytes()
            .map(|byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") })
            .collect()
    }
}

#[derive(Clone)]
struct Learned {
    route: Route,
    /// Where a redirect has led. It holds until a request fails there.
    detour: Option<Route>,
    /// The server's time minus this host's.
    skew: SignedDuration,
    has_answered: bool,
    /// A request has reached the timeout. Others get one try until one succeeds, so that the command can end.
    has_given_up: bool,
}

impl Learned {
    fn route(&self) -> &Route {
        self.detour.as_ref().unwrap_or(&self.route)
    }

    fn now(&self) -> Timestamp {
        Timestamp::now().checked_add(self.skew).unwrap_or(Timestamp::MAX)
    }
}

pub struct Session {
    pub bucket: String,
    credentials: Credentials,
    timeout: Duration,
    learned: Mutex<Learned>,
}

impl Session {
    pub fn new(bucket: &str, credentials: Credentials, timeout: Duration) -> crate::Result<Session> {
        let route = Route::to_bucket(bucket, None)?;
        let learned = Learned {
            route,
            detour: None,
            skew: SignedDuration::ZERO,
            has_answered: false,
            has_given_up: false,
        };
        Ok(Session { bucket: bucket.into(), credentials, timeout, learned: learned.into() })
    }

    fn learned(&self) -> MutexGuard<'_, Learned> {
        self.learned.lock().expect("no panic under this lock")
    }

    /// Returns an answer that has come whole, and that another try would not change.
    pub fn ask(&self, request: Request) -> Result<Answer, StoreError> {
        let mut failing_since = None;
        let mut pause = FIRST_PAUSE;
        let mut corrections = 0;
        loop {
            let used = self.learned().clone();
            let (why, asked_for) = match self.send(&used, request) {
                Ok(answer) if answer.is_passing() => {
                    (StoreError::from(answer.refusal()), answer.retry_after())
                }
                Ok(answer) if corrections < MAX_CORRECTIONS && self.correct(&used, request, &answer)? => {
                    corrections += 1;
                    continue;
                }
                Ok(answer) => {
                    self.learned().has_given_up = false;
                    return Ok(answer);
                }
                Err(error) => match explain(used.route(), &error) {
                    // Waiting does not fix a certificate.
                    error @ StoreError::Tls { .. } => return Err(error),
                    error => (error, None),
                },
            };
            let mut learned = self.learned();
            learned.detour = None;
            corrections = 0;
            let timeout = if learned.has_answered { self.timeout } else { self.timeout.min(FIRST_CONTACT) };
            let left = timeout.saturating_sub(failing_since.get_or_insert_with(Instant::now).elapsed());
            learned.has_given_up |= left.is_zero();
            if learned.has_given_up {
                return Err(why);
            }
            drop(learned);
            // Requests that have failed together must not all return together.
            let spread = pause.mul_f32(0.5 + f32::from(shards::host::random_bytes::<1>()[0]) / 512.0);
            let wait = spread.max(asked_for.unwrap_or_default());
            if wait >= LONGEST_PAUSE / 4 {
                warn(&format!("{why}. Trying again for up to {} s", timeout.as_secs()));
            }
            std::thread::sleep(wait.min(left));
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    }

    fn send(&self, learned: &Learned, request: Request) -> Result<Answer, ureq::Error> {
        let Route { base, region, agent, .. } = learned.route();
        let mut url = base.clone();
        url.set_path(&format!("{}{}", base.path(), request.path()));
        let mut query = request.query.to_vec();
        query.sort_unstable();
        let signed = rusty_s3::signing::sign(
            &learned.now(),
            request.method,
            url,
            self.credentials.key(),
            self.credentials.secret(),
            self.credentials.token(),
            region,
            SIGNED_FOR_S,
            query.into_iter(),
            request.headers.iter().copied(),
        );
        let mut head = ureq::http::Request::builder().method(request.method.to_str()).uri(signed.as_str());
        for (name, value) in
            request.headers.iter().copied().chain(request.range.map(|range| ("range", range)))
        {
            head = head.header(name, value);
        }
        let response = match request.method {
            Method::Put => agent.run(head.body(request.body)?),
            _ => agent.run(head.body(())?),
        };
        let (head, body) = response?.into_parts();
        self.learned().has_answered = true;
        let limit = if head.status.is_success() { request.limit } else { MAX_ERROR_BYTES };
        let mut bytes =
            Vec::with_capacity(body.content_length().unwrap_or(0).min(limit).min(64 << 20) as usize);
        body.into_reader().take(limit).read_to_end(&mut bytes)?;
        Ok(Answer { status: head.status.as_u16(), headers: head.headers, body: bytes })
    }

    /// Returns whether the answer has told how to do better.
    fn correct(&self, used: &Learned, request: Request, answer: &Answer) -> Result<bool, LocationError> {
        if !(300..=403).contains(&answer.status) {
            return Ok(false);
        }
        let route = used.route();
        let region = answer.region().unwrap_or(&route.region);
        if let Some(base) = redirected(route, request, answer) {
            let detour = Route::to(base, region.into())?;
            self.learned().detour = Some(detour);
        } else if region != route.region {
            warn(&format!("the bucket is in another region: set AWS_REGION={region}"));
            let route = Route::to_bucket(&self.bucket, Some(region.into()))?;
            *self.learned() = Learned { route, detour: None, has_answered: true, ..used.clone() };
        } else if let Some(now) =
            answer.time("date").filter(|now| now.duration_since(used.now()).abs() > MAX_SKEW)
        {
            let skew = now.duration_since(Timestamp::now());
            warn(&format!(
                "the clocks of this host and of the bucket differ by {} minutes: check them",
                skew.as_mins().abs()
            ));
            self.learned().skew = skew;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// The bucket's new address. No redirect leads out of TLS, or to another object, such as a page for logging in.
fn redirected(route: &Route, request: Request, answer: &Answer) -> Option<Url> {
    let mut url = route.base.join(answer.header("location").filter(|_| answer.status < 400)?).ok()?;
    let path = url.path().strip_suffix(&request.path()).filter(|path| path.ends_with('/'))?.to_string();
    url.set_path(&path);
    url.set_query(None);
    ["https", route.base.scheme()].contains(&url.scheme()).then_some(url)
}

/// Says why a request has got no answer.
fn explain(route: &Route, error: &ureq::Error) -> StoreError {
    use rustls::CertificateError::{ExpiredContext, NotValidForNameContext, NotValidYetContext};
    let origin = route.base.origin().ascii_serialization();
    let cause = error.to_string();
    let of_tls = if let ureq::Error::Io(error) = error {
        error.get_ref().and_then(|inner| inner.downcast_ref())
    } else {
        None
    };
    let fault = match of_tls {
        Some(rustls::Error::InvalidCertificate(fault)) => match fault {
            ExpiredContext { .. } | NotValidYetContext { .. } => TlsFault::Dates,
            NotValidForNameContext { .. } => TlsFault::Name,
            _ => TlsFault::Untrusted,
        },
        Some(rustls::Error::InvalidMessage(_)) => TlsFault::NotTls,
        _ => return StoreError::Unreachable { origin, cause, proxy: route.proxy.clone() },
    };
    StoreError::Tls { origin, cause, fault }
}
