//! A program's metrics, and the port at which the cluster's setting has them served.
//!
//! The event loop that hears of the setting calls [`Exporter::listen`], which only binds a socket. A thread of the exporter
//! accepts the connections, so that no scrape inherits the core or the priority of an event loop.

use crate::discovery::{Discovery, MDS_PORTS, PORTS, Program};
use crate::figures::Labels;
use crate::server::{Door, LIMITS, Shop, Source};
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use web::{Closer, Server};

/// After a failure, a place is tried again no sooner than this.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The default one serves nothing: it is that of tools, and of the simulator.
#[derive(Clone, Default)]
pub struct Exporter(Option<Arc<Running>>);

struct Running {
    shop: Arc<Shop>,
    acceptor: Sender<Server>,
    port: Mutex<Port>,
}

enum Port {
    Closed,
    Open { first: SocketAddr, port: u16, _closer: Closer },
    Failed { first: SocketAddr, at: Instant },
}

impl Exporter {
    pub fn start() -> Exporter {
        let shop = Arc::new(Shop::default());
        let (acceptor, servers) = channel::<Server>();
        let served = shop.clone();
        let accept = move || servers.iter().for_each(|server| server.run(served.clone().site()));
        if let Err(error) = std::thread::Builder::new().name("metrics".into()).spawn(accept) {
            tracing::warn!(%error, "metrics_not_served");
        }
        Exporter(Some(Arc::new(Running { shop, acceptor, port: Mutex::new(Port::Closed) })))
    }

    /// Until this is called, scrapes are told that the program is starting. `labels` are added to every metric.
    pub fn set_source(&self, labels: Labels, source: Source) {
        if let Some(running) = &self.0 {
            running.shop.set_source(labels, source);
        }
    }

    /// Makes a metadata server answer `GET /targets`. `ask` gets a time limit.
    pub fn set_discovery(&self, ask: impl Fn(Duration) -> Discovery + Send + Sync + 'static) {
        if let Some(running) = &self.0 {
            running.shop.set_discovery(Box::new(ask));
        }
    }

    /// Serves at the address of `--metrics` too, until the process ends.
    pub fn open(&self, door: Option<Door>) {
        if let Some((running, Door(server))) = self.0.as_ref().zip(door) {
            server.open(running.shop.clone().site());
        }
    }

    /// Serves at `first`, or nowhere, and returns the port. Any program but a metadata server takes the next port that is free.
    pub fn listen(&self, program: Program, first: Option<SocketAddr>) -> Option<u16> {
        let running = self.0.as_ref()?;
        running.shop.set_program(program);
        let mut state = running.port.lock().expect("no panic under this lock");
        let has_failed = match *state {
            Port::Open { first: present, port, .. } if Some(present) == first => return Some(port),
            Port::Failed { first: tried, at } if Some(tried) == first => {
                if at.elapsed() < RETRY_AFTER {
                    return None;
                }
                true
            }
            _ => false,
        };
        *state = Port::Closed;
        let first = first?;
        match running.bind(program, first) {
            Ok((port, closer)) => {
                tracing::info!(ip = %first.ip(), port, "metrics_served");
                *state = Port::Open { first, port, _closer: closer };
                Some(port)
            }
            Err(error) => {
                if !has_failed {
                    tracing::warn!(addr = %first, %error, "metrics_not_served");
                }
                *state = Port::Failed { first, at: Instant::now() };
                None
            }
        }
    }
}

impl Running {
    fn bind(&self, program: Program, first: SocketAddr) -> io::Result<(u16, Closer)> {
        let count = if matches!(program, Program::Mds(_)) { 1 } else { PORTS - MDS_PORTS };
        for port in first.port()..first.port().saturating_add(count) {
            match Server::bind(SocketAddr::new(first.ip(), port), LIMITS) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                bound => {
                    let server = bound?;
                    let closer = server.closer()?;
                    self.acceptor
                        .send(server)
                        .map_err(|_| io::Error::other("no thread accepts connections"))?;
                    return Ok((port, closer));
                }
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }
}
