//! What a client needs to know to join a cluster, and its time limits.

use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::Credentials;

#[derive(Clone, Debug)]
pub struct ClientConfig {
    pub cluster: String,
    pub credentials: Credentials,
    /// Metadata servers to ask, as discovered; they name the master.
    pub mds: Vec<SocketAddr>,
    /// This machine's name, shown by `pstorage stat`.
    pub host: String,
    /// Where the client is mounted, or what program uses the library; shown by `pstorage stat`.
    pub mount_point: String,
    /// How long a request waits through failures before it ends with an error.
    pub io_timeout: Duration,
    /// How long the first contact with the cluster may take.
    pub start_timeout: Duration,
    /// A server that owes answers and is silent this long counts as unreachable. The cluster can change it.
    pub silence: Duration,
    /// How long an open waits for another client to close the file.
    pub busy_wait: Duration,
    /// A request that takes longer is logged.
    pub slow_request: Duration,
    /// A read cache on a local SSD.
    pub cache: Option<CacheConfig>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CacheConfig {
    /// The cache file. Only this client may use it.
    pub path: String,
    pub bytes: u64,
    /// The use within the window at which a block is cached.
    pub admit_at_uses: u8,
}

impl CacheConfig {
    pub fn new(path: impl Into<String>, bytes: u64) -> Self {
        CacheConfig { path: path.into(), bytes, admit_at_uses: crate::core::ADMIT_AT_USES }
    }
}

impl ClientConfig {
    pub fn new(cluster: &str, credentials: Credentials, mds: Vec<SocketAddr>) -> Self {
        ClientConfig {
            cluster: cluster.to_string(),
            credentials,
            mds,
            host: String::new(),
            mount_point: String::new(),
            io_timeout: Duration::from_secs(60),
            start_timeout: Duration::from_secs(15),
            silence: wire::SILENCE_TIMEOUT,
            busy_wait: Duration::from_secs(1),
            slow_request: Duration::from_secs(1),
            cache: None,
        }
    }
}

/// Time between KeepAlive messages.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The interval at which silence, deadlines and unsent sizes are checked.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// How long a size reached by writes may stay unknown to the MDS.
pub(crate) const EXTEND_AFTER: Duration = Duration::from_secs(1);
/// How long the time of the last write may, if the file has not grown.
pub(crate) const TELL_TIMES_EVERY: Duration = Duration::from_secs(10);
/// The same after a flush. Guests flush all the time, and each report is a commit of the metadata servers.
pub(crate) const TELL_FLUSHED_EVERY: Duration = Duration::from_secs(1);
