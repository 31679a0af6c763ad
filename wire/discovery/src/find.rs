//! Decides which methods to ask and in which order, and explains why none succeeded. [`Sources`] does the I/O.

use serde::Serialize;
use std::fmt;
use std::net::SocketAddr;

/// A way to find clusters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// The file that the administrator writes for one cluster.
    BsList,
    /// SRV records of a cluster; they give addresses.
    DnsSrv,
    /// TXT records; they give names.
    DnsTxt,
    /// All SRV records of a zone; they give names.
    ZoneTransfer,
    /// Multicast DNS; it gives names and addresses.
    Avahi,
    /// The file in which programs remember what the cluster has reported.
    MdsList,
}

impl Method {
    fn is_file(self) -> bool {
        matches!(self, Method::BsList | Method::MdsList)
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(match self {
            Method::BsList => "bs.list",
            Method::DnsSrv => "DNS SRV records",
            Method::DnsTxt => "DNS TXT records",
            Method::ZoneTransfer => "DNS zone transfer",
            Method::Avahi => "Avahi",
            Method::MdsList => "mds.list",
        })
    }
}

/// Methods that find names, in the order of the admin guide. All are asked. bs.list of this machine comes last.
pub const NAME_METHODS: [Method; 4] = [Method::DnsTxt, Method::ZoneTransfer, Method::Avahi, Method::BsList];
/// Methods that find addresses. The first that knows any wins: the administrator's file on this machine comes first,
/// and multicast last, because anybody in the network can answer it.
pub const ADDRESS_METHODS: [Method; 3] = [Method::BsList, Method::DnsSrv, Method::Avahi];

/// What a method found, or why it found nothing.
pub type Outcome<T> = Result<Vec<T>, String>;

/// Where names and addresses come from.
pub trait Sources {
    /// Names of clusters. Never empty when `Ok`.
    fn names(&mut self, method: Method) -> Outcome<String>;
    /// Addresses of the cluster's metadata servers, best first. Never empty when `Ok`.
    fn addrs(&mut self, method: Method, cluster: &str) -> Outcome<SocketAddr>;
    /// Whether something accepts connections at an address.
    fn answers(&mut self, addr: SocketAddr) -> bool;
    /// Path of the file in which the administrator may write the cluster's addresses.
    fn bs_list(&self, cluster: &str) -> String;
    /// Whether that file can't be a list at all. Other methods would only delay or hide the message.
    fn is_bs_list_refused(&self, _cluster: &str) -> bool {
        false
    }
    /// The methods that find the cluster's addresses, in the order in which they are asked.
    fn address_methods(&self, _cluster: &str) -> Vec<Method> {
        ADDRESS_METHODS.into()
    }
}

/// Addresses of a cluster's metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    pub by: Method,
    /// Best first, without duplicates, never empty.
    pub addrs: Vec<SocketAddr>,
}

/// No method knows the cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "found no metadata server of cluster '{cluster}'.{} Check the name ('pstorage discover' shows the clusters of \
     this network), or write the IP:PORT of a running metadata server into {bs_list}, or specify the right \
     directory with --etc",
    sentences(.tried)
)]
pub struct NotFound {
    pub cluster: String,
    pub tried: Vec<(Method, String)>,
    pub bs_list: String,
}

fn sentences(tried: &[(Method, String)]) -> String {
    tried.iter().map(|(method, why)| format!(" {method}: {why}.")).collect()
}

/// Asks one method after the other until one knows addresses of `cluster`. A file may be outdated: if none of its
/// servers answers, the addresses from the next method are added. So are those of mds.list if the servers in DNS are silent.
pub fn mds_of(sources: &mut dyn Sources, cluster: &str) -> Result<Found, NotFound> {
    let mut tried = Vec::new();
    let mut silent: Option<Found> = None;
    let methods = sources.address_methods(cluster);
    for (position, &by) in methods.iter().enumerate() {
        match sources.addrs(by, cluster) {
            Ok(addrs) => {
                let mut found = silent.take().unwrap_or(Found { by, addrs: Vec::new() });
                let silent_count = found.addrs.len();
                for addr in addrs {
                    if !found.addrs.contains(&addr) {
                        found.addrs.push(addr);
                    }
                }
                let has_file_left = methods[position + 1..].iter().any(|method| method.is_file());
                let is_final = !has_file_left && (!by.is_file() || is_here(&found));
                if is_final || found.addrs[silent_count..].iter().any(|addr| sources.answers(*addr)) {
                    found.addrs.rotate_left(silent_count);
                    return Ok(found);
                }
                silent = Some(found);
            }
            Err(why) => {
                tried.push((by, why));
                if by == Method::BsList && sources.is_bs_list_refused(cluster) {
                    break;
                }
            }
        }
    }
    silent.ok_or_else(|| NotFound { cluster: cluster.into(), tried, bs_list: sources.bs_list(cluster) })
}

/// Whether the cluster runs on this machine only, so that no other method can know it.
fn is_here(found: &Found) -> bool {
    found.addrs.iter().all(|a| a.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the given addresses, and remembers which methods were asked.
    struct Known {
        addrs: Vec<(Method, Vec<&'static str>)>,
        asked: Vec<Method>,
        listening: Vec<&'static str>,
    }

    impl Sources for Known {
        fn names(&mut self, _: Method) -> Outcome<String> {
            Err("not asked here".into())
        }

        fn addrs(&mut self, method: Method, _: &str) -> Outcome<SocketAddr> {
            self.asked.push(method);
            let found = self.addrs.iter().find(|(m, _)| *m == method).ok_or("knows nothing")?;
            Ok(found.1.iter().map(|a| a.parse().unwrap()).collect())
        }

        fn answers(&mut self, addr: SocketAddr) -> bool {
            self.listening.iter().any(|a| a.parse() == Ok(addr))
        }

        fn bs_list(&self, cluster: &str) -> String {
            format!("/etc/pstorage/clusters/{cluster}/bs.list")
        }
    }

    /// The result, and the methods that were asked for it.
    fn ask(
        addrs: &[(Method, Vec<&'static str>)],
        listening: &[&'static str],
    ) -> (Result<Found, NotFound>, Vec<Method>) {
        let mut known = Known { addrs: addrs.to_vec(), asked: vec![], listening: listening.to_vec() };
        (mds_of(&mut known, "pcs1"), known.asked)
    }

    const A: &str = "10.0.0.1:2510";
    const B: &str = "10.0.0.2:2510";

    #[test]
    fn the_first_that_knows_is_believed_and_no_other_asked() {
        let (found, asked) = ask(&[(Method::DnsSrv, vec![A, B, A]), (Method::Avahi, vec![B])], &[]);
        assert_eq!(found.map(|f| (f.by, f.addrs.len())), Ok((Method::DnsSrv, 2)));
        assert_eq!(asked, [Method::BsList, Method::DnsSrv]);
    }

    #[test]
    fn a_list_of_servers_that_are_gone_is_completed() {
        let known = [(Method::BsList, vec![A]), (Method::Avahi, vec![A, B])];
        let (found, asked) = ask(&known, &[B]);
        assert_eq!(found.map(|f| (f.by, f.addrs.len())), Ok((Method::BsList, 2)));
        assert_eq!(asked, ADDRESS_METHODS);
        let (found, asked) = ask(&known, &[A]);
        assert_eq!((found.map(|f| f.addrs.len()), asked), (Ok(1), vec![Method::BsList]));
        // bs.list alone is better than nothing: its servers may come back.
        assert_eq!(ask(&known[..1], &[]).0.map(|f| f.addrs.len()), Ok(1));
        let local = [(Method::BsList, vec!["127.0.0.1:2510"]), (Method::Avahi, vec![B])];
        assert_eq!(ask(&local, &[]).1, [Method::BsList]);
    }

    #[test]
    fn when_none_knows_all_are_named_with_what_to_do() {
        let error = ask(&[], &[]).0.unwrap_err().to_string();
        for part in [
            "'pcs1'",
            "bs.list: knows",
            "DNS SRV records: knows",
            "Avahi: knows",
            "pstorage discover",
            "--etc",
        ] {
            assert!(error.contains(part), "'{part}' is not in: {error}");
        }
    }
}
