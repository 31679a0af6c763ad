//! What makes this machine part of a cluster: addresses, which [`discovery`] finds, and `ETC/clusters/NAME/auth_digest.key`.
//!
//! File access and discovery happen before a shard starts, on behalf of binaries and programs that use the library.

use crate::config::ClientConfig;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use wire::auth::Credentials;

/// The first contact gets this long with any timeout: it takes an election, or several addresses that do not answer.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The default of `--etc`: env `PSTORAGE_ETC`, else /etc/pstorage.
pub fn default_etc() -> PathBuf {
    std::env::var_os("PSTORAGE_ETC").map_or_else(|| PathBuf::from("/etc/pstorage"), PathBuf::from)
}

/// The first name in `ETC/location`, or nothing. A client can do without, so it only logs an error.
pub(crate) fn room_of_host(etc: &Path) -> String {
    let read = || -> Result<Option<String>, String> {
        let file = shards::input::TextFile::read_or_empty(&etc.join("location"))?;
        file.value(|text| wire::check_location(text).map(|()| text.to_string()))
    };
    let location = read().inspect_err(|why| tracing::warn!(why, "location_not_read")).ok().flatten();
    location.unwrap_or_default().split('.').next().unwrap_or_default().into()
}

/// The clusters of which this host has a key or addresses, in order.
pub fn clusters_of_host(etc: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(etc.join("clusters")).into_iter().flatten().flatten();
    let is_known = |dir: PathBuf| {
        let mut files = [wire::auth::KEY_FILE, "bs.list", "bs_list"].into_iter();
        files.any(|name| dir.join(name).try_exists().unwrap_or(dir.is_dir()))
    };
    let names = entries
        .filter(|entry| is_known(entry.path()))
        .filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| wire::check_cluster_name(name).is_ok()).collect();
    names.sort();
    names
}

/// Adds `--cluster` to a command line that lacks it, on a host with one cluster. The name becomes a part of the line so
/// that a supervisor's next child gets it too, whatever clusters the host has by then.
pub fn with_default_cluster<P: clap::CommandFactory>(mut words: Vec<OsString>) -> Vec<OsString> {
    if let Ok(given) = P::command().ignore_errors(true).try_get_matches_from(&words)
        && !given.contains_id("cluster")
        && let Some(etc) = given.get_one::<PathBuf>("etc")
        && let [only] = &clusters_of_host(etc)[..]
    {
        words.splice(1..1, ["-c".into(), only.into()]);
    }
    words
}

/// Finds cluster `name` and reads this node's key below `etc`. The error says what was tried and what to do.
pub fn load(etc: &Path, name: &str) -> Result<ClientConfig, String> {
    wire::check_cluster_name(name)?;
    let mds = discovery::mds_of(etc, name).map_err(|e| e.to_string())?;
    let mut config = ClientConfig::new(name, Credentials::load(etc, name)?, mds);
    config.host = shards::host::host_name();
    Ok(config)
}

/// [`load`] for a program that may start before the cluster does: looks for the servers until `timeout` has passed, and
/// leaves the rest of it as [`ClientConfig::start_timeout`]. A host without a key of the cluster fails at once.
pub fn load_within(etc: &Path, name: &str, timeout: Duration) -> Result<ClientConfig, String> {
    wire::check_cluster_name(name)?;
    let (began, mut logged) = (Instant::now(), String::new());
    loop {
        match load(etc, name) {
            Ok(config) => {
                let start_timeout = timeout.saturating_sub(began.elapsed()).max(MIN_START_TIMEOUT);
                return Ok(ClientConfig { start_timeout, ..config });
            }
            Err(why) if began.elapsed() >= timeout || Credentials::load(etc, name).is_err() => {
                return Err(why);
            }
            Err(why) if why != logged => {
                tracing::warn!(why, "cluster_not_found_yet");
                logged = why;
            }
            Err(_) => {}
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// The address at which others in the cluster reach this host: the one that it uses to reach the metadata servers.
pub fn own_address(mds: &[SocketAddr]) -> Option<IpAddr> {
    mds.iter().find_map(|mds| {
        let any = if mds.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(mds).ok()?; // Nothing is sent: the system only tells which address it would use.
        Some(socket.local_addr().ok()?.ip())
    })
}
