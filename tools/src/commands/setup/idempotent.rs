//! Requests that also succeed if their result is there. The cluster changes after a command has read its roster: the master
//! ends a drain by itself, and the last request of an interrupted command may still be on its way.

use crate::commands::maintenance;
use crate::mds_link::MdsLink;
use wire::mds_api::{MaintenanceRequest, MdsReply, MdsRequest};
use wire::{CsId, MdsId};

pub fn may_remove_cs(link: &mut MdsLink, cs: CsId, force: bool) -> admin::Result<()> {
    ask(link, &MdsRequest::MayRemoveCs { cs, force }, |link| is_dropped(link, cs))
}

pub fn remove_cs(link: &mut MdsLink, cs: CsId, force: bool) -> admin::Result<()> {
    ask(link, &MdsRequest::RemoveCs { cs, force }, |link| is_dropped(link, cs))
}

pub fn may_remove_mds(link: &mut MdsLink, id: MdsId) -> admin::Result<()> {
    ask(link, &MdsRequest::MayRemoveMds { id }, |link| has_left(link, id))
}

pub fn remove_mds(link: &mut MdsLink, id: MdsId) -> admin::Result<()> {
    ask(link, &MdsRequest::RemoveMds { id }, |link| has_left(link, id))
}

pub fn end_maintenance(link: &mut MdsLink, host: &str) -> admin::Result<()> {
    let stop = MaintenanceRequest::Stop { host: host.into(), force: true };
    ask(link, &MdsRequest::Maintenance(Box::new(stop)), |link| {
        maintenance::ask(link, MaintenanceRequest::List)
            .is_ok_and(|all| all.iter().all(|other| other.host != host))
    })
}

fn ask(
    link: &mut MdsLink,
    request: &MdsRequest,
    is_done: impl FnOnce(&mut MdsLink) -> bool,
) -> admin::Result<()> {
    match link.ask(request) {
        Err(_) if link.has_master() && is_done(link) => Ok(()),
        answer => answer.map(drop),
    }
}

fn is_dropped(link: &mut MdsLink, cs: CsId) -> bool {
    matches!(link.ask(&MdsRequest::RemovalStat { cs }), Ok(MdsReply::Removal(stat)) if stat.dropped)
}

fn has_left(link: &mut MdsLink, id: MdsId) -> bool {
    link.members().is_ok_and(|members| members.iter().all(|member| member.id != id))
}
