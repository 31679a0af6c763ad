//! Each connection has one request, a thread of its own and a time limit. If there are too many connections, the oldest
//! is closed, so that silent or slow clients can't block others. One whose change is being carried out stays.

use crate::message::{Answer, Request};
use crate::tls::{TlsError, TlsFiles};
use rustls::{ServerConfig, ServerConnection};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Pause after a failed accept, which mostly means that file descriptors have run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// A closed connection's thread needs a moment to end: look for a free place every [`ROOM_CHECK_EVERY`], [`ROOM_CHECKS`]
/// times.
const ROOM_CHECK_EVERY: Duration = Duration::from_millis(1);
const ROOM_CHECKS: u32 = 500;
/// An answer may take this much longer for each of its bytes. The metrics of 20,000 volumes have 13 MB.
const TIME_PER_BYTE: Duration = Duration::from_micros(1);

/// Answers the requests.
pub type Site = Box<dyn Fn(&Request) -> Answer + Send + Sync>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Connections served at the same time.
    pub connections: usize,
    /// Time limit for receiving the request, and again for sending the answer. A long answer gets a second more for each MB.
    pub timeout: Duration,
}

type FindUser = fn(&TcpStream) -> Option<u32>;

/// A bound port, not yet answering.
pub struct Server {
    listener: TcpListener,
    limits: Limits,
    tls: Option<Arc<ServerConfig>>,
    /// `None`: only `GET` and `HEAD` are served.
    max_body_bytes: Option<usize>,
    find_user: FindUser,
}

struct Shop {
    limits: Limits,
    tls: Option<Arc<ServerConfig>>,
    site: Site,
    max_body_bytes: Option<usize>,
    find_user: FindUser,
}

impl Server {
    pub fn bind(addr: SocketAddr, limits: Limits) -> io::Result<Server> {
        let listener = TcpListener::bind(addr)?;
        Ok(Server { listener, limits, tls: None, max_body_bytes: None, find_user: |_| None })
    }

    /// Fills in [`Request::user`].
    pub fn with_users(self, find_user: FindUser) -> Server {
        Server { find_user, ..self }
    }

    /// Passes requests of all methods to the site, with bodies of up to this size.
    pub fn with_bodies(self, max_bytes: usize) -> Server {
        Server { max_body_bytes: Some(max_bytes), ..self }
    }

    pub fn with_tls(self, files: &TlsFiles) -> Result<Server, TlsError> {
        Ok(Server { tls: Some(files.load()?), ..self })
    }

    pub fn addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// A value that closes the port when it is dropped.
    pub fn closer(&self) -> io::Result<Closer> {
        // Only a stream has `shutdown`.
        Ok(Closer(OwnedFd::from(self.listener.try_clone()?).into()))
    }

    /// Answers requests on threads of its own until the process ends.
    pub fn open(self, site: Site) {
        std::thread::spawn(move || self.run(site));
    }

    /// Accepts connections on this thread until a [`Closer`] is dropped.
    pub fn run(self, site: Site) {
        let Server { listener, limits, tls, max_body_bytes, find_user } = self;
        let shop = Arc::new(Shop { limits, tls, site, max_body_bytes, find_user });
        let mut served = Served { most: shop.limits.connections, all: VecDeque::new() };
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                // The socket no longer listens.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => {
                    std::thread::sleep(ACCEPT_RETRY);
                    continue;
                }
            };
            let Some(stream) = served.take(stream) else { continue };
            let shop = shop.clone();
            // If the thread can't be started, the connection is closed.
            let _ = std::thread::Builder::new().name("web".into()).spawn(move || {
                if let Err(error) = shop.serve(&stream) {
                    tracing::debug!(%error, "web_connection_failed");
                }
            });
        }
    }
}

/// See [`Server::closer`]. Requests that have begun are still answered.
pub struct Closer(TcpStream);

impl Drop for Closer {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both); // It fails only if the socket has stopped listening already.
    }
}

struct Connection {
    stream: TcpStream,
    /// The site works on a request that may change something: its client must learn the outcome.
    is_protected: AtomicBool,
}

/// Connections that have a thread, oldest first.
struct Served {
    most: usize,
    all: VecDeque<Weak<Connection>>,
}

impl Served {
    /// Closes the oldest connection if there are too many. `None` if that frees no place in time.
    fn take(&mut self, stream: TcpStream) -> Option<Arc<Connection>> {
        for _ in 0..ROOM_CHECKS {
            self.all.retain(|served| served.strong_count() > 0);
            let open = self.all.iter().filter_map(Weak::upgrade);
            let closable: Vec<_> = open.filter(|open| !open.is_protected.load(Ordering::SeqCst)).collect();
            let too_many = (closable.len() + 1).saturating_sub(self.most);
            for oldest in closable.into_iter().take(too_many) {
                let _ = oldest.stream.shutdown(Shutdown::Both);
            }
            if self.all.len() < 2 * self.most {
                let stream = Arc::new(Connection { stream, is_protected: AtomicBool::new(false) });
                self.all.push_back(Arc::downgrade(&stream));
                return Some(stream);
            }
            std::thread::sleep(ROOM_CHECK_EVERY);
        }
        None
    }
}

/// A connection with a deadline.
struct Timed<'a> {
    stream: &'a TcpStream,
    until: &'a Cell<Instant>,
}

impl Timed<'_> {
    fn left(&self) -> io::Result<Duration> {
        let left = self.until.get().saturating_duration_since(Instant::now());
        if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
    }
}

impl Read for Timed<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        self.stream.read(to)
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shop {
    fn serve(&self, connection: &Connection) -> io::Result<()> {
        let stream = &connection.stream;
        let until = Cell::new(Instant::now() + self.limits.timeout);
        let answer = |request: &mut Request| {
            request.user = (self.find_user)(stream);
            connection.is_protected.store(self.max_body_bytes.is_some(), Ordering::SeqCst);
            let answer = (self.site)(request);
            connection.is_protected.store(false, Ordering::SeqCst);
            answer
        };
        let again = |bytes: usize| {
            let extra = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
            until.set(Instant::now() + self.limits.timeout + extra);
        };
        let peer = stream.peer_addr()?.ip();
        let mut plain = Timed { stream, until: &until };
        match &self.tls {
            None => self.converse(&mut plain, peer, answer, again)?,
            Some(config) => {
                let mut session = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
                self.converse(&mut rustls::Stream::new(&mut session, &mut plain), peer, answer, again)?;
                session.send_close_notify();
                session.complete_io(&mut plain)?;
            }
        }
        stream.shutdown(Shutdown::Write)?;
        // If unread data remained, the kernel would reset the connection at the close, and the answer could be lost.
        let mut rest = [0; 1024];
        while plain.read(&mut rest)? > 0 {}
        Ok(())
    }

    fn converse(
        &self,
        stream: &mut (impl Read + Write),
        peer: IpAddr,
        answer: impl Fn(&mut Request) -> Answer,
        again: impl Fn(usize),
    ) -> io::Result<()> {
        let (answer, head_only) = match self.read_request(stream, peer)? {
            Ok(mut request) => (answer(&mut request), request.method == "HEAD"),
            Err(refused) => (refused, false),
        };
        let bytes = answer.encode(head_only, jiff::Timestamp::now());
        again(bytes.len());
        stream.write_all(&bytes)?;
        stream.flush()
    }

    fn read_request(
        &self,
        stream: &mut (impl Read + Write),
        peer: IpAddr,
    ) -> io::Result<Result<Request, Answer>> {
        let Some(head) = read_head(stream)? else {
            return Ok(Err(Answer::plain(431, "the request is too long\n")));
        };
        let Some(max_bytes) = self.max_body_bytes else { return Ok(Request::parse(&head, peer)) };
        let parsed = Request::parse_any(&head, peer)
            .and_then(|(request, head_bytes)| Ok((request.body_length(max_bytes)?, request, head_bytes)));
        let (length, mut request, head_bytes) = match parsed {
            Ok(parsed) => parsed,
            Err(refused) => return Ok(Err(refused)),
        };
        if request.header("expect").is_some_and(|expected| expected.eq_ignore_ascii_case("100-continue")) {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
            stream.flush()?;
        }
        request.body = vec![0; length];
        head[head_bytes..].chain(stream).read_exact(&mut request.body)?;
        Ok(Ok(request))
    }
}

/// Reads the request up to the empty line; `None` if that does not come within [`MAX_REQUEST_BYTES`].
fn read_head(stream: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let (mut head, mut part) = (Vec::new(), [0; 1024]);
    while head.len() < MAX_REQUEST_BYTES {
        match stream.read(&mut part) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => head.extend_from_slice(&part[..bytes]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        if head.windows(4).any(|w| w == b"\r\n\r\n") || head.windows(2).any(|w| w == b"\n\n") {
            return Ok(Some(head));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64ct::{Base64, Encoding};
    use std::path::Path;

    const LIMITS: Limits = Limits { connections: 4, timeout: Duration::from_secs(20) };

    fn hello(limits: Limits, tls: Option<&TlsFiles>) -> SocketAddr {
        let mut server = Server::bind(([127, 0, 0, 1], 0).into(), limits).unwrap();
        if let Some(files) = tls {
            server = server.with_tls(files).unwrap();
        }
        let addr = server.addr().unwrap();
        server.open(Box::new(|request| Answer::new(200, "text/plain", request.path.clone().into_bytes())));
        addr
    }

    fn say(addr: SocketAddr, bytes: &[u8]) -> String {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.write_all(bytes).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn silent_connections_make_room_for_others() {
        let addr = hello(LIMITS, None);
        let mut silent: Vec<TcpStream> = (0..20).map(|_| TcpStream::connect(addr).unwrap()).collect();
        silent.iter_mut().for_each(|s| drop(s.write(b"GET /sil")));
        let began = Instant::now();
        assert!(say(addr, b"GET /here HTTP/1.1\r\nHost: a\r\n\r\n").ends_with("\r\n\r\n/here"));
        assert!(began.elapsed() < LIMITS.timeout / 4, "{:?}", began.elapsed());
    }

    #[test]
    fn time_and_size_are_bounded() {
        let addr = hello(Limits { timeout: Duration::from_millis(200), ..LIMITS }, None);
        let began = Instant::now();
        assert_eq!(say(addr, b"GET /"), "");
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
        assert!(say(addr, &[b'x'; MAX_REQUEST_BYTES]).starts_with("HTTP/1.1 431 "));
        // The client gets the answer although the server did not read all that it sent.
        let long = [b"POST / HTTP/1.1\r\nHost: a\r\n\r\n".as_slice(), &[b'x'; 100_000]].concat();
        assert!(say(addr, &long).starts_with("HTTP/1.1 405 "));
    }

    #[test]
    fn a_long_answer_may_take_longer() {
        const BYTES: usize = 32 << 20;
        let timeout = Duration::from_secs(1);
        let server = Server::bind(([127, 0, 0, 1], 0).into(), Limits { timeout, ..LIMITS }).unwrap();
        let mut stream = TcpStream::connect(server.addr().unwrap()).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        server.open(Box::new(|_| Answer::new(200, "text/plain", vec![b'x'; BYTES])));
        stream.read_exact(&mut [0]).unwrap();
        std::thread::sleep(2 * timeout);
        assert!(io::copy(&mut stream, &mut io::sink()).unwrap() > BYTES as u64);
    }

    #[test]
    fn a_body_is_read_whole_and_within_its_limit() {
        let server = Server::bind(([127, 0, 0, 1], 0).into(), LIMITS).unwrap().with_bodies(5000);
        let addr = server.addr().unwrap();
        server.open(Box::new(|request| Answer::new(201, "text/plain", request.body.clone())));
        let post = |headers: &str, body: &str| {
            say(addr, format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}").as_bytes())
        };
        let long = "a\n\nb".repeat(1250);
        assert!(post("Content-Length: 5000\r\n", &long).ends_with(&format!("\r\n\r\n{long}")));
        assert!(post("Content-Length: 2\r\n", "abcd").ends_with("\r\n\r\nab"));
        let continued = post("Expect: 100-continue\r\nContent-Length: 1\r\n", "a");
        assert!(continued.starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 "), "{continued}");
        for (headers, status) in [
            ("Content-Length: 5001\r\n", 413),
            ("Content-Length: 99999999999999999999999\r\n", 413),
            ("Content-Length: +1\r\n", 400),
            ("Content-Length: 1\r\nContent-Length: 1\r\n", 400),
            ("Content-Length: 1\r\nTransfer-Encoding: chunked\r\n", 411),
        ] {
            assert!(post(headers, "a").starts_with(&format!("HTTP/1.1 {status} ")), "{headers}");
        }
    }

    #[test]
    fn a_change_in_progress_keeps_its_connection() {
        let server = Server::bind(([127, 0, 0, 1], 0).into(), LIMITS).unwrap().with_bodies(0);
        let (addr, gate) = (server.addr().unwrap(), Arc::new(std::sync::Barrier::new(2)));
        let site_gate = gate.clone();
        server.open(Box::new(move |request| {
            if request.method == "POST" {
                site_gate.wait();
                site_gate.wait();
            }
            Answer::plain(200, "done")
        }));
        let change = std::thread::spawn(move || say(addr, b"POST / HTTP/1.1\r\nHost: a\r\n\r\n"));
        gate.wait();
        let _silent: Vec<TcpStream> = (0..20).map(|_| TcpStream::connect(addr).unwrap()).collect();
        assert!(say(addr, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").ends_with("done"));
        gate.wait();
        assert!(change.join().unwrap().ends_with("done"));
    }

    fn pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", Base64::encode_string(der))
    }

    fn files(dir: &Path) -> (TlsFiles, rustls::RootCertStore) {
        let made = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
        let files = TlsFiles { certificates: dir.join("cert.pem"), key: dir.join("key.pem") };
        std::fs::write(&files.certificates, pem("CERTIFICATE", made.cert.der())).unwrap();
        std::fs::write(&files.key, pem("PRIVATE KEY", &made.signing_key.serialize_der())).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        (files, roots)
    }

    #[test]
    fn tls_is_spoken_where_there_is_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let (files, roots) = files(dir.path());
        let addr = hello(LIMITS, Some(&files));
        #[allow(deprecated)] // docs/decisions/005
        let config =
            rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth();
        let name = "localhost".try_into().unwrap();
        let mut session = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let mut plain = TcpStream::connect(addr).unwrap();
        let mut stream = rustls::Stream::new(&mut session, &mut plain);
        stream.write_all(b"GET /sealed HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        assert!(text.ends_with("\r\n\r\n/sealed"), "{text}");
        // A plain request gets no answer.
        let mut plain = TcpStream::connect(addr).unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut bytes = Vec::new();
        let _ = plain.read_to_end(&mut bytes);
        assert!(!bytes.starts_with(b"HTTP"), "{bytes:?}");
        let swapped = TlsFiles { certificates: files.key.clone(), key: files.certificates.clone() };
        let refused = swapped.load().unwrap_err().to_string();
        assert!(refused.contains("pem"), "{refused}");
    }
}
