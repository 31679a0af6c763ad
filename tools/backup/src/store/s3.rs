//! Objects in a bucket of S3. Uploads are plain PUTs with `Content-MD5`, which every implementation accepts.

use super::{Listed, Part, Store, too_long};
use crate::{Error, Result};
use base64ct::{Base64, Encoding};
use md5::{Digest, Md5};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::Response;
use ureq::tls::{PemItem, RootCerts, TlsConfig};

/// Each try is signed anew. This allows for a slow upload.
const SIGNED_FOR: Duration = Duration::from_secs(3600);
const SILENCE: Duration = Duration::from_secs(60);
/// The pauses between the tries of a request: about half a minute together.
const PAUSES_MS: [u64; 8] = [100, 200, 500, 1000, 2000, 4000, 8000, 15_000];
const MAX_LISTING_BYTES: u64 = 16 << 20;
const MAX_ERROR_BYTES: u64 = 16 << 10;
const SYSTEM_CERTIFICATES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

pub struct S3 {
    agent: ureq::Agent,
    bucket: Bucket,
    credentials: Credentials,
    /// Empty, or with a slash at its end.
    prefix: String,
    /// For messages.
    endpoint: String,
    patience: Duration,
}

fn variable(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| {
        std::env::var(name).ok().map(|value| value.trim().to_string()).filter(|value| !value.is_empty())
    })
}

fn tls() -> Result<TlsConfig> {
    let system =
        || SYSTEM_CERTIFICATES.into_iter().find(|path| std::path::Path::new(path).exists()).map(String::from);
    let path = variable(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).or_else(system);
    let path = path.ok_or_else(|| {
        Error::Other("this host has no certificates of authorities: set AWS_CA_BUNDLE".into())
    })?;
    let pem = std::fs::read(&path)
        .map_err(|error| Error::Other(format!("{path}: {}", shards::text::cause(&error))))?;
    let certificate =
        |item| if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None };
    let roots: Vec<_> = ureq::tls::parse_pem(&pem).filter_map(certificate).collect();
    if roots.is_empty() {
        return Err(Error::Other(format!("{path} holds no certificate in PEM")));
    }
    #[allow(deprecated)] // docs/decisions/005
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots));
    Ok(config.unversioned_rustls_crypto_provider(provider).build())
}

/// The text of the first such element.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// An answer that another try would not change.
struct Answer {
    status: u16,
    body: Vec<u8>,
}

impl Answer {
    fn error_code(&self) -> Option<&str> {
        element(str::from_utf8(&self.body).ok()?, "Code")
    }

    fn is_passing(&self) -> bool {
        matches!(self.status, 408 | 409 | 429 | 500 | 502..=504)
            || self.status == 400
                && matches!(self.error_code(), Some("RequestTimeout" | "BadDigest" | "IncompleteBody"))
    }

    fn describe(&self) -> String {
        let text = String::from_utf8_lossy(&self.body);
        let [code, message] = ["Code", "Message"].map(|name| element(&text, name).unwrap_or_default());
        let advice = match (self.status, code) {
            (301 | 307, _) | (_, "AuthorizationQueryParametersError") => " Check AWS_REGION.",
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                " Check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
            }
            _ => "",
        };
        format!("the server answers {} {code}: {message:.300}{advice}", self.status)
    }
}

impl S3 {
    /// `place`: `BUCKET/PREFIX`.
    pub fn from_environment(place: &str, patience: Duration) -> Result<S3> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        let names: Vec<&str> = prefix.split('/').filter(|name| !name.is_empty()).collect();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if name.is_empty()
            || !name.bytes().all(is_plain)
            || names.iter().any(|name| matches!(*name, "." | ".."))
        {
            return Err(Error::Other(format!("s3://{place} is not of the form s3://BUCKET/PREFIX")));
        }
        let keys = variable(&["AWS_ACCESS_KEY_ID"]).zip(variable(&["AWS_SECRET_ACCESS_KEY"]));
        let missing = || {
            Error::Other(format!(
                "s3://{place} needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
            ))
        };
        let (id, secret) = keys.ok_or_else(missing)?;
        let credentials = match variable(&["AWS_SESSION_TOKEN"]) {
            Some(token) => Credentials::new_with_token(id, secret, token),
            None => Credentials::new(id, secret),
        };
        let region = variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or("us-east-1".into());
        let own = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        // No certificate covers a bucket's name with dots.
        let style = if own.is_some() || name.contains('.') { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let endpoint = own.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let bucket =
            endpoint.parse().ok().and_then(|url| Bucket::new(url, style, name.to_string(), region).ok());
        let wrong = || {
            Error::Other(format!(
                "AWS_ENDPOINT_URL: '{endpoint}' is no address such as https://s3.example.com"
            ))
        };
        let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0);
        let config = config
            .timeout_connect(Some(SILENCE / 4))
            .timeout_per_read(Some(SILENCE))
            .timeout_per_write(Some(SILENCE));
        let bucket = bucket.ok_or_else(wrong)?;
        let config = if endpoint.to_ascii_lowercase().starts_with("https") {
            config.tls_config(tls()?)
        } else {
            config
        };
        let prefix = names.iter().map(|name| format!("{name}/")).collect();
        Ok(S3 { agent: config.build().new_agent(), bucket, credentials, prefix, endpoint, patience })
    }

    /// Repeats a request until its answer has come whole. It reads one byte more than `limit`.
    fn ask(
        &self,
        name: &str,
        limit: u64,
        send: impl Fn() -> std::result::Result<Response<ureq::Body>, ureq::Error>,
    ) -> Result<Answer> {
        let once = || {
            let response = send()?;
            let limit = if response.status().is_success() { limit + 1 } else { MAX_ERROR_BYTES };
            let length = response.body().content_length().unwrap_or(0).min(limit).min(64 << 20);
            let mut answer =
                Answer { status: response.status().as_u16(), body: Vec::with_capacity(length as usize) };
            response.into_body().into_reader().take(limit).read_to_end(&mut answer.body)?;
            Ok::<_, ureq::Error>(answer)
        };
        let mut pauses =
            PAUSES_MS.into_iter().chain(std::iter::repeat_n(15_000, self.patience.as_secs() as usize / 15));
        loop {
            let (why, may_pass) = match once() {
                Ok(answer) if answer.is_passing() => (answer.describe(), true),
                Ok(answer) => return Ok(answer),
                // A certificate does not become valid by waiting.
                Err(error) => {
                    (format!("{}: {error}", self.endpoint), !error.to_string().contains("certificate"))
                }
            };
            let Some(pause) = pauses.next().filter(|_| may_pass) else {
                return Err(Error::Store { object: self.place_of(name), why });
            };
            std::thread::sleep(Duration::from_millis(pause));
        }
    }

    fn refused(&self, name: &str, answer: &Answer) -> Error {
        Error::Store { object: self.place_of(name), why: answer.describe() }
    }

    fn upload(&self, name: &str, bytes: &[u8], only_if_absent: bool) -> Result<Answer> {
        let (key, md5) = (format!("{}{name}", self.prefix), Base64::encode_string(&Md5::digest(bytes)));
        let headers = [("content-md5", &*md5), ("if-none-match", "*")];
        let headers = &headers[..1 + usize::from(only_if_absent)];
        self.ask(name, MAX_ERROR_BYTES, || {
            let mut action = self.bucket.put_object(Some(&self.credentials), &key);
            headers.iter().for_each(|(name, value)| action.headers_mut().insert(*name, *value));
            let request = self.agent.put(action.sign(SIGNED_FOR).as_str());
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).send(bytes)
        })
    }
}

impl Store for S3 {
    fn place_of(&self, name: &str) -> String {
        format!("s3://{}/{}{name}", self.bucket.name(), self.prefix)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<()> {
        match self.upload(name, bytes, false)? {
            Answer { status: 200..=299, .. } => Ok(()),
            other => Err(self.refused(name, &other)),
        }
    }

    fn put_if_absent(&self, name: &str, bytes: &[u8]) -> Result<()> {
        match self.upload(name, bytes, true)? {
            Answer { status: 200..=299 | 412, .. } => Ok(()),
            // The server has no conditional writes, and the caller has just missed the object.
            Answer { status: 501, .. } => self.put(name, bytes),
            other => Err(self.refused(name, &other)),
        }
    }

    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>> {
        let key = format!("{}{name}", self.prefix);
        let (limit, range) = match &part {
            Part::Whole { limit } => (*limit, None),
            Part::Bytes(range) => {
                (range.end - range.start, Some(format!("bytes={}-{}", range.start, range.end - 1)))
            }
        };
        let answer = self.ask(name, limit, || {
            let request = self
                .agent
                .get(self.bucket.get_object(Some(&self.credentials), &key).sign(SIGNED_FOR).as_str());
            range.iter().fold(request, |request, range| request.header("range", range)).call()
        })?;
        match answer.status {
            200 | 206 if answer.body.len() as u64 > limit => Err(too_long(self, name)),
            200 | 206 => Ok(answer.body),
            416 => Ok(Vec::new()),
            404 if answer.error_code() != Some("NoSuchBucket") => {
                Err(Error::Missing { object: self.place_of(name) })
            }
            _ => Err(self.refused(name, &answer)),
        }
    }

    fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let (prefix, mut all, mut token) = (format!("{}{folder}/", self.prefix), Vec::new(), None::<String>);
        loop {
            let answer = self.ask(folder, MAX_LISTING_BYTES, || {
                let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
                action.with_prefix(&prefix);
                token.iter().for_each(|token| action.with_continuation_token(token));
                self.agent.get(action.sign(SIGNED_FOR).as_str()).call()
            })?;
            if answer.status != 200 {
                return Err(self.refused(folder, &answer));
            }
            let malformed = || Error::Store {
                object: self.place_of(folder),
                why: "the server's listing is malformed".into(),
            };
            let page =
                str::from_utf8(&answer.body).ok().and_then(|xml| ListObjectsV2::parse_response(xml).ok());
            let page = page.ok_or_else(malformed)?;
            for object in page.contents {
                let name = object.key.strip_prefix(&prefix).ok_or_else(malformed)?.to_string();
                let written = object.last_modified.and_then(|time| time.parse::<jiff::Timestamp>().ok());
                let (bytes, written) = object.size.zip(written).ok_or_else(malformed)?;
                all.extend((!name.is_empty()).then_some(Listed {
                    name,
                    bytes,
                    written_s: written.as_second().max(0) as u64,
                    is_archived: false,
                }));
            }
            match page.next_continuation_token {
                None => return Ok(all),
                next if next == token => return Err(malformed()),
                next => token = next,
            }
        }
    }

    fn delete(&self, name: &str) -> Result<()> {
        let key = format!("{}{name}", self.prefix);
        let url = || self.bucket.delete_object(Some(&self.credentials), &key).sign(SIGNED_FOR);
        match self.ask(name, MAX_ERROR_BYTES, || self.agent.delete(url().as_str()).call())? {
            Answer { status: 200..=299 | 404, .. } => Ok(()),
            other => Err(self.refused(name, &other)),
        }
    }
}
