//! What the environment says about a bucket: credentials, address, region and proxy.

use super::tls::{self, Tls};
use crate::store::LocationError;
use rusty_s3::{Bucket, Credentials, UrlStyle};
use std::time::Duration;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};
use ureq::{Agent, Proxy, ProxyProtocol};
use url::Url;

const SILENCE: Duration = Duration::from_secs(60);
/// A restore fetches maps and data at the same time.
const MAX_CONNECTIONS: usize = 2 * crate::parallel::MAX_REQUESTS;

/// The first of these that is set.
pub fn variable(names: &[&str]) -> Option<String> {
    let values = names.iter().filter_map(|name| std::env::var(name).ok());
    values.map(|value| shards::input::trim(&value).to_string()).find(|value| !value.is_empty())
}

pub fn credentials() -> Option<Credentials> {
    let (id, secret) = variable(&["AWS_ACCESS_KEY_ID"]).zip(variable(&["AWS_SECRET_ACCESS_KEY"]))?;
    Some(match variable(&["AWS_SESSION_TOKEN"]) {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    })
}

/// Where the requests for a bucket go.
#[derive(Clone)]
pub struct Route {
    /// Its path ends with a slash, and the key of an object follows that.
    pub base: Url,
    pub region: String,
    pub agent: Agent,
    /// The variable that has named the proxy.
    pub proxy: Option<String>,
}

impl Route {
    /// `region`: the one that the server has named.
    pub fn to_bucket(name: &str, region: Option<String>) -> Result<Route, LocationError> {
        let region =
            region.or_else(|| variable(&["AWS_REGION", "AWS_DEFAULT_REGION"])).unwrap_or("us-east-1".into());
        let own = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let is_virtual = match variable(&["AWS_S3_ADDRESSING_STYLE"])
            .map(|style| shards::input::keyword(&style))
            .as_deref()
        {
            // No certificate covers a bucket's name with dots.
            None | Some("auto") => own.is_none() && !name.contains('.'),
            Some("path") => false,
            Some("virtual") => true,
            Some(other) => {
                return Err(LocationError::AddressingStyle { value: other.into() });
            }
        };
        let endpoint = own.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let wrong = || LocationError::Endpoint { value: endpoint.clone() };
        let url: Url = shards::input::bare(&endpoint).parse().map_err(|_| wrong())?;
        if is_virtual && url.has_host() && url.domain().is_none() {
            return Err(LocationError::VirtualWithoutName);
        }
        let style = if is_virtual { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = Bucket::new(url, style, name.to_string(), region.clone()).map_err(|_| wrong())?;
        Route::to(bucket.base_url().clone(), region)
    }

    pub fn to(base: Url, region: String) -> Result<Route, LocationError> {
        let (name, proxy) = proxy_for(&base)?.unzip();
        let has_tls = base.scheme() == "https"
            || proxy.as_ref().is_some_and(|proxy| proxy.protocol() == ProxyProtocol::Https);
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(proxy)
            .max_idle_connections(MAX_CONNECTIONS)
            .max_idle_connections_per_host(MAX_CONNECTIONS)
            .timeout_connect(Some(SILENCE / 4))
            .timeout_per_read(Some(SILENCE))
            .timeout_per_write(Some(SILENCE));
        let plain = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
        let connector = plain.chain(Tls(has_tls.then(tls::config).transpose()?));
        Ok(Route {
            base,
            region,
            agent: Agent::with_parts(config.build(), connector, DefaultResolver::default()),
            proxy: name,
        })
    }
}

/// The proxy for the address's scheme, with the name of its variable.
fn proxy_for(url: &Url) -> Result<Option<(String, Proxy)>, LocationError> {
    let names = [url.scheme(), "all"].map(|scheme| format!("{scheme}_proxy"));
    let mut names = names.iter().flat_map(|name| [name.clone(), name.to_uppercase()]);
    let Some((value, name)) = names.find_map(|name| Some((variable(&[&name])?, name))) else {
        return Ok(None);
    };
    if variable(&["no_proxy", "NO_PROXY"])
        .is_some_and(|list| list.split([',', ' ']).any(|entry| covers(entry, url)))
    {
        return Ok(None);
    }
    match Proxy::new(&value) {
        Ok(proxy) if matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) => {
            Ok(Some((name, proxy)))
        }
        _ => Err(LocationError::Proxy { variable: name }),
    }
}

/// An entry of `NO_PROXY`: a domain with all below it, an address, either with a port, a network, or a prefix and `*`.
fn covers(entry: &str, url: &Url) -> bool {
    use std::net::IpAddr::{V4, V6};
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let entry = entry.to_ascii_lowercase();
    if let Some((network, bits)) = entry.split_once('/') {
        return match (network.parse(), host.parse(), bits.parse()) {
            (Ok(V4(network)), Ok(V4(host)), Ok(bits)) => {
                (network.to_bits() ^ host.to_bits()).leading_zeros() >= bits
            }
            (Ok(V6(network)), Ok(V6(host)), Ok(bits)) => {
                (network.to_bits() ^ host.to_bits()).leading_zeros() >= bits
            }
            _ => false,
        };
    }
    if entry.ends_with(['*', '.']) {
        return host.starts_with(entry.trim_end_matches('*'));
    }
    let port = format!(":{}", url.port_or_known_default().unwrap_or(0));
    let name = entry.strip_suffix(&port).unwrap_or(&entry).trim_matches(['*', '.', '[', ']']);
    !name.is_empty() && host.strip_suffix(name).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_proxy_covers_domains_and_networks() {
        for (url, covering, others) in [
            (
                "https://s3.a.test",
                "* A.test .a.test *.a.test s3.a.test:443",
                "3.a.test a.test:80 10.0.0.0/8 ",
            ),
            ("http://10.1.2.3:9000", "10.0.0.0/8 10.1.2.3 10.1.*", "10.0.0.0/16 ::/0"),
            ("http://[fd00::1]", "fd00::/8 [fd00::1]:80 fd00::1", "fe00::/8"),
        ] {
            let covers = |entry| super::covers(entry, &url.parse().unwrap());
            assert!(covering.split(' ').all(covers) && !others.split(' ').any(covers), "{url}");
        }
    }
}
