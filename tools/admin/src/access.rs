//! How this host finds a cluster and authenticates to it.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use discovery::{Found, System};
use shards::input::{self, TextFile};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use wire::NodeId;
use wire::auth::Credentials;

/// A cluster, and the directory of this host's keys and settings. Each call reads the files again, because the key is
/// renewed while a program runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Access {
    pub cluster: String,
    pub etc: PathBuf,
}

impl Access {
    pub fn dir(&self) -> PathBuf {
        self.etc.join("clusters").join(&self.cluster)
    }

    /// The metadata servers, and how they were found.
    pub fn find(&self) -> Result<Found> {
        Ok(discovery::find::mds_of(&mut System::new(&self.etc), &self.cluster)?)
    }

    pub fn link(&self) -> Result<MdsLink> {
        // A bad key is reported before the search, which can take seconds.
        let mut link = self.link_to(&[])?;
        link.know(self.find()?.addrs);
        Ok(link)
    }

    /// A link that tries only these metadata servers, and the master that they name.
    pub fn link_to(&self, servers: &[SocketAddr]) -> Result<MdsLink> {
        let credentials = Credentials::load(&self.etc, &self.cluster).map_err(Error::HostSettings)?;
        Ok(MdsLink::new(&self.cluster, credentials, servers)
            .without(self.revoked_nodes()?)
            .with_mds_list(&self.etc))
    }

    pub fn keyring(&self) -> client::keys::Keyring {
        client::keys::Keyring::on_host(&self.etc, &self.cluster)
    }

    pub fn client_config(&self) -> Result<client::ClientConfig> {
        client::setup::load(&self.etc, &self.cluster).map_err(Error::HostSettings)
    }

    pub fn revoked_nodes_path(&self) -> PathBuf {
        self.dir().join("taken_out")
    }

    /// The nodes that were revoked from this host. Servers can't be asked, because they may run on such a node.
    pub fn revoked_nodes(&self) -> Result<BTreeSet<NodeId>> {
        let wrong =
            |text: &str| format!("'{}' is not the number of a node: correct it", input::excerpt(text));
        let node = |text: &str| text.parse().map(NodeId).map_err(|_| wrong(text));
        let file = TextFile::read_or_empty(&self.revoked_nodes_path())
            .map_err(|error| Error::HostSettings(error.into()))?;
        Ok(file.values(node).map_err(Error::HostSettings)?.into_iter().collect())
    }
}
