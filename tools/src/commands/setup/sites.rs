//! What `init` and `join` do for a cluster with two sites: two rooms, or two hosts, and a witness.

use super::membership::Membership;
use super::refusal::Refusal;
use super::{Setup, chunk_server};
use crate::Outcome;
use admin::mds_link::MdsLink;
use mds::state::room_of;
use shards::host::host_name;
use shards::text::at;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use system::wait_for;
use wire::ROOT;
use wire::ask;
use wire::attribute::{PER_DOMAIN, Policy};
use wire::mds_api::{FailureDomain, MdsSite, PREFERRED_SITE, SitesStat};

/// A metadata server tells where it runs soon after its start.
const PLACED_WITHIN: Duration = Duration::from_secs(30);

pub fn parse_room(text: &str) -> Outcome<String> {
    match wire::check_location(&format!("{text}.1.1")) {
        Ok(()) => Ok(text.into()),
        Err(_) => Err("a room has one name of a-z, A-Z, 0-9, dash (-) and underscore (_)".into()),
    }
}

/// The room that this host is in, or is to be in.
pub struct Room {
    pub name: Option<String>,
    is_new: bool,
}

impl Room {
    /// Changes nothing.
    pub fn plan(setup: &Setup, asked: Option<&str>) -> Outcome<Room> {
        let location = match mds::daemon::read_location(&setup.context.etc) {
            Err(_) if asked.is_none() => String::new(), // The servers say what is wrong with it.
            read => read?,
        };
        let present = Some(room_of(&location)).filter(|room| !room.is_empty());
        let is_moved = || Ok::<_, String>(present.is_some() || !chunk_server::of_host(setup)?.is_empty());
        if asked.is_some() && asked != present && is_moved()? {
            let found =
                present.map_or("chunk servers without a room".into(), |room| format!("the room {room}"));
            let file = setup.context.etc.join("location");
            let remedy = format!("write ROOM.ROW.RACK to {}, and restart the servers", file.display());
            return Err(
                Refusal::Differs { subject: "this host".into(), found, option: "--room", remedy }.into()
            );
        }
        Ok(Room { name: asked.or(present).map(String::from), is_new: asked.is_some() && present.is_none() })
    }

    /// Before the servers start, which read it.
    pub fn save(&self, setup: &Setup) -> Outcome {
        let Some(room) = self.name.as_ref().filter(|_| self.is_new) else { return Ok(()) };
        let file = setup.context.etc.join("location");
        let write =
            || shards::ring::replace_file(&file, format!("{room}.1.1\n").as_bytes()).map_err(at(&file));
        setup.steps.run(&format!("put this host into room {room}"), write).map(drop)
    }
}

/// Half of the replicas in each room, or in each of two hosts if there is no room.
pub fn policy(room: &Room, asked: Option<(u8, u8)>) -> Outcome<Policy> {
    let (domain, usual) =
        if room.name.is_some() { (FailureDomain::Room, (4, 2)) } else { (FailureDomain::Host, (2, 1)) };
    let (normal, minimum) = asked.unwrap_or(usual);
    if normal % 2 == 1 || minimum > normal / 2 {
        return Err(format!(
            "with --replicas {normal}:{minimum} a site could not go on alone: take an even number, and at most half of it as \
             the minimum, as in 4:2 or 2:1"
        ));
    }
    Ok(Policy { normal, minimum, tier: 0, domain, per_domain: normal / 2 })
}

/// Only in a cluster that has never had a disk. `is_asked`: the numbers of replicas are not the default.
pub fn set_policy(setup: &Setup, room: &Room, wanted: Policy, is_asked: bool) -> Outcome {
    let site = room.name.clone().unwrap_or_else(host_name);
    // The last one tells a repeated command that all are set.
    let attributes = [
        ("replicas", format!("{}:{}", wanted.normal, wanted.minimum)),
        ("failure-domain", wanted.domain.to_string()),
        (PER_DOMAIN, wanted.per_domain_text()),
    ];
    let words = attributes.each_ref().map(|(name, value)| format!("{name}={value}")).join(" ");
    let check = || -> Outcome<_> {
        let link = setup.context.link()?;
        let mut link = if setup.steps.is_dry_run() { link.hasty() } else { link };
        let stat = link.ask(ask::ListServices)?;
        Ok((admin::properties::root_policy(&mut link, &stat), !stat.cs.is_empty()))
    };
    match check() {
        Ok((found, _))
            if found.is_capped()
                && (!is_asked || (found.normal, found.minimum) == (wanted.normal, wanted.minimum)) =>
        {
            setup.steps.keep(&format!(
                "set replicas={}:{} {PER_DOMAIN}={}",
                found.normal, found.minimum, found.per_domain
            ));
            Ok(())
        }
        Ok((found, has_disks)) if has_disks || found.is_capped() => {
            let found = format!(
                "replicas={}:{} {PER_DOMAIN}={}",
                found.normal,
                found.minimum,
                found.per_domain_text()
            );
            let remedy = format!(
                "run 'pstorage set-attr -R / {words}' and 'pstorage set-config {PREFERRED_SITE}={site}'"
            );
            Err(Refusal::Differs { subject: "/".into(), found, option: "--sites", remedy }.into())
        }
        Err(why) if !setup.steps.is_dry_run() => Err(why),
        _ => setup.steps.ensure(false, &format!("set {words}, and prefer {site}"), || {
            let mut link = setup.context.link()?;
            link.ask(ask::SetConfig { key: PREFERRED_SITE.into(), value: site.clone() })?;
            for (name, value) in attributes {
                link.ask(ask::SetPolicy { file: ROOT, name: name.into(), value, recursive: true })?;
            }
            Ok(())
        }),
    }
}

/// The metadata servers of a cluster that prefers one of two sites.
pub struct Layout {
    stat: SitesStat,
    has_rooms: bool,
}

impl Layout {
    /// `None` for any other cluster.
    pub fn ask(link: &mut MdsLink, membership: &Membership) -> Outcome<Option<Layout>> {
        let stat = admin::sites::ask(link, false)?;
        let has_rooms = membership.policy.domain == FailureDomain::Room;
        Ok(stat.preferred.is_some().then_some(Layout { stat, has_rooms }))
    }

    fn site_of<'a>(&self, mds: &'a MdsSite) -> &'a str {
        if self.has_rooms { &mds.room } else { &mds.host }
    }

    /// How many metadata servers each site has.
    fn counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        let sites = self.stat.mds.iter().filter(|mds| !mds.witness).map(|mds| self.site_of(mds));
        sites.filter(|site| !site.is_empty()).for_each(|site| *counts.entry(site).or_default() += 1);
        counts
    }

    fn own_site(&self, room: &Room) -> String {
        if self.has_rooms { room.name.clone().unwrap_or_default() } else { host_name() }
    }

    pub fn is_in_own_site(&self, id: wire::MdsId, room: &Room) -> bool {
        self.stat
            .mds
            .iter()
            .any(|mds| mds.mds == id && !mds.witness && self.site_of(mds) == self.own_site(room))
    }

    pub fn has_witness(&self) -> bool {
        self.stat.mds.iter().any(|mds| mds.witness)
    }

    /// Refuses a host whose disks would be in neither site, which would end the two sites.
    pub fn check_room(&self, room: &Room) -> Outcome {
        let of_disks = self.stat.sites.iter().map(|site| &*site.room);
        let rooms = BTreeSet::from_iter(self.counts().into_keys().chain(of_disks));
        let known = Vec::from_iter(rooms.iter().copied()).join(", ");
        match &room.name {
            None if self.has_rooms => {
                Err(format!("the cluster has two sites: specify --room (so far: {known}), or --witness"))
            }
            Some(name) if self.has_rooms && room.is_new && rooms.len() >= 2 && !rooms.contains(&**name) => {
                Err(format!(
                    "the rooms of the cluster are {known}, not {name}: specify one of them, or --witness"
                ))
            }
            _ => Ok(()),
        }
    }

    /// How many metadata servers the cluster may have with a new one at `addr`. `None` if its site has one. Of hosts that
    /// ask at the same time, only the first stays within that number, and the others ask again.
    pub fn place_for_mds(
        link: &mut MdsLink,
        membership: &Membership,
        room: &Room,
        addr: SocketAddr,
    ) -> Outcome<Option<usize>> {
        let is_own =
            |mds: &MdsSite| membership.stat.mds.iter().any(|info| info.mds == mds.mds && info.addr == addr);
        let mut ask = || -> Outcome<Layout> {
            let mut layout = Layout::ask(link, membership)?.ok_or("the cluster no longer has two sites")?;
            layout.stat.mds.retain(|mds| !is_own(mds));
            Ok(layout)
        };
        let is_placed = |layout: &Layout| layout.stat.mds.iter().all(|mds| !mds.host.is_empty());
        let placed = wait_for(PLACED_WITHIN, || -> Outcome<Layout> {
            Some(ask()?).filter(is_placed).ok_or_else(String::new)
        });
        let layout = placed.or_else(|_| ask())?;
        let own = layout.own_site(room);
        let counts = layout.counts();
        Ok((counts.len() < 2 && !counts.contains_key(&*own)).then_some(layout.stat.mds.len() + 1))
    }

    /// What the metadata servers still lack.
    pub fn advice(&self) -> Option<String> {
        let counts = Vec::from_iter(self.counts());
        let witness = "a witness: 'pstorage join TOKEN --witness' on a third machine";
        match counts[..] {
            [] | [_] if self.has_witness() => Some(
                "The cluster still needs a metadata server in the second site: run 'pstorage join' there."
                    .into(),
            ),
            [] | [_] => Some(format!("The cluster still needs a host in the second site, and {witness}.")),
            _ if !self.has_witness() => Some(format!("The cluster still needs {witness}.")),
            [(one, here), (other, there)] if here != there => Some(format!(
                "The sites must have equally many metadata servers: run 'pstorage join --mds' on another host of {}.",
                if here < there { one } else { other }
            )),
            _ => None,
        }
    }

    /// Waits until the server of this host has told where it runs, so that the advice counts it.
    pub fn with_this_host(link: &mut MdsLink, has_mds: bool) -> Option<Layout> {
        // Asking for the membership waits for the chunk servers of a new master, which no other cluster should do here.
        admin::sites::ask(link, false).ok()?.preferred?;
        let membership = Membership::through(link).ok()?;
        let has_own = |layout: &Layout| !has_mds || layout.stat.mds.iter().any(|mds| mds.host == host_name());
        let ask = || -> Outcome<Option<Layout>> {
            Some(Layout::ask(link, &membership)?)
                .filter(|layout| layout.as_ref().is_none_or(has_own))
                .ok_or_else(String::new)
        };
        wait_for(PLACED_WITHIN, ask).ok().flatten()
    }
}
