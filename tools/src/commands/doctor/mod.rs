//! `doctor`: checks whether this host, and with `-c` the cluster, is as it should be, and says how to fix what is not.
//!
//! Nothing is changed. Checks of the host need no cluster and no server: `doctor DIR…` looks at disks before anything is
//! made on them. What can't be seen from here is reported as unknown, never as OK.

mod boot;
mod disks;
mod host;
mod master;
mod mounts;
mod network;
mod servers;
mod sizing;
mod smart;
mod tree;

use super::services;
use crate::{Context, Outcome};
use admin::finding::{self, Finding, Verdict};
use admin::mds_link::MdsLink;
use shards::plural;
use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use tree::Tree;

/// Checks that belong together.
#[derive(serde::Serialize)]
struct Part {
    /// `host` or `cluster`.
    of: &'static str,
    name: String,
    findings: Vec<Finding>,
}

/// All that was found, for people or as JSON.
#[derive(serde::Serialize)]
pub struct Diagnosis {
    verdict: Verdict,
    parts: Vec<Part>,
}

/// Exit status: 0, all is well as far as can be known; 1, there are warnings; 2, there are errors.
pub fn doctor(context: &Context, dirs: &[PathBuf]) -> Outcome<ExitCode> {
    let found = diagnose(context, dirs);
    if context.json {
        crate::print_json(&found)?;
    } else {
        print!("{found}");
    }
    Ok(ExitCode::from(match found.verdict {
        Verdict::Ok | Verdict::Unknown => 0,
        Verdict::Warning => 1,
        Verdict::Error => 2,
    }))
}

pub fn diagnose(context: &Context, dirs: &[PathBuf]) -> Diagnosis {
    let mut parts =
        vec![Part { of: "host", name: shards::host::host_name(), findings: of_host(context, dirs) }];
    if let Some(name) = &context.cluster {
        parts.push(Part { of: "cluster", name: name.clone(), findings: master::check(context) });
    }
    let verdicts = parts.iter().flat_map(|part| &part.findings).map(|finding| finding.verdict);
    Diagnosis { verdict: verdicts.max().unwrap_or(Verdict::Ok), parts }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            writeln!(
                f,
                "{} {}",
                if part.of == "host" { "Host" } else { "Cluster" },
                shards::output::one_line(&part.name)
            )?;
            part.findings.iter().try_for_each(|finding| writeln!(f, "{finding}"))?;
            writeln!(f)?;
        }
        let all = || self.parts.iter().flat_map(|part| &part.findings);
        let count = |verdict| all().filter(|finding| finding.verdict == verdict).count();
        writeln!(
            f,
            "{}: {} ok, {} unknown, {}, {}",
            plural(all().count(), "check"),
            count(Verdict::Ok),
            count(Verdict::Unknown),
            plural(count(Verdict::Warning), "warning"),
            plural(count(Verdict::Error), "error")
        )
    }
}

fn of_host(context: &Context, dirs: &[PathBuf]) -> Vec<Finding> {
    let tree = Tree::of_this_host();
    let mut findings = host::check(&tree, &host::Trials::run());
    findings.extend(host::keys(&context.etc));
    findings.extend(mounts::check(&context.etc));
    findings.extend(boot::mounts(&tree, &shards::host::mounts(), |mount| {
        mounts::belongs_to(mount, &context.etc)
    }));
    // Of all clusters: they share the host.
    match services::of_host(&Context { cluster: None, ..context.clone() }) {
        Ok(mut services) => {
            let list = context.etc.join(services::FILE);
            let stats =
                services::ask_clusters(context, &mut services, |s| s.status != "unreadable", MdsLink::hasty);
            let unasked = stats.iter().filter(|(name, _)| context.cluster.as_ref() != Some(name));
            findings.extend(
                unasked.filter_map(|(_, stat)| admin::checks::forgotten_replicas(stat.as_ref().ok()?)),
            );
            findings.extend(services.iter().flat_map(|service| host::service(&tree, service, &list)));
            findings.extend(services.iter().filter_map(|service| boot::enabled(&tree, service)));
            findings.extend(sizing::check(&tree, context));
            findings.extend(disks::check(&tree, &services, dirs));
            findings.extend(network::check(&tree, &services));
        }
        Err(why) => {
            let todo = "correct that file, or delete it: make-cs and make-mds add new servers to it";
            findings.push(Finding::error("services", "", why, todo));
        }
    }
    findings
}
