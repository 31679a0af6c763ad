//! `host remove` on the removed host itself: its units and mounts go, so that it boots without the cluster. Only the
//! drives of the named servers are erased: the host's key is revoked, so it can't ask which ones were drained.

use super::disk::Purpose;
use super::membership::{Membership, is_this_host};
use super::refusal::{Refusal, unchanged};
use super::{Setup, chunk_server, erase, member, retire};
use crate::Outcome;
use crate::commands::services;
use serde_json::json;
use shards::text::at;
use std::collections::BTreeSet;
use std::path::Path;
use wire::{CsId, Status, ask};

pub fn leave(setup: &Setup, host: &str, drained: &[CsId]) -> Outcome {
    let Setup { context, cluster, system, steps, .. } = setup;
    check_removed(setup, host).map_err(unchanged)?;
    let local = chunk_server::of_host(setup)?;
    let mut devices = Vec::new();
    for (dir, control) in local.iter().filter(|(_, control)| drained.contains(&control.id)) {
        devices.extend(erase::own_device(setup, dir)?.map(|device| (control.id, device)));
    }
    member::stop_clients(setup)?;
    for server in services::of_host(context)? {
        let dir = &server.path;
        steps.run(&format!("stop {}#{} for good", server.service.to_uppercase(), server.id), || {
            system.disable_server(&server.service, dir)?;
            // `join` would start the removed server again.
            if *dir == member::LocalMds::usual_dir(setup) && super::system::mounted_at(dir).is_none() {
                std::fs::rename(dir, dir.with_extension(format!("removed-{}", server.id)))
                    .map_err(at(dir))?;
            }
            services::unregister(context, dir)
        })?;
    }
    for (_, control) in local.iter().filter(|(_, control)| drained.contains(&control.id)) {
        retire::clear_ssds(setup, control.id, &super::ssd::dirs_of(control));
    }
    let source = format!("pstorage://{cluster}");
    let is_disk = |dir: &Path| {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        Purpose::ALL.iter().any(|purpose| name.starts_with(&purpose.dir_name(cluster, "")))
    };
    for entry in system.fstab.entries()? {
        let dead_server = entry.dir.join("cs");
        if is_disk(&entry.dir) && !steps.is_dry_run() && services::is_listed(context, &dead_server)? {
            system.disable_server("cs", &dead_server)?;
            services::unregister(context, &dead_server)?;
        }
        if Path::new(&entry.source).starts_with(&source) || is_disk(&entry.dir) {
            retire::forget_mount(setup, &entry.dir)?;
        }
    }
    devices.retain(|(_, device)| erase::erase(setup, device, || Ok(())));
    let erased: Vec<CsId> = devices.iter().map(|(cs, _)| *cs).collect();
    let mut lines = vec![format!(
        "This host has left cluster '{cluster}'. {} keeps its contents.",
        context.cluster_dir()?.display()
    )];
    let all: BTreeSet<CsId> =
        local.iter().map(|(_, control)| control.id).chain(drained.iter().copied()).collect();
    lines.extend(all.into_iter().filter(|cs| !erased.contains(cs)).map(erase::advice));
    setup.end(json!({ "host": host, "erased": erased }), &lines)
}

fn check_removed(setup: &Setup, host: &str) -> Outcome {
    let mut link = setup.context.link()?;
    let is_member = match link.ask(ask::GetConfig) {
        Err(admin::Error::NoMaster(search))
            if search.tried.iter().any(|(_, why)| why.status() == Some(Status::TakenOut)) =>
        {
            false
        }
        Err(why) if why.status() == Some(Status::Denied) => true,
        Err(why) => return Err(why.into()),
        Ok(_) if link.node().is_some() => true,
        Ok(_) => {
            let membership = Membership::through(&mut link)?;
            let own = member::LocalMds::find(setup)?.map(|mds| mds.control.id);
            membership.members().any(|info| is_this_host(&info.host))
                || membership.stat.mds.iter().any(|info| Some(info.mds) == own)
        }
    };
    if is_member { Err(Refusal::OwnHost(host.into()).into()) } else { Ok(()) }
}
