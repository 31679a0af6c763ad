//! Why a set-up command does not do what it was asked. Each text ends with what to do instead.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use wire::{CsId, MdsId};

#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    // Devices.
    #[error("{0} and {1} are the same device, or one is a part of the other")]
    Overlap(PathBuf, PathBuf),
    #[error("{0} and {1} have the same file system: one is a copy of the other, or another path to it")]
    SameFileSystem(PathBuf, PathBuf),
    #[error(
        "{device} holds {held}, which the cluster still lists, so it is never wiped. Device names may have changed: see \
         'lsblk -f'. To free it, use remove-disk, replace-ssd or 'host remove'"
    )]
    HoldsMember { device: PathBuf, held: String },
    #[error("{0} is not blank: it holds {1}. --wipe destroys that")]
    NotBlank(PathBuf, String),
    #[error(
        "{0} has the file system that belongs on {1}, where {2} is mounted. If it is the same drive under a new name, stop \
         its server, unmount {1}, and repeat the command"
    )]
    PlaceIsTaken(PathBuf, PathBuf, String),
    #[error("{0} holds CS#{1}, which was removed from the cluster. --wipe destroys it")]
    HoldsRemoved(PathBuf, CsId),
    #[error("{0} holds CS#{1} of another cluster, '{2}'. --wipe destroys it")]
    HoldsForeign(PathBuf, CsId, String),
    #[error("{0} holds CS#{1} of another cluster, '{2}', which is a server of this host")]
    HoldsNeighbour(PathBuf, CsId, String),
    #[error("{0} holds CS#{1}, which runs on {2}: stop it there first")]
    RunsElsewhere(PathBuf, CsId, String),
    #[error("{0} is too small for the journals of {1} shards: reduce --shards, or specify --journal")]
    TooManyShards(PathBuf, u16),
    #[error(
        "{0} has no space for the journal of {1}: name another SSD, or none, or shrink a read cache there (configure-cs)"
    )]
    SsdIsFull(PathBuf, PathBuf),

    // What was asked, and what is there.
    #[error("{subject} has {found}, which differs from {option}. Leave that option out, or {remedy}")]
    Differs { subject: String, found: String, option: &'static str, remedy: String },
    #[error("this host may not run chunk servers: that needs the role cs (set-role)")]
    NeedsCsRole,
    #[error("--mds needs a token with the role mds or admin")]
    NeedsMdsRole,
    #[error("{0} needs the role admin (set-role)")]
    NeedsAdmin(&'static str),
    #[error(
        "removing a chunk server needs the role admin: run 'pstorage rm-cs' on such a host (with -f for a dead disk), and \
         then repeat this command"
    )]
    RemovalNeedsAdmin,
    #[error(
        "this host has no valid key of cluster '{0}': specify a token of 'pstorage make-token --role admin --join'"
    )]
    NeedsToken(String),
    #[error(
        "this host has servers of a cluster '{cluster}', and a key that the token's cluster refuses. If the host was \
         removed, first run 'pstorage host remove {host}' here. If only its key was revoked, delete {key}; if that is \
         another cluster of the same name, remove its servers too"
    )]
    KeyIsRefused { cluster: String, host: String, key: PathBuf },

    // Chunk servers.
    #[error("there is no CS#{0}: 'pstorage stat' lists them")]
    NoSuchCs(CsId),
    #[error("{0} is in use on this host: stop the program that listens there ('ss -ltnp' shows it)")]
    PortInUse(std::net::SocketAddr),
    #[error("CS#{0} is on {1}: run this command there")]
    OnOtherHost(CsId, String),
    #[error(
        "{0} is not the disk of a chunk server of this host: see 'pstorage list-drives', and name its number"
    )]
    NoServerOn(PathBuf),
    #[error("{0}. Name its chunk server by the number that 'pstorage list-drives' shows")]
    NeedsNumber(system::Error),
    #[error(
        "CS#{0} can't be read ({1}). If its disk is dead, use 'remove-disk {0}' or replace-disk; else mount it (add-disk)"
    )]
    Unreadable(CsId, String),
    #[error("CS#{0} has not reported to the cluster: see its log, and 'pstorage explain CS#{0}'")]
    NotActive(CsId),
    #[error("the cluster still counts CS#{0} as running")]
    StillActive(CsId),
    #[error("start {0}, so that no replica is dropped")]
    Declined(String),
    #[error("afterwards / has {0}. Add disks first, or accept fewer replicas with --force")]
    TooFewLeft(String),
    #[error("the cluster can't spare {0} for a restart: {1}. With --force, guests wait meanwhile")]
    NotSpared(String, String),
    #[error("{0} is the disk of CS#{1} itself: --wipe formats it again")]
    OwnDisk(PathBuf, CsId),
    #[error("{0} is the disk of CS#{1}. To go on without a new one, run 'pstorage remove-disk {2}'")]
    DiskOfMember(PathBuf, CsId, CsId),

    // SSDs.
    #[error(
        "the journal of CS#{0} was in {1}, which is gone too: specify --journal DEVICE or --no-journal. If only the SSD has \
         failed, use 'pstorage replace-ssd {0} DEVICE'"
    )]
    SsdIsGoneToo(CsId, PathBuf),
    #[error(
        "the journals of CS#{0} are in {1}: name that SSD with --journal. If it is dead, run 'pstorage join', then \
         'pstorage replace-ssd {0} DEVICE'"
    )]
    SsdIsMissing(CsId, PathBuf),
    #[error("CS#{0} uses no SSD: 'pstorage configure-cs --journal' gives it one")]
    HasNoSsd(CsId),
    #[error("{0} is below {1}: name the old SSD by the number of a chunk server, and a new place outside it")]
    BelowOldSsd(PathBuf, PathBuf),
    #[error("no chunk server of this host uses {0}: see 'pstorage list-drives', and name the number of one")]
    UnusedSsd(String),
    #[error(
        "the SSD of {0} is not mounted, but {1} still has its journals. Mount it ('pstorage join'), or give them up with --lost"
    )]
    SsdIsUnmounted(PathBuf, PathBuf),
    #[error("CS#{0} has left the cluster, but not this host: run 'pstorage remove-disk {0}' first")]
    NotRetired(CsId),
    #[error("CS#{0} uses that SSD, but its own disk can't be read: run 'pstorage remove-disk {0}' first")]
    DiskIsDead(CsId),
    #[error("the directory of CS#{0} has to be emptied, but holds {1}: move that away")]
    Nested(CsId, PathBuf),
    #[error("{0}. If the journal is damaged, --lost creates the server anew")]
    NotMoved(String),

    // Hosts.
    #[error(
        "{from} can't connect to {to}. Let the firewalls pass TCP ports {ports} between all hosts, and check the address. \
         --no-network-check skips this test"
    )]
    Blocked { from: String, to: SocketAddr, ports: String },
    #[error("this host has no route to the cluster: specify -a")]
    NoRoute,
    #[error("this host no longer has the address {0}: run 'pstorage host set-address IP'")]
    AddressIsGone(IpAddr),
    #[error(
        "no other metadata server answers. If all hosts have new addresses, see 'pstorage recover-mds --help'"
    )]
    NoPeers,
    #[error("MDS#{0} has not caught up: check that the other hosts reach {1} and the next port")]
    NotVoting(MdsId, SocketAddr),
    #[error(
        "the cluster does not list MDS#{0}. If that server was removed, move {1} away, and 'join' creates a new one"
    )]
    NotListed(MdsId, PathBuf),
    #[error("there is no MDS#{0}: 'pstorage stat' lists them")]
    NoSuchMds(MdsId),
    #[error("the cluster knows no host '{0}': see 'pstorage host list'")]
    NoSuchHost(String),
    #[error("{0} is this host: run the command on one that stays")]
    OwnHost(String),
    #[error("several hosts are called {0}: use remove-disk, rm-mds and deauth-node, which take numbers")]
    AmbiguousHost(String),
    #[error("on {0}, {1}. Move its guests and targets to other hosts, or cut them off with --force")]
    HostInUse(String, String),
    #[error("the disk daemon does not answer: see {0}")]
    NoDiskDaemon(PathBuf),
}

impl From<Refusal> for String {
    fn from(refusal: Refusal) -> String {
        refusal.to_string()
    }
}

/// For any error from before the first step.
pub fn unchanged(why: String) -> String {
    format!("{}. Nothing was changed", why.trim_end_matches('.').trim_end_matches(". Nothing was changed"))
}
