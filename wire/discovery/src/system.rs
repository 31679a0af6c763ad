//! The sources of names and addresses on this machine.

use crate::dns::Resolver;
use crate::find::{ADDRESS_METHODS, Method, Outcome, Sources};
use crate::{bs_list, mdns, mds_list};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// If a server in bs.list accepts a connection within this time, no other method is asked.
const ANSWERS_WITHIN: Duration = Duration::from_millis(700);

/// Reads files below `etc`, and asks the servers of /etc/resolv.conf and the networks of this machine.
pub struct System {
    etc: PathBuf,
    /// What is wrong with bs.list. It is reported if another method finds the cluster, so that no error mentions it.
    bs_list_error: Option<String>,
}

impl System {
    pub fn new(etc: &Path) -> System {
        System { etc: etc.into(), bs_list_error: None }
    }
}

impl Sources for System {
    fn names(&mut self, method: Method) -> Outcome<String> {
        let mut found = match method {
            Method::DnsTxt => resolver()?.clusters_by_txt().map_err(|e| e.to_string())?,
            Method::ZoneTransfer => resolver()?.clusters_by_transfer().map_err(|e| e.to_string())?,
            Method::Avahi => mdns::browse(None)?.into_iter().map(|server| server.cluster).collect(),
            Method::BsList => bs_list::clusters(&self.etc)?,
            Method::DnsSrv => return Err("SRV records provide addresses, not cluster names".into()),
            Method::MdsList => return Err("mds.list provides addresses, not cluster names".into()),
        };
        found.sort();
        found.dedup();
        if found.is_empty() {
            return Err(match method {
                Method::Avahi => format!("no server answered within {} s", mdns::WITHIN.as_secs()),
                _ => format!("no cluster below {}", self.etc.join("clusters").display()),
            });
        }
        Ok(found)
    }

    fn addrs(&mut self, method: Method, cluster: &str) -> Outcome<SocketAddr> {
        wire::check_cluster_name(cluster)?;
        let nothing = match method {
            Method::BsList => format!("no address in {}", self.bs_list(cluster)),
            Method::MdsList => format!("no address in {}", mds_list::path(&self.etc, cluster).display()),
            _ => format!("no metadata server of '{cluster}' answered within {} s", mdns::WITHIN.as_secs()),
        };
        let found = match method {
            Method::BsList => {
                bs_list::read(&self.etc, cluster).inspect_err(|why| self.bs_list_error = Some(why.clone()))?
            }
            Method::MdsList => mds_list::read(&self.etc, cluster),
            Method::DnsSrv => resolver()?.mds_of(cluster).map_err(|e| e.to_string())?,
            Method::Avahi => mdns::browse(Some(cluster))?.into_iter().map(|server| server.addr).collect(),
            Method::DnsTxt | Method::ZoneTransfer => {
                return Err("provides cluster names, not addresses".into());
            }
        };
        if found.is_empty() {
            return Err(nothing);
        }
        self.bs_list_error.take().unwrap_or_default().lines().for_each(shards::input::warn);
        Ok(found)
    }

    fn answers(&mut self, addr: SocketAddr) -> bool {
        TcpStream::connect_timeout(&addr, ANSWERS_WITHIN).is_ok()
    }

    fn bs_list(&self, cluster: &str) -> String {
        bs_list::path(&self.etc, cluster).display().to_string()
    }

    /// The newer file comes first: an administrator's change takes effect at once, and servers that have left the cluster
    /// since then cost no time. A host without a bs.list is set up for DNS, so that comes first there.
    fn address_methods(&self, cluster: &str) -> Vec<Method> {
        use Method::{Avahi, BsList, DnsSrv, MdsList};
        let Ok(reported) = mds_list::path(&self.etc, cluster).metadata().and_then(|file| file.modified())
        else {
            return ADDRESS_METHODS.into();
        };
        match bs_list::modified(&self.etc, cluster) {
            Some(edited) if edited < reported => vec![MdsList, BsList, DnsSrv, Avahi],
            Some(_) => vec![BsList, MdsList, DnsSrv, Avahi],
            None => vec![BsList, DnsSrv, MdsList, Avahi],
        }
    }

    fn is_bs_list_refused(&self, cluster: &str) -> bool {
        wire::check_cluster_name(cluster).is_ok() && bs_list::refusal(&self.etc, cluster).is_some()
    }
}

fn resolver() -> Result<Resolver, String> {
    Resolver::from_file(Path::new(RESOLV_CONF)).map_err(|e| e.to_string())
}
