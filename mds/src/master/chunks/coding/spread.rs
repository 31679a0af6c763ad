//! Whether the failure domains can take the fragments of a new base.

use super::World;
use crate::master::chunks::placement::{self, BasePolicy, Claim, CsView};
use crate::master::servers::Servers;
use crate::state::{ChunkView, Refusal, queries};
use wire::attribute::Policy;
use wire::coding::{Encoding, MAX_CODED_CHUNK_BYTES};
use wire::mds_api::FailureDomain;
use wire::{FileId, Status};

pub(super) fn policy_of_base(view: &ChunkView, encoding: Encoding, world: &World<'_>) -> BasePolicy {
    let parity_tier = queries::parity_tier_of_file(world.servers.state, view.file);
    BasePolicy::new(&view.policy, encoding, parity_tier, &world.pool.tiers())
}

/// The servers that may take a base which frees space.
pub(super) fn takers(servers: Servers<'_>) -> Vec<CsView> {
    let takes = |view: &CsView| servers.fitness(view.cs).takes_copies() && view.room_for(Claim::Rebase) > 0;
    servers.views().into_values().filter(takes).collect()
}

/// Why these servers can't take a base of a file with this policy.
pub(super) fn lack_of_domains(encoding: Encoding, policy: &Policy, servers: &[CsView]) -> Option<String> {
    let most = policy.for_fragments(encoding.parity).most_per_domain();
    lack_of_places(encoding, policy.domain, most, servers)
}

/// The same, with at most `most` fragments in a failure domain.
pub(super) fn lack_of_places(
    encoding: Encoding,
    domain: FailureDomain,
    most: usize,
    servers: &[CsView],
) -> Option<String> {
    let needed = encoding.fragments();
    let found = placement::places(servers, domain, most);
    (found < needed).then(|| match most {
        1 => format!(
            "encoding={encoding} needs {needed} failure domains ({domain}) with a chunk server that is up and has free \
             space, and the cluster has {found}"
        ),
        _ => format!(
            "encoding={encoding} needs {needed} chunk servers that are up and have free space, at most {most} in a \
             failure domain ({domain}), and the cluster has {found}"
        ),
    })
}

/// Refuses an `encoding` that the cluster can't give a file, and replaces `auto` by its choice.
pub fn check_encoding(file: FileId, value: &mut String, servers: Servers<'_>) -> Result<(), Refusal> {
    let state = servers.state;
    let refuse = |status, detail| Err(Refusal { status, detail });
    let attr = state.attr(file)?;
    let policy = state.namespace().policy(file)?;
    if value == wire::property::AUTO {
        let Some(encoding) = cheapest(&policy, servers) else {
            return refuse(Status::TooFewServers, health::why_no_auto(policy.domain));
        };
        *value = encoding.to_string();
    }
    let Ok(encoding) = Encoding::parse(value) else { return Ok(()) };
    if attr.chunk_bytes > MAX_CODED_CHUNK_BYTES {
        let detail = format!("encoding needs a chunk-size of at most {}M", MAX_CODED_CHUNK_BYTES >> 20);
        return refuse(Status::InvalidArgument, detail);
    }
    // A full cluster needs an encoding most, and setting it again ends a thaw.
    let views = servers.views().into_values().filter(|view| servers.fitness(view.cs).takes_copies());
    match lack_of_domains(encoding, &policy, &Vec::from_iter(views)) {
        Some(why) => refuse(Status::TooFewServers, format!("{why}: {}", health::FOR_MORE_PLACES)),
        None => Ok(()),
    }
}

/// Servers that are down count too: the choice outlasts their absence.
fn cheapest(policy: &Policy, servers: Servers<'_>) -> Option<Encoding> {
    let views = servers.views();
    let has_tier = placement::tiers(&views).contains(&policy.tier);
    let counted = views.values().filter(|view| !view.leaving && (view.tier == policy.tier || !has_tier));
    Encoding::cheapest(&placement::domain_sizes(counted, policy.domain), policy.most_per_domain())
}
