//! Requests about hosts (docs/internals/hosts.md): may its servers stop, and what else does it serve.

mod addresses;
mod daemons;
mod expiries;
mod fence_requests;
mod fencing;
mod grants;
pub mod services;

pub use addresses::{answer_as_follower, mds_nodes};
pub use daemons::DaemonExports;
pub use expiries::{Expiries, FIRST_EXPIRY};
pub use fence_requests::{FenceRequests, known_hosts};
pub use fencing::{Fencing, send_fences};
pub use grants::StopGrants;

use crate::master::Master;
use crate::master::chunks::maintenance::find_host;
use crate::master::waiting::Deadline;
use crate::server::{Context, Requester};
use crate::state::{Command, Maintenance, Op, Refusal, State, queries, set_export};
use services::Services;
use wire::mds_api::{Export, HostReply, HostRequest, MAX_EXPORTS, MAX_HOST_NAME_BYTES, MdsReply, MdsRequest};
use wire::{ClientId, FileId, Status};

impl Master {
    pub fn on_host_request(
        &mut self,
        requester: Requester,
        request: Box<HostRequest>,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        let servers = self.registry.servers(cx);
        let reply = match &*request {
            // A new master does not know yet which servers are up, and where.
            HostRequest::MayStop { .. } | HostRequest::Services { .. }
                if self.registry.phase(cx).awaits_servers() && !deadline.is_over(cx.now()) =>
            {
                return self.await_servers(requester, MdsRequest::Hosts(request), deadline, cx);
            }
            HostRequest::MayStop { host, cs, mds } => {
                match self.stop_grants.ask(requester, host, cs, mds, servers, cx) {
                    Ok(Some(risks)) => Ok(HostReply::Risks(risks)),
                    Ok(None) => return self.await_tick(requester, MdsRequest::Hosts(request), deadline, cx),
                    Err(refusal) => Err(refusal),
                }
            }
            HostRequest::Services { host, mds } => {
                let services = Services::new(&self.sessions, cx.state);
                match find_host(host, mds, servers) {
                    Ok(host) => Ok(HostReply::Services {
                        has_servers: true,
                        services: services.on(&host, true, servers, cx),
                    }),
                    Err(Refusal { status: Status::NotFound, .. }) => {
                        let host =
                            Maintenance { host: host.clone(), cs: Vec::new(), mds: Vec::new(), until_ms: 0 };
                        Ok(HostReply::Services {
                            has_servers: false,
                            services: services.on(&host, true, servers, cx),
                        })
                    }
                    Err(refusal) => Err(refusal),
                }
            }
            HostRequest::ConnectBack { to } => return addresses::connect_back(requester, **to, cx),
            HostRequest::SetMdsAddress { mds, addr } => {
                return addresses::set_mds_address(requester, *mds, **addr, cx);
            }
            HostRequest::Sites { probes } => {
                if *probes {
                    self.split.watch(servers);
                }
                Ok(HostReply::Sites(Box::new(self.sites_stat(cx))))
            }
            &HostRequest::SetWitness { mds, is_witness } => {
                let op = crate::state::SiteOp::SetWitness { mds, is_witness };
                return cx.propose_for_admin(requester, crate::state::Internal::Sites(Box::new(op)));
            }
            &HostRequest::MetricsPort { client, port } => {
                self.targets.client_reports(client, requester.conn, port, &mut self.sessions, cx);
                return cx.reply(requester, &MdsReply::Done);
            }
            HostRequest::ReplicaWrites => {
                Ok(HostReply::ReplicaWrites(self.replica_writes.rates(&self.registry, cx.now())))
            }
            HostRequest::MdsNodes => Ok(HostReply::MdsNodes(mds_nodes(cx))),
            HostRequest::Unserved { file } => {
                let services = Services::new(&self.sessions, cx.state);
                let exports = queries::exports_of(cx.state, *file);
                Ok(HostReply::Unserved(exports.filter(|export| !services.is_served(*file, export)).collect()))
            }
            HostRequest::SetExport { file, export, is_started } => {
                match check_export(*file, export, *is_started, cx.state) {
                    Ok(()) => {
                        let op = Op::SetProperty(Box::new(set_export(*file, export, *is_started)));
                        let (client, request, time_ms) = (ClientId(0), requester.head.request, cx.wall_ms());
                        return self.mutate(requester, &Command::Client { client, request, time_ms, op }, cx);
                    }
                    Err(refusal) => Err(refusal),
                }
            }
        };
        cx.reply(requester, &reply.map_or_else(MdsReply::from, |reply| MdsReply::Hosts(Box::new(reply))));
    }
}

fn check_export(file: FileId, export: &Export, is_started: bool, state: &State) -> Result<(), Refusal> {
    let detail = if !daemons::is_well_named(export) {
        format!(
            "the names in an export have 1 to {MAX_HOST_NAME_BYTES} bytes, and that of the program no blank"
        )
    } else if is_started
        && queries::exports_of(state, file).filter(|other| other != export).count() >= MAX_EXPORTS
    {
        format!("at most {MAX_EXPORTS} hosts can serve a file")
    } else {
        return Ok(());
    };
    Err(Refusal { status: Status::InvalidArgument, detail })
}
