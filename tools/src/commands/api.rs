//! `api`: serves the HTTP API for control panels.

use crate::{Context, Outcome};
use clap::Args;
use pstorage_http::Endpoint;
use std::net::SocketAddr;
use std::path::PathBuf;
use web::TlsFiles;

#[derive(Args)]
pub struct Arguments {
    /// Address to listen on. Addresses other than loopback need TLS.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9531", value_parser = shards::input::address_with_port)]
    listen: SocketAddr,
    /// Serve https with this certificate and those of its authorities (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Arguments {
    fn tls(&self) -> Outcome<Option<TlsFiles>> {
        match self.tls_cert.clone().zip(self.tls_key.clone()) {
            Some((certificates, key)) => Ok(Some(TlsFiles { certificates, key })),
            None if self.listen.ip().is_loopback() => Ok(None),
            None => Err(format!(
                "tokens would be sent to {} unencrypted: add --tls-cert and --tls-key, or listen on 127.0.0.1",
                self.listen
            )),
        }
    }
}

/// Serves until SIGTERM or SIGINT.
pub fn api(context: &Context, arguments: &Arguments) -> Outcome {
    // First of all, so that every thread inherits it.
    shards::host::block_termination_signals();
    let endpoint = Endpoint { addr: arguments.listen, tls: arguments.tls()? };
    let url = pstorage_http::api::start(context.access()?, &endpoint)?;
    let cluster = context.cluster()?;
    let facts = serde_json::json!({ "cluster": cluster, "url": url });
    context.announce(facts, &format!("The API of cluster '{cluster}' is at {url}"));
    shards::host::wait_for_termination();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_goes_without_tls() {
        for (listen, is_allowed) in [
            ("127.0.0.1:1", true),
            ("[::1]:1", true),
            ("0.0.0.0:1", false),
            ("[::]:1", false),
            ("192.0.2.1:1", false),
        ] {
            let plain = Arguments { listen: listen.parse().unwrap(), tls_cert: None, tls_key: None };
            assert_eq!(plain.tls().is_ok(), is_allowed, "{listen}");
            assert!(
                Arguments { tls_cert: Some("c".into()), tls_key: Some("k".into()), ..plain }.tls().is_ok()
            );
        }
    }
}
