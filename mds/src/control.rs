//! The identity of a metadata server: `DIR/control.json`.
//!
//! It is written by `make-mds` or `add-mds`, before the server runs for the first time. The server replaces it only to
//! record a higher feature level. What else changes (the members of the quorum, their addresses) is in the raft log
//! and its snapshots.
//!
//! Invariants:
//! - `id` is never given to two directories: the first servers are numbered by `make-mds -I`, later ones by the
//!   running quorum (`MdsRequest::AddMds`). A lost directory is replaced by a server with a new id, because a server
//!   that forgot its vote could elect a second master;
//! - `bootstrap` is true exactly for the servers that make up the first quorum; all of them were given the same
//!   `peers`. Every other server starts with an empty log and learns everything from the master.

use crate::legacy;
use nix::fcntl::Flock;
use serde::{Deserialize, Serialize};
use shards::control::Kind;
use shards::text::{at, none_if_missing};
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use wire::auth::Foundation;
use wire::{ClusterId, ClusterInfo, FeatureLevel, MdsId};

/// Keys and password of a new cluster; see [`write_foundation`].
pub const FOUNDATION: &str = "foundation";
const FOUNDATION_MAGIC: [u8; 8] = *b"PSFOUND1";
/// At feature level 1; each level adds one. Trial builds from before 0.1 wrote 1.
const FORMAT: u32 = 2;
pub const KIND: Kind = Kind {
    service: "mds",
    name: "metadata server",
    format: FORMAT,
    newest_format: format_at(FeatureLevel::NEWEST),
    make: "make-mds",
    add: "add-mds",
};
/// Default port for clients and chunk servers; the port between metadata servers is one above.
pub const DEFAULT_PORT: u16 = discovery::DEFAULT_MDS_PORT;

const fn format_at(level: FeatureLevel) -> u32 {
    FORMAT + level.0 as u32 - 1
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MdsControl {
    pub format: u32,
    /// Always "mds", so that a person or a program sees what the directory is.
    pub service: String,
    pub cluster: String,
    #[serde(default = "legacy::first_level")]
    pub feature_level: FeatureLevel,
    /// `None` only in an old directory, and before [`MdsControl::with_cluster_info`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    pub id: MdsId,
    /// 32 random hexadecimal digits: tell apart two directories with one id.
    pub uuid: String,
    /// Where clients and chunk servers reach this server.
    pub addr: SocketAddr,
    /// Where the other metadata servers reach it.
    pub raft_addr: SocketAddr,
    /// Whether this server belongs to the first quorum, which is `peers`.
    pub bootstrap: bool,
    /// The servers known when this one was made, itself included if it is part of the first quorum.
    pub peers: Vec<MdsPeer>,
    /// Size of the log's journal when it is made.
    pub journal_bytes: u64,
    /// It was made as a witness. Once it has run, the flag in the cluster's state counts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// It was made for a cluster with `net.encrypt=off`. Once the cluster's state has that setting, that counts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain: bool,
}

/// Room for 65,000 single changes (a block each) between two snapshots of the state, and for 160,000 while one is
/// written: 20 s of 8,000 a second. The first start writes all of it, which takes a hard disk some seconds.
const JOURNAL_BYTES: u64 = 1 << 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MdsPeer {
    pub id: MdsId,
    pub addr: SocketAddr,
    pub raft_addr: SocketAddr,
}

/// The address for other metadata servers that goes with `addr`: the same host, one port above.
pub fn raft_addr_of(addr: SocketAddr) -> Result<SocketAddr, String> {
    if addr.ip().is_unspecified() || addr.ip().is_multicast() {
        return Err(format!("{addr}: other hosts can't reach this address; specify the one that they use"));
    }
    match addr.port() {
        0 | u16::MAX => Err(format!(
            "{addr}: the port must be between 1 and 65534, since the port above is used between metadata servers"
        )),
        port => Ok(SocketAddr::new(addr.ip(), port + 1)),
    }
}

impl MdsPeer {
    /// A server at `addr` with the usual second port.
    pub fn at(id: MdsId, addr: SocketAddr) -> Result<MdsPeer, String> {
        Ok(MdsPeer { id, addr, raft_addr: raft_addr_of(addr)? })
    }
}

impl MdsControl {
    /// The control file of a server of a new cluster, whose first quorum is `peers`. `make-mds -I` gives one peer.
    /// Panics when `id` is not among the peers.
    pub fn first_quorum(cluster: &str, uuid: String, id: MdsId, peers: &[MdsPeer]) -> MdsControl {
        let me = *peers.iter().find(|p| p.id == id).expect("a server of the first quorum is among its peers");
        MdsControl { bootstrap: true, ..Self::new(cluster, uuid, me, peers) }
    }

    /// The control file of a server that joins a running quorum, which gave it its id. `peers`: servers to start with.
    pub fn joining(cluster: &str, uuid: String, me: MdsPeer, peers: &[MdsPeer]) -> MdsControl {
        Self::new(cluster, uuid, me, peers)
    }

    fn new(cluster: &str, uuid: String, me: MdsPeer, peers: &[MdsPeer]) -> MdsControl {
        MdsControl {
            format: format_at(FeatureLevel::OLDEST),
            service: "mds".into(),
            cluster: cluster.into(),
            feature_level: FeatureLevel::OLDEST,
            cluster_id: None,
            id: me.id,
            uuid,
            addr: me.addr,
            raft_addr: me.raft_addr,
            bootstrap: false,
            peers: peers.to_vec(),
            journal_bytes: JOURNAL_BYTES,
            witness: false,
            plain: false,
        }
    }

    pub fn cluster_info(&self) -> ClusterInfo {
        ClusterInfo { level: self.feature_level, id: self.cluster_id }
    }

    /// With the cluster's level and identity, which a new directory needs. All servers of a first quorum must be given the same.
    pub fn with_cluster_info(self, cluster_info: ClusterInfo) -> MdsControl {
        MdsControl {
            format: format_at(cluster_info.level),
            feature_level: cluster_info.level,
            cluster_id: cluster_info.id,
            ..self
        }
    }

    /// Reads and checks `dir/control.json`, of any release. Whoever changes the directory needs [`MdsControl::check_level`].
    pub fn load(dir: &Path) -> Result<MdsControl, String> {
        KIND.read(dir, MdsControl::check)
    }

    /// Refuses a directory that has to be migrated before this program writes to it.
    pub fn check_level(&self, dir: &Path) -> Result<(), String> {
        match self.feature_level < FeatureLevel::OLDEST {
            true => Err(format!(
                "{}: {}",
                dir.display(),
                wire::legacy::too_old(self.feature_level, &self.cluster)
            )),
            false => Ok(()),
        }
    }

    fn check(&self) -> Result<(), String> {
        wire::check_cluster_name(&self.cluster)?;
        self.cluster_info().check()?;
        if self.cluster_id.is_none() && self.feature_level >= FeatureLevel::OLDEST {
            return Err("'cluster_id' is missing".into());
        }
        if self.id.0 == 0 {
            return Err("id 0 is not a metadata server's".into());
        }
        if self.bootstrap && !self.peers.iter().any(|p| p.id == self.id) {
            return Err(format!("MDS#{} is not among the peers of its first quorum", self.id));
        }
        Ok(())
    }
}

/// Makes the directory of a new metadata server. `foundation`: for the first quorum of a cluster with a password.
/// Refuses a directory that is in use, and says by what.
pub fn create(dir: &Path, control: &MdsControl, foundation: Option<&Foundation>) -> Result<(), String> {
    control.check()?;
    control.check_level(dir)?;
    KIND.make_ready(dir)?;
    // An interrupted make-mds may have left one.
    none_if_missing(std::fs::remove_file(dir.join(FOUNDATION))).map_err(at(dir))?;
    foundation.map_or(Ok(()), |foundation| write_foundation(dir, foundation))?;
    // Last: a crash leaves either no server or a whole one.
    shards::control::write(dir, control)
}

/// One process per directory. The lock ends with the process, however it ends. `None` if another one holds it.
pub(crate) fn lock(dir: &Path) -> Result<Option<Flock<File>>, String> {
    shards::predecessor::lock_directory(dir).map_err(at(&dir.join("lock")))
}

/// Writes keys and password of a new cluster beside the control file of a server of its first quorum: magic, CRC-32 of
/// the rest, rkyv. Only root can read the file, as it holds the cluster's secrets.
fn write_foundation(dir: &Path, foundation: &Foundation) -> Result<(), String> {
    let path = dir.join(FOUNDATION);
    let body = wire::encode!(foundation);
    let bytes = [FOUNDATION_MAGIC.as_slice(), &wire::crc(&body).to_le_bytes(), &[0; 4], &body].concat();
    shards::ring::replace_secret(&path, &bytes).map_err(at(&path))
}

/// `None` in clusters without a password, and for servers that were added later.
pub fn read_foundation(dir: &Path) -> Result<Option<Box<Foundation>>, String> {
    let path = dir.join(FOUNDATION);
    let Some(bytes) = none_if_missing(std::fs::read(&path)).map_err(at(&path))? else { return Ok(None) };
    let body = bytes.strip_prefix(&FOUNDATION_MAGIC).and_then(|rest| rest.split_at_checked(8));
    let decoded = match body {
        Some((head, body)) if head[..4] == wire::crc(body).to_le_bytes() => wire::decode!(Foundation, body),
        Some(_) => Err("its checksum is wrong".into()),
        None => Err("not a foundation of this version".into()),
    };
    decoded.map(|f| Some(Box::new(f))).map_err(|why| KIND.damaged(&path, &why))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(cluster: &str) -> MdsControl {
        let peer = MdsPeer::at(MdsId(1), "127.0.0.1:2510".parse().unwrap()).unwrap();
        MdsControl::first_quorum(cluster, "00".repeat(16), MdsId(1), &[peer])
            .with_cluster_info(ClusterInfo::of_new_cluster([2; 16]))
    }

    #[test]
    fn a_directory_is_made_once() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("mds");
        // A crash has interrupted the first attempt.
        std::fs::create_dir(&at).unwrap();
        for left in [FOUNDATION, "control.new"] {
            std::fs::write(at.join(left), "half").unwrap();
        }
        create(&at, &card("pcs1"), None).unwrap();
        assert!(read_foundation(&at).unwrap().is_none());
        assert_eq!(MdsControl::load(&at).unwrap(), card("pcs1"));
        let again = create(&at, &card("pcs2"), None).unwrap_err();
        assert!(again.contains("already belongs to mds 1 of cluster 'pcs1'"), "{again}");
    }

    #[test]
    fn refusals_name_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("stuff"), "x").unwrap();
        assert!(create(dir.path(), &card("pcs1"), None).unwrap_err().contains("'stuff'"));
        assert!(create(&dir.path().join("a"), &card("p c"), None).unwrap_err().contains("' '"));
        let nameless = MdsControl { cluster_id: None, ..card("pcs1") };
        assert!(create(&dir.path().join("a"), &nameless, None).unwrap_err().contains("'cluster_id'"));
        let old = MdsControl { feature_level: FeatureLevel(FeatureLevel::OLDEST.0 - 1), ..card("pcs1") };
        assert!(create(&dir.path().join("a"), &old, None).unwrap_err().contains("upgrade --offline"));
        assert!(!dir.path().join("a").exists());
        let missing = MdsControl::load(&dir.path().join("b")).unwrap_err();
        assert!(missing.contains("not the directory of a metadata server"), "{missing}");
        let at = dir.path().join("c");
        create(&at, &card("pcs1"), None).unwrap();
        let file = at.join("control.json");
        let ours = std::fs::read_to_string(&file).unwrap();
        for (format, said) in [("99", "format 99"), ("1", "trial build from before 0.1")] {
            let [from, to] = [&*KIND.newest_format.to_string(), format].map(|n| format!("\"format\": {n}"));
            std::fs::write(&file, ours.replace(&from, &to)).unwrap();
            let refused = MdsControl::load(&at).unwrap_err();
            assert!(refused.contains(said), "{refused}");
        }
        std::fs::write(&file, "{").unwrap();
        assert!(MdsControl::load(&at).is_err());
    }

    #[test]
    fn a_foundation_comes_back_or_is_refused() {
        use std::os::unix::fs::PermissionsExt;
        use wire::auth::{Authority, PasswordDigest, PasswordSalt, public_key};
        let dir = tempfile::tempdir().unwrap();
        assert!(read_foundation(dir.path()).unwrap().is_none());
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        let authority = Authority::new([1; 32]);
        let founder = authority.certify("pcs1", wire::NodeId(1), "host", public_key(&[2; 32]));
        let password = PasswordDigest::new("secret", salt).unwrap();
        let foundation = Foundation { cluster: "pcs1".into(), authority, password, founder };
        write_foundation(dir.path(), &foundation).unwrap();
        assert_eq!(*read_foundation(dir.path()).unwrap().unwrap(), foundation);
        let path = dir.path().join(FOUNDATION);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(read_foundation(dir.path()).unwrap_err().contains("checksum"));
        std::fs::write(&path, "junk").unwrap();
        assert!(read_foundation(dir.path()).is_err());
    }
}
