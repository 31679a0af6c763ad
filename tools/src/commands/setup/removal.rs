//! Removes several chunk servers from the cluster: those that run are drained, and those that are down are dropped.

use super::membership::Membership;
use super::refusal::Refusal;
use super::{Setup, idempotent};
use crate::commands::remove;
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use shards::plural;
use wire::ask;
use wire::level::Feature;
use wire::mds_api::{CsInfo, CsStatus};

#[derive(Default)]
pub struct Removal {
    gone: Vec<CsInfo>,
    to_drop: Vec<CsInfo>,
    to_drain: Vec<CsInfo>,
}

impl Removal {
    /// Without checks: the master still refuses each step that would lose data.
    pub fn of<'a>(servers: impl IntoIterator<Item = &'a CsInfo>) -> Removal {
        let mut removal = Removal::default();
        for info in servers {
            match info.status {
                CsStatus::Dropped => removal.gone.push(info.clone()),
                CsStatus::Active => removal.to_drain.push(info.clone()),
                CsStatus::Inactive | CsStatus::Offline => removal.to_drop.push(info.clone()),
            }
        }
        removal
    }

    /// Changes nothing. `force`: running servers are dropped if the others can't take their replicas.
    pub fn checked(mut self, setup: &Setup, membership: &Membership, force: bool) -> Outcome<Removal> {
        if !membership.rights.is_admin() && self.to_drop.len() + self.to_drain.len() > 0 {
            return Err(Refusal::RemovalNeedsAdmin.into());
        }
        let mut link = setup.context.link()?;
        let ask = |link: &mut MdsLink, servers: &[CsInfo], force| -> Outcome {
            servers.iter().try_for_each(|info| Ok(idempotent::may_remove_cs(link, info.cs, force)?))
        };
        match ask(&mut link, &self.to_drain, false).and_then(|()| self.check_together(&mut link, membership))
        {
            Err(_) if force => self.to_drop.append(&mut self.to_drain),
            drains => drains?,
        }
        ask(&mut link, &self.to_drop, true)?;
        Ok(self)
    }

    /// The master has judged each server alone, for which the other disks of its host would do.
    fn check_together(&self, link: &mut MdsLink, membership: &Membership) -> Outcome {
        if self.to_drain.len() < 2 || self.to_drain.iter().all(|info| info.replicas == 0) {
            return Ok(());
        }
        let unmet =
            |servers: &[CsInfo]| health::why_unmet(&membership.policy, servers, &health::Facts::default());
        let stays =
            |info: &&CsInfo| self.to_drain.iter().chain(&self.to_drop).all(|other| other.cs != info.cs);
        match unmet(&membership.members().filter(stays).cloned().collect::<Vec<_>>()) {
            Some(why) if unmet(&membership.stat.cs).is_none() => Err(Refusal::TooFewLeft(why).into()),
            _ if link.cluster_info().level.has(Feature::DrainsFit) => {
                Ok(link.ask(ask::DrainsFit { servers: self.to_drain() })?)
            }
            _ => Ok(()),
        }
    }

    /// Asks on a terminal before servers are dropped that may only be stopped.
    pub fn confirm(
        &self,
        setup: &Setup,
        yes: bool,
        may_return: impl Fn(&CsInfo) -> bool,
    ) -> Result<(), Refusal> {
        let down = || self.to_drop.iter().filter(|info| info.status != CsStatus::Active && may_return(info));
        let names = down().map(|info| format!("CS#{}", info.cs)).collect::<Vec<_>>().join(", ");
        let replicas = plural(down().map(|info| info.replicas).sum::<u64>(), "replica");
        let question = format!("A server that is down can't be drained. Drop {names} with {replicas}?");
        crate::confirm(yes || names.is_empty() || setup.steps.is_dry_run(), &question)
            .map_err(|_| Refusal::Declined(names))
    }

    /// The servers whose replicas [`Removal::run`] moves elsewhere.
    pub fn to_drain(&self) -> Vec<wire::CsId> {
        self.to_drain.iter().map(|info| info.cs).collect()
    }

    pub fn run(mut self, setup: &Setup) -> Outcome {
        let steps = &setup.steps;
        // Its lines of JSON would precede the result.
        let context = &Context { json: false, ..setup.context.clone() };
        for info in &self.gone {
            steps.keep(&format!("remove CS#{} from the cluster", info.cs));
        }
        self.begin_drains(setup)?;
        for &CsInfo { cs, replicas, status, .. } in &self.to_drop {
            let why = if status == CsStatus::Active { "can't be drained" } else { "is down" };
            let what =
                format!("drop CS#{cs}, which {why}; the cluster rebuilds {}", plural(replicas, "replica"));
            steps.run(&what, || Ok(idempotent::remove_cs(&mut context.link()?, cs, true)?))?;
        }
        for &CsInfo { cs, replicas, .. } in &self.to_drain {
            let what = format!("drain CS#{cs}, which has {}", plural(replicas, "replica"));
            steps.run_without_spinner(&what, || remove::wait(context, &mut context.link()?, cs))?;
        }
        Ok(())
    }

    /// All or none, so that no replica moves to a server that leaves too. Empty servers come last, because the master drops
    /// them at once.
    pub fn begin_drains(&mut self, setup: &Setup) -> Outcome {
        if setup.steps.is_dry_run() {
            return Ok(());
        }
        let mut link = setup.context.link()?;
        let mut new: Vec<&CsInfo> = self.to_drain.iter().filter(|info| !info.draining).collect();
        new.sort_by_key(|info| info.replicas == 0);
        for (nth, info) in new.iter().enumerate() {
            if let Err(why) = idempotent::remove_cs(&mut link, info.cs, false) {
                for begun in &new[..nth] {
                    let _ = link.ask(ask::CancelRemoval { cs: begun.cs }); // Its drain may have ended.
                }
                return Err(why.to_string().trim_end_matches(". Nothing was changed").into());
            }
        }
        self.to_drain.iter_mut().for_each(|info| info.draining = true);
        Ok(())
    }
}
