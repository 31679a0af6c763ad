//! Opens the port of the API or the dashboard.

use shards::text::cause;
use std::net::SocketAddr;
use web::{Limits, Server, TlsError, TlsFiles};

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("can't serve at {addr}: {}; specify an address of this host and a free port", cause(.source))]
    Listen { addr: SocketAddr, source: std::io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the API needs tokens, and cluster '{cluster}' has none because it has no password")]
    NoTokens { cluster: String },
    #[error(transparent)]
    Cluster(#[from] admin::Error),
}

impl From<StartError> for String {
    fn from(error: StartError) -> String {
        error.to_string()
    }
}

pub struct Endpoint {
    pub addr: SocketAddr,
    pub tls: Option<TlsFiles>,
}

impl Endpoint {
    /// Also returns the server's URL, without a path.
    pub(crate) fn bind(&self, limits: Limits) -> Result<(Server, String), StartError> {
        let failed = |source| StartError::Listen { addr: self.addr, source };
        let server = Server::bind(self.addr, limits).map_err(failed)?;
        let addr = server.addr().map_err(failed)?;
        Ok(match &self.tls {
            Some(files) => (server.with_tls(files)?, format!("https://{addr}")),
            None => (server, format!("http://{addr}")),
        })
    }
}
