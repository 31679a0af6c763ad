//! Brings a tree to rest for a snapshot or a rollback (docs/internals/snapshots.md).
//!
//! An attempt first waits, pausing nobody, until its directories are not delegated and all lease holders can answer. Then
//! comes a *round*: new changes in the tree are held back, and all holders are asked at once to settle (for a snapshot) or
//! to give up their leases (for a rollback). A round that is not complete soon is called off, and the next one begins only
//! when its laggards are ready. So one slow writer does not stop the others for long.
//!
//! Invariant: from before the entry of a snapshot is proposed until the snapshot is whole, no change of its source is
//! proposed, except of the files that are open for writing. A new master goes on with that, as the state names the source.
//! Likewise no request reaches into a tree that is partly rolled back.

use crate::master::Master;
use crate::master::clients::sessions::Sessions;
use crate::master::waiting::{Deadline, Request};
use crate::server::{Context, Requester, Waiter};
use crate::state::{
    Author, Command, Effect, FrozenOp, LeaseRecord, MirrorOp, NewRollback, NewSnapshot, Op, Outcome, Refusal,
    State, changed_by, queries,
};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::time::Duration;
use wire::mds_api::{
    ClientNote, LeaseMode, MdsReply, MdsRequest, MirrorRequest, SnapshotReply, SnapshotRequest,
};
use wire::{ClientId, FileId, Status};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(8);
/// A file that was closed a moment ago still has its lease.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(2);
/// Each round may take twice as long as the one before. A writer resumes by itself after the longest.
const FIRST_ROUND: Duration = Duration::from_millis(40);
const LONGEST_ROUND: Duration = Duration::from_millis(300);
/// The rest of a tree is copied this long after its writers were told to resume, or at the tick that follows. They need
/// several log entries for their leases and forks, and each would wait for a step.
const HEAD_START: Duration = Duration::from_millis(25);
const MAX_ATTEMPTS: usize = 1024;

#[derive(Default)]
pub struct Freezes {
    attempts: Vec<Attempt>,
    held: Vec<Held>,
    /// The log index of the last [`FrozenOp::Step`].
    step: u64,
    /// The last snapshot that needed steps, and when they may begin.
    steps_from: ([u8; 16], Timestamp),
    /// Who waits for the last step of a rollback.
    rollback_requester: Option<Requester>,
}

/// What has to wait in a tree. Each includes the one before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Barrier {
    Changes,
    Opens,
    Everything,
}

/// A request that waits until the tree below `top` may change again.
struct Held {
    top: FileId,
    requester: Requester,
    request: MdsRequest,
    deadline: Deadline,
}

enum Goal {
    Snapshot(NewSnapshot),
    Rollback { file: FileId, to: FileId },
}

struct Attempt {
    goal: Goal,
    is_by_tenant: bool,
    /// `None` for a schedule, and after the requester has disconnected.
    requester: Option<(Requester, MdsRequest)>,
    /// It stays when the requester disconnects, because the snapshot may still be taken.
    author: Option<Author>,
    began: Timestamp,
    until: Timestamp,
    phase: Phase,
    /// It waits only for the snapshot that is being created, and need not wait for a tick after that.
    is_next: bool,
    round: Duration,
    /// Files whose holders were not ready when the last round ended.
    laggards: Vec<FileId>,
    /// Readers that were asked to give up their leases.
    readers: Vec<(ClientId, FileId)>,
    /// A holder that did not answer at some time. It stays noted, because its lease may end too late for this attempt.
    absent: Option<ClientId>,
}

enum Phase {
    Preparing,
    /// The beginning of a round for which nobody has to pause, and which can therefore wait for a slow log.
    Draining {
        drained: u64,
    },
    /// Entries up to `drained` were proposed before the round, and may still change the tree.
    Round {
        until: Timestamp,
        drained: u64,
        awaited: Vec<FileId>,
    },
    Proposed {
        index: u64,
    },
}

/// Why attempts are looked at. Only the cheap checks run after every entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    Entry,
    Tick,
}

/// Proposes an entry that no client waits for. Returns its index.
pub fn propose(op: FrozenOp, cx: &mut Context<'_>) -> Option<u64> {
    propose_by(None, op, cx)
}

fn propose_by(author: Option<&Author>, op: FrozenOp, cx: &mut Context<'_>) -> Option<u64> {
    let op = Op::Frozen(Box::new(op));
    let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
    cx.propose_by(author, &command, Waiter::Nobody).ok().map(|()| cx.consensus.last_index())
}

/// Refuses a snapshot or clone so that the requester repeats it: the writer either returns, or loses its lease.
pub fn writer_is_away(client: ClientId, state: &State) -> Refusal {
    let host = state.leases().host_of(client).unwrap_or("a host");
    let detail = format!("a writer on {host} (client {client}) does not answer");
    Refusal { status: Status::HolderAway, detail }
}

fn has_writers(new: &NewSnapshot, state: &State) -> bool {
    let leases = queries::leases_within(state.namespace(), state.leases(), state.snapshots(), new.source);
    leases.iter().any(|(_, lease)| lease.mode == LeaseMode::Write)
}

/// The form of a rollback that takes as many entries as its tree needs.
fn in_steps(op: Op, is_by_tenant: bool) -> Op {
    let rollback = if let Op::Frozen(op) = &op
        && let FrozenOp::Rollback { file, to } = **op
    {
        NewRollback::plain(file, to)
    } else if let Op::Mirror(op) = op
        && let MirrorOp::Set { directory, expected, new, contents: Some(to) } = *op
    {
        NewRollback { mirror: Some((expected, new)), ..NewRollback::plain(directory, to) }
    } else {
        unreachable!("only these requests roll back")
    };
    Op::Frozen(Box::new(FrozenOp::BeginRollback(Box::new(NewRollback { is_by_tenant, ..rollback }))))
}

impl Goal {
    fn timeout(&self) -> Duration {
        if matches!(self, Goal::Snapshot(_)) { SNAPSHOT_TIMEOUT } else { ROLLBACK_TIMEOUT }
    }

    fn top(&self) -> FileId {
        match self {
            Goal::Snapshot(new) => new.source,
            Goal::Rollback { file, .. } => *file,
        }
    }

    fn is_in_the_way(&self, lease: &LeaseRecord) -> bool {
        matches!(self, Goal::Rollback { .. }) || lease.mode == LeaseMode::Write && !lease.settled
    }

    fn obstacles(&self, state: &State) -> Vec<(FileId, LeaseRecord)> {
        match self {
            Goal::Snapshot(new) => {
                queries::against_snapshot(state.namespace(), state.leases(), state.snapshots(), new)
            }
            Goal::Rollback { file, .. } => {
                queries::leases_within(state.namespace(), state.leases(), state.snapshots(), *file)
            }
        }
    }
}

impl Attempt {
    fn new(
        goal: Goal,
        is_by_tenant: bool,
        requester: Option<(Requester, MdsRequest)>,
        now: Timestamp,
    ) -> Attempt {
        let (until, phase, round) = (now.after(goal.timeout()), Phase::Preparing, FIRST_ROUND);
        Attempt {
            goal,
            is_by_tenant,
            requester,
            author: None,
            began: now,
            until,
            phase,
            is_next: false,
            round,
            laggards: Vec::new(),
            readers: Vec::new(),
            absent: None,
        }
    }

    fn barrier(&self) -> Option<(FileId, Barrier)> {
        let barrier = match (&self.phase, &self.goal) {
            (Phase::Preparing, _) => return None,
            (_, Goal::Snapshot(_)) => Barrier::Changes,
            (Phase::Draining { .. } | Phase::Round { .. }, Goal::Rollback { .. }) => Barrier::Opens,
            (Phase::Proposed { .. }, Goal::Rollback { .. }) => Barrier::Everything,
        };
        Some((self.goal.top(), barrier))
    }

    /// Returns whether the attempt has ended.
    fn advance(&mut self, occasion: Occasion, sessions: &Sessions, cx: &mut Context<'_>) -> bool {
        let (state, now) = (cx.state, cx.now());
        match &mut self.phase {
            Phase::Proposed { index } if state.applied() < *index => return false,
            Phase::Proposed { .. } => {
                let Goal::Snapshot(new) = &self.goal else {
                    return state
                        .snapshots()
                        .being_rolled_back()
                        .is_none_or(|rollback| rollback.file != self.goal.top());
                };
                if state.snapshots().being_created() == Some(new) {
                    return false;
                }
                if state.snapshots().of(new.owner).iter().any(|taken| taken.id == new.id) {
                    return true;
                }
                self.is_next = state.snapshots().being_created().is_some();
                self.call_off(sessions, cx);
            }
            Phase::Preparing if self.is_next && !state.snapshots().is_walking_tree() => {
                self.is_next = false;
                return self.prepare(sessions, cx);
            }
            Phase::Preparing if occasion == Occasion::Entry => return false,
            Phase::Preparing => return self.prepare(sessions, cx),
            Phase::Draining { drained } if state.applied() < *drained => return false,
            &mut Phase::Draining { drained } => return self.begin_round(drained, Vec::new(), sessions, cx),
            Phase::Round { until, drained, awaited } => {
                let is_ready = |file: &FileId| {
                    !state.namespace().leases_of_file(*file).iter().any(|l| self.goal.is_in_the_way(l))
                };
                while awaited.last().is_some_and(is_ready) {
                    awaited.pop();
                }
                let is_late = now >= *until;
                if awaited.is_empty() && state.applied() >= *drained && self.conclude(is_late, sessions, cx) {
                    return false;
                }
                if is_late {
                    self.laggards = self.goal.obstacles(state).into_iter().map(|(file, _)| file).collect();
                    self.round = LONGEST_ROUND.min(2 * self.round);
                    self.call_off(sessions, cx);
                }
            }
        }
        false
    }

    /// Begins a round if that can succeed. Returns whether the attempt has ended.
    fn prepare(&mut self, sessions: &Sessions, cx: &mut Context<'_>) -> bool {
        let (state, now) = (cx.state, cx.now());
        // Its time begins when it is its turn. That rollback may also be its own, begun under an earlier master.
        if state.snapshots().being_rolled_back().is_some() {
            if self.until != Timestamp(0) {
                self.until = now.after(self.goal.timeout());
            }
            return false;
        }
        let is_hopeless = match &self.goal {
            // An earlier master has begun it.
            Goal::Snapshot(new) if state.snapshots().being_created() == Some(new) => return false,
            Goal::Snapshot(new) => {
                queries::check_new_snapshot(state.namespace(), state.snapshots(), new).is_err()
            }
            Goal::Rollback { file, to } => {
                queries::check_rollback(state.namespace(), state.snapshots(), *file, *to).is_err()
            }
        };
        if is_hopeless || now >= self.until {
            // The state has the last word, and says why it refuses.
            return matches!(self.goal, Goal::Snapshot(_)) || !self.commit(cx);
        }
        let is_rollback = matches!(self.goal, Goal::Rollback { .. });
        if state.snapshots().being_created().is_some()
            || is_rollback
                && queries::locked_within(
                    state.namespace(),
                    state.leases(),
                    state.snapshots(),
                    self.goal.top(),
                )
                .is_some()
        {
            return false;
        }
        let obstacles = self.goal.obstacles(state);
        self.laggards.retain(|laggard| obstacles.iter().any(|(file, _)| file == laggard));
        let mut holders = obstacles.iter().map(|(_, lease)| lease.client);
        self.absent = holders.find(|client| sessions.is_unheard(*client, now)).or(self.absent);
        let is_first = |(file, lease): &&(FileId, LeaseRecord)| {
            queries::delegate_of(state.namespace(), *file).is_some()
                || self.laggards.contains(file)
                || sessions.is_unheard(lease.client, now)
                || is_rollback && lease.mode == LeaseMode::Write
        };
        let first: Vec<_> = obstacles.iter().filter(is_first).copied().collect();
        if !first.is_empty() {
            self.ask(&first, sessions, cx);
            return false;
        }
        let drained = cx.consensus.last_index();
        if obstacles.is_empty() && !on(Mutant::SlowLogEndsRound) {
            self.phase = Phase::Draining { drained };
            return self.advance(Occasion::Entry, sessions, cx);
        }
        self.ask(&obstacles, sessions, cx);
        self.begin_round(drained, obstacles.into_iter().map(|(file, _)| file).collect(), sessions, cx)
    }

    /// Returns whether the attempt has ended.
    fn begin_round(
        &mut self,
        drained: u64,
        awaited: Vec<FileId>,
        sessions: &Sessions,
        cx: &mut Context<'_>,
    ) -> bool {
        self.phase = Phase::Round { until: cx.now().after(self.round), drained, awaited };
        self.advance(Occasion::Entry, sessions, cx)
    }

    /// All who were asked are ready. Proposes the entry unless others have come meanwhile; returns whether it did.
    fn conclude(&mut self, is_late: bool, sessions: &Sessions, cx: &mut Context<'_>) -> bool {
        let obstacles = self.goal.obstacles(cx.state);
        if obstacles.is_empty() {
            return cx.state.snapshots().being_rolled_back().is_none() && self.commit(cx);
        }
        if !is_late {
            self.ask(&obstacles, sessions, cx);
        }
        if let Phase::Round { awaited, .. } = &mut self.phase {
            awaited.extend(obstacles.into_iter().map(|(file, _)| file));
        }
        false
    }

    /// Returns whether the entry was proposed.
    fn commit(&mut self, cx: &mut Context<'_>) -> bool {
        let propose = |op, cx: &mut Context<'_>| propose_by(self.author.as_ref(), op, cx);
        let index = match &self.goal {
            Goal::Snapshot(new) if self.is_by_tenant => {
                propose(FrozenOp::BeginForTenant(Box::new(new.clone())), cx)
            }
            // A stopped guest's snapshot takes one entry, so that those of a night need not wait for each other.
            Goal::Snapshot(new) if new.every_s != 0 && !has_writers(new, cx.state) => {
                propose(FrozenOp::Create(new.clone()), cx)
            }
            Goal::Snapshot(new) => propose(FrozenOp::Begin(new.clone()), cx),
            Goal::Rollback { .. } => self.requester.as_ref().and_then(|(requester, request)| {
                let (client, op) = Op::from_request(request)?;
                let op = in_steps(op, self.is_by_tenant);
                let command =
                    Command::Client { client, request: requester.head.request, time_ms: cx.wall_ms(), op };
                cx.propose(&command, Waiter::Client(*requester)).ok().map(|()| cx.consensus.last_index())
            }),
        };
        let Some(index) = index else { return false };
        if matches!(self.goal, Goal::Rollback { .. }) {
            self.requester = None; // It is answered when the last entry is applied.
        }
        self.phase = Phase::Proposed { index };
        true
    }

    fn ask(&mut self, obstacles: &[(FileId, LeaseRecord)], sessions: &Sessions, cx: &mut Context<'_>) {
        for &(file, LeaseRecord { id, client, .. }) in obstacles {
            let note = if queries::delegate_of(cx.state.namespace(), file).is_some() {
                let subtree = sessions.conn_of(client).and_then(|conn| cx.net.sender(conn).subtree());
                ClientNote::Recall {
                    directory: subtree.map_or(file, |subtree| subtree.shown(file)),
                    lease: id,
                }
            } else if matches!(self.goal, Goal::Snapshot(_)) {
                ClientNote::Settle { file }
            } else {
                if !self.readers.contains(&(client, file)) {
                    self.readers.push((client, file));
                }
                ClientNote::Wanted { file }
            };
            sessions.tell(client, &note, cx);
        }
    }

    /// Ends a round that has not led to the goal: the writers that have settled resume.
    fn call_off(&mut self, sessions: &Sessions, cx: &mut Context<'_>) {
        self.phase = Phase::Preparing;
        for (file, lease) in queries::leases_within(
            cx.state.namespace(),
            cx.state.leases(),
            cx.state.snapshots(),
            self.goal.top(),
        ) {
            if lease.settled && lease.mode == LeaseMode::Write {
                sessions.tell(lease.client, &ClientNote::GoOn { file }, cx);
            }
        }
    }
}

impl Freezes {
    /// The trees in which requests have to wait.
    fn barriers<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (FileId, Barrier)> + 'a {
        let copied = state.snapshots().being_created().map(|new| (new.source, Barrier::Changes));
        let merged =
            state.snapshots().being_rolled_back().map(|rollback| (rollback.file, Barrier::Everything));
        let all = self.attempts.iter().filter_map(Attempt::barrier).chain(copied).chain(merged);
        let all =
            all.filter(|(_, barrier)| *barrier == Barrier::Everything || !on(Mutant::ChangesPassSnapshot));
        all.map(|(top, barrier)| {
            (top, if on(Mutant::ReadsPassRollback) { barrier.min(Barrier::Opens) } else { barrier })
        })
    }

    /// Who gets the reply of an entry. A rollback in steps is answered with its last one.
    pub fn waiter_for(&mut self, mut waiter: Waiter, outcome: &Outcome, cx: &mut Context<'_>) -> Waiter {
        for effect in &outcome.effects {
            match effect {
                Effect::RollbackBegun => {
                    if let Waiter::Client(requester) = std::mem::replace(&mut waiter, Waiter::Nobody) {
                        self.rollback_requester = Some(requester);
                    }
                }
                Effect::RollbackEnded { refusal } => {
                    let reply = refusal.clone().map_or(MdsReply::Done, MdsReply::from);
                    self.rollback_requester
                        .take()
                        .into_iter()
                        .for_each(|requester| cx.reply(requester, &reply));
                }
                _ => {}
            }
        }
        waiter
    }

    fn is_step_due(&mut self, state: &State, now: Timestamp) -> bool {
        if let Some(new) = state.snapshots().being_created().filter(|new| new.id != self.steps_from.0) {
            let has_paused =
                queries::leases_within(state.namespace(), state.leases(), state.snapshots(), new.source)
                    .iter()
                    .any(|(_, lease)| lease.settled);
            self.steps_from = (new.id, if has_paused { now.after(HEAD_START) } else { now });
        }
        queries::snapshots_need_step(state) && state.applied() >= self.step && now >= self.steps_from.1
    }

    /// The tree whose snapshot or rollback the request has to wait for.
    pub fn barrier_against(&self, request: &mut MdsRequest, state: &State) -> Option<FileId> {
        if self.barriers(state).next().is_none() || matches!(request, MdsRequest::Snapshot(_)) {
            return None;
        }
        let mut changed = changed_by(request);
        let opened = match &*request {
            MdsRequest::Open { file, .. } => Some(*file),
            MdsRequest::Create { parent, name, .. } => {
                changed.extend(state.lookup(*parent, name).ok().map(|attr| attr.file));
                None
            }
            _ => None,
        };
        // Their holders have to finish their work, and the snapshot's first entry copies them.
        changed.retain(|file| {
            state.namespace().leases_of_file(*file).iter().all(|lease| lease.mode != LeaseMode::Write)
        });
        let barrier = self.barriers(state).find(|&(top, barrier)| {
            let opened = opened.filter(|_| barrier >= Barrier::Opens);
            changed
                .iter()
                .copied()
                .chain(opened)
                .any(|file| queries::is_live_within(state.namespace(), state.snapshots(), file, top))
                || barrier == Barrier::Everything && queries::reaches_into(state, request, top)
        });
        barrier.map(|(top, _)| top)
    }

    /// Keeps a request until the barrier of this tree is gone.
    pub fn hold(&mut self, top: FileId, requester: Requester, request: MdsRequest, deadline: Deadline) {
        self.held.push(Held { top, requester, request, deadline });
    }

    /// Whether a directory must not be delegated: its holder would keep an attempt waiting, or acknowledge the removal of a
    /// file that has snapshots.
    pub fn forbids_delegation(&self, directory: FileId, state: &State) -> bool {
        self.attempts.iter().any(|attempt| {
            queries::is_live_within(state.namespace(), state.snapshots(), directory, attempt.goal.top())
        }) || queries::has_view(state, directory)
    }

    /// The number of attempts, and of those among them that wait for a writer without pausing anybody.
    pub fn in_progress(&self, now: Timestamp) -> (usize, usize) {
        let is_slow = |attempt: &&Attempt| {
            matches!(attempt.phase, Phase::Preparing) && now.since(attempt.began) > LONGEST_ROUND
        };
        (self.attempts.len(), self.attempts.iter().filter(is_slow).count())
    }

    /// The files and directories that attempts are about.
    pub fn owners(&self) -> impl Iterator<Item = FileId> {
        self.attempts.iter().map(|attempt| attempt.goal.top())
    }

    /// A client that still wants an answer asks again.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.held.retain(|held| held.requester.conn != conn);
        self.rollback_requester.take_if(|requester| requester.conn == conn);
        for attempt in &mut self.attempts {
            if attempt.requester.take_if(|(requester, _)| requester.conn == conn).is_some() {
                attempt.until = Timestamp(0);
            }
        }
    }

    /// Sends all to the next master.
    pub fn redirect(self, cx: &mut Context<'_>) {
        self.held.into_iter().for_each(|held| cx.not_master(held.requester));
        self.rollback_requester.into_iter().for_each(|requester| cx.not_master(requester));
        self.attempts
            .into_iter()
            .filter_map(|attempt| attempt.requester)
            .for_each(|(requester, _)| cx.not_master(requester));
    }
}

impl Master {
    /// A request to create a snapshot, or to roll back.
    pub fn freeze(&mut self, requester: Requester, request: &SnapshotRequest, cx: &mut Context<'_>) {
        let goal = match (NewSnapshot::of_request(request), request) {
            (Some(new), _) => Goal::Snapshot(new),
            (None, &SnapshotRequest::Rollback { file, to, .. }) => Goal::Rollback { file, to },
            _ => unreachable!("other requests need no tree at rest"),
        };
        self.begin_attempt(goal, requester, MdsRequest::Snapshot(Box::new(request.clone())), cx);
    }

    /// A request that gives a mirror's copy new contents, which is a rollback too.
    pub fn publish(&mut self, requester: Requester, request: &MirrorRequest, cx: &mut Context<'_>) {
        let &MirrorRequest::Set { directory: file, contents: Some(to), .. } = request else {
            unreachable!("other requests need no tree at rest");
        };
        let rollback = SnapshotRequest::Rollback { client: ClientId(0), file, to };
        if !cx.refuses(requester, self.limits.admit_rollback(&rollback, cx.state)) {
            self.begin_attempt(Goal::Rollback { file, to }, requester, request.clone().into(), cx);
        }
    }

    fn begin_attempt(&mut self, goal: Goal, requester: Requester, request: MdsRequest, cx: &mut Context<'_>) {
        if self.freezes.attempts.len() >= MAX_ATTEMPTS {
            return cx.refuse(
                requester,
                Status::FileBusy,
                "too many snapshots are waiting: try again".into(),
            );
        }
        let is_by_tenant = cx.net.sender(requester.conn).is_tenant();
        let attempt = Attempt::new(goal, is_by_tenant, Some((requester, request)), cx.now());
        self.advance_attempt(
            Attempt { author: Some(cx.author_of(requester)), ..attempt },
            Occasion::Tick,
            cx,
        );
    }

    pub fn begin_scheduled(&mut self, new: NewSnapshot, is_by_tenant: bool, cx: &mut Context<'_>) {
        self.advance_attempt(
            Attempt::new(Goal::Snapshot(new), is_by_tenant, None, cx.now()),
            Occasion::Tick,
            cx,
        );
    }

    fn advance_attempt(&mut self, mut attempt: Attempt, occasion: Occasion, cx: &mut Context<'_>) {
        match attempt.advance(occasion, &self.sessions, cx) {
            true => self.end_attempt(attempt, cx),
            false => self.freezes.attempts.push(attempt),
        }
    }

    pub fn advance_freezes(&mut self, occasion: Occasion, cx: &mut Context<'_>) {
        if !self.phase(cx).serves() {
            return;
        }
        if self.freezes.is_step_due(cx.state, cx.now()) {
            self.freezes.step = propose(FrozenOp::Step, cx).unwrap_or(0);
        }
        for attempt in std::mem::take(&mut self.freezes.attempts) {
            self.advance_attempt(attempt, occasion, cx);
        }
        if self.freezes.held.is_empty() {
            return;
        }
        let barred: Vec<FileId> = self.freezes.barriers(cx.state).map(|(top, _)| top).collect();
        let free: Vec<Held> = self.freezes.held.extract_if(.., |held| !barred.contains(&held.top)).collect();
        for Held { requester, request, deadline, .. } in free {
            self.on_mds_request(requester, request, deadline, cx);
        }
    }

    fn end_attempt(&mut self, attempt: Attempt, cx: &mut Context<'_>) {
        for (client, file) in attempt.readers {
            self.sessions.tell(client, &ClientNote::LookAgain { file }, cx);
        }
        if let (Goal::Snapshot(new), Some((requester, _)), Some(holder)) =
            (&attempt.goal, &attempt.requester, attempt.absent)
            && queries::check_new_snapshot(cx.state.namespace(), cx.state.snapshots(), new).is_ok()
        {
            return cx.reply(*requester, &writer_is_away(holder, cx.state).into());
        }
        match (attempt.goal, attempt.requester) {
            // The state tells what has become of it, once the quorum has confirmed this master.
            (Goal::Snapshot(_), Some((requester, request))) => {
                self.read(requester, Request::Mds(request), Deadline::Fresh, cx)
            }
            (Goal::Rollback { .. }, Some((requester, _))) => cx.refuse_waiter(Waiter::Client(requester)),
            (Goal::Snapshot(new), None) if new.every_s != 0 => self.scheduled_ended(&new, attempt.absent, cx),
            (_, None) => {}
        }
    }

    pub fn query_snapshots(&self, request: &SnapshotRequest, state: &State) -> MdsReply {
        let &SnapshotRequest::Unshared { root, from } = request else {
            return queries::query_snapshots(state, request).unwrap_or_else(MdsReply::from);
        };
        queries::unshared_chunks(state, root, from).map_or_else(MdsReply::from, |(views, next)| {
            let chunks = views.iter().map(|view| view.to_map(&|cs, chunk| self.registry.addr_of(cs, chunk)));
            MdsReply::Snapshot(Box::new(SnapshotReply::Unshared { chunks: chunks.collect(), next }))
        })
    }
}
