//! Objects in a bucket of S3. Uploads are plain PUTs with `Content-MD5`, which every implementation accepts.

mod answer;
mod listing;
mod session;
mod settings;
mod tls;

use super::{Listed, LocationError, Part, Store, StoreError, too_long};
use crate::{Error, Result, if_present};
use answer::Answer;
pub use answer::{CHECK_ADDRESS, Refusal};
use base64ct::{Base64, Encoding};
use md5::{Digest, Md5};
use rusty_s3::Method;
use session::{Request, Session};
use std::time::Duration;

const MAX_LISTING_BYTES: u64 = 16 << 20;

pub struct S3 {
    session: Session,
    /// Empty, or with a slash at its end.
    prefix: String,
}

/// For the fuzzer.
pub fn parse_anything(bytes: &[u8]) {
    let answer = Answer { status: 400, headers: Default::default(), body: bytes.into() };
    let _ =
        (listing::parse(bytes, ""), tls::parse_bundle(bytes), answer.refusal().to_string(), answer.region());
}

impl S3 {
    /// `place`: `BUCKET/PREFIX`.
    pub fn from_environment(place: &str, timeout: Duration) -> Result<S3> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        let names: Vec<&str> = prefix.split('/').filter(|name| !name.is_empty()).collect();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if name.is_empty()
            || !name.bytes().all(is_plain)
            || names.iter().any(|name| matches!(*name, "." | ".."))
        {
            return Err(LocationError::BucketSyntax { place: place.into() }.into());
        }
        let missing = || LocationError::NoCredentials { place: place.into() };
        let session = Session::new(name, settings::credentials().ok_or_else(missing)?, timeout)?;
        Ok(S3 { session, prefix: names.iter().map(|name| format!("{name}/")).collect() })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn ask(&self, name: &str, request: Request) -> Result<Answer> {
        self.session.ask(request).map_err(|why| Error::Store { object: self.place_of(name), why })
    }

    fn refused(&self, name: &str, answer: &Answer) -> Error {
        Error::Store { object: self.place_of(name), why: answer.refusal().into() }
    }

    fn upload(&self, name: &str, bytes: &[u8], only_if_absent: bool) -> Result<Answer> {
        let md5 = Base64::encode_string(&Md5::digest(bytes));
        let headers = [("content-md5", &*md5), ("if-none-match", "*")];
        let headers = &headers[..1 + usize::from(only_if_absent)];
        self.ask(name, Request { headers, body: bytes, ..Request::new(Method::Put, &self.key(name)) })
    }
}

impl Store for S3 {
    fn place_of(&self, name: &str) -> String {
        format!("s3://{}/{}{name}", self.session.bucket, self.prefix)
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
            // Servers without conditional writes refuse them with various codes. Any other fault shows again.
            Answer { status: 400 | 405 | 501, .. } => match if_present(self.get(name, Part::Bytes(0..1)))? {
                Some(_) => Ok(()),
                None => self.put(name, bytes),
            },
            other => Err(self.refused(name, &other)),
        }
    }

    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>> {
        let (limit, range) = match &part {
            Part::Whole { limit } => (*limit, None),
            Part::Bytes(range) => (range.end, Some(format!("bytes={}-{}", range.start, range.end - 1))),
        };
        let key = self.key(name);
        let mut answer = self.ask(
            name,
            Request { limit: limit + 1, range: range.as_deref(), ..Request::new(Method::Get, &key) },
        )?;
        match (answer.status, part) {
            (200, Part::Whole { .. }) if answer.body.len() as u64 > limit => Err(too_long(self, name)),
            // The server has ignored the range.
            (200, Part::Bytes(range)) => {
                answer.body.truncate(range.end as usize);
                Ok(answer.body.split_off(answer.body.len().min(range.start as usize)))
            }
            (200 | 206, _) => Ok(answer.body),
            (416, _) => Ok(Vec::new()),
            (404, _) if answer.code() != "NoSuchBucket" => {
                Err(Error::Missing { object: self.place_of(name) })
            }
            _ if answer.code() == "InvalidObjectState" => {
                Err(Error::Archived { object: self.place_of(name) })
            }
            _ => Err(self.refused(name, &answer)),
        }
    }

    fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let prefix = format!("{}/", self.key(folder));
        let malformed = || Error::Store { object: self.place_of(folder), why: StoreError::MalformedListing };
        let mut all = Vec::new();
        let mut from: Option<(&str, String)> = None;
        loop {
            let mut query = vec![("encoding-type", "url"), ("list-type", "2"), ("prefix", &prefix)];
            query.extend(from.as_ref().map(|(name, value)| (*name, &**value)));
            let answer = self.ask(
                folder,
                Request { query: &query, limit: MAX_LISTING_BYTES, ..Request::new(Method::Get, "") },
            )?;
            if answer.status != 200 {
                return Err(self.refused(folder, &answer));
            }
            let page = listing::parse(&answer.body, &prefix).ok_or_else(malformed)?;
            all.extend(page.objects);
            match page.next {
                None => return Ok(all),
                next if next == from => return Err(malformed()),
                next => from = next,
            }
        }
    }

    fn delete(&self, name: &str) -> Result<()> {
        match self.ask(name, Request::new(Method::Delete, &self.key(name)))? {
            Answer { status: 200..=299 | 404, .. } => Ok(()),
            other => Err(self.refused(name, &other)),
        }
    }
}
