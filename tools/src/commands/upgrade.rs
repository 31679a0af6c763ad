//! `upgrade`: shows what each server and client runs, and raises the cluster's feature level.

use crate::mds_link::MdsLink;
use crate::{Context, Outcome, tables, unexpected_answer};
use serde_json::json;
use wire::mds_api::{CsStatus, MdsReply, MdsRequest, Program, ProgramRole, Versions};
use wire::{ClusterInfo, FeatureLevel};

pub fn upgrade(context: &Context, finalize: bool, consent: crate::Consent) -> Outcome {
    let mut link = context.link()?;
    let mut versions = ask_versions(&mut link)?;
    if finalize && versions.cluster_info.level < FeatureLevel::NEWEST {
        // A master of release 0.1 does not know the request.
        let obstacles = versions.obstacles(FeatureLevel::NEWEST);
        if let Some(why) = obstacles.filter(|_| link.master_is_older_than(&MdsRequest::Versions)) {
            return Err(why);
        }
        if can_finalize(&versions) {
            consent.ask(
                "Raise the feature level? Afterwards no server or client can go back to an older release.",
            )?;
        }
        link.ask(&MdsRequest::Finalize { level: FeatureLevel::NEWEST })?;
        versions = ask_versions(&mut link)?;
    }
    context.tell_page(facts(&versions), &text(context.cluster()?, &versions))
}

fn ask_versions(link: &mut MdsLink) -> Outcome<Versions> {
    match link.ask(&MdsRequest::Versions) {
        Ok(MdsReply::Versions(versions)) => Ok(*versions),
        Ok(_) => unexpected_answer(),
        Err(_) if link.master_is_older_than(&MdsRequest::Versions) => ask_each_server(link),
        Err(why) => Err(why.into()),
    }
}

/// A master of release 0.1 knows no versions, but each server shows its own in the handshake. Clients can't be asked.
fn ask_each_server(link: &mut MdsLink) -> Outcome<Versions> {
    let stat = link.stat(&MdsRequest::ListServices)?;
    let mds = stat.mds.iter().map(|m| Program {
        role: ProgramRole::Mds,
        id: m.mds.0,
        place: m.addr.to_string(),
        release: m.available.then(|| link.release_at(m.addr)).flatten(),
    });
    let cs = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped).map(|cs| {
        let addr = cs.shard_addrs.first().filter(|_| cs.status == CsStatus::Active);
        let release = addr.and_then(|addr| link.release_at(*addr));
        Program { role: ProgramRole::Cs, id: cs.cs.0.into(), place: cs.host.clone(), release }
    });
    let clients = stat.clients.iter().map(|c| Program {
        role: ProgramRole::Client,
        id: c.client.0,
        place: format!("{}:{}", c.host, c.mount_point),
        release: None,
    });
    Ok(Versions { cluster_info: ClusterInfo::default(), programs: mds.chain(cs).chain(clients).collect() })
}

fn can_finalize(versions: &Versions) -> bool {
    versions.cluster_info.level < FeatureLevel::NEWEST && versions.obstacles(FeatureLevel::NEWEST).is_none()
}

fn facts(versions: &Versions) -> serde_json::Value {
    let program = |p: &Program| {
        json!({
            "role": p.role,
            "id": p.id,
            "place": p.place,
            "version": p.release.as_ref().map(|r| &r.version),
            "protocol": p.release.as_ref().map(|r| r.protocol),
            "newest_feature_level": p.release.as_ref().map(|r| r.level),
        })
    };
    json!({
        "feature_level": versions.cluster_info.level,
        "newest_feature_level": FeatureLevel::NEWEST,
        "cluster_id": versions.cluster_info.id,
        "can_finalize": can_finalize(versions),
        "programs": versions.programs.iter().map(program).collect::<Vec<_>>(),
    })
}

fn text(cluster: &str, versions: &Versions) -> String {
    let (level, newest) = (versions.cluster_info.level, FeatureLevel::NEWEST);
    let mut table = tables::table(&["PROGRAM", "VERSION", "MAX_LEVEL", "PLACE"]);
    for p in &versions.programs {
        let (version, level) = match &p.release {
            Some(release) => (release.version.clone(), release.level.to_string()),
            None => ("unknown".into(), "-".into()),
        };
        table.add_row([p.name(), version, level, p.place.clone()]);
    }
    let identity = versions.cluster_info.id.map_or_else(String::new, |id| format!(", identity {id}"));
    let behind = versions.programs.iter().filter(|p| !p.supports(newest)).count();
    let next = match behind {
        _ if level >= newest => "The cluster is at the newest feature level.".to_string(),
        0 => format!(
            "All support level {newest}. 'pstorage -c {cluster} upgrade --finalize' raises it; after that, none can go \
             back to an older release."
        ),
        _ => format!("{behind} of these must be upgraded or started before the level can rise to {newest}."),
    };
    format!("Cluster '{cluster}': feature level {level}{identity}\n{table}\n{next}")
}
