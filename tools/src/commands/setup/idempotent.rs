//! Requests that also succeed if their result is there. The cluster changes after a command has read its membership: the master
//! ends a drain by itself, and the last request of an interrupted command may still be on its way.

use admin::mds_link::MdsLink;
use wire::ask::{self, Request};
use wire::{CsId, MdsId};

pub fn may_remove_cs(link: &mut MdsLink, cs: CsId, force: bool) -> admin::Result<()> {
    ask(link, ask::MayRemoveCs { cs, force }, |link| is_dropped(link, cs))
}

pub fn remove_cs(link: &mut MdsLink, cs: CsId, force: bool) -> admin::Result<()> {
    ask(link, ask::RemoveCs { cs, force }, |link| is_dropped(link, cs))
}

pub fn may_remove_mds(link: &mut MdsLink, id: MdsId) -> admin::Result<()> {
    ask(link, ask::MayRemoveMds { id }, |link| has_left(link, id))
}

pub fn remove_mds(link: &mut MdsLink, id: MdsId) -> admin::Result<()> {
    ask(link, ask::RemoveMds { id }, |link| has_left(link, id))
}

pub fn end_maintenance(link: &mut MdsLink, host: &str) -> admin::Result<()> {
    ask(link, ask::StopMaintenance { host: host.into(), force: true }, |link| {
        link.ask(ask::ListMaintenance).is_ok_and(|all| all.iter().all(|other| other.host != host))
    })
}

fn ask(
    link: &mut MdsLink,
    request: impl Request<Reply = ()>,
    is_done: impl FnOnce(&mut MdsLink) -> bool,
) -> admin::Result<()> {
    match link.ask(request) {
        Err(_) if link.has_master() && is_done(link) => Ok(()),
        answer => answer,
    }
}

fn is_dropped(link: &mut MdsLink, cs: CsId) -> bool {
    link.ask(ask::GetRemovalStat { cs }).is_ok_and(|stat| stat.dropped)
}

fn has_left(link: &mut MdsLink, id: MdsId) -> bool {
    link.members().is_ok_and(|members| members.iter().all(|member| member.id != id))
}
