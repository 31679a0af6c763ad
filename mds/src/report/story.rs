//! `explain`: says in plain words where a chunk or a server is, why, what is wrong and what happens next. Only the
//! words are here: the facts come from [`Condition`], and what will be done from [`crate::master::chunks::repair::Stage`].

use super::protection::{ProtectionCheck, Shortfall};
use crate::master::chunks::repair::Stage;
use crate::report::chunk_state::{Condition, Surroundings};
use crate::report::coded_story::{self, epoch_text};
use crate::state::{ChunkView, Liveness, State};
use shards::{plural, plural_as};
use std::net::SocketAddr;
use std::time::Duration;
use wire::mds_api::{ChunkCounts, ChunkState, ChunkStory, CsInfo, CsStatus, CsStory, ReplicaStory};
use wire::{ChunkId, CsId, Role};

/// What the explanations are made from.
pub struct Teller<'a> {
    pub state: &'a State,
    pub around: &'a Surroundings<'a>,
    /// How long a server has been away.
    pub away: &'a dyn Fn(CsId) -> Option<Duration>,
    pub addr: &'a dyn Fn(CsId, ChunkId) -> SocketAddr,
    pub is_excluded: &'a dyn Fn(CsId) -> bool,
    pub offline_after: Duration,
    /// False while too many hosts are offline.
    pub may_place: bool,
    /// Chunks that wait to be copied.
    pub waiting: u64,
}

pub(super) fn list(servers: &[CsId]) -> String {
    let names: Vec<String> = servers.iter().map(|cs| format!("CS#{cs}")).collect();
    names.join(", ")
}

/// `CS#2 is`, `CS#2, CS#3 are`.
fn are(servers: &[CsId]) -> String {
    format!("{} {}", list(servers), if servers.len() == 1 { "is" } else { "are" })
}

impl Teller<'_> {
    fn live(&self, cs: CsId) -> Liveness {
        (self.around.live)(cs)
    }

    fn has_lost_split(&self, cs: CsId) -> bool {
        self.state.cluster().two_sites().is_some_and(|sites| sites.has_lost(cs))
    }

    fn status(&self, cs: CsId) -> CsStatus {
        let shown = (self.away)(cs).map_or(Liveness::Active, |_| self.live(cs));
        self.state.cluster().cs(cs).map_or(CsStatus::Dropped, |record| record.status(shown))
    }

    fn those(&self, view: &ChunkView, role: Role, is_there: bool) -> Vec<CsId> {
        view.with_role(role).filter(|cs| (self.live(*cs) == Liveness::Active) == is_there).collect()
    }

    /// Explains a chunk; `path` is that of its file, or empty if the reader knows it.
    pub fn chunk(&self, view: &ChunkView, path: String) -> ChunkStory {
        let condition = Condition::of(view, self.around);
        let (own, coded) = (Condition::of_replicas(view, self.around), coded_story::of_chunk(view, self));
        ChunkStory {
            chunk: view.chunk,
            index: view.index,
            epoch: view.epoch,
            state: condition.state,
            also: condition.also(),
            primary: view.primary(),
            replicas: view.replicas.iter().map(|(cs, role)| self.replica(view, *cs, *role)).collect(),
            why: if path.is_empty() { Vec::new() } else { [self.why(view, &own, &path), coded.why].concat() },
            wrong: [self.wrong(view, &own), coded.wrong, self.underprotected(view, &condition)].concat(),
            next: [self.next(view, &own), coded.next].concat(),
            path,
        }
    }

    fn underprotected(&self, view: &ChunkView, condition: &Condition) -> Vec<String> {
        let shortfall = ProtectionCheck::new(self.state, self.around.servers).shortfall(view);
        let sentence = |Shortfall { file, domain, wanted, survived }| {
            let (survived, path) = (plural(survived, "failure"), self.state.path_of(file));
            format!("The chunk survives {survived} (failure domain {domain}), and {path} asks for {wanted}.")
        };
        shortfall.filter(|_| condition.state == ChunkState::Healthy).map(sentence).into_iter().collect()
    }

    fn replica(&self, view: &ChunkView, cs: CsId, role: Role) -> ReplicaStory {
        let until =
            view.in_sync_until.iter().find(|(known, _)| *known == cs).map(|(_, epoch)| epoch_text(*epoch));
        let mut says = match (role, until) {
            (Role::InSync, _) if view.primary() == Some(cs) => {
                "is in sync, and is the primary: it serves reads and orders writes".to_string()
            }
            (Role::InSync, _) => "is in sync".into(),
            (Role::Learner, Some(epoch)) => {
                format!("is being backfilled with the writes since it was last in sync (epoch {epoch})")
            }
            (Role::Learner, None) => "is being backfilled with a full copy".into(),
            (Role::Stale, Some(_)) if self.state.chunks().history().missed_nothing(view.chunk, cs) => {
                "was removed from the replica set, but has every acknowledged write: writes have been blocked \
                 since then".into()
            }
            (Role::Stale, Some(epoch)) => {
                format!("is stale since epoch {epoch}: it lacks later writes, and is not used")
            }
            (Role::Stale, None) => "has no usable data".into(),
        };
        if self.live(cs) != Liveness::Active {
            says += &match (self.away)(cs) {
                Some(time) => format!("; its server has been down for {} s", time.as_secs()),
                None => "; its server makes no progress".into(),
            };
        } else if self.has_lost_split(cs) {
            says += "; its room has lost a split";
        } else if (self.is_excluded)(cs) {
            says += "; its server was slow, and is avoided for a while";
        }
        ReplicaStory {
            cs,
            addr: (self.addr)(cs, view.chunk),
            role: format!("{role:?}").to_lowercase(),
            server: self.status(cs),
            host: self.state.cluster().cs(cs).map_or_else(String::new, |r| r.host.clone()),
            says,
        }
    }

    fn why(&self, view: &ChunkView, c: &Condition, path: &str) -> Vec<String> {
        let mut why = vec![format!("This is chunk {} of {path}.", view.index)];
        let of_file = self
            .state
            .namespace()
            .policy(view.file)
            .ok()
            .filter(|_| self.state.chunks().overlay_replicas(view.chunk) > 0);
        let per_domain = match view.policy.is_capped() {
            true => format!(" (at most {} in each)", view.policy.per_domain),
            false => String::new(),
        };
        why.push(format!(
            "The file's policy is {} (minimum {}), failure domain {}{per_domain}, tier {}.",
            plural(of_file.unwrap_or(view.policy).normal, "replica"),
            view.policy.minimum,
            view.policy.domain,
            view.policy.tier
        ));
        if view.is_shared {
            let count = self.state.chunks().file_count(view.chunk);
            let named = self.state.chunks().each_file_of(view.chunk).take(10);
            let paths: Vec<String> = named.map(|file| self.state.path_of(file)).collect();
            let more = if count > paths.len() { ", and more" } else { "" };
            why.push(format!(
                "{count} files share the chunk ({}{more}). A file gets its own copy on its first write.",
                paths.join(", ")
            ));
        }
        why.push(
            "Servers are chosen by failure domain first, then by tier, then at random, weighted by free space and load."
                .into(),
        );
        if c.void {
            why.push("The chunk was allocated, but no server has reported data for it.".into());
        }
        why
    }

    fn wrong(&self, view: &ChunkView, c: &Condition) -> Vec<String> {
        let mut wrong = Vec::new();
        let (away, there) = (self.those(view, Role::InSync, false), self.those(view, Role::InSync, true));
        match c.state {
            ChunkState::Offline => {
                let stale = self.those(view, Role::Stale, true);
                wrong.push(format!(
                    "No in-sync replica is available ({} down): reads and writes wait.",
                    list(&away)
                ));
                if !stale.is_empty() {
                    wrong.push(format!(
                        "{} running, but may lack acknowledged writes, and must not be used alone.",
                        are(&stale)
                    ));
                }
            }
            ChunkState::Blocked if c.usable >= usize::from(view.policy.minimum) => wrong.push(format!(
                "The replicas that are up and in sync ({}) are in too few failure domains ({}) for the minimum of {}, so \
                 writes wait for a replica in another one.",
                list(&there),
                view.policy.domain,
                view.policy.minimum
            )),
            ChunkState::Blocked => wrong.push(format!(
                "The chunk has only {} up and in sync ({}); the minimum is {}, so writes wait. {}",
                plural(c.usable, "replica"),
                list(&there),
                view.policy.minimum,
                if away.is_empty() {
                    "Reads continue."
                } else {
                    "Reads may wait too, until the other replicas are back or removed from the replica set."
                }
            )),
            _ if c.usable < usize::from(view.policy.normal) => wrong.push(format!(
                "The chunk has {} of {} up and in sync, and can be read and written.",
                c.usable,
                plural(view.policy.normal, "replica")
            )),
            _ => {}
        }
        if !away.is_empty() && c.state != ChunkState::Offline {
            wrong.push(format!("{} down.", are(&away)));
        }
        if c.state == ChunkState::Urgent {
            let stale: Vec<CsId> = view.with_role(Role::Stale).collect();
            wrong.push(format!("The replica on {} is stale.", list(&stale)));
        }
        for (first, blocks) in self.state.chunks().losses().of(view.chunk) {
            wrong.push(format!(
                "The chunk has lost {} of 4 KiB, starting at block {first}. No replica had this data when the \
                 chunk was rebuilt; reading it fails until it is overwritten.",
                plural(blocks, "block")
            ));
        }
        if c.deviation.shared > 0 && view.policy.is_capped() {
            wrong.push(format!(
                "The chunk has {} more in a failure domain ({}) than per-domain={} allows.",
                plural(c.deviation.shared, "replica"),
                view.policy.domain,
                view.policy.per_domain
            ));
        } else if c.deviation.shared > 0 {
            wrong.push(format!(
                "The chunk has {} in the same failure domain ({}) as another replica: one failure can take both.",
                plural(c.deviation.shared, "replica"),
                view.policy.domain
            ));
        }
        if c.deviation.other_tier > 0 {
            let number = plural(c.deviation.other_tier, "replica");
            wrong.push(format!("The chunk has {number} outside tier {}.", view.policy.tier));
        }
        wrong
    }

    fn next(&self, view: &ChunkView, c: &Condition) -> Vec<String> {
        let mut next = Vec::new();
        let away = self.those(view, Role::InSync, false);
        let learners: Vec<CsId> = view.with_role(Role::Learner).collect();
        let lacks = c.usable < usize::from(view.policy.normal) || c.deviation != Default::default();
        match (self.around.stage)(view.chunk) {
            // Every other step needs one of these servers.
            _ if c.state == ChunkState::Offline => {
                next.push(format!("Start {}: no other server has an in-sync replica.", list(&away)));
                next.push("If they are lost for good, 'pstorage salvage FILE' shows what is left of the data.".into());
            }
            Stage::Copying if !learners.is_empty() => {
                let by = view.primary().map_or_else(String::new, |p| format!(" by CS#{p}"));
                next.push(format!("{} being backfilled{by}, and will then be in sync.", are(&learners)));
            }
            Stage::Copying => next.push("The master is changing the chunk's replica set.".into()),
            Stage::Waiting => next.push(format!(
                "The chunk is queued for backfill ({} in the queue, those with the fewest replicas first).",
                plural(self.waiting, "chunk")
            )),
            Stage::WithoutPlace => next.push(
                "No server can take another replica (because of space, failure domains or the tier): add a chunk \
                 server, or relax the file's attributes with set-attr."
                    .into(),
            ),
            Stage::Idle if !learners.is_empty() => next.push(format!("{} about to be backfilled.", are(&learners))),
            Stage::Idle if lacks && !self.may_place => next.push(
                "Too many hosts are offline (mds.wd.max_offline_cs_hosts): automatic rebuild is paused until \
                 hosts are back or the limit is raised."
                    .into(),
            ),
            Stage::Idle if !away.is_empty() => next.push(format!(
                "The cluster waits for {}. After {} s (mds.wd.offline_tout) it rebuilds the replicas on other servers.",
                list(&away),
                self.offline_after.as_secs()
            )),
            Stage::Idle if lacks => next.push("The master checks the chunk again within minutes.".into()),
            Stage::Idle => {}
        }
        let whole = |cs: &CsId| self.state.chunks().history().missed_nothing(view.chunk, *cs);
        let whole: Vec<CsId> = self.those(view, Role::Stale, false).into_iter().filter(whole).collect();
        if !whole.is_empty() {
            next.push(format!(
                "{} down, with a replica that has every acknowledged write. Blocks that no other replica can read \
                 are declared lost only if that server is removed (rm-cs -f).",
                are(&whole)
            ));
        }
        if self.state.chunks().losses().of(view.chunk).next().is_some() {
            next.push(
                "Restore the lost blocks from a backup, or give them up with 'pstorage salvage FILE'.".into(),
            );
        }
        if c.overcommitted {
            next.push("The surplus replica will be deleted.".into());
        }
        next
    }

    /// Explains a server; `states` counts the chunks it holds replicas or fragments of, `leads` those it leads.
    pub fn server(&self, server: CsInfo, states: ChunkCounts, leads: u64) -> CsStory {
        let (cs, fragments) = (server.cs, self.state.chunks().coded().fragment_count(server.cs));
        let location = if server.location.is_empty() { "no location" } else { &server.location };
        let mut why =
            vec![format!("The server is on host {} ({location}), on tier {}.", server.host, server.tier)];
        why.push(format!(
            "It holds {}, and is the \
        primary of {}.",
            plural(server.replicas - fragments, "replica"),
            plural(leads, "chunk")
        ));
        if fragments > 0 {
            why.push(format!("It also holds {} of coded chunks.", plural(fragments, "fragment")));
        }
        let (mut wrong, mut next) = (Vec::new(), Vec::new());
        let away = (self.away)(cs).map_or_else(String::new, |t| format!(" for {} s", t.as_secs()));
        let tout = self.offline_after.as_secs();
        match server.status {
            CsStatus::Active => {}
            CsStatus::Inactive => {
                wrong.push(format!("The server, or one of its shards, has been down{away}."));
                next.push(format!(
                    "The cluster waits for the server. After {tout} s (mds.wd.offline_tout) it is marked offline, \
                     and its replicas are rebuilt on other servers."
                ));
            }
            CsStatus::Offline => {
                wrong.push(format!(
                    "The server has been down{away}, longer than {tout} s (mds.wd.offline_tout)."
                ));
                next.push(
                    "The cluster rebuilds its replicas on other servers. If the server returns first, its \
                     replicas catch up. If it is lost, remove it with rm-cs."
                        .into(),
                );
            }
            CsStatus::Dropped => {
                why.push("The server was removed from the cluster; its directory can be deleted.".into());
            }
        }
        if self.has_lost_split(cs) {
            wrong.push("The link between the rooms has failed, and the server's room has lost.".into());
            next.push("The server is used again when the link works, and its replicas catch up.".into());
        } else if (self.is_excluded)(cs) {
            wrong.push("The server was much slower than the others.".into());
            next.push(
                "The server gets no new replicas for a while (mds.wd.slow_tout); then it is tried again."
                    .into(),
            );
        }
        if server.draining {
            next.push(format!(
                "The server is being drained: {} left to move. 'rm-cs --cancel' stops this.",
                plural(server.replicas - fragments, "replica")
                    + &if fragments > 0 {
                        format!(" and {}", plural(fragments, "fragment"))
                    } else {
                        String::new()
                    }
            ));
        }
        if server.scrub_damaged > 0 {
            wrong.push(format!(
                "The scrub has found {} since the server started: check its disk.",
                plural(server.scrub_damaged, "checksum error")
            ));
        }
        if !self.may_place {
            next.push(
                "Too many hosts are offline (mds.wd.max_offline_cs_hosts): automatic rebuild is paused."
                    .into(),
            );
        }
        for (number, text) in [
            (states.offline, "offline (reads and writes wait)"),
            (states.blocked, "blocked (writes wait, and reads may wait)"),
            (
                states.degraded + states.urgent,
                "degraded (too few replicas, or replicas in the same failure domain)",
            ),
        ] {
            if number > 0 {
                wrong.push(format!("{} {text}.", plural_as(number, "of its chunks is", "of its chunks are")));
            }
        }
        CsStory { server, states, why, wrong, next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::master::chunks::placement::CsView;
    use std::collections::BTreeMap;
    use wire::attribute::Policy;
    use wire::mds_api::FailureDomain;
    use wire::{Epoch, FileId};

    #[test]
    fn a_chunk_tells_what_is_wrong_and_what_happens_next() {
        let state = State::new();
        let view = |roles: &[Role]| ChunkView {
            chunk: ChunkId(7),
            file: FileId(2),
            index: 3,
            epoch: Epoch(4),
            replicas: (1..).map(CsId).zip(roles.iter().copied()).collect(),
            in_sync_until: vec![(CsId(2), Epoch(3))],
            policy: Policy { normal: 2, minimum: 2, tier: 0, domain: FailureDomain::Disk, per_domain: 0 },
            is_shared: false,
            lacks_domains: false,
        };
        let servers = BTreeMap::<CsId, CsView>::new();
        let tell = |view: &ChunkView, stage: Stage, away: &[u32]| {
            let around = Surroundings {
                servers: &servers,
                tiers: Default::default(),
                live: &|cs| if away.contains(&cs.0) { Liveness::Inactive } else { Liveness::Active },
                stage: &|_| stage,
                was_reported: &|_| true,
                has_gone: &|_| false,
                base: &|_| None,
                parity_tier: &|_| None,
            };
            let teller = Teller {
                state: &state,
                around: &around,
                away: &|cs| away.contains(&cs.0).then_some(Duration::from_secs(12)),
                addr: &|_, _| crate::master::servers::registry::UNKNOWN_ADDR,
                is_excluded: &|_| false,
                offline_after: Duration::from_secs(300),
                may_place: true,
                waiting: 5,
            };
            teller.chunk(view, "/disk".into())
        };
        let well = tell(&view(&[Role::InSync, Role::InSync]), Stage::Idle, &[]);
        assert_eq!(well.state, ChunkState::Healthy);
        assert!(well.wrong.is_empty() && well.next.is_empty() && well.why[0].contains("chunk 3 of /disk"));

        let away = tell(&view(&[Role::InSync, Role::InSync]), Stage::Idle, &[2]);
        assert_eq!(away.state, ChunkState::Blocked);
        assert!(away.wrong[0].contains("the minimum is 2, so writes wait. Reads may wait too"), "{away:?}");
        assert!(away.next[0].contains("CS#2") && away.next[0].contains("300 s"), "{away:?}");
        assert!(away.replicas[1].says.contains("down for 12 s"), "{away:?}");

        let filled = tell(&view(&[Role::InSync, Role::Learner]), Stage::Copying, &[]);
        assert_eq!(filled.also, ["pending", "replicating", "unique"]);
        assert!(filled.wrong[0].ends_with("Reads continue."), "{filled:?}");
        assert!(filled.next[0].contains("CS#2 is being backfilled by CS#1"), "{filled:?}");
        assert!(filled.replicas[1].says.contains("since it was last in sync (epoch 3)"), "{filled:?}");

        let lost = tell(&view(&[Role::InSync, Role::Stale]), Stage::Idle, &[1]);
        assert_eq!(lost.state, ChunkState::Offline);
        assert!(lost.wrong[1].contains("CS#2 is running, but may lack"), "{lost:?}");
        assert!(lost.next[0].contains("Start CS#1"), "{lost:?}");
    }
}
