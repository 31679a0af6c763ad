//! Whether replicas are in enough failure domains for a write, with the servers as they are at present
//! (docs/internals/placement.md, "The minimum in failure domains").

use super::Servers;
use crate::state::{ChunkView, queries};
use wire::CsId;
use wire::attribute::Policy;

impl Servers<'_> {
    /// Whether these servers share failure domains, and are in too few of them for a new chunk.
    pub fn lack_domains(self, policy: &Policy, set: &[CsId]) -> bool {
        queries::lack_domains(self.state.cluster(), policy, set, &|cs| self.fitness(cs).keeps_domain_up())
    }

    /// Whether these servers could take a new chunk.
    pub fn suffice(self, policy: &Policy, set: &[CsId]) -> bool {
        set.len() >= policy.minimum.into() && !self.lack_domains(policy, set)
    }

    /// The same as [`Servers::lack_domains`] for a chunk that exists, whose primary must reach its replicas.
    fn chunk_lacks_domains(self, view: &ChunkView, set: &[CsId], is_stopped: &dyn Fn(CsId) -> bool) -> bool {
        let is_reached = |cs| set.first().is_none_or(|primary| self.reaches(*primary, cs));
        let is_up = |cs| self.fitness(cs).keeps_domain_up() && is_reached(cs) && !is_stopped(cs);
        queries::set_lacks_domains(self.state.cluster(), &view.policy, set, &is_up)
    }

    /// Whether writes go on when only these replicas of a chunk are in sync.
    pub fn keep_minimum(self, view: &ChunkView, left: &[CsId]) -> bool {
        self.keep_minimum_without(view, left, &|_| false)
    }

    /// The same if some servers that are up were stopped.
    pub fn keep_minimum_without(
        self,
        view: &ChunkView,
        left: &[CsId],
        is_stopped: &dyn Fn(CsId) -> bool,
    ) -> bool {
        let spread = |set: &[CsId]| queries::spread(self.state.cluster(), &view.policy, set);
        let loses_no_domain =
            || !view.lacks_domains && spread(left) >= spread(&Vec::from_iter(view.in_sync()));
        left.len() >= view.policy.minimum.max(1).into()
            && (!self.chunk_lacks_domains(view, left, is_stopped) || loses_no_domain())
    }

    /// Whether these replicas are the chunk's last in a failure domain that a new chunk would need. A domain that is only
    /// full is not excused, under `per-domain` either.
    pub fn hold_needed_domain(self, view: &ChunkView, replicas: &[CsId]) -> bool {
        let all: Vec<CsId> = view.in_sync().collect();
        let left: Vec<CsId> = view.in_sync().filter(|cs| !replicas.contains(cs)).collect();
        let spread = |set: &[CsId]| queries::spread(self.state.cluster(), &view.policy, set);
        spread(&left) < spread(&all) && self.lack_domains(&view.policy, &left)
    }

    /// Whether writes wait for a failure domain that they no longer need: it has left the cluster or is excused, or an
    /// attribute has changed.
    pub fn awaits_domain_in_vain(self, view: &ChunkView) -> bool {
        view.lacks_domains && !self.chunk_lacks_domains(view, &Vec::from_iter(view.in_sync()), &|_| false)
    }

    /// Whether writes to a chunk wait, and a further replica ends that only in another failure domain.
    pub fn needs_other_domain(self, view: &ChunkView, beside: CsId) -> bool {
        let set: Vec<CsId> = view.in_sync().chain([beside]).collect();
        let spread = |set: &[CsId]| queries::spread(self.state.cluster(), &view.policy, set);
        view.lacks_minimum()
            && spread(&set) == spread(&set[..set.len() - 1])
            && self.chunk_lacks_domains(view, &set, &|_| false)
    }
}
