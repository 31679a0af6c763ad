//! The commands of `host` for two sites: whether a room has won, fencing all of its hosts, and naming a witness.

use super::host::{await_fence, facts, list, unfence_one};
use crate::{Context, Outcome};
use serde_json::json;
use shards::host::host_name;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::{SiteStat, SiteState, SitesStat};

const POLL_EVERY: Duration = Duration::from_millis(100);
const DECIDED_WITHIN: Duration = Duration::from_secs(10);
/// The exit status for a room whose guests can't go on.
const HAS_NOT_WON: u8 = 3;

fn has_host(site: &SiteStat, host: &str) -> bool {
    site.hosts.iter().any(|own| own.eq_ignore_ascii_case(host))
}

fn find<'a>(stat: &'a SitesStat, room: &str) -> Outcome<&'a SiteStat> {
    let [one, other] = &stat.sites[..] else {
        return Err("the cluster does not have two sites: that takes a witness, and chunk servers in exactly two rooms".into());
    };
    let found = stat.sites.iter().find(|site| site.room == room);
    found.ok_or_else(|| format!("there is no room '{room}': the rooms are {} and {}", one.room, other.room))
}

fn own_room(context: &Context, stat: &SitesStat) -> Outcome<String> {
    match stat.sites.iter().find(|site| has_host(site, &host_name())) {
        Some(site) => Ok(site.room.clone()),
        None => Ok(mds::state::room_of(&mds::daemon::read_location(&context.etc)?).into()),
    }
}

/// A room is `up` only by probes that have begun after this command, so that a cluster manager which has just noticed a
/// split gets the verdict on it.
pub(super) fn status(context: &Context, room: Option<&str>) -> Outcome<ExitCode> {
    let began = Instant::now();
    let mut link = context.link()?;
    loop {
        let waited = began.elapsed();
        let stat = admin::sites::ask(&mut link, true)?;
        let room = room.map_or_else(|| own_room(context, &stat), |room| Ok(room.into()))?;
        let mut site = find(&stat, &room)?.clone();
        let is_probed = stat.connected_ms_ago.is_some_and(|ms| Duration::from_millis(ms) <= waited);
        if site.state == SiteState::Up && !is_probed {
            site.state = SiteState::Undecided;
        }
        if site.state != SiteState::Undecided || waited >= DECIDED_WITHIN {
            context.tell(json!(site), site.state.into())?;
            let goes_on = matches!(site.state, SiteState::Up | SiteState::Won);
            return Ok(if goes_on { ExitCode::SUCCESS } else { ExitCode::from(HAS_NOT_WON) });
        }
        std::thread::sleep(POLL_EVERY);
    }
}

pub(super) fn fence(context: &Context, room: &str, force: bool) -> Outcome {
    let mut link = context.link()?;
    let stat = admin::sites::ask(&mut link, false)?;
    let site = find(&stat, room)?;
    if site.state == SiteState::Won && !force {
        return Err(format!(
            "{room} is the only room whose guests can go on: fence the other one, or add --force"
        ));
    }
    let by = host_name();
    let mut hosts = site.hosts.clone();
    // A fenced host can't begin a fence.
    hosts.sort_by_key(|host| host.eq_ignore_ascii_case(&by));
    for host in &hosts {
        link.ask(ask::Fence { host: host.clone(), by: by.clone(), force: true })?;
    }
    let mut fenced = Vec::new();
    for host in &site.hosts {
        let known = await_fence(&mut link, host)?;
        if known.fence.is_none() {
            return Err(format!("{host} was unfenced meanwhile: 'pstorage get-event' shows by whom"));
        }
        fenced.push(facts(&known));
    }
    let mut unplaced = list(&mut link)?;
    unplaced.retain(|known| known.clients > 0 && stat.sites.iter().all(|site| !has_host(site, &known.host)));
    let unplaced = Vec::from_iter(unplaced.into_iter().map(|known| known.host));
    let mut sentence = format!(
        "The hosts of {room} are fenced: {}. Their guests can be started elsewhere.",
        site.hosts.join(", ")
    );
    if !unplaced.is_empty() {
        sentence += &format!(
            " The room of a host without servers is unknown, so these are not fenced: {}.",
            unplaced.join(", ")
        );
    }
    context.tell(json!({ "room": room, "hosts": fenced, "hosts_without_room": unplaced }), &sentence)
}

/// A host that is refused does not keep the others fenced.
pub(super) fn unfence(context: &Context, room: &str, force: bool) -> Outcome {
    let mut link = context.link()?;
    let stat = admin::sites::ask(&mut link, false)?;
    let mut unfenced = Vec::new();
    let mut refusals = Vec::new();
    for host in &find(&stat, room)?.hosts {
        match unfence_one(&mut link, host, force) {
            Ok((known, _)) => unfenced.push(facts(&known)),
            Err(why) => refusals.push(why),
        }
    }
    if !refusals.is_empty() {
        return Err(format!("{}. Any other hosts of {room} are unfenced", refusals.join("; ")));
    }
    context.tell(json!({ "room": room, "hosts": unfenced }), &format!("The hosts of {room} are unfenced."))
}

pub(super) fn set_witness(context: &Context, server: &str, is_witness: bool) -> Outcome {
    let mut link = context.link()?;
    let mut named = admin::sites::ask(&mut link, false)?.mds;
    named.retain(|mds| mds.host.eq_ignore_ascii_case(server) || mds.mds.to_string() == server);
    let mds = match &named[..] {
        [only] => only.mds,
        [] => {
            return Err(format!(
                "no metadata server has the host or number '{server}': 'pstorage stat' lists them"
            ));
        }
        _ => return Err(format!("{server} has several metadata servers: name one by its number")),
    };
    link.ask(ask::SetWitness { mds, is_witness })?;
    let sentence = format!("MDS#{mds} is {} witness.", if is_witness { "a" } else { "no" });
    context.tell(json!({ "mds": mds, "witness": is_witness }), &sentence)
}
