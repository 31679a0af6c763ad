//! `upgrade`: shows what each server and client runs, and raises the cluster's feature level.

pub(super) mod offline;

use crate::{Consent, Context, Outcome, tables};
use serde_json::json;
use std::path::PathBuf;
use wire::mds_api::{Program, Versions};
use wire::{FeatureLevel, ask};

#[derive(clap::Args)]
pub struct Arguments {
    /// Raise the feature level to the newest. Afterwards no server or client can go back to an older release.
    #[arg(long)]
    finalize: bool,
    /// Migrate this host's directories of a stopped cluster of release 0.8 or older. That release can't open them afterwards.
    #[arg(long, conflicts_with = "finalize")]
    offline: bool,
    /// With --offline: the servers' directories. [default: those that list-services shows]
    #[arg(requires = "offline", value_name = "DIR")]
    dirs: Vec<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

pub fn upgrade(context: &Context, arguments: &Arguments) -> Outcome {
    if arguments.offline {
        return offline::upgrade(context, &arguments.dirs);
    }
    let mut link = context.link()?;
    let mut versions = link.ask(ask::GetVersions)?;
    if arguments.finalize && versions.cluster_info.level < FeatureLevel::NEWEST {
        if can_finalize(&versions) {
            arguments.consent.ask(
                "Raise the feature level? Afterwards no server or client can go back to an older release.",
            )?;
        }
        link.ask(ask::Finalize { level: FeatureLevel::NEWEST })?;
        // The chunk servers register anew at the new level, and the master does not know their versions meanwhile.
        versions.cluster_info = link.ask(ask::GetVersions)?.cluster_info;
    }
    context.tell_page(facts(&versions), &text(context.cluster()?, &versions))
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
