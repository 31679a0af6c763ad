//! Asks the master and the servers, and applies [`admin::checks`] to their answers.

use super::finding::Finding;
use super::servers;
use crate::Context;
use admin::checks::{judge, password, spare_for_fragments};
use health::Code;
use wire::Status;
use wire::auth::Credentials;

pub fn check(context: &Context) -> Vec<Finding> {
    let failed = |code: Code, why: String| {
        let todo = "see 'A command finds no cluster' in docs/admin-guide/troubleshooting.md";
        vec![Finding::error("master", code.name(), why, todo)]
    };
    let credentials = context.cluster().and_then(|name| Credentials::load(&context.etc, name));
    let (mut link, credentials) = match (context.link(), credentials) {
        (Ok(link), Ok(credentials)) => (link, credentials),
        (Err(why), _) | (_, Err(why)) => return failed(Code::NoMaster, why),
    };
    match admin::health::ask_with_stat(&mut link) {
        Ok((stat, health)) => {
            let mut findings = vec![Finding::ok("master", "", "answers"), password(&stat, &credentials)];
            findings.extend(judge(&stat, &health, admin::checks::NoSpare::Warn));
            findings
                .extend(super::smart::of_cluster(&stat, &admin::drives::ask(&mut link).unwrap_or_default()));
            let encodings = link.ask(wire::ask::ListEncodings).unwrap_or_default();
            findings.extend(encodings.iter().filter_map(|in_use| {
                let file = link.resolve(&in_use.path).map_or(wire::ROOT, |attr| attr.file);
                let properties = admin::properties::of(&mut link, file).unwrap_or_default();
                spare_for_fragments(
                    &stat,
                    in_use,
                    &wire::attribute::Policy::of(stat.default_policy, &properties),
                )
            }));
            findings.extend(servers::judge(&servers::ask_all(&stat.cluster, &credentials, &stat)));
            findings
        }
        // The master has admitted this node, whose role just does not cover the question.
        Err(error) if error.status() == Some(Status::Denied) => {
            let todo = "run doctor on a host with the role admin, mds or cs to check the cluster";
            vec![Finding::ok("master", "", "answers"), Finding::unknown("health", "", error, todo)]
        }
        Err(error) if error.is_denied() => failed(Code::AccessDenied, error.into()),
        Err(error) => failed(Code::NoMaster, error.into()),
    }
}
