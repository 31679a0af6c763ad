//! Spreads the clones of a template over the cluster (docs/internals/placement.md, "Families").
//!
//! A fork is made where its original is, so all clones would write to the same servers. Each server may therefore hold only
//! a limited number of a family's writable chunks:
//! - at the limit, the original moves on. Later forks are made on its new servers, and copy nothing;
//! - forks beyond the limit, which were made while it moved or before, follow in batches;
//! - a server with far more writes than others gives half of a family's open forks away, also below the limit;
//! - the replicas of a set take turns as primaries, except for one that leads on its writer's host;
//! - the chunks that clones only read leave their stretches (`templates.rs`).
//!
//! Invariants:
//! - no fork waits for any of this;
//! - no move takes a server above the limit, so moves end;
//! - a move goes to an emptier server, or leaves both within half a margin of the mean, and balancing takes no server above
//!   the limit. So neither undoes what the other does.

mod templates;

use super::World;
use super::families::branches;
use super::family_scan::{Family, FamilyScan};
use super::heat::Heat;
use super::levels::Levels;
use super::moves::is_movable;
use super::planner::Planner;
use super::primary_roles;
use crate::master::chunks::placement::CsView;
use crate::master::chunks::scheduler::Priority;
use crate::master::chunks::sizes::Cost;
use crate::state::{ChunkView, State, queries};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use templates::Templates;
use wire::{ChunkId, CsId};

/// Members that are read for each look that a rule may take.
const MEMBERS_PER_CHECK: usize = 8;
/// A larger family is counted and planned in parts of this size.
const MEMBERS_PER_PART: usize = 1024;
const READS_PER_PLANNED_MEMBER: usize = 2;
/// In a cluster with too few servers for `mds.alloc.max_forks`, the limit is this many times the mean.
const ABOVE_MEAN: f64 = 1.5;
/// For one family in one step.
const MAX_BATCHES: usize = 16;
const MAX_YIELDS: usize = 32;
/// A family whose moves were planned is looked at again after this time.
const REVISIT: Duration = Duration::from_secs(1);
/// Chunks of a hot server among which its open forks are looked for, and the pause until the next time.
const HOT_SAMPLE: usize = 128;
const HOT_PAUSE: Duration = Duration::from_secs(60);
/// Fewer open forks on a hot server stay together: each move costs a copy of what they share.
const MIN_OPEN_FORKS: usize = 4;
/// The load of a target has to stay below this part of the source's.
const COOLER: f64 = 0.8;

#[derive(Default)]
pub struct Spread {
    family_scan: FamilyScan,
    walk: Option<Walk>,
    /// Originals that were forked since their families were last looked at.
    forked: BTreeSet<ChunkId>,
    revisits: BTreeMap<ChunkId, Timestamp>,
    heat: Heat,
    templates: Templates,
    /// Hot servers: when they were sampled, and about how many of their chunks belong to open files.
    sampled: BTreeMap<CsId, (Timestamp, usize)>,
}

/// Goes through a large family twice: to count its writable chunks on each server, and to plan their moves.
struct Walk {
    family: Family,
    position: usize,
    counts: BTreeMap<CsId, usize>,
    is_counted: bool,
}

/// A writable chunk with the older versions before it, which share most with it.
struct Branch {
    chunks: Vec<ChunkId>,
    /// The last of them.
    tip: ChunkView,
    /// Where the tip will be when its moves are over, in the order of ids.
    set: Vec<CsId>,
    is_free: bool,
}

/// One family or a part of it, while its moves are planned.
struct Layout {
    branches: Vec<Branch>,
    /// The whole family's writable chunks on each server.
    counts: BTreeMap<CsId, usize>,
    limit: usize,
}

fn is_large(member: ChunkId, max_forks: usize, state: &State) -> bool {
    max_forks > 0
        && state.chunks().families().related_clones(member).into_iter().flatten().nth(max_forks - 1).is_some()
}

/// The most writable chunks on one server, for a family whose writable chunks have so many replicas.
fn limit(replicas: usize, tier: u8, world: &World<'_>) -> usize {
    let mean = replicas as f64 / world.pool.servers_of(tier).max(1) as f64;
    world.max_forks.max((ABOVE_MEAN * mean).ceil() as usize)
}

/// How many more branches of a family a server can take before spreading would move some away again.
pub fn room_for_branches(family: &[ChunkId], to: &CsView, planner: &Planner<'_, '_>) -> usize {
    let (world, state) = (planner.world, planner.world.state);
    if world.max_forks == 0 || family.len() <= world.max_forks {
        return usize::MAX;
    }
    let tips = branches(family.iter().copied(), state).into_iter().filter_map(|mut branch| branch.pop());
    let sets = tips.filter_map(|tip| state.chunk(tip)).map(|tip| planner.moves.destination(&tip));
    let replicas: Vec<CsId> = sets.flatten().collect();
    limit(replicas.len(), to.tier, world).saturating_sub(replicas.iter().filter(|cs| **cs == to.cs).count())
}

fn is_first(chunk: ChunkId, state: &State) -> bool {
    let [mut before, _] = state.chunks().families().related_clones(chunk);
    before.next().is_none()
}

impl Spread {
    /// A fork has been made. Returns whether it is one of many of a template.
    pub fn forked(&mut self, fork: ChunkId, max_forks: usize, state: &State) -> bool {
        let [mut before, _] = state.chunks().families().related_clones(fork);
        // What a disk leaves to its snapshots is not forked again.
        let is_template =
            |original: &ChunkId| is_first(*original, state) || queries::is_writable(state, *original);
        let template =
            before.next().filter(|original| is_large(fork, max_forks, state) && is_template(original));
        let Some(template) = template else { return false };
        self.forked.insert(template);
        self.family_scan.request(template);
        true
    }

    /// The scan has met a chunk.
    pub fn note(&mut self, chunk: ChunkId, world: &World<'_>) {
        let state = world.state;
        if state.chunks().families().of(chunk).is_some()
            && is_first(chunk, state)
            && is_large(chunk, world.max_forks, state)
        {
            self.family_scan.request_later(chunk);
        }
    }

    /// Measures loads, and asks for the families that are due.
    pub fn watch(&mut self, planner: &mut Planner<'_, '_>) {
        let (world, state) = (planner.world, planner.world.state);
        for (seed, _) in self.revisits.extract_if(.., |_, at| *at <= world.now) {
            self.family_scan.request(seed);
        }
        self.heat.measure(world);
        self.sampled.retain(|_, (at, _)| world.now.since(*at) < HOT_PAUSE);
        let Some(cs) = self.heat.hot().find(|cs| !self.sampled.contains_key(cs)) else { return };
        let sample: Vec<ChunkView> =
            planner.chunks_on(cs).take(HOT_SAMPLE).filter_map(|chunk| state.chunk(chunk)).collect();
        let open: Vec<ChunkId> =
            sample.iter().filter(|view| is_open(view, state)).map(|view| view.chunk).collect();
        self.sampled.insert(
            cs,
            (world.now, state.chunks().replica_count(cs) as usize * open.len() / sample.len().max(1)),
        );
        let families: BTreeMap<ChunkId, ChunkId> = open
            .into_iter()
            .filter_map(|chunk| Some((state.chunks().families().of(chunk)?, chunk)))
            .collect();
        families.into_values().for_each(|member| self.family_scan.request(member));
    }

    pub fn plan(&mut self, planner: &mut Planner<'_, '_>) {
        let (state, mut budget) = (planner.world.state, planner.checks * MEMBERS_PER_CHECK);
        while budget > 0 {
            let next = self.walk.take().or_else(|| self.family_scan.read(&mut budget, state).map(Walk::new));
            let Some(mut walk) = next else { break };
            let is_whole = walk.family.members.len() <= MEMBERS_PER_PART;
            let part = walk.next_part(state);
            budget = budget.saturating_sub(part.len() * READS_PER_PLANNED_MEMBER);
            let branches = Branch::all_of(part, planner);
            if is_whole || !walk.is_counted {
                walk.count(&branches);
            }
            if is_whole || walk.is_counted {
                self.plan_part(&mut walk, branches, planner);
                budget = budget.saturating_sub(planner.world.pool.visits().take_weight() * MEMBERS_PER_CHECK);
            }
            let is_at_end = walk.position == walk.family.members.len();
            if is_at_end && !is_whole && !walk.is_counted {
                self.walk = Some(Walk { position: 0, is_counted: true, ..walk });
            } else if !is_at_end {
                self.walk = Some(walk);
            }
        }
        if !self.has_work() {
            self.forked.clear();
        }
        self.templates.plan(planner);
    }

    fn has_work(&self) -> bool {
        self.family_scan.has_work() || self.walk.is_some()
    }

    fn plan_part(&mut self, walk: &mut Walk, branches: Vec<Branch>, planner: &mut Planner<'_, '_>) {
        let seed = walk.family.seed;
        let was_forked = self.forked.remove(&seed);
        let Some(mut layout) = Layout::of(branches, &walk.counts, planner.world) else { return };
        if layout.branches.len() > planner.world.max_forks && !on(Mutant::TemplateStaysTogether) {
            planner
                .world
                .state
                .chunk(walk.family.members[0])
                .inspect(|first| self.templates.request(first.file));
        }
        let is_moving = layout.branches.iter().any(|branch| !branch.is_free);
        let mut has_planned = was_forked && layout.move_original(seed, planner);
        has_planned |= (0..MAX_BATCHES).take_while(|_| layout.split(planner)).count() > 0;
        has_planned |= !is_moving && !has_planned && self.cool(&mut layout, planner);
        has_planned |= layout.rotate_primaries(planner);
        if has_planned || is_moving {
            self.revisits.insert(seed, planner.world.now.after(REVISIT));
        }
        walk.counts = layout.counts;
    }

    /// Moves half of the open forks that a hot server has in one set.
    fn cool(&mut self, layout: &mut Layout, planner: &mut Planner<'_, '_>) -> bool {
        let mut hot: Vec<CsId> = layout.counts.keys().copied().collect();
        hot.retain(|cs| self.sampled.contains_key(cs) && self.heat.is_hot(*cs));
        hot.sort_by(|a, b| self.heat.load(*b).total_cmp(&self.heat.load(*a)));
        hot.into_iter().take(MAX_BATCHES).any(|from| self.cool_server(from, layout, planner))
    }

    fn cool_server(&mut self, from: CsId, layout: &mut Layout, planner: &mut Planner<'_, '_>) -> bool {
        let (state, heat) = (planner.world.state, &self.heat);
        let mut group = layout.largest_group(from, |branch| is_open(&branch.tip, state));
        if group.len() < MIN_OPEN_FORKS {
            return false;
        }
        let load = heat.load(from) * (group.len() / 2) as f64 / self.sampled[&from].1.max(group.len()) as f64;
        group.drain(..group.len().div_ceil(2));
        let mut leavers = layout.branches[group[0]].set.clone();
        // The others get the same writes, and may only be a moment behind.
        leavers.retain(|cs| 2.0 * heat.load(*cs) >= heat.load(from));
        // Loads are late, so a server that has just got forks of this family would still look cool.
        let most = layout.count(from).saturating_sub(2 * group.len()) + 1;
        let crowded: Vec<CsId> =
            layout.counts.keys().copied().filter(|cs| layout.count(*cs) > most).collect();
        let is_cool = |cs: CsId| !crowded.contains(&cs) && heat.load(cs) + load <= COOLER * heat.load(from);
        let Some(steps) = layout.relocate(&group, &leavers, &is_cool, planner) else { return false };
        steps.into_iter().for_each(|(from, to)| self.heat.shift(from, to, load));
        true
    }
}

fn is_open(view: &ChunkView, state: &State) -> bool {
    !view.is_shared && queries::is_written(state.namespace(), view.file)
}

impl Walk {
    fn new(family: Family) -> Walk {
        Walk { family, position: 0, counts: BTreeMap::new(), is_counted: false }
    }

    /// It ends with a whole branch, unless that is very long.
    fn next_part(&mut self, state: &State) -> Vec<ChunkId> {
        let mut rest = self.family.members.range(self.position..).copied();
        let mut part: Vec<ChunkId> = rest.by_ref().take(MEMBERS_PER_PART).collect();
        while part.len() < 2 * MEMBERS_PER_PART
            && part.last().is_some_and(|last| !queries::is_writable(state, *last))
            && let Some(next) = rest.next()
        {
            part.push(next);
        }
        self.position += part.len();
        part
    }

    fn count(&mut self, branches: &[Branch]) {
        for cs in branches.iter().flat_map(|branch| &branch.set) {
            *self.counts.entry(*cs).or_default() += 1;
        }
    }
}

impl Branch {
    fn all_of(members: Vec<ChunkId>, planner: &Planner<'_, '_>) -> Vec<Branch> {
        let all = branches(members.into_iter(), planner.world.state);
        all.into_iter().filter_map(|chunks| Branch::of(chunks, planner)).collect()
    }

    fn of(chunks: Vec<ChunkId>, planner: &Planner<'_, '_>) -> Option<Branch> {
        let tip = planner.world.state.chunk(*chunks.last()?)?;
        let mut set = planner.moves.destination(&tip);
        set.sort_unstable();
        let is_free = chunks.iter().all(|chunk| planner.is_free(*chunk));
        Some(Branch { chunks, tip, set, is_free })
    }
}

impl Layout {
    /// `None` if nothing is to be spread.
    fn of(branches: Vec<Branch>, counts: &BTreeMap<CsId, usize>, world: &World<'_>) -> Option<Layout> {
        if branches.len() < MIN_OPEN_FORKS.min(world.max_forks) || world.max_forks == 0 {
            return None;
        }
        let tier = world.servers.get(counts.keys().next()?)?.tier;
        let limit = limit(counts.values().sum(), tier, world);
        Some(Layout { branches, counts: counts.clone(), limit })
    }

    fn count(&self, cs: CsId) -> usize {
        self.counts.get(&cs).copied().unwrap_or(0)
    }

    /// The free branches of the set on a server that has most of them.
    fn largest_group(&self, cs: CsId, filter: impl Fn(&Branch) -> bool) -> Vec<usize> {
        let mut groups = BTreeMap::<&[CsId], Vec<usize>>::new();
        for (at, branch) in self.branches.iter().enumerate() {
            if branch.is_free && branch.set.contains(&cs) && filter(branch) {
                groups.entry(&branch.set).or_default().push(at);
            }
        }
        groups.into_values().max_by_key(Vec::len).unwrap_or_default()
    }

    /// Moves an original off the servers that can take no further fork, to some that can take many.
    fn move_original(&mut self, original: ChunkId, planner: &mut Planner<'_, '_>) -> bool {
        let world = planner.world;
        let view =
            world.state.chunk(original).filter(|view| planner.is_free(original) && is_movable(view, world));
        let Some(view) = view.filter(|_| planner.moves.takes_more(Priority::Rebalance)) else { return false };
        let set: Vec<CsId> = view.in_sync().collect();
        let leavers: Vec<CsId> = set.iter().copied().filter(|cs| self.count(*cs) >= self.limit).collect();
        let Some(&from) = leavers.first() else { return false };
        let sizes = world.sizes_on(from).expected();
        let taken = sizes.all_taken(&[original], None) as f64;
        let levels = &planner.levels;
        let target = [self.limit / 4, self.limit / 2, self.limit * 3 / 4].into_iter().find_map(|most| {
            let fits = |to: &CsView| {
                self.count(to.cs) <= most && levels.get(to.cs).is_some_and(|to| to.fits_rebalancing(taken))
            };
            world.pool.relocation(&view.policy, &set, &leavers, &fits, planner.random)
        });
        let Some(target) = target else { return false };
        planner.add(
            vec![original],
            &world.pool.steps(&view.policy, &set, &target),
            sizes,
            Priority::Rebalance,
        );
        for at in 0..self.branches.len() {
            match &mut self.branches[at] {
                branch if branch.tip.chunk == original => self.note_move(at, &target),
                branch => branch.is_free &= !branch.chunks.contains(&original),
            }
        }
        true
    }

    /// Moves a batch of forks off the server that is farthest above the limit, or else off the next one.
    fn split(&mut self, planner: &mut Planner<'_, '_>) -> bool {
        let world = planner.world;
        let mut crowded: Vec<(usize, CsId)> = self
            .counts
            .iter()
            .filter(|(_, count)| **count > self.limit)
            .map(|(cs, count)| (*count, *cs))
            .collect();
        crowded.sort_unstable();
        crowded.into_iter().rev().take(MAX_BATCHES).any(|(count, from)| {
            // The original moves by its own rule.
            let group = self.largest_group(from, |branch| !is_first(branch.tip.chunk, world.state));
            let Some(&first) = group.first() else { return false };
            let mut leavers = self.branches[first].set.clone();
            leavers.retain(|cs| self.count(*cs) > self.limit);
            // Each batch costs a copy of what the forks share, so few large ones are best.
            let wanted = (count - self.limit).max(self.limit / 4).min(self.limit / 2).clamp(1, group.len());
            let mut sizes = [wanted, wanted / 2, wanted / 4].into_iter().filter(|size| *size > 0);
            sizes.any(|size| {
                self.relocate(&group[group.len() - size..], &leavers, &|_| true, planner).is_some()
            })
        })
    }

    /// Plans that branches of one set move to servers that stay within the limit. Returns the steps.
    fn relocate(
        &mut self,
        group: &[usize],
        leavers: &[CsId],
        accepts: &dyn Fn(CsId) -> bool,
        planner: &mut Planner<'_, '_>,
    ) -> Option<Vec<(CsId, CsId)>> {
        let (world, tip) = (planner.world, &self.branches[group[0]].tip);
        if !is_movable(tip, world) || !planner.moves.takes_more(Priority::Rebalance) {
            return None;
        }
        let (set, policy, from) = (tip.in_sync().collect::<Vec<CsId>>(), tip.policy, *leavers.first()?);
        let chunks: Vec<ChunkId> = group.iter().flat_map(|at| &self.branches[*at].chunks).copied().collect();
        let sizes = world.sizes_on(from).expected();
        let cost = sizes.cost(&chunks, None);
        let levels = &planner.levels;
        let fits = |to: &CsView| {
            self.count(to.cs) + group.len() <= self.limit
                && accepts(to.cs)
                && stays_balanced(from, to.cs, cost, levels, world)
        };
        let target = world.pool.relocation(&policy, &set, leavers, &fits, planner.random)?;
        let steps = world.pool.steps(&policy, &set, &target);
        planner.add(chunks, &steps, sizes, Priority::Rebalance);
        group.iter().for_each(|at| self.note_move(*at, &target));
        Some(steps)
    }

    fn note_move(&mut self, at: usize, target: &[CsId]) {
        let branch = &mut self.branches[at];
        branch
            .set
            .iter()
            .for_each(|cs| _ = self.counts.entry(*cs).and_modify(|count| *count = count.saturating_sub(1)));
        target.iter().for_each(|cs| *self.counts.entry(*cs).or_default() += 1);
        (branch.set, branch.is_free) = (target.to_vec(), false);
    }

    /// A fork is led by the primary of its original, which serves all reads and forwards all writes.
    fn rotate_primaries(&self, planner: &mut Planner<'_, '_>) -> bool {
        let world = planner.world;
        if self.branches.len() <= world.max_forks {
            return false;
        }
        let settled = || self.branches.iter().filter(|branch| branch.is_free).map(|branch| &branch.tip);
        let mut led = BTreeMap::<CsId, usize>::new();
        settled().filter_map(ChunkView::primary).for_each(|cs| *led.entry(cs).or_default() += 1);
        let mut yields = Vec::new();
        for view in settled().filter(|view| !view.is_shared && is_movable(view, world)) {
            let Some(primary) = view.primary().filter(|_| yields.len() < MAX_YIELDS) else { continue };
            let may_lead = |cs: &CsId| {
                world.pool.is_well(&world.servers[cs])
                    && led[&primary] >= led.get(cs).copied().unwrap_or(0) + 2
                    && !primary_roles::would_return(view, *cs, world.state)
            };
            // Two busy servers may be each other's next replica.
            let next = view.in_sync().find(may_lead);
            if let Some(next) = next {
                led.entry(primary).and_modify(|count| *count -= 1);
                *led.entry(next).or_default() += 1;
                yields.push((view.chunk, next));
            }
        }
        let has_planned = !yields.is_empty();
        planner.launcher.orders.yields.extend(yields);
        has_planned
    }
}

fn stays_balanced(from: CsId, to: CsId, cost: Cost, levels: &Levels, world: &World<'_>) -> bool {
    let (Some(from), Some(to)) = (levels.get(from), levels.get(to)) else { return false };
    let (source, target) = ((from.least - cost.freed) / from.total, (to.most + cost.taken) / to.total);
    let (mean, slack) = (levels.mean(to.tier), world.balance_margin / 2.0);
    to.fits_rebalancing(cost.taken) && (target <= source || target <= mean + slack && source >= mean - slack)
}
