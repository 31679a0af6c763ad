//! Where a daemon serves its metrics, and whether other hosts may read them.

use crate::server::{Door, LIMITS};
use std::net::SocketAddr;
use web::Server;

/// Command line options of a daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::Args)]
pub struct Options {
    /// Serve metrics for Prometheus at http://IP:PORT/metrics, and a health check at /healthz.
    #[arg(long, value_name = "IP:PORT", env = "PSTORAGE_METRICS", value_parser = host::input::address_with_port)]
    pub metrics: Option<SocketAddr>,
    /// Allow metrics on a non-loopback address: everybody who can reach it can read them.
    #[arg(long, env = "PSTORAGE_METRICS_OPEN", value_parser = host::input::boolean)]
    pub metrics_open: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    #[error(
        "every machine that can reach {addr} could read the metrics without a password: use an address of 127.0.0.0/8, \
         or allow it with --metrics-open (of a mount: -o metrics_open)"
    )]
    Open { addr: SocketAddr },
    #[error("can't serve metrics at {addr}: {error}; choose an address of this host and a free port")]
    Listen { addr: SocketAddr, error: std::io::Error },
}

impl Options {
    pub fn check(&self) -> Result<(), MetricsError> {
        match self.metrics {
            Some(addr) if !addr.ip().is_loopback() && !self.metrics_open => Err(MetricsError::Open { addr }),
            _ => Ok(()),
        }
    }

    /// Binds the port; `None` without `--metrics`. Requests are answered once the door is opened.
    pub fn listen(&self) -> Result<Option<Door>, MetricsError> {
        self.check()?;
        let Some(addr) = self.metrics else { return Ok(None) };
        let server = Server::bind(addr, LIMITS).map_err(|error| MetricsError::Listen { addr, error })?;
        Ok(Some(Door(server)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_from_outside_must_be_asked_for() {
        let at = |addr: &str, metrics_open| Options { metrics: Some(addr.parse().unwrap()), metrics_open };
        let refused = at("192.0.2.1:9000", false).listen().err().unwrap().to_string();
        assert!(refused.contains("192.0.2.1:9000") && refused.contains("--metrics-open"), "{refused}");
        assert!(at("0.0.0.0:9000", false).check().is_err());
        assert!(at("192.0.2.1:9000", true).check().is_ok());
        assert!(at("127.0.0.1:9000", false).check().is_ok() && at("[::1]:9000", false).check().is_ok());
        assert!(Options::default().listen().unwrap().is_none());
    }
}
