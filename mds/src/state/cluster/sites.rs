//! Where the metadata servers run, which of them are witnesses, and the verdict of a split (docs/internals/sites.md).
//!
//! Invariants:
//! - [`TwoSites`] follows from the stored rows and the records of the servers, and is computed whenever these change;
//! - a verdict names one of the two sites, and ends when the cluster has them no longer.

use super::{Cluster, no_such_mds};
use crate::state::answer::{Effect, Refusal, refuse};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::mds_api::{PREFERRED_SITE, Severity, is_host_name};
use wire::{CsId, MdsId, Status};

/// The sites are in the order of their names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Site {
    First,
    Second,
}

impl Site {
    pub const BOTH: [Site; 2] = [Site::First, Site::Second];

    pub fn other(self) -> Site {
        Site::BOTH[1 - self.index()]
    }

    pub fn index(self) -> usize {
        self as usize
    }
}

/// Stored in log entries and snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct MdsPlace {
    pub host: String,
    /// Empty if the host has no location.
    pub room: String,
    pub is_witness: bool,
}

/// Stored in snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub(in crate::state) struct SiteRows {
    pub places: BTreeMap<MdsId, MdsPlace>,
    pub preferred: Option<String>,
    pub lost: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SiteOp {
    /// A server has told where it runs. Its flag counts only the first time.
    Place {
        mds: MdsId,
        place: MdsPlace,
    },
    SetWitness {
        mds: MdsId,
        is_witness: bool,
    },
    /// An empty name prefers no site.
    Prefer {
        site: String,
    },
    /// Does nothing while another verdict stands.
    Split {
        lost: String,
    },
    Rejoin {
        why: String,
    },
}

pub(in crate::state) type SiteOfServers = Arc<BTreeMap<CsId, Site>>;

/// Two rooms, or two hosts, with a metadata server elsewhere.
#[derive(Clone, Debug)]
pub struct TwoSites {
    names: [String; 2],
    cs: SiteOfServers,
    mds: BTreeMap<MdsId, Site>,
    has_witness: bool,
    preferred: Option<Site>,
    lost: Option<Site>,
}

/// The first name of a location.
pub fn room_of(location: &str) -> &str {
    location.split_once('.').map_or(location, |(room, _)| room)
}

impl TwoSites {
    fn of(cluster: &Cluster) -> Option<TwoSites> {
        let rows = &cluster.site_rows;
        if rows.places.is_empty() {
            return None;
        }
        let members = || cluster.cs_list().filter(|(_, record)| !record.dropped && record.shards > 0);
        let rooms = BTreeSet::from_iter(members().map(|(_, record)| room_of(&record.location)));
        let hosts =
            BTreeMap::from_iter(members().map(|(_, record)| (&*record.host, room_of(&record.location))));
        let is_by_host = rooms.len() == 1;
        let names = if is_by_host { Vec::from_iter(hosts.keys().copied()) } else { Vec::from_iter(rooms) };
        let names = <[&str; 2]>::try_from(names).ok().filter(|names| !names.contains(&""))?;
        let site_of = |host: &str, room: &str| {
            Site::BOTH.into_iter().find(|site| names[site.index()] == if is_by_host { host } else { room })
        };
        // The chunk servers may have a location of their own, which their host lacks.
        let site_of_mds =
            |place: &MdsPlace| site_of(&place.host, hosts.get(&*place.host).copied().unwrap_or(&place.room));
        let has_witness = rows.places.values().any(|place| place.is_witness);
        let is_in_third_room =
            |place: &MdsPlace| !is_by_host && site_of_mds(place).is_none() && !place.room.is_empty();
        if !has_witness && !rows.places.values().any(is_in_third_room) {
            return None;
        }
        let cs = members()
            .filter_map(|(cs, record)| Some((cs, site_of(&record.host, room_of(&record.location))?)));
        let mds = rows.places.iter().filter(|(_, place)| !place.is_witness);
        Some(TwoSites {
            names: names.map(String::from),
            cs: Arc::new(cs.collect()),
            mds: mds.filter_map(|(id, place)| Some((*id, site_of_mds(place)?))).collect(),
            has_witness,
            preferred: rows.preferred.as_ref().and_then(|name| site_of(name, name)),
            lost: rows.lost.as_ref().and_then(|name| site_of(name, name)),
        })
    }

    /// Of a room, or of a host.
    pub fn name(&self, site: Site) -> &str {
        &self.names[site.index()]
    }

    pub fn find(&self, name: &str) -> Option<Site> {
        Site::BOTH.into_iter().find(|site| self.name(*site) == name)
    }

    pub fn of_cs(&self, cs: CsId) -> Option<Site> {
        self.cs.get(&cs).copied()
    }

    /// `None` for a witness, and for a server that runs elsewhere.
    pub fn of_mds(&self, id: MdsId) -> Option<Site> {
        self.mds.get(&id).copied()
    }

    pub fn servers(&self, site: Site) -> impl Iterator<Item = CsId> + '_ {
        self.cs.iter().filter(move |(_, of)| **of == site).map(|(cs, _)| *cs)
    }

    pub fn are_apart(&self, one: CsId, other: CsId) -> bool {
        self.of_cs(one).is_some_and(|site| self.of_cs(other) == Some(site.other()))
    }

    /// False if nobody has called the metadata server in the third room a witness.
    pub fn has_witness(&self) -> bool {
        self.has_witness
    }

    pub fn preferred(&self) -> Option<Site> {
        self.preferred
    }

    /// The site that has lost a split.
    pub fn lost(&self) -> Option<Site> {
        self.lost
    }

    pub fn has_lost(&self, cs: CsId) -> bool {
        self.lost.is_some() && self.of_cs(cs) == self.lost
    }

    pub(in crate::state) fn of_servers(&self) -> &SiteOfServers {
        &self.cs
    }
}

/// Computes what follows from the rows, after a change of them or of a server.
pub(super) fn refresh(cluster: &mut Cluster) {
    cluster.site_rows.places.retain(|id, _| cluster.mds.contains_key(id));
    cluster.two_sites = TwoSites::of(cluster);
    if cluster.two_sites.as_ref().is_none_or(|sites| sites.lost.is_none()) {
        cluster.site_rows.lost = None;
    }
}

pub(in crate::state) fn site_op(
    cluster: &mut Cluster,
    now: u64,
    op: &SiteOp,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let sites = cluster.two_sites.as_ref();
    let rows = &mut cluster.site_rows;
    let event = match op {
        SiteOp::Place { mds, .. } | SiteOp::SetWitness { mds, .. } if !cluster.mds.contains_key(mds) => {
            return refuse(Status::NotFound, no_such_mds(*mds));
        }
        SiteOp::Place { mds, place } => {
            let is_witness = rows.places.get(mds).unwrap_or(place).is_witness;
            rows.places.insert(*mds, MdsPlace { is_witness, ..place.clone() });
            None
        }
        SiteOp::SetWitness { mds, is_witness } => {
            rows.places.entry(*mds).or_default().is_witness = *is_witness;
            Some((Severity::Info, format!("MDS#{mds} is {} witness", if *is_witness { "a" } else { "no" })))
        }
        SiteOp::Prefer { site } => {
            check_preferred(site, sites)?;
            rows.preferred = Some(site.clone()).filter(|name| !name.is_empty());
            Some((Severity::Info, format!("{PREFERRED_SITE} was set to '{site}'")))
        }
        SiteOp::Split { lost } => {
            let undecided = sites.filter(|sites| sites.lost.is_none());
            let Some(won) = undecided.and_then(|sites| Some(sites.name(sites.find(lost)?.other()))) else {
                return Ok(());
            };
            rows.lost = Some(lost.clone());
            let message = format!(
                "The link between {won} and {lost} has failed. {won} goes on, and the chunk servers of {lost} are not used \
                 until the link works"
            );
            Some((Severity::Err, message))
        }
        SiteOp::Rejoin { why } => {
            let Some(lost) = rows.lost.take() else { return Ok(()) };
            Some((Severity::Info, format!("The chunk servers of {lost} are used again: {why}")))
        }
    };
    let before = sites.map(|sites| sites.lost);
    refresh(cluster);
    if cluster.two_sites.as_ref().map(|sites| sites.lost) != before {
        effects.push(Effect::PolicyChanged);
    }
    if let Some((severity, message)) = event {
        cluster.log(now, "MDS", severity, message, effects);
    }
    Ok(())
}

/// Any name will do while the cluster is being set up.
fn check_preferred(name: &str, sites: Option<&TwoSites>) -> Result<(), Refusal> {
    match sites {
        _ if name.is_empty() => Ok(()),
        _ if !is_host_name(name) => {
            refuse(Status::InvalidArgument, format!("{PREFERRED_SITE} takes the name of a room"))
        }
        Some(sites @ TwoSites { names: [one, other], .. }) if sites.find(name).is_none() => refuse(
            Status::InvalidArgument,
            format!("{PREFERRED_SITE}={name}: the rooms are {one} and {other}"),
        ),
        _ => Ok(()),
    }
}
