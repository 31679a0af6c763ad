//! Parses requests and encodes answers. No I/O.

use crate::target::{Target, is_authority};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use std::borrow::Cow;
use std::net::IpAddr;

const MOST_HEADERS: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub peer: IpAddr,
    /// The user of this host who has connected, if the server [looks it up](crate::Server::with_users).
    pub user: Option<u32>,
    pub method: String,
    /// As received: escapes (`%2f`) are not decoded.
    pub path: String,
    /// The part after the `?`; empty without one.
    pub query: String,
    headers: Vec<(String, Vec<u8>)>,
    /// Empty unless the server [takes bodies](crate::Server::with_bodies).
    pub body: Vec<u8>,
}

impl Request {
    /// Reads a `GET` or `HEAD` request. `head` ends with the empty line.
    ///
    /// # Errors
    /// The answer to send instead.
    pub fn parse(head: &[u8], peer: IpAddr) -> Result<Request, Answer> {
        let (request, _) = Request::parse_any(head, peer)?;
        if !["GET", "HEAD"].contains(&request.method.as_str()) {
            let refused = Answer::plain(405, "only GET and HEAD are supported\n");
            return Err(refused.with("Allow", "GET, HEAD"));
        }
        Ok(request)
    }

    /// The same for any method. Also returns where the body begins.
    pub fn parse_any(head: &[u8], peer: IpAddr) -> Result<(Request, usize), Answer> {
        let bad = || Answer::plain(400, "not an HTTP/1 request\n");
        let mut headers = [httparse::EMPTY_HEADER; MOST_HEADERS];
        let mut parsed = httparse::Request::new(&mut headers);
        let Ok(httparse::Status::Complete(head_bytes)) = parsed.parse(head) else { return Err(bad()) };
        let (Some(method), Some(target)) = (parsed.method, parsed.path) else { return Err(bad()) };
        let Target { authority, path, query } = Target::parse(method, target).ok_or_else(bad)?;
        let headers = parsed.headers.iter().map(|h| (h.name.to_ascii_lowercase(), h.value.to_vec()));
        let mut request = Request {
            peer,
            user: None,
            method: method.into(),
            path: path.into(),
            query: query.into(),
            headers: headers.collect(),
            body: Vec::new(),
        };
        let may_lack_host = parsed.version == Some(0) && !request.has_header("host");
        if !may_lack_host && !request.header("host").is_some_and(is_authority) {
            return Err(Answer::plain(400, "the request needs one valid Host header\n"));
        }
        // The host of an absolute target overrides the header, also for a site that admits requests by it.
        if let Some(authority) = authority {
            request.headers.retain(|(name, _)| name != "host");
            request.headers.push(("host".into(), authority.into()));
        }
        Ok((request, head_bytes))
    }

    fn has_header(&self, name: &str) -> bool {
        self.headers.iter().any(|(found, _)| found == name)
    }

    /// The length of the body that follows the head. Whatever a proxy might read in another way is refused.
    pub fn body_length(&self, max_bytes: usize) -> Result<usize, Answer> {
        if self.has_header("transfer-encoding") {
            return Err(Answer::plain(411, "send the body with a Content-Length\n"));
        }
        if !self.has_header("content-length") {
            return Ok(0);
        }
        let is_number = |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match self.header("content-length").filter(is_number).map(str::parse) {
            None => Err(Answer::plain(400, "Content-Length is not one number\n")),
            Some(Ok(bytes)) if bytes <= max_bytes => Ok(bytes),
            Some(_) => Err(Answer::plain(413, "the body is too long\n")),
        }
    }

    /// The value of a header, given its name in lower case. `None` if it is missing, repeated or not UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut all = self.headers.iter().filter(|(n, _)| n == name);
        let (Some((_, value)), None) = (all.next(), all.next()) else { return None };
        std::str::from_utf8(value).ok()
    }

    /// The value of `name=value` in the query, not decoded.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    pub status: u16,
    headers: Vec<(&'static str, Cow<'static, str>)>,
    body: Cow<'static, [u8]>,
}

impl Answer {
    pub fn new(status: u16, kind: &'static str, body: impl Into<Cow<'static, [u8]>>) -> Answer {
        Answer { status, headers: vec![("Content-Type", kind.into())], body: body.into() }
    }

    pub fn plain(status: u16, text: &'static str) -> Answer {
        Answer::new(status, "text/plain; charset=utf-8", text.as_bytes())
    }

    /// Adds a header. The value must not contain line breaks.
    pub fn with(mut self, name: &'static str, value: impl Into<Cow<'static, str>>) -> Answer {
        self.headers.push((name, value.into()));
        self
    }

    pub(crate) fn encode(&self, head_only: bool, now: Timestamp) -> Vec<u8> {
        let mut text = format!("HTTP/1.1 {} {}\r\n", self.status, reason(self.status));
        for (name, value) in &self.headers {
            assert!(!value.contains(['\r', '\n']), "{name}: {value}");
            text += &format!("{name}: {value}\r\n");
        }
        if let Ok(date) = DateTimePrinter::new().timestamp_to_rfc9110_string(&now) {
            text += &format!("Date: {date}\r\n");
        }
        text += &format!("Content-Length: {}\r\nConnection: close\r\n\r\n", self.body.len());
        let mut bytes = text.into_bytes();
        if !head_only {
            bytes.extend_from_slice(&self.body);
        }
        bytes
    }
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        201 => "Created",
        307 => "Temporary Redirect",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        409 => "Conflict",
        411 => "Length Required",
        413 => "Content Too Large",
        415 => "Unsupported Media Type",
        421 => "Misdirected Request",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        503 => "Service Unavailable",
        _ => "Internal Server Error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const NOW: Timestamp = Timestamp::constant(784_111_777, 0);

    fn parse(head: &str) -> Result<Request, Answer> {
        Request::parse(head.as_bytes(), Ipv4Addr::LOCALHOST.into())
    }

    #[test]
    fn a_request_is_taken_apart() {
        let r = parse("GET /api/x?a=1&bc=2&b=%20 HTTP/1.1\r\nHost: here\r\nX: 1\r\nx: 2\r\n\r\n").unwrap();
        assert_eq!((r.path.as_str(), r.parameter("a"), r.parameter("b")), ("/api/x", Some("1"), Some("%20")));
        assert_eq!((r.header("host"), r.header("x"), r.header("none")), (Some("here"), None, None));
        assert!(r.method == "GET" && parse("HEAD / HTTP/1.0\n\n").unwrap().method == "HEAD");
    }

    #[test]
    fn an_absolute_target_gives_the_path_and_the_host() {
        let request = parse("GET HTTP://there:80?a=/b HTTP/1.1\r\nHost: here\r\n\r\n").unwrap();
        assert_eq!((&*request.path, &*request.query), ("/", "a=/b"));
        assert_eq!(request.header("host"), Some("there:80"));
    }

    #[test]
    fn a_missing_repeated_or_invalid_host_is_refused() {
        for bad in [
            "/ HTTP/1.1",
            "http://a/ HTTP/1.1",
            "/ HTTP/1.1\r\nHost: a\r\nhost: a",
            "/ HTTP/1.0\r\nHost: a\r\nHost: b",
            "/ HTTP/1.0\r\nHost: a b",
            "/ HTTP/1.1\r\nHost : a",
        ] {
            assert_eq!(parse(&format!("GET {bad}\r\n\r\n")).unwrap_err().status, 400, "{bad}");
        }
        assert_eq!(parse("GET / HTTP/1.1\r\nHost: \ta \r\n\r\n").unwrap().header("host"), Some("a"));
    }

    #[test]
    fn an_answer_has_the_date() {
        let text = String::from_utf8(Answer::plain(404, "").encode(false, NOW)).unwrap();
        assert!(text.contains("\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n"), "{text}");
    }

    #[test]
    fn what_is_no_request_of_ours_is_refused() {
        let many = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "a: b\r\n".repeat(MOST_HEADERS + 1));
        for bad in [
            "\r\n\r\n",
            "GET /\r\n\r\n",
            "GET / HTTP/2.0\r\n\r\n",
            "\0 / HTTP/1.1\r\nHost: a\r\n\r\n",
            many.as_str(),
        ] {
            assert_eq!(parse(bad).unwrap_err().status, 400, "{bad}");
        }
        let refused = parse("POST / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap_err();
        assert!(String::from_utf8(refused.encode(false, NOW)).unwrap().contains("\r\nAllow: GET, HEAD\r\n"));
    }

    #[test]
    fn of_an_answer_to_head_the_length_is_told_and_nothing_sent() {
        let text = String::from_utf8(Answer::plain(200, "four").with("X", "y").encode(true, NOW)).unwrap();
        assert!(text.starts_with("HTTP/1.1 200 OK\r\nContent-Type: text/plain"), "{text}");
        assert!(text.contains("\r\nX: y\r\n") && text.contains("\r\nContent-Length: 4\r\n"), "{text}");
        assert!(text.ends_with("\r\n\r\n"), "{text}");
    }
}
