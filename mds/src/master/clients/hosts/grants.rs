//! Lets servers stop only while the cluster can spare them. Hosts that ask at the same time must not each count on the
//! other, so servers with a grant count as down until the master can see that they are.
//!
//! Grants are volatile. A new master waits for the servers before it answers, and so sees who has left.

use crate::master::chunks::dependence::DependenceScans;
use crate::master::chunks::maintenance::risks;
use crate::master::servers::Servers;
use crate::server::{Context, Requester};
use crate::state::{Maintenance, Refusal, no_such_mds};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{MAX_HOST_NAME_BYTES, STOP_GRANT_S};
use wire::{CsId, MdsId, Status};

const MAX_GRANTS: usize = 1024;

struct Grant {
    /// Name and address: hosts that were cloned from one image may share their name.
    holder: (String, Option<IpAddr>),
    cs: Vec<CsId>,
    mds: Vec<MdsId>,
    until: Timestamp,
}

#[derive(Default)]
pub struct StopGrants {
    grants: Vec<Grant>,
    scans: DependenceScans,
}

impl StopGrants {
    /// Returns the risks, and grants the stop if there are none. `None`: not all is checked yet.
    pub fn ask(
        &mut self,
        requester: Requester,
        host: &str,
        cs: &[CsId],
        mds: &[MdsId],
        servers: Servers<'_>,
        cx: &Context<'_>,
    ) -> Result<Option<Vec<String>>, Refusal> {
        let state = servers.state;
        self.grants.retain(|grant| servers.now < grant.until);
        let invalid = |detail| Err(Refusal { status: Status::InvalidArgument, detail });
        if host.len() > MAX_HOST_NAME_BYTES || self.grants.len() >= MAX_GRANTS {
            return invalid("the host's name is too long, or too many hosts are stopping".into());
        }
        if let Some(unknown) = cs.iter().find(|cs| state.cluster().cs(**cs).is_none()) {
            return invalid(format!("there is no CS#{unknown}"));
        }
        if let Some(unknown) =
            mds.iter().find(|id| state.cluster().mds_list().all(|(known, _)| known != **id))
        {
            return invalid(no_such_mds(*unknown));
        }
        // The administrator has accepted the risks of a maintenance, and others count these servers as down already.
        if cs.iter().all(|cs| state.cluster().in_maintenance(*cs))
            && mds.iter().all(|id| state.cluster().mds_in_maintenance(*id))
        {
            return Ok(Some(Vec::new()));
        }
        let holder = (host.to_string(), cx.net.addr_of(requester.conn).map(|addr| addr.ip()));
        let others =
            || self.grants.iter().filter(|grant| grant.holder != holder && !on(Mutant::ForgetStopGrants));
        let down = Maintenance {
            host: host.into(),
            cs: distinct(cs.iter().chain(others().flat_map(|grant| &grant.cs))),
            mds: distinct(mds.iter().chain(others().flat_map(|grant| &grant.mds))),
            until_ms: 0,
        };
        let stopping: Vec<String> = others().map(|grant| grant.holder.0.clone()).collect();
        let shows_paths = cx.net.sender(requester.conn).is_admin();
        let Some(mut risks) = risks(&mut self.scans, &down, shows_paths, servers, cx) else {
            return Ok(None);
        };
        if risks.is_empty() {
            self.grants.retain(|grant| grant.holder != holder);
            let until = servers.now.after(Duration::from_secs(STOP_GRANT_S));
            self.grants.push(Grant { holder, cs: distinct(cs.iter()), mds: distinct(mds.iter()), until });
        } else if let Some(other) = stopping.first() {
            risks.push(format!("servers of {other} are stopping too"));
        }
        Ok(Some(risks))
    }
}

fn distinct<'a, T: Copy + Ord + 'a>(ids: impl Iterator<Item = &'a T>) -> Vec<T> {
    ids.copied().collect::<std::collections::BTreeSet<T>>().into_iter().collect()
}
