//! Changes of servers, settings, nodes and tokens.

use crate::state::audit::change::Change;
use crate::state::{FenceOp, Internal, RecoveryStep, RightsOp, SalvageOp, SiteOp, State, config};
use wire::license::SignedLicense;
use wire::mds_api::RightsChange;
use wire::property::NONE;
use wire::rights::Rights;
use wire::{CsId, MdsId, NodeId, ROOT};

/// The old value is the server's address.
pub(super) fn on_mds(state: &State, action: &'static str, id: MdsId) -> Change {
    let old = state.cluster().mds_list().find(|(mds, _)| *mds == id).map(|(_, mds)| mds.addr);
    Change::of_cluster(action).named(format!("MDS#{id}")).may_have_been(old)
}

pub(super) fn setting(state: &State, key: &str, value: &str) -> Option<Change> {
    config::find(key)?;
    Some(Change::of_cluster("set-config").named(key).was(state.cluster().config_number(key)).becomes(value))
}

pub(super) fn take_out(state: &State, node: NodeId) -> Option<Change> {
    let nodes = state.cluster().nodes();
    let change = Change::of_cluster("deauth-node").named(format!("node {node}"));
    (!nodes.taken_out().contains(&node)).then(|| change.may_have_been(nodes.name_of(node)))
}

pub(super) fn license(state: &State, new: &SignedLicense) -> Change {
    let old = state.cluster().license().map(|old| &old.license.key_number);
    Change::of_cluster("load-license").may_have_been(old).becomes(&new.license.key_number)
}

pub(super) fn internal(state: &State, op: &Internal) -> Vec<Change> {
    let cluster = state.cluster();
    let change = Change::of_cluster;
    let of_cs = |cs: &CsId, new| {
        let host = cluster.cs(*cs).map_or("", |record| &record.host);
        change("rm-cs").named(format!("CS#{cs} on {host}")).becomes(new)
    };
    let found = match op {
        Internal::DropCs { cs, force } => of_cs(cs, if *force { "dropped by force" } else { "dropped" }),
        Internal::DrainCs { cs, draining } => of_cs(cs, if *draining { "draining" } else { "cancelled" }),
        Internal::SetMds { id, addr, .. } => on_mds(state, "set-address", *id).becomes(addr),
        Internal::RegisterCs { cs, host, location, tier, .. } => {
            // A server without shards registers for the first time, and has had no configuration.
            let Some(old) = cluster.cs(*cs).filter(|old| old.shards != 0) else { return Vec::new() };
            let values = [
                ("host", old.host.clone(), host.clone()),
                ("location", old.location.clone(), location.clone()),
                ("tier", old.tier.to_string(), tier.to_string()),
            ];
            let changed = values.into_iter().filter(|(_, old, new)| old != new);
            return changed
                .map(|(name, old, new)| {
                    change("configure-cs").named(format!("CS#{cs} {name}")).was(old).becomes(new)
                })
                .collect();
        }
        Internal::RaiseLevel { level, .. } => change("upgrade").was(cluster.level()).becomes(level),
        Internal::StartMaintenance(host) => change("start-maintenance").named(&host.host),
        Internal::EndMaintenance { host, .. } => change("stop-maintenance").named(host),
        Internal::ExpireClients { clients } => {
            let hosts = clients.iter().filter_map(|client| state.leases().host_of(*client));
            return hosts.map(|host| change("end-session").named(host)).collect();
        }
        Internal::Fence(op) => match &**op {
            FenceOp::Begin { host, .. } => change("fence").named(host),
            FenceOp::End { host, .. } => change("unfence").named(host),
            FenceOp::Complete { .. } => return Vec::new(),
        },
        Internal::Sites(op) => match &**op {
            SiteOp::SetWitness { mds, is_witness } => change("set-witness")
                .named(format!("MDS#{mds}"))
                .was(cluster.is_witness(*mds))
                .becomes(is_witness),
            SiteOp::Prefer { site } => change("set-config")
                .named(wire::mds_api::PREFERRED_SITE)
                .was(cluster.preferred_site().unwrap_or(NONE))
                .becomes(if site.is_empty() { NONE } else { site }),
            SiteOp::Place { .. } | SiteOp::Split { .. } | SiteOp::Rejoin { .. } => return Vec::new(),
        },
        Internal::Salvage(op) => match &**op {
            SalvageOp::Replace(replacement) => {
                let file = state.chunk(replacement.chunk).map_or(ROOT, |view| view.file);
                Change::on(state, "salvage", file).named(format!("chunk {}", replacement.chunk))
            }
            SalvageOp::Reclaim(_) => return Vec::new(),
        },
        Internal::Recovery(step) if **step == RecoveryStep::Finish => change("finish-recovery"),

        // The service does these by itself, or they only note something.
        Internal::Recovery(_)
        | Internal::Noop
        | Internal::ChangeSets { .. }
        | Internal::Deleted { .. }
        | Internal::DeleteStrays { .. }
        | Internal::Event { .. }
        | Internal::BlocksGone { .. }
        | Internal::EndRevoked { .. }
        | Internal::Found(_)
        | Internal::Renewed { .. }
        | Internal::Forked { .. }
        | Internal::JournalsAt { .. }
        | Internal::BelievedTimeout { .. }
        | Internal::Stamped { .. }
        | Internal::Coding(_)
        | Internal::StillLost { .. }
        | Internal::SetDrives { .. }
        | Internal::SetExports { .. }
        | Internal::Space(_)
        | Internal::SetSeats { .. } => return Vec::new(),
    };
    vec![found]
}

pub(super) fn rights(state: &State, op: &RightsOp) -> Option<Change> {
    let table = state.cluster().rights();
    let change = Change::of_cluster;
    let text = |rights: Rights| {
        let path = state.namespace().unmasked_path_of(rights.root);
        format!("{} on {path}{}", rights.roles, if rights.read_only { ", read-only" } else { "" })
    };
    let found = match op {
        RightsOp::NewCs { host, .. } => change("make-cs").becomes(host),
        RightsOp::AddNode { new, .. } => change("auth-node").named(&new.name),
        RightsOp::Change(
            RightsChange::MakeToken { id, rights, .. } | RightsChange::IssueToken { id, rights, .. },
        ) => change("make-token").named(id).becomes(text(*rights)),
        RightsOp::Change(RightsChange::RevokeToken { id }) => {
            let old = table.tokens().find(|token| token.id == *id).map(|token| text(token.rights));
            change("revoke-token").named(id).may_have_been(old)
        }
        RightsOp::Change(RightsChange::SetNode { node, rights, .. }) => change("set-role")
            .named(format!("node {node}"))
            .was(text(table.rights_of(*node)))
            .becomes(text(*rights)),
        RightsOp::Change(RightsChange::SetPassword { rights }) => {
            change("set-role").named("password").was(text(table.password_rights())).becomes(text(*rights))
        }
        RightsOp::Change(RightsChange::FinishJoin { node }) => change("join").named(format!("node {node}")),
        RightsOp::OpenSession { .. } | RightsOp::Owners { .. } => return None,
    };
    Some(found)
}
