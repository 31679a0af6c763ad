//! Two sites with a witness (docs/internals/sites.md).

use crate::MdsId;
use rkyv::{Archive, Deserialize, Serialize};

/// The setting that names the room which has the master, and wins a split if it can. An empty value names none.
pub const PREFERRED_SITE: &str = "mds.site.preferred";

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct SitesStat {
    /// Two, or none.
    pub sites: Vec<SiteStat>,
    pub mds: Vec<MdsSite>,
    pub preferred: Option<String>,
    /// The age of the latest probes across the sites, if they have passed.
    #[serde(skip)]
    pub connected_ms_ago: Option<u64>,
}

/// A room, or a host in a cluster without rooms.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct SiteStat {
    pub room: String,
    pub state: SiteState,
    /// The chunks that have no in-sync replica there. `None` while they are counted.
    pub missing_chunks: Option<u64>,
    /// Those with a server.
    pub hosts: Vec<String>,
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SiteState {
    /// Both sites work.
    Up,
    /// The other site is down, or has lost a split.
    Won,
    /// The site is down, or has lost a split.
    Lost,
    /// The other site is down, and has chunks that this one lacks.
    Behind,
    /// Probes across the sites fail, or the master is new.
    Undecided,
}

/// Where a metadata server runs. The texts are empty until it has told them.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct MdsSite {
    pub mds: MdsId,
    pub host: String,
    pub room: String,
    pub witness: bool,
}

/// The contents of [`crate::Kind::Site`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SiteReport {
    pub host: String,
    pub room: String,
    /// The sender was made as a witness.
    pub witness: bool,
    /// The servers whose reports have just reached the sender.
    pub hears: Vec<MdsId>,
}
