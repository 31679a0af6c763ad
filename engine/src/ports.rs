//! Chooses the ports of a chunk server's shards. A shard keeps its port, and asks for one only at its first start, or if
//! another program has taken its own.
//!
//! The shards of a new server get consecutive ports. A server *claims* a port by binding an abstract Unix address, which
//! only one process can do, so servers that start together never choose the same.

use crate::control::CsControl;
use crate::host_list;
use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Below the ports of Kubernetes (from 30000) and those of outgoing connections (from 32768), and above those of NFS's
/// mountd (20048) and of Pacemaker's lock manager (21064).
pub const PORTS: Range<u16> = 23_000..24_000;
/// In a shard's directory.
pub const FILE: &str = "port";
/// Servers with consecutive numbers begin their search at least so far apart.
const STRIDE: u16 = 4;

pub fn parse(bytes: &[u8]) -> Option<u16> {
    std::str::from_utf8(bytes).ok()?.trim().parse().ok()
}

/// The ports that the shards of the server in `dir` keep.
pub fn kept(dir: &Path) -> Vec<u16> {
    let of_shard = |shard| dir.join(CsControl::shard_dir(shard));
    let shards = (0..=u16::MAX).map(of_shard).take_while(|shard| shard.exists());
    shards.filter_map(|shard| parse(&std::fs::read(shard.join(FILE)).ok()?)).collect()
}

/// Shared by the shards of a server.
#[derive(Clone, Debug)]
pub struct Ports(Arc<Mutex<Chooser>>);

#[derive(Debug)]
struct Chooser {
    etc: PathBuf,
    ip: IpAddr,
    shards: u16,
    /// Where the search begins, within [`PORTS`].
    offset: usize,
    /// The server is new, and no shard has asked yet.
    needs_row: bool,
    /// For each shard of a new server, until it has asked.
    row: Vec<Option<u16>>,
    claims: Vec<UnixDatagram>,
    /// The name that only one process of this server holds, and its socket.
    own_name: String,
    own_claim: Option<UnixDatagram>,
}

impl Ports {
    pub fn new(dir: &Path, etc: &Path, control: &CsControl) -> Ports {
        let host = shards::text::hex(&control.host_id);
        // Clusters can have the same name. An upgrade gives a running server an identity, and a recovery changes its first half.
        let identity = control.cluster_id.filter(|id| !id.is_upgraded()).map(|id| id.0[8..].to_vec());
        let cluster = wire::crc(&[control.cluster.as_bytes(), &identity.unwrap_or_default()].concat());
        let own_name = format!("{host}/{cluster:08x}/cs{}", control.id);
        let stride = usize::from(control.shards).next_multiple_of(STRIDE.into());
        Ports(Arc::new(Mutex::new(Chooser {
            etc: etc.into(),
            ip: control.ip,
            shards: control.shards,
            // By the server's number, so that a new server avoids the ports of the one that it replaces.
            offset: control.id.0.saturating_sub(1) as usize % (PORTS.len() / stride).max(1) * stride,
            needs_row: kept(dir).is_empty(),
            row: Vec::new(),
            claims: Vec::new(),
            own_claim: claim(&own_name),
            own_name,
        })))
    }

    /// A port that is free now, and that no other server of this host keeps. `None`: the range has none.
    pub fn choose(&self, shard: u16) -> Option<u16> {
        let mut chooser = self.0.lock().expect("choosing does not panic");
        if std::mem::take(&mut chooser.needs_row) {
            let shards = chooser.shards;
            let first = chooser.claim_row(0, shards);
            chooser.row = (0..shards).map(|shard| Some(first? + shard)).collect();
        }
        let in_row = chooser.row.get_mut(usize::from(shard)).and_then(Option::take);
        in_row.or_else(|| chooser.claim_row(shard, 1))
    }

    /// Whether this server already runs on this host, from a copy of its directory. With other ports, the cluster would
    /// take this process for a restart of that one.
    pub fn has_twin(&self) -> bool {
        let mut chooser = self.0.lock().expect("choosing does not panic");
        if chooser.own_claim.is_none() {
            chooser.own_claim = claim(&chooser.own_name);
        }
        chooser.own_claim.is_none()
    }
}

impl Chooser {
    /// Claims `count` consecutive ports, and returns the first.
    fn claim_row(&mut self, skip: u16, count: u16) -> Option<u16> {
        let dirs = host_list::read(&self.etc).unwrap_or_default();
        let taken: BTreeSet<u16> = dirs.iter().flat_map(|dir| kept(dir)).collect();
        let claim_port = |port: u16| {
            let is_allowed = PORTS.contains(&port) && !taken.contains(&port);
            let claim = is_allowed.then(|| claim(&format!("{}:{port}", self.ip)))??;
            TcpListener::bind((self.ip, port)).ok().map(|_| claim)
        };
        let (first, claims) =
            PORTS.cycle().skip(self.offset + usize::from(skip)).take(PORTS.len()).find_map(|first| {
                Some((first, (first..first + count).map(claim_port).collect::<Option<Vec<_>>>()?))
            })?;
        self.claims.extend(claims);
        Some(first)
    }
}

/// `None`: another process has the name. It is free again when that process ends.
fn claim(name: &str) -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("pstorage-claim/{name}")).ok()?).ok()
}
