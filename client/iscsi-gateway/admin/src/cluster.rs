//! Options that daemon and command share: which cluster to work on, and where the gateway of this host listens.

use crate::settings::{self, Settings};
use crate::{Error, Result, control};
use client::{ClientConfig, Cluster};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(clap::Args)]
pub struct Options {
    /// Name of the cluster. Not needed on a host with one cluster.
    #[arg(short = 'c', long = "cluster", env = "PSTORAGE_NAME", value_parser = wire::parse_cluster_name)]
    cluster: String,
    /// Directory of the configuration.
    #[arg(long, env = "PSTORAGE_ETC", default_value = "/etc/pstorage")]
    etc: PathBuf,
    /// Socket between pstorage-iscsi and the gateway of this host. [default: /run/pstorage-iscsi-CLUSTER.sock]
    #[arg(long, env = "PSTORAGE_ISCSI_SOCKET")]
    socket: Option<PathBuf>,
    /// How long requests, and the start of a gateway, wait during an outage before they fail; or 'forever'.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60,
          value_parser = client::wait::parse_timeout)]
    timeout_s: u64,
}

impl Options {
    pub fn settings(&self) -> Result<Settings> {
        settings::load(&self.etc)
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_s)
    }

    pub fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| control::default_socket(&self.cluster))
    }

    /// `program`: our name in the cluster's list of clients. `busy_wait`: how long to wait for files that others have.
    pub fn connect(&self, program: &str, busy_wait: Duration) -> Result<Cluster> {
        self.connect_to(
            client::setup::load(&self.etc, &self.cluster).map_err(Error::Refused)?,
            program,
            busy_wait,
        )
    }

    /// Finds the cluster for a gateway, which may start before the servers do.
    pub fn wait_for_config(&self) -> Result<ClientConfig> {
        client::setup::load_within(&self.etc, &self.cluster, self.timeout()).map_err(Error::Refused)
    }

    pub fn connect_to(
        &self,
        mut config: ClientConfig,
        program: &str,
        busy_wait: Duration,
    ) -> Result<Cluster> {
        config.mount_point = program.into();
        config.busy_wait = busy_wait;
        config.io_timeout = self.timeout();
        let keyring = client::keys::Keyring::on_host(&self.etc, &self.cluster);
        let etc = self.etc.clone();
        Cluster::connect_with(config, move |core| core.with_keys(keyring).with_mds_list(&etc))
            .inspect(Cluster::declare_user)
            .map_err(Error::cluster(&self.name()))
    }

    /// The address at which other hosts reach this one: the one from which it reaches the metadata servers.
    pub fn own_address(&self) -> Result<IpAddr> {
        let config = client::setup::load(&self.etc, &self.cluster).map_err(Error::Refused)?;
        client::setup::own_address(&config.mds).ok_or_else(|| {
            Error::Refused(
                "no route to the metadata servers: specify an address with --gateway-address".into(),
            )
        })
    }

    pub fn close(&self, cluster: Cluster) -> Result {
        cluster.close().map_err(Error::cluster(&self.name()))
    }

    fn name(&self) -> String {
        format!("cluster '{}'", self.cluster)
    }
}
