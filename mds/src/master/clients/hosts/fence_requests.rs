//! Requests about fences, and the refusal of requests from fenced hosts (docs/internals/fencing.md).

use crate::server::{Context, Requester};
use crate::state::{FenceOp, Internal, Refusal, State, queries};
use shards::ConnId;
use std::collections::BTreeMap;
use wire::Status;
use wire::mds_api::{
    FenceInfo, FenceRequest, KnownHost, MAX_HOST_NAME_BYTES, MdsReply, MdsRequest, is_host_name,
};

#[derive(Default)]
pub struct FenceRequests {
    /// The hosts of connections without a session.
    declared: BTreeMap<ConnId, String>,
}

impl FenceRequests {
    /// Refuses every request in a session of a fenced host, and the changes of files that its commands ask for.
    pub fn admit(&self, conn: ConnId, request: &mut MdsRequest, state: &State) -> Result<(), Refusal> {
        let fences = state.leases().fences();
        if fences.is_empty() {
            return Ok(());
        }
        // The state refuses it too, but a fenced client asks again and again, which must not fill the log.
        if let MdsRequest::OpenSession { host, .. } = request {
            return fences.check_new_session(host);
        }
        let permission = request.permission();
        if let Some(client) = permission.session {
            state.leases().check_not_fenced(client)?;
        }
        self.declared.get(&conn).filter(|_| permission.writes).map_or(Ok(()), |host| fences.check(host))
    }

    pub fn disconnected(&mut self, conn: ConnId) {
        self.declared.remove(&conn);
    }

    /// Takes any request but `List`, which is a read.
    pub fn on_request(&mut self, requester: Requester, request: FenceRequest, cx: &mut Context<'_>) {
        if cx.refuses(requester, check_names(&request, cx.state)) {
            return;
        }
        let op = match request {
            FenceRequest::Fence { host, by, .. } => FenceOp::Begin { host, by },
            FenceRequest::Unfence { host, by } | FenceRequest::UnfenceUnlessGuests { host, by } => {
                FenceOp::End { host, by }
            }
            FenceRequest::Declare { host } => {
                self.declared.insert(requester.conn, host);
                return cx.reply(requester, &MdsReply::Done);
            }
            FenceRequest::List => unreachable!("a read waits for the quorum"),
        };
        cx.propose_for_admin(requester, Internal::Fence(Box::new(op)));
    }
}

fn check_names(request: &FenceRequest, state: &State) -> Result<(), Refusal> {
    let is_valid = match request {
        FenceRequest::Fence { host, by, .. }
        | FenceRequest::Unfence { host, by }
        | FenceRequest::UnfenceUnlessGuests { host, by } => is_host_name(host) && is_host_name(by),
        FenceRequest::Declare { host } => host.len() <= MAX_HOST_NAME_BYTES,
        FenceRequest::List => true,
    };
    if !is_valid {
        let detail =
            format!("the name of a host has 1 to {MAX_HOST_NAME_BYTES} bytes, and no control characters");
        return Err(Refusal { status: Status::InvalidArgument, detail });
    }
    // The fence of a mistyped name would report success while the host goes on writing.
    if let FenceRequest::Fence { host, force: false, .. } = request
        && !known_hosts(state).iter().any(|known| known.host.eq_ignore_ascii_case(host))
    {
        let detail = format!(
            "the cluster knows no host named '{host}': 'pstorage host list' shows the names, and --force fences any other"
        );
        return Err(Refusal { status: Status::NotFound, detail });
    }
    Ok(())
}

/// In the order of their names.
pub fn known_hosts(state: &State) -> Vec<KnownHost> {
    fn entry<'a>(hosts: &'a mut BTreeMap<String, KnownHost>, name: &str) -> &'a mut KnownHost {
        hosts
            .entry(name.to_ascii_lowercase())
            .or_insert_with(|| KnownHost { host: name.into(), ..KnownHost::default() })
    }
    let mut hosts = BTreeMap::new();
    for client in state.leases().clients() {
        entry(&mut hosts, &client.host).clients += 1;
    }
    for (cs, record) in state.cluster().cs_list().filter(|(_, record)| !record.dropped) {
        entry(&mut hosts, &record.host).cs.push(cs);
    }
    for place in state.cluster().mds_list().filter_map(|(mds, _)| state.cluster().place_of(mds)) {
        entry(&mut hosts, &place.host);
    }
    let revoked = state.cluster().nodes().taken_out();
    for (_, node) in state.cluster().nodes().iter().filter(|(node, _)| !revoked.contains(node)) {
        entry(&mut hosts, &node.name);
    }
    for (_, export) in queries::exports(state) {
        entry(&mut hosts, &export.host);
    }
    for record in state.leases().attachments().after(wire::FileId(0)).flat_map(|(_, records)| records) {
        entry(&mut hosts, &record.host);
    }
    for (host, fence) in state.leases().fences().iter() {
        let info =
            FenceInfo { since_ms: fence.since_ms, by: fence.by.clone(), is_complete: fence.is_complete };
        entry(&mut hosts, host).fence = Some(info);
    }
    hosts.into_values().filter(|known| is_host_name(&known.host)).collect()
}
