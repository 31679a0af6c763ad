//! What bears on a cluster's health and is not in its `stat`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use wire::archive::ArchiveStat;
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::drive::ServerDrives;
use wire::mds_api::{Export, HostService, MdsInfo, MdsSite, Versions, WaitingFile};
use wire::{ChunkId, ClientId, CsId, MdsId};

/// The default is that nothing is known beyond `stat`.
#[derive(Clone, Default, Debug)]
pub struct Facts {
    /// The counts of chunks are older than the last change of a server or policy.
    pub is_counting: bool,
    /// Metadata servers that are not available because their disks hang. Their processes run.
    pub stalled_mds: Vec<MdsId>,
    /// Metadata servers that are not available because they are cut from the master. Other servers reach their hosts.
    pub cut_mds: Vec<MdsId>,
    /// Chunk servers that are not active because they reach no metadata server, and their addresses, in the order of their
    /// numbers. Other chunk servers reach them.
    pub cut_cs: Vec<(CsId, IpAddr)>,
    /// The addresses and names of the hosts that reach the master only through a follower.
    pub relayed_hosts: Vec<(IpAddr, String)>,
    /// Metadata servers that answer, but stay far behind.
    pub lagging_mds: Vec<MdsId>,
    /// Metadata servers that can't write snapshots, and whose journals fill up.
    pub full_mds: Vec<MdsId>,
    /// So many of them are full that no file can be created.
    pub refuses_metadata: bool,
    /// Chunk servers hold chunks that are newer than the metadata.
    pub is_old_copy: bool,
    /// Why the master has not compared its log with the archive, and so serves nobody.
    pub unchecked_log: Option<String>,
    /// The first can't reach the second, though the master reaches both.
    pub mds_paths: Vec<(MdsId, MdsId)>,
    pub cs_paths: Vec<crate::BadLink>,
    pub client_paths: Vec<(ClientId, CsId)>,
    pub packet_losses: Vec<crate::PacketLoss>,
    /// Files whose requests wait, the longest first, and the paths of the first [`crate::MAX_NAMED`].
    pub waiting: Vec<(ClientId, WaitingFile)>,
    pub waiting_paths: Vec<String>,
    /// Where the chunk servers are, in the order of their numbers.
    pub hosts: Vec<Placed>,
    /// Chunk servers that are avoided because they are slow.
    pub slow: Vec<CsId>,
    /// Those of them in which probes have found a fault.
    pub causes: Vec<(CsId, crate::Cause)>,
    /// Chunk servers whose scrub is overdue, and how long ago its last pass began.
    pub late_scrubs: Vec<(CsId, Duration)>,
    /// The drives of the chunk servers that are down, are avoided or have warnings of SMART.
    pub drives: Vec<(CsId, ServerDrives)>,
    /// How many chunk servers take new chunks.
    pub accepting: Option<usize>,
    /// The policies in use for which those servers are in too few failure domains.
    pub without_domains: Vec<Policy>,
    /// `mds.alloc.strict_domains` is off.
    pub ignores_domains: bool,
    /// Nobody is known to have set the replicas of the root.
    pub has_unchosen_replicas: bool,
    /// They rise as hosts join.
    pub follows_hosts: bool,
    pub rooms: BTreeMap<CsId, crate::Room>,
    /// Each policy in use, with the path of a file or directory that has it. That of the root always counts.
    pub policies: Vec<(Policy, String)>,
    pub sites: Option<crate::TwoSites>,
    pub witnesses: Vec<MdsId>,
    /// Where the metadata servers say that they run.
    pub mds_places: Vec<MdsSite>,
    /// False during an upgrade, which goes on to the next host only while the cluster is healthy.
    pub checks_quorum_layout: bool,
    /// That of the root, whose other attributes are in `stat`.
    pub per_domain: u8,
    /// Each encoding that is set, with the policy and the path of a file or directory that has it.
    pub encodings: Vec<(Encoding, Policy, String)>,
    /// `None` if nothing is coded.
    pub write_reserve: Option<crate::WriteReserve>,
    /// Each `parity-tier` that is set, with such a path.
    pub parity_tiers: Vec<(u8, String)>,
    /// Coded chunks with too few fragments that are up and whole, and the paths of some of their files.
    pub chunks_lacking_fragments: u64,
    pub files_lacking_fragments: Vec<String>,
    /// Healthy chunks that survive fewer failures than one of their files asks for, and some of these files.
    pub underprotected_chunks: u64,
    pub underprotected_files: Vec<String>,
    /// Of the misplaced chunks, those with replicas in one failure domain.
    pub sharing_chunks: u64,
    /// Chunks that were copied to the same server again and again, and how often.
    pub repair_loops: Vec<(ChunkId, CsId, u32)>,
    pub backup: Option<Backup>,
    /// `None` unless chunk servers have been there for long enough to hold it.
    pub archive: Option<ArchiveStat>,
    /// Mirrors whose copies are older than they may be: the path, if it may be shown, and the lag.
    pub late_mirrors: Vec<(String, Duration)>,
    /// Mirrors whose two sides are both primaries, and whether this side is the older one.
    pub mirror_conflicts: Vec<(String, bool)>,
    /// The staging directories of imports and restores that nobody has gone on with, and for how long.
    pub abandoned_copies: Vec<(String, Duration)>,
    /// Files and directories whose last backup is older than it may be, with its age if there is one.
    pub overdue_backups: Vec<(String, Option<Duration>)>,
    /// Paths, each with the number of its backups that need a damaged or missing object.
    pub damaged_backups: Vec<(String, u64)>,
    /// Paths, each with the number of files that its last backup has left out.
    pub incomplete_backups: Vec<(String, u64)>,
    /// Paths with an [`UNCONFIRMED_REPLICAS`](crate::UNCONFIRMED_REPLICAS), each with its value.
    pub unconfirmed_replicas: Vec<(String, String)>,
    /// Servers whose clocks disagree with most others, and how many milliseconds they are ahead.
    pub skewed_clocks: Vec<(ClockOwner, i64)>,
    /// The clocks have jumped forward by this much, and what has expired by that alone is kept.
    pub clock_step_ms: Option<u64>,
    /// A recovered master does not serve clients yet, or does not know where some chunks are.
    pub recovery_waits: bool,
    /// Files that are marked as doubtful, and the paths of the first ones.
    pub marked_files: u64,
    pub marked_paths: Vec<String>,
    pub versions: Option<Versions>,
    /// Exports whose programs do not serve them, each with its file. Only the first ones have a path.
    pub unserved: Vec<(String, Export)>,
    /// The directories of started iSCSI targets that admit everybody, although nobody has said so. Only the first ones have a path.
    pub open_targets: Vec<String>,
    pub fenced_hosts: Vec<String>,
    /// The ids of the lasting tokens that both admit hosts and open the HTTP API.
    pub unrestricted_tokens: Vec<String>,
    /// The path and the host of each disk that has crashed its daemon twice.
    pub quarantined: Vec<(String, String)>,
    /// Guests that can never use their disks again, and those that wait for them.
    pub lost_guests: TroubledGuests,
    pub waiting_guests: TroubledGuests,
    /// Names of the hosts in maintenance, and the clients that run on each.
    pub maintenance: Vec<String>,
    pub services_in_maintenance: Vec<Vec<HostService>>,
    pub mds_in_maintenance: Vec<MdsId>,
    pub cs_in_maintenance: Vec<CsId>,
    /// Clients that have fallen silent, and whose sessions have yet to expire.
    pub unheard_clients: BTreeSet<ClientId>,
    /// The names of the nodes on which metadata servers have last run, in a cluster with keys.
    pub mds_nodes: Vec<(MdsId, String)>,
    /// The time until the first inactive chunk server that holds data, and is not in maintenance, counts as offline.
    pub rebuild_in: Option<Duration>,
    /// If the scheduled snapshots are late: how many are due, and for how long the first one has been.
    pub late_schedules: Option<(usize, Duration)>,
    /// Paths whose last scheduled snapshot has failed, each with the reason if that may be shown.
    pub failed_snapshots: Vec<(String, Option<String>)>,
}

#[derive(Clone, Default, Debug)]
pub struct TroubledGuests {
    /// A guest counts once for each disk.
    pub count: usize,
    /// The first [`crate::MAX_NAMED`].
    pub named: Vec<TroubledGuest>,
}

#[derive(Clone, Debug)]
pub struct TroubledGuest {
    /// Of its disk.
    pub path: String,
    pub host: String,
    pub circumstance: Option<Circumstance>,
}

#[derive(Clone, Debug)]
pub enum Circumstance {
    HostFenced,
    /// The host is fenced and does not report, so the guest may have ended with it.
    HostSilent,
    /// A program on this host has the disk open for writing.
    WrittenOn(String),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ClockOwner {
    Mds(MdsId),
    Cs(CsId),
}

#[derive(Clone, Copy, Debug)]
pub struct Placed {
    pub cs: CsId,
    pub host_id: [u8; 16],
    /// The address from which it is connected to the master.
    pub source: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug)]
pub struct Backup {
    /// Of the last backup, or of the cluster if there is none.
    pub age: Duration,
    pub exists: bool,
    /// Zero: any age will do.
    pub max_age: Duration,
}

impl Facts {
    pub fn root_policy(&self, stat: &wire::mds_api::ClusterStat) -> Policy {
        Policy { per_domain: self.per_domain, ..stat.default_policy.into() }
    }

    pub(crate) fn is_down(&self, mds: &MdsInfo) -> bool {
        !mds.available && !self.stalled_mds.contains(&mds.mds) && !self.cut_mds.contains(&mds.mds)
    }

    pub(crate) fn place_of(&self, mds: MdsId) -> Option<&MdsSite> {
        self.mds_places.iter().find(|place| place.mds == mds)
    }

    pub(crate) fn cut_at(&self, cs: CsId) -> Option<IpAddr> {
        self.cut_cs.binary_search_by_key(&cs, |(cs, _)| *cs).ok().map(|at| self.cut_cs[at].1)
    }

    pub(crate) fn placed(&self, cs: CsId) -> Option<&Placed> {
        self.hosts.binary_search_by_key(&cs, |placed| placed.cs).ok().map(|at| &self.hosts[at])
    }
}
