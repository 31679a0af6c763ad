//! `explain` of a chunk that has a base or is to get one: the sentences that [`super::story`] adds to those about its
//! replicas.

use super::base_state::{BaseCondition, policy_of};
use super::coding::fragment_state;
use super::story::{Teller, list};
use crate::state::{BaseRecord, ChunkView, Link, Liveness, Stage, Wish, config, queries};
use shards::{plural, plural_as};
use wire::coding::FragmentState;
use wire::{CsId, Epoch};

/// An epoch for people. That of a chunk which has had a base counts from 2^31.
pub fn epoch_text(epoch: Epoch) -> String {
    match epoch.may_have_base() {
        true => format!("2^31+{}", epoch.0 - Epoch::FIRST_OF_OVERLAYS.0),
        false => epoch.to_string(),
    }
}

#[derive(Default)]
pub(super) struct Sentences {
    pub why: Vec<String>,
    pub wrong: Vec<String>,
    pub next: Vec<String>,
}

pub(super) fn of_chunk(view: &ChunkView, teller: &Teller<'_>) -> Sentences {
    let (state, mut told) = (teller.state, Sentences::default());
    match state.chunks().coded().base_link(view.chunk) {
        Some(link) => match state.chunks().coded().base(link.base) {
            Some(record) => {
                stage(view, link, record, teller, &mut told);
                if record.sealed.is_some() {
                    fragments(view, link, record, teller, &mut told);
                }
            }
            None => {
                told.wrong.push("The metadata was recovered, and the chunk's base is not known yet.".into());
                told.next
                    .push("The master asks the primary for the base, and looks for its fragments.".into());
            }
        },
        None => replicated(view, teller, &mut told),
    }
    if view.epoch.may_have_base() {
        told.why
            .push("Epochs count from 2^31 once a chunk has been sealed. That is no sign of failures.".into());
    }
    told
}

fn replicated(view: &ChunkView, teller: &Teller<'_>, told: &mut Sentences) {
    let state = teller.state;
    let Wish::Coded(encoding) = queries::wish_of_chunk(state, view.chunk) else {
        let base_policies = queries::BasePolicies::new(state).of_chunk(view.chunk).unwrap_or_default();
        if base_policies.iter().any(|(_, base_policy)| matches!(base_policy.wish, Wish::Coded(_))) {
            let why = "The chunk is not coded: one of its files has to survive more failures than the encoding of another.";
            told.why.push(why.into());
        }
        return;
    };
    let (thaws, min_mb) = (
        state.chunks().coded().outgrown(view.chunk).times,
        state.cluster().config_number(config::ENCODE_MIN_SIZE_MB),
    );
    told.why.push(format!("The file has encoding={encoding}, and this chunk is replicated at present."));
    let longer = match thaws {
        0 => String::new(),
        _ => format!(", and longer, because writes have thawed it {}", plural(thaws, "time")),
    };
    told.next.push(format!(
        "If it holds at least {min_mb} MB (mds.encode.min_size) and the code saves space, the chunk is sealed at an age of {} s \
         (mds.encode.after){longer}. 'pstorage encode' seals it now.",
        state.cluster().config_number(config::ENCODE_AFTER_S)
    ));
}

fn stage(view: &ChunkView, link: Link, record: &BaseRecord, teller: &Teller<'_>, told: &mut Sentences) {
    let (state, encoding) = (teller.state, record.encoding());
    if link.stage != Stage::Sealing {
        told.why.push(format!(
            "Any {} of the {} fragments give the base's data. The replicas are the overlay: they hold what was \
             written since the chunk was sealed.",
            encoding.data,
            encoding.fragments()
        ));
    }
    if state
        .namespace()
        .policy(view.file)
        .is_ok_and(|own| own.normal < state.chunks().overlay_replicas(view.chunk))
    {
        let replicas = plural(view.policy.normal, "replica");
        told.why.push(format!("The overlay has {replicas}, to survive as many failures as the base."));
    }
    let is_wanted = [Wish::Unset, Wish::Coded(encoding)].contains(&queries::wish_of_chunk(state, view.chunk));
    told.next.push(
        match link.stage {
            Stage::Sealing => {
                "The primary writes and verifies the fragments. Until then the replicas keep all data."
            }
            Stage::Attaching => {
                "The replicas give up the blocks that the base has, while all fragments are up."
            }
            Stage::Coded if state.chunks().coded().rebase_of(view.chunk).is_some() => {
                "The chunk and its snapshots are getting a new base, which takes in what the overlay holds."
            }
            Stage::Coded if is_wanted => {
                "The chunk stays coded, unless writes or discards replace much of the base."
            }
            Stage::Coded => {
                "The file's encoding has changed, or a file asks for more: the chunk gets the new code, or is thawed, when its servers have the space."
            }
            Stage::Thawing | Stage::Unconfirmed => {
                "The replicas get the blocks of the base back. Then the chunk is replicated."
            }
        }
        .into(),
    );
}

fn fragments(view: &ChunkView, link: Link, record: &BaseRecord, teller: &Teller<'_>, told: &mut Sentences) {
    let (encoding, live) = (record.encoding(), teller.around.live);
    let servers = |state: FragmentState| -> Vec<CsId> {
        let such = record.fragments.iter().filter(|fragment| fragment_state(record, fragment, live) == state);
        such.map(|fragment| fragment.cs).collect()
    };
    let (good, down) = (servers(FragmentState::Ok).len(), servers(FragmentState::Down));
    let needed = usize::from(encoding.data);
    if good < encoding.fragments() {
        let effect = match good.checked_sub(needed) {
            None => format!("{needed} are needed, so some of its blocks can't be read"),
            Some(0) => "it can be read, but the next failure makes it unreadable".into(),
            Some(spare) => {
                format!("it can be read, and survives {}", plural_as(spare, "more failure", "more failures"))
            }
        };
        told.wrong.push(format!(
            "The base has {good} of {} fragments up and whole: {effect}.",
            encoding.fragments()
        ));
    }
    let condition = BaseCondition::of(record, view, teller.around);
    let deviation = condition.deviation;
    let policy = policy_of(record, view, teller.around);
    let most = policy.data.most_per_domain();
    if deviation.shared > 0 && most > 1 {
        told.wrong.push(format!(
            "The base has {} beyond the {most} that a failure domain ({}) may have.",
            plural(deviation.shared, "fragment"),
            view.policy.domain
        ));
    } else if deviation.shared > 0 {
        told.wrong.push(format!(
            "The base has {} in the same failure domain ({}) as another one: one failure can take both.",
            plural(deviation.shared, "fragment"),
            view.policy.domain
        ));
    }
    if deviation.other_tier > 0 {
        let number = plural(deviation.other_tier, "fragment");
        let of_parity =
            policy.parity_tier().map_or(String::new(), |tier| format!(" (tier {tier} for parity)"));
        told.wrong.push(format!("The base has {number} outside tier {}{of_parity}.", view.policy.tier));
    }
    let moving =
        (link.base.0..).zip(&record.fragments).filter_map(|(id, fragment)| Some((id, fragment.next?)));
    let moving = moving.filter(|_| condition.is_rebuilding);
    let mut next: Vec<String> =
        moving.map(|(id, to)| format!("Fragment {id} is being rebuilt on CS#{to}.")).collect();
    let is_unused = |cs: &CsId| record.fragments.iter().all(|fragment| fragment.cs != *cs);
    let up = || teller.around.servers.values().filter(|view| live(view.cs) == Liveness::Active);
    let targets = || up().filter(|to| !to.leaving && is_unused(&to.cs));
    let beside = Vec::from_iter(up().filter(|view| !is_unused(&view.cs)));
    let is_awaited = good > needed && down.iter().all(|cs| live(*cs) == Liveness::Inactive)
        || down.iter().all(|cs| teller.state.cluster().in_maintenance(*cs));
    let sentence = match () {
        () if good == encoding.fragments() || !next.is_empty() => None,
        () if good < needed && good + down.len() >= needed => {
            Some(format!("Start {}. If they are lost for good, see 'pstorage salvage FILE'.", list(&down)))
        }
        () if good < needed => Some(
            "Restore the file from a backup, write the lost blocks anew, or see 'pstorage salvage FILE'."
                .into(),
        ),
        () if !down.is_empty() && is_awaited => Some(format!(
            "The cluster waits for {}. After {} s (mds.wd.offline_tout), or when a maintenance ends, it rebuilds the \
             fragments on other servers.",
            list(&down),
            teller.offline_after.as_secs()
        )),
        () if good + servers(FragmentState::Damaged).len() == encoding.fragments() => {
            Some("The damaged blocks are rebuilt from the other fragments.".into())
        }
        () if !teller.may_place && good > needed => {
            Some("Too many hosts are offline (mds.wd.max_offline_cs_hosts): no fragment is rebuilt.".into())
        }
        () if targets().next().is_none() => Some(
            "Every chunk server that is up has a fragment of this base already: start or add another one."
                .into(),
        ),
        () if !targets().any(|to| policy.admits(to, &beside)) => Some(format!(
            "Each failure domain ({}) with a further chunk server has its {} of this base already: start the servers that \
             are down, or add one in another domain.",
            view.policy.domain,
            plural(most, "fragment")
        )),
        () => Some(
            "The base is queued for a rebuild; those that can spare the fewest fragments come first.".into(),
        ),
    };
    next.extend(sentence);
    // What cures a fault comes before the chunk's further life.
    told.next.splice(0..0, next);
}
