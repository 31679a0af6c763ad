//! `health`: the conditions that keep the cluster from being healthy.

use crate::{Context, Outcome};
pub use admin::health::{ask_with_stat, unanswered};
use admin::mds_link::MdsLink;
use health::Code;
use shards::output::{one_line, printable};
use std::process::ExitCode;
use wire::archive::ArchiveStat;
use wire::ask;
use wire::mds_api::{Health, HealthSeverity, Overview};

#[derive(clap::Args)]
pub struct Arguments {
    /// Conditions that do not count for the exit status, such as MIXED_VERSIONS during an upgrade.
    #[arg(long, value_name = "CODE,…", value_delimiter = ',', value_parser = parse_code)]
    ignore: Vec<Code>,
}

fn parse_code(text: &str) -> Outcome<Code> {
    Code::named(&text.trim().to_ascii_uppercase()).ok_or_else(|| {
        let names: Vec<&str> = Code::ALL.iter().map(|code| code.name()).collect();
        format!("there is no such condition. The codes are {}", names.join(", "))
    })
}

/// Exit status: 0, healthy; 1, there are warnings; 2, there are errors.
pub fn health(context: &Context, arguments: &Arguments) -> Outcome<ExitCode> {
    let cluster = context.cluster()?;
    let (overview, archive) = match context.link() {
        Ok(mut link) => match link.ask(ask::GetHealth) {
            Ok(health) => (
                admin::health::with_outage(&mut link, health),
                context.json.then(|| ask_for_archive(&mut link)).flatten(),
            ),
            Err(why) => (unanswered(&why).into(), None),
        },
        Err(why) => (health::without_master(why).into(), None),
    };
    let health = &overview.health;
    let counted =
        health.conditions.iter().filter(|c| arguments.ignore.iter().all(|code| code.name() != c.code));
    let worst = counted.map(|condition| condition.severity).max();
    if context.json {
        crate::print_json(&serde_json::json!({
            "cluster": cluster,
            "status": health.status,
            "severity": worst.map_or("ok", HealthSeverity::name),
            "conditions": health.conditions,
            "outage": overview.outage,
            "archive": archive,
        }))?;
    } else {
        crate::print_page(page(cluster, &overview));
    }
    Ok(ExitCode::from(match worst {
        None => 0,
        Some(HealthSeverity::Warning) => 1,
        Some(HealthSeverity::Error) => 2,
    }))
}

/// The output for people.
pub fn page(cluster: &str, Overview { health, outage, .. }: &Overview) -> String {
    let mut text = format!("Cluster '{cluster}': {}", one_line(&health.status));
    if let Some(outage) = outage {
        text += &format!("\n{}\nTo do: {}", one_line(&outage.summary), one_line(&outage.remedy));
    }
    for condition in &health.conditions {
        let mark = if condition.severity == HealthSeverity::Error { "[ERR ]" } else { "[WARN]" };
        text += &format!("\n  {mark} {}: {}", condition.code, one_line(&condition.cause));
        if outage.as_ref().is_none_or(|outage| !outage.codes.contains(&condition.code)) {
            text += &format!("\n         {}", one_line(&condition.remedy));
        }
    }
    printable(&text).into()
}

/// The codes of all conditions, for a line of `stat` or `top`.
pub fn codes(health: &Health) -> String {
    one_line(&health.conditions.iter().map(|c| c.code.as_str()).collect::<Vec<_>>().join(", ")).into()
}

/// `None` if the master has gone, or does not tell this node.
fn ask_for_archive(link: &mut MdsLink) -> Option<ArchiveStat> {
    link.has_master().then(|| link.ask(ask::GetArchiveStat).ok()).flatten()
}
