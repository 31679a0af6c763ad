//! Repair on synthetic clusters: real state and registry, simulated chunk servers that fill a learner in a few iterations.

mod branches;
mod families;
mod held_up;
mod maintenance;
mod primary_roles;
mod priority_chunks;
mod rebalancing;
mod replacement;
mod rooms;
mod senders;
mod sizes;
mod space;
mod stretches;

use super::*;
use crate::master::chunks::placement::{self, CsView, Deviation, Pool};
use crate::master::chunks::scheduler::Limits;
use crate::master::chunks::sets::leave_out;
use crate::master::servers::registry::Registration;
use crate::master::servers::{Fitness, Servers, position_keeper};
use crate::state::tests::{create, created};
use crate::state::{ChunkView, Command, Internal, Op, Outcome, Placement, Reply, config, queries};
use crate::state::{SpaceOp, StoredCount};
use std::net::SocketAddr;
use wire::cs_api::{Load, Space};
use wire::mds_api::{FileKind, MdsReply};
use wire::space::{ChunkCount, CountQuery, Counted};
use wire::{ClientId, FileId, ROOT, ShardIndex};

const ITERATION: Duration = Duration::from_millis(20);
const OFFLINE_AFTER: Duration = Duration::from_secs(10);
const GB: u64 = 1 << 30;

/// A cluster of servers with one shard each.
pub struct Bench {
    pub state: State,
    pub registry: CsRegistry,
    pub repair: Repair,
    scan_budget: ScanBudget,
    pub now: Timestamp,
    /// Fills that were ordered, and how many iterations they still take.
    fills: BTreeMap<ChunkId, (Epoch, u32)>,
    /// Iterations that a fill takes.
    pub fill_iterations: u32,
    pub limits: Limits,
    pub balance_margin: f64,
    pub may_place: bool,
    pub pool: Pool,
    pub max_forks: usize,
    /// Of the servers that connect from now on.
    flags: String,
    /// Of a chunk with related clones: the bytes that they have in common, once on each server.
    pub common_bytes: u64,
    /// Writes a second to each chunk of a file that is open.
    pub writes_per_s: u64,
    writes: BTreeMap<CsId, u64>,
    /// Bytes of a replica on a server of 100 GB; `None`: half of the space is used whatever it holds.
    pub replica_bytes: Option<u64>,
    /// The sizes of single chunks, if `replica_bytes` is 0, and of single servers.
    chunk_bytes: BTreeMap<ChunkId, u64>,
    total_bytes: BTreeMap<CsId, u64>,
    /// Whether the servers count the chunks, and what the last counts were made of.
    are_counted: bool,
    counted: (Option<u64>, u64, ChunkId, usize),
    /// Servers whose replicas are clones: they share this many bytes each with the first one.
    pub shared_bytes: BTreeMap<CsId, u64>,
    /// How many iterations after each whole second a server reports, if any.
    pub report_iterations: BTreeMap<CsId, u64>,
    /// Learners made, by server.
    pub copies_to: BTreeMap<CsId, u64>,
    /// Most fills under way at a time, by primary and by learner.
    pub most_from: BTreeMap<CsId, usize>,
    pub most_to: BTreeMap<CsId, usize>,
    request: u64,
    random: u64,
}

impl Bench {
    pub fn new() -> Bench {
        let mut b = Bench::at_first_level();
        b.raise_level();
        b
    }

    fn raise_level(&mut self) {
        self.apply(Command::internal(
            1,
            Internal::RaiseLevel { level: wire::FeatureLevel::NEWEST.0, id: [2; 16] },
        ));
    }

    /// The related clones of the chunks that are made until [`Bench::raise_level`] stay unknown.
    fn at_first_level() -> Bench {
        let mut b = Bench {
            state: State::new(),
            registry: CsRegistry::new(Timestamp(0)),
            repair: Repair::default(),
            scan_budget: ScanBudget::default(),
            now: Timestamp(0),
            fills: BTreeMap::new(),
            fill_iterations: 3,
            limits: Limits { from_shard: 8, to_server: 16, moves: 4 },
            balance_margin: 0.05,
            may_place: true,
            pool: Pool::default(),
            max_forks: 0,
            flags: String::new(),
            common_bytes: 0,
            writes_per_s: 0,
            writes: BTreeMap::new(),
            replica_bytes: None,
            chunk_bytes: BTreeMap::new(),
            total_bytes: BTreeMap::new(),
            are_counted: true,
            counted: Default::default(),
            shared_bytes: BTreeMap::new(),
            report_iterations: BTreeMap::new(),
            copies_to: BTreeMap::new(),
            most_from: BTreeMap::new(),
            most_to: BTreeMap::new(),
            request: 0,
            random: 7,
        };
        b.ask(Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce: 1 });
        b
    }

    pub fn apply(&mut self, command: Command) -> Outcome {
        self.request += 1;
        let outcome = self.state.apply(self.request, &command);
        for effect in &outcome.effects {
            match effect {
                crate::state::Effect::SetChanged { view } => self.repair.look_at(view.chunk, &self.state),
                crate::state::Effect::ChunkBound { chunk } => {
                    self.repair.rebalancer.forked(*chunk, self.max_forks, &self.state, self.now)
                }
                crate::state::Effect::PolicyChanged => self.repair.scan_anew(&self.state),
                // Until then the replica could not come back.
                crate::state::Effect::DeleteChunks { cs, chunks } => {
                    let done = Internal::Deleted { cs: *cs, chunks: chunks.clone() };
                    self.apply(Command::internal(1, done));
                }
                _ => {}
            }
        }
        outcome
    }

    fn ask(&mut self, op: Op) -> Reply {
        let request = self.request + 1;
        // Files belong to the only session; everything else is done by the administrator.
        let client = ClientId(u64::from(matches!(op, Op::Create { .. } | Op::Allocate { .. })));
        self.apply(Command::Client { client, request, time_ms: 1, op }).reply
    }

    /// A server of 100 GB, active.
    pub fn server(&mut self, host: u8, location: &str) -> CsId {
        let new = Op::NewCs { nonce: [host; 16], host: "h".into() };
        let Reply::Wire(MdsReply::NewCs { cs }) = self.ask(new) else { panic!("no server") };
        self.register(cs, host, location, 0);
        self.connect(cs);
        cs
    }

    fn register(&mut self, cs: CsId, host: u8, location: &str, tier: u8) {
        let (host_id, host, location) = ([host; 16], format!("h{host}"), location.to_string());
        let op = Internal::RegisterCs { cs, host_id, host, location, tier, shards: 1 };
        self.apply(Command::internal(1, op));
    }

    pub fn connect(&mut self, cs: CsId) {
        let registration = Registration {
            cs,
            shard: ShardIndex(0),
            shards: 1,
            addr: SocketAddr::from(([10, 0, 0, 1], 4000 + cs.0 as u16)),
            incarnation: self.now.0,
            space: self.space(cs),
            flags: self.flags.clone(),
        };
        self.registry.register(ConnId(cs.0.into()), &registration, self.now).unwrap();
        self.repair.look_at_server(cs, &self.state);
        self.repair.scan_anew(&self.state);
    }

    pub fn at_present(&self) -> Servers<'_> {
        Servers { state: &self.state, registry: &self.registry, now: self.now, offline_after: OFFLINE_AFTER }
    }

    pub fn fitness(&self, cs: CsId) -> Fitness<'_> {
        self.at_present().fitness(cs)
    }

    /// A primary complains, which excludes the server for a minute unless it is needed.
    pub fn find_slow(&mut self, cs: CsId) {
        self.registry.exclusions.complained(cs, "", &self.state, self.now);
    }

    pub fn disconnect(&mut self, cs: CsId) {
        self.registry.disconnected(ConnId(cs.0.into()), self.now).unwrap();
        self.repair.look_at_server(cs, &self.state);
    }

    pub fn set(&mut self, file: FileId, name: &str, value: &str) {
        let (name, value) = (name.into(), value.into());
        let reply = self.ask(Op::SetPolicy { file, name, value, recursive: true });
        assert_eq!(reply, Reply::Wire(MdsReply::Done));
    }

    pub fn drain(&mut self, cs: CsId, draining: bool) {
        self.apply(Command::internal(1, Internal::DrainCs { cs, draining }));
    }

    pub fn drop_cs(&mut self, cs: CsId, force: bool) -> Reply {
        self.apply(Command::internal(1, Internal::DropCs { cs, force })).reply
    }

    /// A file with chunks in these places.
    pub fn file(&mut self, name: &str, places: &[Vec<CsId>]) -> FileId {
        let (file, lease) = created(self.ask(create(ROOT, name, FileKind::File)));
        for (part, places) in places.chunks(1000).enumerate() {
            let (first, count) = ((part * 1000) as u32, places.len() as u32);
            let place = |(n, replicas): (usize, &Vec<CsId>)| Placement {
                index: first + n as u32,
                replicas: replicas.clone(),
            };
            let placements = places.iter().enumerate().map(place).collect();
            let reply = self.ask(Op::Allocate { file, lease, first, count, placements });
            assert!(matches!(reply, Reply::Maps(_)), "{reply:?}");
        }
        file
    }

    pub fn views(&self) -> Vec<ChunkView> {
        queries::list_chunks(&self.state, ChunkId(0), u32::MAX)
    }

    fn servers(&self) -> BTreeMap<CsId, CsView> {
        let there = self.state.cluster().cs_list().filter(|(_, record)| !record.dropped);
        there
            .map(|(cs, record)| {
                (cs, CsView { margin_bytes: self.total(cs) / 20, ..self.registry.view(cs, record) })
            })
            .collect()
    }

    pub fn misplaced(&self) -> usize {
        let servers = self.servers();
        let deviates = |view: &&ChunkView| {
            let set: Vec<&CsView> = view.in_sync().map(|cs| &servers[&cs]).collect();
            Deviation::of(&set, &view.policy) != Deviation::default()
        };
        self.views().iter().filter(deviates).count()
    }

    fn total(&self, cs: CsId) -> u64 {
        self.total_bytes.get(&cs).copied().unwrap_or(100 * GB)
    }

    /// Stores the counts of all chunks, if any is outdated.
    fn count(&mut self) {
        let facts =
            (self.replica_bytes, self.common_bytes, self.state.chunks().newest(), self.chunk_bytes.len());
        let Some(usual) = self.replica_bytes.filter(|_| self.are_counted && self.counted != facts) else {
            return;
        };
        self.counted = facts;
        let extents = |bytes: u64| u16::try_from(bytes / wire::extents::EXTENT_BYTES).unwrap_or(u16::MAX);
        let count = |chunk: ChunkId| {
            let original = self.state.chunks().ancestry().original_of(chunk);
            let bytes = self.chunk_bytes.get(&chunk).copied().unwrap_or(usual);
            let inherited = original.map_or(0, |_| self.common_bytes);
            let count = ChunkCount { held: extents(bytes), written: extents(bytes - inherited), released: 0 };
            (
                chunk,
                StoredCount::new(Counted { query: CountQuery { chunk, original, shared: original }, count }),
            )
        };
        let counts = self.state.chunks().ids_after(ChunkId(0)).map(count).collect();
        self.apply(Command::internal(1, Internal::Space(Box::new(SpaceOp::Counts(counts)))));
    }

    fn space(&self, cs: CsId) -> Space {
        let chunks = self.state.chunks().replica_count(cs);
        let mut shared_bytes = self.shared_bytes.get(&cs).map_or(0, |bytes| chunks.saturating_sub(1) * bytes);
        if self.common_bytes > 0 {
            let families: Vec<ChunkId> = self
                .state
                .chunks()
                .on_server(cs, ChunkId(0))
                .filter_map(|c| self.state.chunks().families().of(c))
                .collect();
            shared_bytes +=
                (families.len() - BTreeSet::from_iter(&families).len()) as u64 * self.common_bytes;
        }
        let sized = self.chunk_bytes.iter().filter(|(chunk, _)| self.state.chunks().is_on(cs, **chunk));
        let used_bytes = self.replica_bytes.map_or(50 * GB, |bytes| chunks * bytes - shared_bytes)
            + sized.map(|(_, bytes)| bytes).sum::<u64>();
        Space {
            total_bytes: self.total(cs),
            free_bytes: self.total(cs).saturating_sub(used_bytes),
            shared_bytes,
            chunks,
        }
    }

    /// Each server reports once a second.
    fn heartbeats(&mut self) {
        let is_due = |cs: &CsId| {
            self.now.0 % 1_000_000_000
                == self.report_iterations.get(cs).unwrap_or(&0) * ITERATION.as_nanos() as u64
        };
        let due: Vec<CsId> = self.state.cluster().cs_list().map(|(cs, _)| cs).filter(is_due).collect();
        for cs in due {
            if self.writes_per_s > 0 {
                let views =
                    self.state.chunks().on_server(cs, ChunkId(0)).filter_map(|chunk| self.state.chunk(chunk));
                let open = views.filter(|view| queries::is_written(self.state.namespace(), view.file)).count()
                    as u64;
                *self.writes.entry(cs).or_default() += open * self.writes_per_s;
            }
            let load = Load { writes: self.writes.get(&cs).copied().unwrap_or(0), ..Load::default() };
            self.registry.heartbeat(ConnId(cs.0.into()), self.space(cs), load, self.now);
        }
    }

    /// Used parts of the space: of the emptiest and of the fullest server.
    pub fn levels(&self) -> (f64, f64) {
        let share = |v: &CsView| 1.0 - v.free_bytes as f64 / v.total_bytes as f64;
        let servers = self.servers();
        let shares = || servers.values().map(share);
        (shares().fold(1.0, f64::min), shares().fold(0.0, f64::max))
    }

    /// Calls `act` with the world of this moment.
    fn with_world<T>(&mut self, act: impl FnOnce(&mut Repair, &World<'_>, placement::Random) -> T) -> T {
        self.count();
        let servers = self.servers();
        let dropped: Vec<CsId> =
            self.pool.servers().keys().copied().filter(|cs| !servers.contains_key(cs)).collect();
        dropped.into_iter().for_each(|cs| self.pool.remove(cs));
        for (cs, view) in servers {
            let availability = self.fitness(cs).availability();
            self.pool.update(view, availability);
        }
        self.pool.set_ring_positions(position_keeper::of_pool(self.at_present()));
        let world = World {
            state: &self.state,
            registry: &self.registry,
            servers: self.pool.servers(),
            tiers: self.pool.tiers(),
            pool: &self.pool,
            now: self.now,
            offline_after: OFFLINE_AFTER,
            max_forks: self.max_forks,
            balance_margin: self.balance_margin,
            may_place: self.may_place,
        };
        let random = &mut self.random;
        act(&mut self.repair, &world, &mut || {
            *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *random >> 9
        })
    }

    /// One step of repair and of the servers. Returns what was proposed or ordered.
    pub fn iterate(&mut self) -> usize {
        self.now = self.now.after(ITERATION);
        self.heartbeats();
        self.assign_positions();
        let scheduler = &mut Scheduler::new(self.limits);
        let mut budget = std::mem::take(&mut self.scan_budget);
        budget.begin_tick(2500);
        let actions =
            self.with_world(|repair, world, random| repair.step(world, scheduler, &mut budget, random));
        self.scan_budget = budget;
        let count = actions.len();
        let mut changes = Vec::new();
        for action in actions {
            match action {
                Action::Propose(change) => changes.push(change),
                Action::Fill { view, .. } => {
                    self.fills.insert(view.chunk, (view.epoch, self.fill_iterations));
                }
            }
        }
        self.note_fills();
        let repairs: Vec<ChunkId> = changes.iter().map(|c| c.chunk).collect();
        changes.extend(self.joins());
        if !changes.is_empty() {
            self.change(changes);
        }
        for chunk in repairs {
            self.repair.change_done(chunk, &self.state);
        }
        count
    }

    /// As the master does at its ticks.
    pub fn assign_positions(&mut self) {
        let ring_positions =
            position_keeper::changes(self.at_present(), self.pool.max_partners(), self.now.0 / 1_000_000);
        if !ring_positions.is_empty() {
            self.apply(Command::internal(1, Internal::SetSeats { ring_positions }));
        }
    }

    pub fn iterations(&mut self, count: usize) -> usize {
        (0..count).map(|_| self.iterate()).sum()
    }

    fn note_fills(&mut self) {
        let (mut from, mut to): (BTreeMap<CsId, usize>, BTreeMap<CsId, usize>) = Default::default();
        for (chunk, (epoch, _)) in &self.fills {
            let Some(view) = self.state.chunk(*chunk).filter(|v| v.epoch == *epoch) else { continue };
            *from.entry(view.primary().unwrap()).or_default() += 1;
            view.with_role(Role::Learner).for_each(|cs| *to.entry(cs).or_default() += 1);
        }
        for (now, most) in [(from, &mut self.most_from), (to, &mut self.most_to)] {
            for (cs, count) in now {
                let most = most.entry(cs).or_default();
                *most = (*most).max(count);
            }
        }
    }

    /// Learners that have everything now.
    fn joins(&mut self) -> Vec<SetChange> {
        let mut joins = Vec::new();
        let state = &self.state;
        self.fills.retain(|chunk, (epoch, left)| {
            let Some(view) = state.chunk(*chunk).filter(|v| v.epoch == *epoch) else { return false };
            *left -= 1;
            if *left == 0 {
                let cs = view.with_role(Role::Learner).next().expect("a fill has a learner");
                joins.push(SetChange { chunk: *chunk, epoch: *epoch, action: SetAction::Joined { cs } });
            }
            *left > 0
        });
        joins
    }

    pub fn change(&mut self, changes: Vec<SetChange>) {
        for change in &changes {
            if let SetAction::AddLearner { cs } = &change.action {
                *self.copies_to.entry(*cs).or_default() += 1;
            }
        }
        let Reply::Sets(outcomes) = self.apply(Command::change_sets(1, changes.clone())).reply else {
            panic!("no outcomes")
        };
        for (change, outcome) in changes.iter().zip(outcomes) {
            self.repair.follows_writer(change.chunk, outcome);
        }
    }

    /// Iterates until `done`; panics after `most` iterations.
    pub fn run_until(&mut self, most: u32, done: impl Fn(&Bench) -> bool) {
        for _ in 0..most {
            self.iterate();
            if done(self) {
                return;
            }
        }
        panic!("not within {most} turns: {:?}", self.views());
    }

    pub fn is_whole(&self) -> bool {
        let active = |cs| self.fitness(cs).shown() == Liveness::Active;
        self.views().iter().all(|v| {
            v.replicas.len() == usize::from(v.policy.normal)
                && v.in_sync().filter(|cs| active(*cs)).count() == v.replicas.len()
        })
    }

    pub fn copies(&self) -> u64 {
        self.copies_to.values().sum()
    }
}

#[test]
fn another_failure_domain_moves_what_it_must_and_no_more() {
    let mut b = Bench::new();
    let racks = ["a.1.r1", "a.1.r1", "a.1.r2", "a.1.r3"];
    let cs: Vec<CsId> = racks.iter().enumerate().map(|(n, rack)| b.server(n as u8, rack)).collect();
    b.set(ROOT, "replicas", "3:2");
    // Half of the chunks have two replicas in rack 1.
    let places: Vec<Vec<CsId>> = (0..100)
        .map(|n| if n % 2 == 0 { vec![cs[0], cs[1], cs[2]] } else { vec![cs[3], cs[1], cs[2]] })
        .collect();
    let file = b.file("disk", &places);
    b.iterations(50);
    assert_eq!((b.misplaced(), b.copies()), (0, 0), "hosts are distinct");
    b.set(file, "failure-domain", "rack");
    assert_eq!(b.misplaced(), 50);
    b.run_until(3000, |b| {
        // Never fewer in sync than there were.
        assert!(b.views().iter().all(|v| v.in_sync().count() >= 3));
        b.misplaced() == 0 && b.is_whole()
    });
    assert_eq!(b.copies(), 50);
    assert_eq!(b.iterations(1000), 0, "there is nothing more to do");
}

#[test]
fn a_shared_domain_is_repaired_when_a_choice_appears() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = [1, 2, 2].iter().map(|host| b.server(*host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs.clone(); 20]);
    assert_eq!(b.iterations(1000), 0, "there is no better place");
    assert_eq!(b.misplaced(), 20);
    let new = b.server(3, "");
    assert_eq!(b.repair.stat(b.now).without_place, 20, "until they have one");
    b.run_until(2000, |b| b.misplaced() == 0 && b.is_whole());
    assert_eq!(b.copies_to, BTreeMap::from([(new, 20)]));
}

#[test]
fn a_host_that_returns_is_caught_up_though_others_had_to_share_one_meanwhile() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = [1, 1, 2, 3].iter().map(|host| b.server(*host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![vec![cs[0], cs[2], cs[3]]; 20]);
    b.disconnect(cs[3]);
    b.run_until(2000, |b| b.misplaced() == 20);
    b.iterations(1000);
    assert_eq!((b.copies(), b.state.chunks().replica_count(cs[3])), (20, 20), "what it has is kept");
    b.connect(cs[3]);
    b.registry.exclusions.suspect(cs[3], b.now);
    b.iterations(100);
    assert_eq!(b.copies(), 20, "it is suspected after a complaint");
    b.run_until(2000, |b| b.misplaced() == 0 && b.is_whole());
    assert_eq!(b.copies_to, BTreeMap::from([(cs[1], 20), (cs[3], 20)]));
    b.disconnect(cs[3]);
    b.run_until(2000, |b| b.misplaced() == 20);
    b.now = b.now.after(KEEP);
    b.run_until(2000, |b| b.state.chunks().replica_count(cs[3]) == 0);
}

#[test]
fn a_tier_without_servers_is_not_waited_for() {
    let mut b = Bench::new();
    let cs = [b.server(1, ""), b.server(2, "")];
    b.set(ROOT, "replicas", "2:1");
    b.set(ROOT, "tier", "1");
    b.file("disk", &vec![cs.to_vec(); 20]);
    assert_eq!(b.iterations(100), 0);
    assert_eq!(b.repair.stat(b.now).without_place, 0);
}

/// `count` chunks with replicas on the servers in turn.
fn in_turn(cs: &[CsId], replicas: usize, count: usize) -> Vec<Vec<CsId>> {
    (0..count).map(|n| (0..replicas).map(|r| cs[(n + r) % cs.len()]).collect()).collect()
}

#[test]
fn a_drained_server_is_left_by_copies_first_and_then_dropped() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &in_turn(&cs, 3, 100));
    let held = b.state.chunks().replica_count(cs[1]);
    assert!(matches!(b.drop_cs(cs[1], false), Reply::Wire(MdsReply::Failed { .. })), "it holds replicas");
    b.drain(cs[1], true);
    b.run_until(3000, |b| {
        assert!(b.views().iter().all(|v| v.in_sync().count() >= 3), "never fewer in sync than before");
        b.state.chunks().replica_count(cs[1]) == 0
    });
    assert_eq!((b.copies(), b.copies_to.get(&cs[1])), (held, None));
    assert!(b.is_whole() && b.misplaced() == 0);
    assert_eq!(b.drop_cs(cs[1], false), Reply::Wire(MdsReply::Done));
    assert!(b.state.cluster().cs(cs[1]).is_some_and(|r| r.dropped && !r.draining));
}

#[test]
fn a_replica_of_a_full_set_leaves_before_another_one_comes() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=17).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "15:2");
    let file = b.file("disk", &[cs[..15].to_vec()]);
    b.drain(cs[0], true);
    b.run_until(1000, |b| b.state.chunks().replica_count(cs[0]) == 0 && b.is_whole());
    // Where writes can't do without one, it stays.
    b.set(file, "replicas", "15:15");
    b.drain(cs[1], true);
    b.run_until(1000, |b| b.repair.without_place(cs[1], &b.state) == 1);
    assert_eq!(b.iterations(100), 0, "it has come to rest");
}

#[test]
fn a_new_master_finds_unfinished_sets_long_before_its_scan_does() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("whole", &vec![cs.clone(); 30_000]);
    let file = b.file("unfinished", &[cs[..2].to_vec(), cs.clone()]);
    let last = b.state.chunks_of(file, 1).next().unwrap();
    let action = SetAction::Drop { cs: vec![cs[2]], force: false };
    b.change(vec![SetChange { chunk: last.chunk, epoch: last.epoch, action }]);
    b.repair = Repair::default();
    b.iterations(3);
    assert!(!b.repair.scanned);
    assert_eq!(b.copies(), 2);
}

#[test]
fn a_cancelled_removal_moves_nothing_more() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &in_turn(&cs, 3, 100));
    b.drain(cs[0], true);
    b.run_until(1000, |b| b.copies() > 20);
    b.drain(cs[0], false);
    b.run_until(100, Bench::is_whole);
    let (copies, left) = (b.copies(), b.state.chunks().replica_count(cs[0]));
    b.iterations(1000);
    assert_eq!((b.copies(), b.state.chunks().replica_count(cs[0])), (copies, left));
    assert!(left > 0 && b.misplaced() == 0);
}

#[test]
fn a_dead_server_that_is_removed_is_not_waited_for() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &in_turn(&cs, 3, 50));
    b.disconnect(cs[0]);
    b.iterations(50);
    assert_eq!(b.copies(), 0, "inactive for a short time");
    b.drain(cs[0], true);
    b.run_until(400, |b| b.state.chunks().replica_count(cs[0]) == 0);
    assert!(b.now.since(Timestamp(0)) < OFFLINE_AFTER);
    assert_eq!(b.drop_cs(cs[0], false), Reply::Wire(MdsReply::Done));
}

#[test]
fn a_server_stays_where_its_domain_is_needed() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = [1, 2, 3, 3].iter().map(|host| b.server(*host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs[..3].to_vec(); 10]);
    b.drain(cs[0], true);
    b.iterations(500);
    assert_eq!((b.copies(), b.repair.without_place(cs[0], &b.state)), (0, 10));
    let new = b.server(7, "");
    b.run_until(500, |b| b.state.chunks().replica_count(cs[0]) == 0);
    assert_eq!(b.copies_to, BTreeMap::from([(new, 10)]));
}

#[test]
fn dropping_by_force_keeps_the_last_good_replica() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &[vec![cs[0], cs[1]], vec![cs[2]]]);
    let Reply::Wire(MdsReply::Failed { detail, .. }) = b.drop_cs(cs[2], true) else { panic!("lost data") };
    assert!(detail.contains("only good replica of 1 chunk;"), "{detail}");
    assert_eq!(b.drop_cs(cs[0], true), Reply::Wire(MdsReply::Done));
    assert_eq!(b.views()[0].replicas, [(cs[1], Role::InSync)]);
    b.run_until(500, Bench::is_whole);
}

#[test]
fn a_copy_that_ends_before_the_next_step_counts() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..2].to_vec()]);
    for action in [SetAction::AddLearner { cs: cs[2] }, SetAction::Joined { cs: cs[2] }] {
        let view = b.views().remove(0);
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
        let changed = b.views().remove(0);
        b.repair.told(&changed, &b.state, &b.registry, ConnId(cs[0].0.into()), b.now);
    }
    let stat = b.repair.stat(b.now);
    assert_eq!((stat.copying, stat.copies_total), (0, 1), "its slots are free at once");
}

#[test]
fn chunks_that_may_get_no_new_place_are_not_looked_at_again_and_again() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs[..3].to_vec(); 1000]);
    b.may_place = false;
    b.disconnect(cs[2]);
    let last = b.views()[999].chunk;
    b.run_until(2000, |b| {
        b.state.chunk(last).unwrap().in_sync().count() == 2 && b.repair.work.queue().is_empty()
    });
    for _ in 0..1000 {
        b.iterate();
        assert!(b.repair.work.queue().is_empty(), "others would wait for them");
    }
    b.may_place = true;
    b.run_until(1000, |b| b.copies() > 0);
}

#[test]
fn lost_learners_free_their_slots() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    // Two replicas of three; one server more, to which everything is copied, slowly.
    b.file("disk", &vec![vec![cs[0], cs[1]]; 30]);
    b.disconnect(cs[3]);
    b.limits = Limits { from_shard: 4, to_server: 16, moves: 1 };
    b.fill_iterations = 1000;
    b.run_until(100, |b| b.repair.stat(b.now).copying == 4);
    // It dies with all slots taken; another one comes.
    b.disconnect(cs[2]);
    b.fill_iterations = 2;
    b.iterations(20);
    assert_eq!(b.repair.stat(b.now).copying, 0);
    b.connect(cs[3]);
    b.run_until(1000, Bench::is_whole);
    assert_eq!(b.copies_to[&cs[3]], 30);
}

#[test]
fn copies_held_up_by_damage_hold_up_no_others() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &vec![vec![cs[0]]; 8]);
    b.limits = Limits { from_shard: 4, to_server: 16, moves: 1 };
    b.fill_iterations = 10_000;
    b.run_until(100, |b| b.repair.stat(b.now).copying == 4);
    for view in b.views().into_iter().filter(|v| v.with_role(Role::Learner).next().is_some()) {
        b.repair.may_give_up(view.chunk, view.epoch, false, &b.state);
    }
    b.run_until(100, |b| b.repair.stat(b.now).copying == 8);
    let held_up = |b: &Bench| b.repair.work.fills().filter(|(_, fill)| fill.is_held_up).count();
    b.iterations(600);
    assert_eq!(held_up(&b), 4, "also when the primary has been reminded");
    let view = b.views().remove(0);
    b.repair.may_give_up(view.chunk, view.epoch, true, &b.state);
    assert_eq!(held_up(&b), 3);
}

#[test]
fn a_complaint_about_a_server_does_not_end_the_copies_of_others() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs[..2].to_vec(); 5]);
    b.fill_iterations = 10;
    b.run_until(100, |b| b.repair.stat(b.now).copying == 5);
    b.registry.exclusions.suspect(cs[2], b.now);
    b.repair.look_at_server(cs[2], &b.state);
    b.run_until(100, Bench::is_whole);
    assert_eq!(b.copies(), 5, "each was made once");
}

#[test]
fn a_lost_server_is_copied_by_many_to_many_within_the_limits() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=20).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &in_turn(&cs, 3, 2000));
    b.limits = Limits { from_shard: 3, to_server: 5, moves: 1 };
    let held = b.state.chunks().replica_count(cs[7]);
    b.disconnect(cs[7]);
    b.run_until(100_000, |b| b.copies() > 0); // offline
    b.repair.look_at_server(cs[7], &b.state);
    b.run_until(2000, Bench::is_whole);
    assert_eq!(b.copies(), held);
    assert_eq!(b.most_from.values().max(), Some(&3));
    assert!(b.most_to.values().all(|most| *most <= 5), "{:?}", b.most_to);
    // Every server that leads some of them sent, and nearly all others received.
    assert!(b.most_from.len() >= 2 && b.copies_to.len() >= 15, "{:?} {:?}", b.most_from, b.copies_to);
}

#[test]
fn chunks_of_servers_that_are_away_are_read_first_and_never_all_at_once() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &[vec![cs[..2].to_vec(); 3000], vec![cs[2..].to_vec(); 3000]].concat());
    b.run_until(10, |b| b.repair.scanned && b.repair.has_settled());
    for cs in &cs[..3] {
        b.repair.look_at_server(*cs, &b.state);
    }
    b.disconnect(cs[3]);
    // 4,000 chunks: all 3,000 of the one that is away, and a part of the first one's.
    b.iterate();
    b.iterate();
    let left: Vec<CsId> = b.repair.news.iter().map(|(cs, _)| *cs).collect();
    assert_eq!(left, [cs[1], cs[2], cs[0]]);
    assert!(!b.repair.has_settled());
    b.run_until(10, |b| b.repair.has_settled());
}

#[test]
fn the_most_endangered_chunks_go_first() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=6).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    // One of them has a single replica; all are led by the same server.
    let mut places = vec![vec![cs[0], cs[1]]; 40];
    places[33] = vec![cs[0]];
    b.file("disk", &places);
    b.limits = Limits { from_shard: 1, to_server: 1, moves: 1 };
    let endangered = b.views()[33].chunk;
    b.run_until(200, |b| b.state.chunk(endangered).unwrap().in_sync().count() == 2);
    let whole = b.views().iter().filter(|v| v.in_sync().count() == 3).count();
    assert!(whole <= 1, "{whole} others went first");
    b.run_until(3000, Bench::is_whole);
}

#[test]
fn chunks_for_a_busy_server_do_not_hold_up_those_for_others() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    // One server lacks something of 40 chunks, and gets it slowly. The last chunk can be copied to another one.
    b.file("disk", &[vec![cs[..3].to_vec(); 40], vec![cs[..2].to_vec()]].concat());
    let leave = |view: &ChunkView| SetChange {
        chunk: view.chunk,
        epoch: view.epoch,
        action: SetAction::Drop { cs: vec![cs[2]], force: false },
    };
    let changes = b.views()[..40].iter().map(leave).collect();
    b.change(changes);
    b.limits = Limits { from_shard: 8, to_server: 1, moves: 1 };
    b.fill_iterations = 1000;
    b.run_until(100, |b| b.copies_to.contains_key(&cs[3]));
}

#[test]
fn a_server_that_returns_cancels_the_copies_in_its_place() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs[..3].to_vec(); 100]);
    b.limits = Limits { from_shard: 2, to_server: 2, moves: 1 };
    b.fill_iterations = 10;
    b.disconnect(cs[2]);
    b.run_until(10_000, |b| b.copies() >= 10 && b.repair.stat(b.now).copying > 0);
    let elsewhere = b.copies();
    assert!(elsewhere < 50);
    b.connect(cs[2]);
    b.run_until(5000, Bench::is_whole);
    assert_eq!(b.copies() - b.copies_to[&cs[2]], elsewhere, "nothing more was copied elsewhere");
    assert!(b.state.chunks().replica_count(cs[2]) > 100 - elsewhere, "none of those under way was ended");
}

#[test]
fn a_server_that_crashes_again_and_again_is_replaced_once() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![cs[..3].to_vec(); 20]);
    b.fill_iterations = 60; // It comes and goes while copies are made and others wait.
    for _ in 0..40 {
        b.disconnect(cs[2]);
        b.iterations(25);
        b.connect(cs[2]);
        b.iterations(25);
    }
    assert_eq!((&b.copies_to, b.state.chunks().replica_count(cs[2])), (&BTreeMap::from([(cs[3], 20)]), 0));
}

#[test]
fn a_chunk_below_its_minimum_waits_for_nobody_to_return() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..3].to_vec()]);
    let lose = |b: &mut Bench, lost: CsId| {
        b.disconnect(lost);
        let view = b.views()[0].clone();
        let action = SetAction::Drop { cs: vec![lost], force: true };
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
        b.iterations(50); // a second; one that is away for ten is lost
    };
    lose(&mut b, cs[0]);
    assert_eq!(b.copies(), 0, "two are left: it may come back");
    lose(&mut b, cs[1]);
    assert_eq!((b.copies(), b.views()[0].in_sync().count()), (1, 2), "writes go on");
    b.connect(cs[0]);
    b.run_until(50, Bench::is_whole);
    assert_eq!((b.copies(), b.copies_to[&cs[0]]), (2, 1), "{:?}", b.views());

    // If it comes back before the copy has ended, it is the one to go on with.
    lose(&mut b, cs[0]);
    b.fill_iterations = 1000;
    let other = b.views()[0].in_sync().last().unwrap();
    lose(&mut b, other);
    assert_eq!(b.repair.stat(b.now).copying, 1);
    b.fill_iterations = 3;
    b.connect(other);
    b.run_until(50, |b| b.views()[0].in_sync().count() == 2);
    assert!(b.views()[0].in_sync().any(|cs| cs == other), "{:?}", b.views());
}

#[test]
fn a_lost_replica_leaves_if_the_others_can_go_on_without_it() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..3].to_vec()]);
    let leaves = |b: &Bench| {
        let is_active = |v: &CsView| b.registry.away(v.cs, b.now).is_none();
        let candidates: Vec<CsView> = b.servers().into_values().filter(is_active).collect();
        leave_out(&b.views()[0], vec![cs[1]], b.at_present(), || &candidates).is_some()
    };
    b.disconnect(cs[3]);
    assert!(leaves(&b), "two of 3:2 are left");
    b.disconnect(cs[1]);
    b.disconnect(cs[2]);
    assert!(!leaves(&b), "the third may never come back, and this one may");
    b.connect(cs[3]);
    assert!(leaves(&b), "another server takes a copy");
    b.disconnect(cs[3]);
    for action in [SetAction::Drop { cs: vec![cs[2]], force: false }, SetAction::AddLearner { cs: cs[2] }] {
        let view = b.views().remove(0);
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
        assert!(!leaves(&b));
        b.connect(cs[2]);
        assert!(leaves(&b), "the third takes a copy, or is getting it");
        b.disconnect(cs[2]);
    }
    b.connect(cs[1]);
    assert!(!leaves(&b), "it is there, and needed");
}

#[test]
fn lost_replicas_of_one_room_leave_together_if_the_minimum_remains() {
    for (replicas, rooms, leaving) in
        [("4:2", ["a", "a", "b", "b"], 2), ("4:3", ["a", "a", "b", "b"], 1), ("4:2", ["a", "c", "b", "b"], 1)]
    {
        let mut b = Bench::new();
        let cs: Vec<CsId> =
            (1..).zip(rooms).map(|(host, room)| b.server(host, &format!("{room}.1.1"))).collect();
        b.set(ROOT, "replicas", replicas);
        b.file("disk", std::slice::from_ref(&cs));
        cs[..2].iter().for_each(|cs| b.disconnect(*cs));
        let change = leave_out(&b.views()[0], vec![cs[0]], b.at_present(), || &[]).unwrap();
        assert_eq!(
            change.action,
            SetAction::Drop { cs: cs[..leaving].into(), force: false },
            "{replicas} {rooms:?}"
        );
    }
}

#[test]
fn the_first_server_to_return_after_a_common_silence_is_not_left_alone_at_once() {
    let by_connection = |b: &mut Bench, cs: &[CsId]| {
        cs.iter().for_each(|cs| b.disconnect(*cs));
        b.now = b.now.after(Duration::from_secs(3));
        b.connect(cs[1]);
    };
    let by_heartbeat = |b: &mut Bench, cs: &[CsId]| {
        b.now = b.now.after(Duration::from_secs(3));
        b.registry.heartbeat(ConnId(cs[1].0.into()), b.space(cs[1]), Load::default(), b.now);
    };
    for second_returns in [by_connection, by_heartbeat] {
        let mut b = Bench::new();
        let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
        b.set(ROOT, "replicas", "3:2");
        b.file("disk", std::slice::from_ref(&cs));
        let leave = |b: &Bench| leave_out(&b.views()[0], vec![cs[0], cs[2]], b.at_present(), || &[]);
        second_returns(&mut b, &cs);
        for _ in 0..4 {
            assert_eq!(leave(&b), None, "the others may be a moment behind it");
            b.now = b.now.after(Duration::from_millis(500));
            b.registry.heartbeat(ConnId(cs[1].0.into()), b.space(cs[1]), Load::default(), b.now);
        }
        assert!(leave(&b).is_some());
    }
}

#[test]
fn a_damaged_replica_that_makes_way_for_a_returning_one_keeps_its_blocks() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", std::slice::from_ref(&cs));
    b.fill_iterations = 1000;
    b.disconnect(cs[2]);
    for action in
        [SetAction::Drop { cs: vec![cs[2]], force: false }, SetAction::Damaged { cs: cs[1], force: true }]
    {
        let view = b.views().remove(0);
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
    }
    b.run_until(100, |b| b.views()[0].role_of(cs[1]) == Some(Role::Learner));
    b.connect(cs[2]);
    b.run_until(100, |b| b.views()[0].role_of(cs[2]) == Some(Role::Learner));
    assert_eq!(
        b.views()[0].role_of(cs[1]),
        Some(Role::Stale),
        "it may have a block that the primary has lost"
    );
}

#[test]
fn a_replica_that_is_offline_leaves_while_another_one_is_filled() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..2].to_vec()]);
    b.fill_iterations = 10_000; // It waits for the other one.
    b.run_until(50, |b| b.repair.stat(b.now).copying == 1);
    b.disconnect(cs[1]);
    b.run_until(2000, |b| b.views()[0].role_of(cs[1]) == Some(Role::Stale));
    assert_eq!(b.views()[0].role_of(cs[2]), Some(Role::Learner));
}

#[test]
fn of_stale_replicas_the_one_that_stays_is_brought_back() {
    one_of_two_is_brought_back(|b, cs, _| b.drain(cs, true));
}

#[test]
fn of_stale_replicas_one_that_can_be_filled_is_brought_back() {
    one_of_two_is_brought_back(|b, cs, primary| {
        (0..MOST_TRIES_TO_FILL).for_each(|_| b.repair.could_not_fill(primary, cs, b.now));
    });
}

#[test]
fn one_that_can_not_be_filled_and_has_no_substitute_is_tried_after_a_pause() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", std::slice::from_ref(&cs));
    (0..MOST_TRIES_TO_FILL).for_each(|_| b.repair.could_not_fill(cs[0], cs[2], b.now));
    let (view, action) = (b.views().remove(0), SetAction::Drop { cs: vec![cs[2]], force: false });
    b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
    while b.now < Timestamp(0).after(FIRST_PAUSE - ITERATION) {
        b.iterate();
        assert_eq!(b.copies(), 0, "requests would wait for it");
    }
    b.run_until(1000, Bench::is_whole);
}

/// `hinders` (given the first stale replica and the primary) makes this replica the worse choice.
fn one_of_two_is_brought_back(hinders: impl Fn(&mut Bench, CsId, CsId)) {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..3].to_vec()]);
    hinders(&mut b, cs[1], cs[0]);
    // Two are lost while one moves away.
    let steps = [
        SetAction::AddLearner { cs: cs[3] },
        SetAction::Joined { cs: cs[3] },
        SetAction::Drop { cs: cs[1..3].to_vec(), force: false },
    ];
    for action in steps {
        let view = b.views()[0].clone();
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
    }
    let stale: Vec<CsId> = b.views()[0].with_role(Role::Stale).collect();
    assert_eq!(stale, cs[1..3], "the one that leaves comes first");
    // A copy elsewhere would be cancelled in favour of the returning replica, and begun again, for ever.
    b.run_until(50, Bench::is_whole);
    let mut set: Vec<CsId> = b.views()[0].in_sync().collect();
    set.sort();
    assert_eq!(set, [cs[0], cs[2], cs[3]]);
    assert_eq!(
        (b.copies(), b.copies_to[&cs[2]]),
        (2, 1),
        "that of the move, and that of the one that returns"
    );
}

#[test]
fn a_slow_server_leads_nothing_that_can_do_without_it() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &in_turn(&cs[..3], 3, 6));
    b.find_slow(cs[0]);
    b.repair.look_at_server(cs[0], &b.state);
    b.run_until(50, |b| b.views().iter().all(|v| v.primary() != Some(cs[0])));
    let stale = |b: &Bench| b.views().iter().filter(|v| v.role_of(cs[0]) == Some(Role::Stale)).count();
    assert_eq!(stale(&b), 6, "it also leaves the sets that others lead");
    // With a second one away the minimum forbids it.
    b.set(ROOT, "replicas", "3:3");

    let led = b.views().iter().filter(|v| v.primary() == Some(cs[1])).count();
    b.find_slow(cs[1]);
    b.repair.look_at_server(cs[1], &b.state);
    b.run_until(50, |b| b.repair.is_idle());
    assert_eq!(b.views().iter().filter(|v| v.primary() == Some(cs[1])).count(), led);
}

#[test]
fn a_slow_server_gets_a_replica_only_to_complete_the_minimum() {
    for (replicas, in_sync) in [("2:1", 1), ("2:2", 2)] {
        let mut b = Bench::new();
        let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
        b.set(ROOT, "replicas", replicas);
        b.file("disk", &[cs[..2].to_vec()]);
        b.find_slow(cs[2]);
        b.disconnect(cs[1]);
        let ChunkView { chunk, epoch, .. } = b.views()[0];
        b.change(vec![SetChange { chunk, epoch, action: SetAction::Remove { cs: cs[1], force: true } }]);
        assert_eq!(b.views()[0].in_sync().count(), 1);
        b.iterations(50);
        assert_eq!(b.views()[0].in_sync().count(), in_sync, "{replicas}");
    }
}

#[test]
fn one_that_missed_nothing_goes_before_all_others_even_if_it_is_to_leave() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..3].to_vec()]);
    let change = |b: &mut Bench, action| {
        let view = b.views()[0].clone();
        b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
    };
    // The second leaves a set of two, the first one of three.
    for lost in [cs[0], cs[1]] {
        b.disconnect(lost);
        change(&mut b, SetAction::Drop { cs: vec![lost], force: true });
    }
    // Copies don't finish, as if the primary were damaged.
    b.fill_iterations = 1000;
    b.connect(cs[0]);
    b.run_until(50, |b| b.repair.stat(b.now).copying == 1);
    b.iterate();
    assert_eq!(b.views()[0].role_of(cs[0]), Some(Role::Learner));
    b.drain(cs[1], true);
    b.connect(cs[1]);
    b.run_until(50, |b| b.views()[0].role_of(cs[1]) == Some(Role::Learner));
    b.fill_iterations = 3;
    b.run_until(50, |b| b.views()[0].role_of(cs[1]) == Some(Role::InSync));
    assert_eq!(b.copies_to[&cs[1]], 1);
    b.run_until(500, |b| b.is_whole() && b.state.chunks().replica_count(cs[1]) == 0);
}

#[test]
fn what_is_in_danger_goes_before_what_only_moves() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=6).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    let mut places = vec![vec![cs[0], cs[1], cs[2]]; 60];
    places.extend(vec![vec![cs[0], cs[3]]; 20]);
    b.file("disk", &places);
    b.drain(cs[1], true);
    b.limits = Limits { from_shard: 2, to_server: 4, moves: 1 };
    b.run_until(1000, |b| b.views().iter().all(|v| v.in_sync().count() >= 3));
    let left = b.state.chunks().replica_count(cs[1]);
    assert!(left >= 50, "{left} of 60 are still there");
    assert!(b.repair.stat(b.now).chunks_per_s > 0.0);
    b.run_until(3000, |b| b.state.chunks().replica_count(cs[1]) == 0);
    assert!(b.is_whole());
}

#[test]
fn while_very_many_are_queued_others_join_them_only_if_they_can_not_wait() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    // One with a replica too many, one that lacks one, one on a server that is to leave, one led by a slow server.
    b.file("disk", &[cs[..3].to_vec(), vec![cs[1]], vec![cs[2], cs[4]], vec![cs[3], cs[1]]]);
    b.drain(cs[4], true);
    b.find_slow(cs[3]);
    let source = (cs[0], ShardIndex(0));
    (1000..).take(MOST_QUEUED).for_each(|n| b.repair.work.wait(ChunkId(n), source, Urgency::OtherTier));
    b.iterate();
    let replicas = |b: &Bench| b.views().iter().map(|v| v.replicas.len()).collect::<Vec<_>>();
    assert_eq!(replicas(&b), [3, 2, 3, 2], "the others are copied");
    assert_eq!(b.views()[3].primary(), Some(cs[1]), "the slow server leads no more");
    (1000..).take(MOST_QUEUED).for_each(|n| b.repair.work.forget(ChunkId(n)));
    b.run_until(1000, |b| replicas(b) == [2, 2, 2, 2]);
}

#[test]
fn more_replicas_for_all_chunks_do_not_queue_them_all() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    let file = b.file("disk", &[cs[..2].to_vec(), vec![cs[1]], vec![cs[1], cs[3]]]);
    b.set(file, "replicas", "3:1");
    b.disconnect(cs[3]);
    b.drain(cs[3], true);
    let (source, urgency) = ((CsId(99), ShardIndex(0)), Urgency::Missing { in_sync: 2 });
    b.limits.from_shard = 0;
    (1000..).take(MOST_QUEUED).for_each(|n| b.repair.work.wait(ChunkId(n), source, urgency));
    b.iterations(5);
    let stages: Vec<Stage> = b.views().iter().map(|view| b.repair.stage(view.chunk)).collect();
    assert_eq!(stages, [Stage::Idle, Stage::Waiting, Stage::Waiting], "those in more danger are queued");
    let first = b.views()[0].chunk;
    b.repair.work.set_unplaceable(first, true);
    b.repair.scan_anew(&b.state);
    b.iterations(5);
    assert_eq!(b.repair.stage(first), Stage::WithoutPlace, "nor is one queued that has had no place");
    (1000..).take(MOST_QUEUED).for_each(|n| b.repair.work.forget(ChunkId(n)));
    b.limits.from_shard = 8;
    b.run_until(2000, |b| b.views().iter().all(|view| view.in_sync().count() == 3));
}

#[test]
fn new_servers_are_filled_with_no_more_than_is_needed() {
    let mut b = Bench::new();
    let old: Vec<CsId> = (0..200).map(|n| b.server(n as u8, &format!("a.1.r{}", n % 10))).collect();
    b.set(ROOT, "replicas", "3:2");
    b.set(ROOT, "failure-domain", "rack");
    // 80 % of the space: 8,000 replicas of 2 GB.
    let places = (0..8000 / 3).map(|n| (0..3).map(|r| old[(n * 3 + r) % 200]).collect::<Vec<_>>());
    b.file("disks", &places.collect::<Vec<_>>());
    b.replica_bytes = Some(2 * GB);
    b.heartbeats();
    b.iterations(600);
    assert_eq!((b.copies(), b.misplaced()), (0, 0), "there is nothing to do");
    let new: Vec<CsId> = (0..20).map(|n| b.server(200 + n as u8, &format!("a.1.r{}", n % 10))).collect();
    let mean = 7998.0 * 2.0 / (220.0 * 100.0);
    let needed = 20.0 * mean * 100.0 / 2.0;
    let mut last_busy = 0;
    for iteration in 0..20_000 {
        if b.iterate() > 0 {
            last_busy = iteration;
        } else if iteration > last_busy + 1000 {
            break;
        }
        if iteration % 50 == 0 {
            assert!(b.views().iter().all(|v| v.in_sync().count() >= 3));
        }
    }
    let (least, most) = b.levels();
    println!("levels {least:.3} to {most:.3}, mean {mean:.3}; {} moves, {needed:.0} needed", b.copies());
    assert!(most - least <= 0.03, "{least} to {most}");
    assert!(b.copies() as f64 <= 1.1 * needed, "{} moves, {needed} are needed", b.copies());
    assert!(b.copies_to.keys().all(|cs| new.contains(cs)), "{:?}", b.copies_to);
    assert!(b.is_whole() && b.misplaced() == 0);
    let before = b.copies();
    b.iterations(5000);
    assert_eq!(b.copies(), before, "it has come to rest");
}

#[test]
fn balance_does_not_fill_the_cluster_with_copies_of_clones() {
    let mut b = Bench::at_first_level();
    let old: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.file("clones", &in_turn(&old, 1, 1800));
    b.raise_level();
    // Each has 60 GB, which would be 600 elsewhere.
    b.replica_bytes = Some(GB);
    b.shared_bytes = old.iter().map(|cs| (*cs, GB / 10 * 9)).collect();
    b.heartbeats();
    let new = b.server(4, "");
    b.iterations(5000);
    let moved = b.state.chunks().replica_count(new);
    assert!((1..=6).contains(&moved), "{moved} GB were filled to free a tenth of that");
    // It is worth it for a server that runs short: this one has 97 GB then.
    b.file("more", &vec![vec![old[0]]; 961 - b.state.chunks().replica_count(old[0]) as usize]);
    b.run_until(5000, |b| b.levels().1 <= 0.955);
}

#[test]
fn a_dead_server_that_holds_nothing_does_not_end_balance() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &in_turn(&cs[..3], 2, 60));
    b.replica_bytes = Some(GB);
    b.disconnect(cs[3]);
    let new = b.server(5, "");
    b.run_until(5000, |b| b.state.chunks().replica_count(new) > 20);
}

#[test]
fn a_full_tier_gives_others_what_it_must_and_takes_it_back_when_it_has_room() {
    let mut b = Bench::new();
    b.replica_bytes = Some(GB);
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.register(cs[2], 3, "", 1);
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &vec![cs[..2].to_vec(); 98]);
    let stay = |b: &mut Bench| {
        b.iterations(2000);
        (b.copies(), b.misplaced())
    };
    // Each has 2 GB left, and half its margin is 2.5 GB.
    assert_eq!(stay(&mut b), (2, 2), "one replica of each");
    b.replica_bytes = Some(GB / 2);
    assert_eq!(stay(&mut b), (4, 0));
    assert!(b.is_whole());
}

#[test]
fn small_differences_are_left_alone_and_repair_goes_first() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=6).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    // 40 GB on four servers, 37 on two.
    let mut places = in_turn(&cs[..4], 2, 80);
    places.extend(in_turn(&cs[4..], 2, 37));
    let file = b.file("disk", &places);
    b.replica_bytes = Some(GB);
    b.heartbeats();
    b.iterations(1000);
    assert_eq!(b.copies(), 0, "{:?}", b.levels());
    // Now two new servers; but first one that is away for a moment.
    let new = [b.server(7, ""), b.server(8, "")];
    b.disconnect(cs[0]);
    b.iterations(300);
    assert_eq!(b.copies(), 0, "not while a server is missing");
    b.connect(cs[0]);
    b.run_until(5000, |b| b.levels().0 > 0.2);
    assert!(b.copies_to.keys().all(|cs| new.contains(cs)));
    // Missing replicas stop it.
    b.set(file, "replicas", "3:1");
    b.run_until(20_000, |b| b.views().iter().all(|v| v.in_sync().count() == 3) && b.is_whole());
    b.iterations(10_000);
    let before = b.copies();
    b.iterations(10_000);
    assert_eq!(b.copies(), before, "it has come to rest at {:?}", b.levels());
}
