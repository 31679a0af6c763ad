//! Wraps the raft crate: takes ticks, messages and proposals, returns what is to be done ([`Batch`]). No I/O.
//!
//! Invariants:
//! - a message that promises something (a vote, an acknowledged entry) leaves only after what it promises is durable:
//!   it waits here until [`Consensus::durable`] is called. Answers to heartbeats promise nothing but the term. One in each
//!   tick leaves at once, or a master whose followers have slow disks would step down. Not more, as the master sends
//!   entries again for each;
//! - a server whose disk hangs answers nothing, and stands for no election;
//! - batches become durable in order: one that was written early is reported only after those before it;
//! - one seed gives one run. The raft crate draws election timeouts from the thread's random numbers;
//!   [`Consensus::tick`] replaces each of them by one computed from seed, term and role before it is used.
//!
//! Timing: a tick of 50 ms, heartbeats every 100 ms, an election after 0.5 to 1 s of silence, so a dead master is
//! replaced in about 1 s, unless disks need longer to write the votes. The timer is set again after each tick, so a
//! server that was suspended sees one tick, not many, and does not depose a healthy master.

use crate::raft::log::{MAX_COMMAND_BYTES, RaftStore, encode_record};
use crate::raft::{codec, logger};
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata,
};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, StateRole};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use wire::MdsId;

pub const TICK: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS: usize = 10;
const MAX_ELECTION_TICKS: usize = 20;
/// A member that has not answered the master for so many ticks (1 s) counts as down.
const SILENT_TICKS: u32 = 20;
/// One that has answered within so many has missed one heartbeat at most.
const JUST_HEARD_TICKS: u32 = 2 * HEARTBEAT_TICKS as u32;
/// A candidate waits twice as long for votes after each election in vain, so often: slow disks take long to write them.
const MOST_DOUBLED: u64 = 4;
/// A disk that has not ended a write after so many ticks (5 s) is taken for hung. Ticks and not a time: a machine that is
/// too slow, or was suspended, has fewer of them.
pub const HUNG_TICKS: u32 = 100;
/// Bytes of entries in one message.
const MESSAGE_BYTES: u64 = 1 << 20;
const MESSAGES_IN_FLIGHT: usize = 64;
/// Most bytes applied in one go: bounds the time until the network is served again.
const APPLY_BYTES: u64 = 8 << 20;
/// Proposed and not yet committed; above it proposals are refused until the quorum catches up.
const UNCOMMITTED_BYTES: u64 = 64 << 20;
/// More elections than in a lifetime. Only a hostile peer is that far ahead; after the last term there is no election.
const MOST_TERMS_AHEAD: u64 = 1 << 32;

/// What is to be done next, in the order of the fields.
#[derive(Default)]
pub struct Batch {
    /// To be sent now.
    pub messages: Vec<Message>,
    /// Replaces the state; to be stored as the snapshot file, then [`Consensus::installed`].
    pub snapshot: Option<Snapshot>,
    /// To be written to the journal, then [`Consensus::durable`].
    pub persist: Option<Persist>,
    /// To be applied to the state, then [`Consensus::applied`].
    pub committed: Vec<Entry>,
    /// Read batches whose answer may be given once the state has applied this index.
    pub reads: Vec<(u64, u64)>,
}

pub struct Persist {
    pub number: u64,
    pub record: Vec<u8>,
    /// Index of the last entry in the record; 0 without entries.
    pub last_entry: u64,
}

/// A batch that must become durable before its messages may leave.
struct Waiting {
    number: u64,
    record_durable: bool,
    /// Index of the snapshot to be stored with it, and whether it is.
    snapshot: Option<(u64, bool)>,
    term: u64,
    messages: Vec<Message>,
}

pub struct Consensus {
    node: RawNode<RaftStore>,
    seed: u64,
    waiting: VecDeque<Waiting>,
    durable_term: u64,
    /// Ticks since a batch last became durable, while others wait.
    held_up_ticks: u32,
    /// The last term in which this server knew a master.
    led_term: u64,
    /// Whether an answer to a heartbeat has left early since the last tick.
    has_answered: bool,
    /// Members that have answered this master lately, and the ticks since. Raft's own `recent_active` won't do: it is
    /// cleared for all of them at each check of the quorum, twice a second.
    heard_ticks_ago: BTreeMap<u64, u32>,
    lost_entry: Option<u64>,
    is_witness: bool,
}

/// Where a proposal of this server will be in the log, if it is committed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// Progress of another server, as the master sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberProgress {
    pub matched: u64,
    /// It does not count as down.
    pub recently_heard: bool,
    /// It has answered a moment ago. Stricter, for steps that would stop the cluster if it has just died.
    pub just_heard: bool,
    pub voter: bool,
}

impl Consensus {
    /// `applied`: index up to which the state was restored.
    pub fn new(me: MdsId, store: RaftStore, applied: u64, seed: u64) -> Result<Consensus, String> {
        let config = Config {
            id: me.0,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: ELECTION_TICKS,
            max_election_tick: MAX_ELECTION_TICKS << MOST_DOUBLED,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MESSAGES_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            // Followers learn what is committed with the next entry or heartbeat. Nobody waits for them.
            skip_bcast_commit: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: APPLY_BYTES,
            ..Config::default()
        };
        let node = RawNode::new(&config, store, &logger::logger(me.0)).map_err(|e| e.to_string())?;
        let durable_term = node.raft.term;
        Ok(Consensus {
            node,
            seed,
            waiting: VecDeque::new(),
            durable_term,
            held_up_ticks: 0,
            led_term: durable_term,
            has_answered: false,
            heard_ticks_ago: BTreeMap::new(),
            lost_entry: None,
            is_witness: false,
        })
    }

    /// A witness stands for an election only when the others have had their turn.
    pub fn set_witness(&mut self, is_witness: bool) {
        self.is_witness = is_witness;
    }

    pub fn tick(&mut self) {
        self.held_up_ticks = if self.waiting.is_empty() { 0 } else { self.held_up_ticks + 1 };
        self.has_answered = false;
        self.heard_ticks_ago.values_mut().for_each(|ticks| *ticks += 1);
        self.heard_ticks_ago.retain(|_, ticks| *ticks < SILENT_TICKS);
        // Who can't write can't vote either. And raft has not applied a snapshot before it is stored.
        let can_vote = !self.hangs()
            && self.term() == self.durable_term
            && self.waiting.iter().all(|w| w.snapshot.is_none());
        if !self.is_leader() && !can_vote {
            return;
        }
        let raft = &mut self.node.raft;
        if raft.leader_id != 0 {
            self.led_term = raft.term;
        }
        let in_vain = match raft.state {
            StateRole::Candidate => raft.term.saturating_sub(self.led_term + 1).min(MOST_DOUBLED),
            _ => 0,
        };
        let spread = (MAX_ELECTION_TICKS - ELECTION_TICKS) as u64;
        let drawn = mix(self.seed ^ mix(raft.term.wrapping_mul(4) + raft.state as u64)) % spread;
        let is_reluctant = self.is_witness && raft.state == StateRole::Follower;
        let later = if is_reluctant { MAX_ELECTION_TICKS } else { 0 };
        raft.set_randomized_election_timeout(((ELECTION_TICKS + drawn as usize) << in_vain) + later);
        self.node.tick();
    }

    /// Does nothing unless this server is the master.
    pub fn send_heartbeats(&mut self) {
        self.node.ping();
    }

    pub fn hangs(&self) -> bool {
        self.held_up_ticks >= HUNG_TICKS
    }

    /// Handles a message from another server. Raft itself decides what to do with unknown senders.
    pub fn step(&mut self, message: Message) {
        // A server that has just joined knows no term yet.
        if self.term() > 0 && message.term.saturating_sub(self.term()) > MOST_TERMS_AHEAD {
            tracing::warn!(from = message.from, term = message.term, "raft_term_absurd");
            return;
        }
        // A heartbeat commits only entries that its receiver has acknowledged. Raft panics if they are missing.
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        if is_heartbeat && message.term >= self.term() && message.commit > self.last_index() {
            self.lost_entry = Some(message.commit);
            return;
        }
        // The answers would pile up. But a commit may be what lets a full journal be cut.
        let is_change = !is_heartbeat || message.commit > self.commit();
        if self.hangs() && !is_change && message.from == self.node.raft.leader_id {
            return;
        }
        let is_answer = matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
        );
        if is_answer && message.term == self.term() {
            self.heard_ticks_ago.insert(message.from, 0);
        }
        if self.rejects_acknowledged_entry(&message) {
            return;
        }
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, "raft_step_refused");
        }
    }

    /// Such a rejection is late, or its sender has lost writes. Raft would send the entries again, which would hide the
    /// loss from the next heartbeat, and so from the administrator.
    fn rejects_acknowledged_entry(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppendResponse
            && message.reject
            && message.term == self.term()
            && self
                .node
                .raft
                .prs()
                .get(message.from)
                .is_some_and(|sender| (1..=sender.matched).contains(&message.index))
    }

    /// An entry that this server has acknowledged, according to the master, and does not have. It must not go on: it
    /// could help to elect a master that lacks committed entries.
    pub fn lost_entry(&self) -> Option<u64> {
        self.lost_entry
    }

    /// Proposes a command. `None` when this server is not the master, or the quorum can't keep up.
    pub fn propose(&mut self, command: Vec<u8>) -> Option<LogPosition> {
        assert!(command.len() <= MAX_COMMAND_BYTES, "command of {} bytes", command.len());
        if !self.is_leader() || self.node.propose(Vec::new(), command).is_err() {
            return None;
        }
        Some(LogPosition { term: self.node.raft.term, index: self.node.raft.raft_log.last_index() })
    }

    /// Asks for proof that this server is still the master; answered by [`Batch::reads`], or never.
    pub fn read_index(&mut self, batch: u64) {
        self.node.read_index(batch.to_le_bytes().to_vec());
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// The master as far as this server knows.
    pub fn leader(&self) -> Option<MdsId> {
        Some(self.node.raft.leader_id).filter(|&id| id != 0).map(MdsId)
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn first_index(&self) -> u64 {
        self.node.store().first()
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Whether the state holds everything that earlier masters had committed.
    pub fn caught_up(&self) -> bool {
        self.is_leader() && self.node.raft.apply_to_current_term()
    }

    /// The next things to do; `None` when all is done. After each batch call again.
    pub fn next_batch(&mut self) -> Option<Batch> {
        if !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let mut batch = Batch { messages: ready.take_messages(), ..Batch::default() };
        let number = ready.number();
        let store = self.node.mut_store();
        if !ready.snapshot().is_empty() {
            store.install(ready.snapshot().get_metadata());
            batch.snapshot = Some(ready.snapshot().clone());
        }
        store.append(ready.entries());
        if let Some(hard) = ready.hs() {
            store.set_hard_state(hard.clone());
        }
        batch.committed = ready.take_committed_entries();
        batch.reads = ready
            .take_read_states()
            .into_iter()
            .filter_map(|r| Some((u64::from_le_bytes(r.request_ctx.try_into().ok()?), r.index)))
            .collect();
        let mut messages = ready.take_persisted_messages();
        // Raft does not ask to store a commit. But a server that restarts without it counts members that may be gone.
        let changes_members = batch.committed.iter().any(|e| e.get_entry_type() != EntryType::EntryNormal);
        let must_write = ready.must_sync() || changes_members;
        if must_write {
            let record = encode_record(store.hard_state(), ready.entries());
            let last_entry = ready.entries().last().map_or(0, |e| e.index);
            batch.persist = Some(Persist { number, record, last_entry });
        }
        let snapshot = batch.snapshot.as_ref().map(|s| (s.get_metadata().index, false));
        self.node.advance_append_async(ready);
        let term = self.node.raft.term;
        if must_write || snapshot.is_some() || !self.waiting.is_empty() {
            let may_answer = term == self.durable_term && !self.has_answered && !self.hangs();
            let answer = messages.iter().position(|m| m.get_msg_type() == MessageType::MsgHeartbeatResponse);
            if let Some(at) = answer.filter(|_| may_answer) {
                batch.messages.push(messages.remove(at));
                self.has_answered = true;
            }
            let record_durable = !must_write;
            self.waiting.push_back(Waiting { number, record_durable, snapshot, term, messages });
        } else {
            batch.messages.extend(messages);
            self.node.on_persist_ready(number);
        }
        Some(batch)
    }

    /// The record of this number is in the journal. Returns messages that may leave now.
    pub fn durable(&mut self, number: u64) -> Vec<Message> {
        if let Some(w) = self.waiting.iter_mut().find(|w| w.number == number) {
            w.record_durable = true;
        }
        self.release()
    }

    /// The oldest snapshot that was to be stored is durable. Returns messages that may leave now.
    pub fn installed(&mut self) -> Vec<Message> {
        let mut snapshots = self.waiting.iter_mut().filter_map(|w| w.snapshot.as_mut());
        if let Some((_, durable)) = snapshots.find(|(_, durable)| !*durable) {
            *durable = true;
        }
        self.release()
    }

    fn release(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        let stored = |w: &Waiting| w.record_durable && w.snapshot.is_none_or(|(_, durable)| durable);
        while self.waiting.front().is_some_and(stored) {
            let done = self.waiting.pop_front().expect("the front was looked at");
            messages.extend(done.messages);
            (self.durable_term, self.held_up_ticks) = (done.term, 0);
            self.node.on_persist_ready(done.number);
            if let Some((index, _)) = done.snapshot {
                self.node.advance_apply_to(index);
            }
        }
        messages
    }

    pub fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
    }

    /// Applies a committed change of membership. A change that raft refuses changes nothing on any server.
    pub fn apply_conf_change(&mut self, entry: &Entry) {
        let outcome = match entry.get_entry_type() {
            EntryType::EntryConfChange => codec::decode_conf_change(entry.get_data())
                .and_then(|cc| self.node.apply_conf_change(&cc).map_err(|e| e.to_string())),
            _ => Err("a joint change, which no server proposes".into()),
        };
        match outcome {
            Ok(conf) => {
                tracing::info!(voters = ?conf.voters, learners = ?conf.learners, "quorum_changed");
                // Raft leaves a master in office that has removed itself, and with one other voter asks nobody for reads.
                if self.is_leader() && !conf.voters.contains(&self.node.raft.id) {
                    self.node.raft.become_follower(self.term(), 0);
                }
            }
            Err(error) => tracing::warn!(index = entry.index, %error, "quorum_change_refused"),
        }
    }

    /// Proposes that a server becomes a learner, a voter, or leaves. One change at a time: `false` if it must wait.
    pub fn propose_member(&mut self, id: MdsId, kind: ConfChangeType) -> bool {
        if !self.is_leader() || self.node.raft.has_pending_conf() {
            return false;
        }
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.set_node_id(id.0);
        self.node.propose_conf_change(Vec::new(), change).is_ok()
    }

    /// Members of the quorum as of what this server has applied.
    pub fn conf(&self) -> ConfState {
        self.node.raft.prs().conf().to_conf_state()
    }

    /// Every member in order of id, with its progress (known to the master only).
    pub fn members(&self) -> Vec<(MdsId, MemberProgress)> {
        let conf = self.conf();
        let tracker = self.node.raft.prs();
        let progress = |&id: &u64| {
            let p = tracker.get(id)?;
            let voter = conf.voters.contains(&id);
            let ago = if id == self.node.raft.id { Some(&0) } else { self.heard_ticks_ago.get(&id) };
            let (recently_heard, just_heard) =
                (ago.is_some(), ago.is_some_and(|ago| *ago <= JUST_HEARD_TICKS));
            Some((MdsId(id), MemberProgress { matched: p.matched, recently_heard, just_heard, voter }))
        };
        let mut ids: Vec<u64> = conf.voters.iter().chain(&conf.learners).copied().collect();
        ids.sort_unstable();
        ids.dedup();
        ids.iter().filter_map(progress).collect()
    }

    /// Hands the mastership to the one of these voters with most of the log. False if none is close to the end.
    pub fn hand_over(&mut self, may_lead: impl Fn(MdsId) -> bool) -> bool {
        let commit = self.commit();
        let to = self
            .members()
            .into_iter()
            .filter(|(id, p)| may_lead(*id) && p.voter && p.recently_heard)
            .max_by_key(|(id, p)| (p.just_heard, p.matched, id.0));
        match to {
            Some((id, p)) if p.matched + 1000 >= commit => {
                self.node.transfer_leader(id.0);
                true
            }
            _ => false,
        }
    }

    pub fn report_unreachable(&mut self, id: MdsId) {
        self.node.report_unreachable(id.0);
    }

    /// A snapshot that was being sent did not arrive.
    pub fn snapshot_failed(&mut self, id: MdsId) {
        tracing::info!(mds = id.0, "snapshot_not_taken");
        self.node.report_snapshot(id.0, raft::SnapshotStatus::Failure);
    }

    /// Whether raft still waits for this server to take the snapshot sent to it.
    pub fn awaits_snapshot(&self, id: MdsId) -> bool {
        self.is_leader() && self.node.raft.prs().get(id.0).is_some_and(|p| p.state == ProgressState::Snapshot)
    }

    /// Whether raft asked for a snapshot to send since the last call.
    pub fn wants_snapshot(&mut self) -> bool {
        self.node.mut_store().take_wanted()
    }

    /// Lets raft send this snapshot; `None` withdraws it. False if nothing changed.
    pub fn offer_snapshot(&mut self, meta: Option<SnapshotMetadata>) -> bool {
        self.node.mut_store().offer(meta)
    }

    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.node.raft.raft_log.term(index).ok()
    }

    pub fn store(&self) -> &RaftStore {
        self.node.store()
    }

    /// Forgets entries up to `index`, and up to `last` if they take too much memory.
    pub fn compact(&mut self, index: u64, last: u64) {
        self.node.mut_store().compact(index, last);
    }
}

/// SplitMix64's finaliser.
fn mix(seed: u64) -> u64 {
    let mut x = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log::Replay;
    use crate::raft::snapshot::SnapshotMeta;

    fn alone() -> Consensus {
        member_of(vec![1])
    }

    fn member_of(quorum: Vec<u64>) -> Consensus {
        let base = SnapshotMeta::first_quorum(quorum);
        let store = Replay::default().finish(&base).unwrap();
        Consensus::new(MdsId(1), store, base.index, 7).unwrap()
    }

    fn message(kind: MessageType, term: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (2, 1, term);
        message
    }

    #[test]
    fn messages_of_absurd_terms_are_ignored() {
        let mut c = alone();
        let heartbeat = |term| {
            c.step(message(MessageType::MsgHeartbeat, term));
            c.term()
        };
        assert_eq!([u64::MAX, 7].map(heartbeat), [1, 7]);
    }

    #[test]
    fn a_log_that_lacks_acknowledged_entries_is_noticed_without_a_panic() {
        let mut c = member_of(vec![1, 2, 3]);
        let last = c.last_index();
        let heartbeat = |(term, commit)| {
            c.step(Message { commit, ..message(MessageType::MsgHeartbeat, term) });
            c.lost_entry()
        };
        // The second is from a former master.
        assert_eq!([(3, last), (2, last + 1), (3, last + 1)].map(heartbeat), [None, None, Some(last + 1)]);
    }

    #[test]
    fn a_master_does_not_refill_a_log_that_has_lost_acknowledged_entries() {
        let mut c = member_of(vec![1, 2, 3]);
        c.node.raft.become_candidate();
        c.node.raft.become_leader();
        let last = c.last_index();
        let acknowledged = Message { index: last, ..message(MessageType::MsgAppendResponse, c.term()) };
        c.step(acknowledged.clone());
        c.report_unreachable(MdsId(2));
        c.node.raft.msgs.clear();
        c.step(Message { reject: true, reject_hint: last - 1, ..acknowledged });
        assert_eq!(c.node.raft.msgs, []);
    }

    #[test]
    fn heartbeats_are_answered_while_the_disk_is_slow_but_not_when_it_hangs() {
        let mut c = member_of(vec![1, 2, 3]);
        let all_durable = |c: &mut Consensus| (1..9).flat_map(|number| c.durable(number)).count();
        let answers = |c: &mut Consensus, kind, term, entries: Vec<Entry>| {
            let mut message = message(kind, term);
            (message.index, message.log_term) = (1, 1);
            message.set_entries(entries.into());
            c.step(message);
            let mut sent = Vec::new();
            while let Some(batch) = c.next_batch() {
                sent.extend(batch.messages.iter().map(|m| m.get_msg_type()));
            }
            sent
        };
        let entry = Entry { term: 1, index: 2, ..Entry::default() };
        assert_eq!(answers(&mut c, MessageType::MsgAppend, 1, vec![entry]), [], "not durable yet");
        let heartbeat = MessageType::MsgHeartbeat;
        assert_eq!(answers(&mut c, heartbeat, 1, vec![]), [MessageType::MsgHeartbeatResponse]);
        assert_eq!(answers(&mut c, heartbeat, 1, vec![]), [], "one in each tick");
        c.tick();
        assert_eq!(answers(&mut c, heartbeat, 2, vec![]), [], "the new term is not durable");
        assert_eq!(all_durable(&mut c), 3);
        assert_eq!(answers(&mut c, heartbeat, 2, vec![]), [MessageType::MsgHeartbeatResponse]);

        let mut entry = Entry { term: 2, index: 2, ..Entry::default() };
        entry.set_data(vec![1].into());
        assert_eq!(answers(&mut c, MessageType::MsgAppend, 2, vec![entry]), []);
        for _ in 0..HUNG_TICKS {
            answers(&mut c, heartbeat, 2, vec![]);
            c.tick();
        }
        let waiting = c.waiting.len();
        assert_eq!(answers(&mut c, heartbeat, 2, vec![]), []);
        assert_eq!(c.waiting.len(), waiting, "answers that can't leave pile up");
        (0..2 * MAX_ELECTION_TICKS).for_each(|_| c.tick());
        assert_eq!(c.leader(), Some(MdsId(2)), "it can't write, and stands for no election");
        assert!(all_durable(&mut c) > 0);
        assert_eq!(answers(&mut c, heartbeat, 2, vec![]), [MessageType::MsgHeartbeatResponse]);
    }

    #[test]
    fn a_candidate_waits_longer_for_votes_after_each_election_in_vain() {
        let mut c = member_of(vec![1, 2, 3]);
        let ticks = |c: &mut Consensus, count| {
            let mut records = Vec::new();
            for _ in 0..count {
                c.tick();
                while let Some(batch) = c.next_batch() {
                    records.extend(batch.persist.map(|p| p.number));
                }
            }
            records
        };
        let mut elections = 0;
        while !c.is_leader() {
            elections += 1;
            while c.node.raft.state != StateRole::PreCandidate {
                ticks(&mut c, 1);
            }
            c.step(message(MessageType::MsgRequestPreVoteResponse, c.term() + 1));
            let vote = ticks(&mut c, 2 * MAX_ELECTION_TICKS);
            assert_eq!(vote.into_iter().flat_map(|number| c.durable(number)).count(), 2);
            ticks(&mut c, 3 * ELECTION_TICKS);
            c.step(message(MessageType::MsgRequestVoteResponse, c.term())); // It took 1.5 s to write.
        }
        assert!((2..=3).contains(&elections), "{elections}");
    }

    #[test]
    fn a_member_that_answers_is_never_away_and_a_silent_one_is_after_a_second() {
        let mut c = member_of(vec![1, 2, 3]);
        c.node.raft.become_candidate();
        c.node.raft.become_leader();
        let heard = |c: &Consensus| c.members().iter().map(|(_, p)| p.recently_heard).collect::<Vec<_>>();
        assert_eq!(heard(&c), [true, false, false]);
        let answer = message(MessageType::MsgHeartbeatResponse, c.term());
        c.step(Message { from: 3, ..answer.clone() });
        for tick in 1..=3 * SILENT_TICKS {
            c.step(answer.clone());
            c.tick();
            assert_eq!(heard(&c), [true, true, tick < SILENT_TICKS], "at tick {tick}");
            assert_eq!(c.members()[2].1.just_heard, tick <= JUST_HEARD_TICKS);
        }
    }

    #[test]
    fn the_commit_of_a_change_of_members_is_written_and_a_master_that_it_removes_steps_down() {
        let mut c = member_of(vec![1, 2]);
        c.node.raft.become_candidate();
        c.node.raft.become_leader();
        // Both store everything; returns the batch that has something to apply.
        let commit = |c: &mut Consensus| {
            let written = c.next_batch().unwrap().persist.unwrap();
            c.durable(written.number);
            c.step(Message { index: c.last_index(), ..message(MessageType::MsgAppendResponse, c.term()) });
            let batch = c.next_batch().unwrap();
            c.applied(batch.committed.last().unwrap().index);
            batch
        };
        assert!(commit(&mut c).persist.is_none());
        assert!(c.propose_member(MdsId(1), ConfChangeType::RemoveNode));
        let batch = commit(&mut c);
        assert!(batch.persist.is_some(), "after a restart the one that is gone would be needed");
        c.apply_conf_change(&batch.committed[0]);
        assert!(!c.is_leader(), "it would confirm reads all alone");
    }

    #[test]
    fn a_single_server_elects_itself_only_after_its_vote_is_durable() {
        let mut c = alone();
        let mut persisted = Vec::new();
        for _ in 0..40 {
            c.tick();
            while let Some(batch) = c.next_batch() {
                assert!(batch.committed.is_empty());
                persisted.extend(batch.persist.map(|p| p.number));
            }
        }
        assert!(!persisted.is_empty(), "the vote and the first entry want to be written");
        assert!(!c.caught_up(), "nothing is committed before it is durable");
        for _ in 0..4 {
            for number in std::mem::take(&mut persisted) {
                assert!(c.durable(number).is_empty());
            }
            while let Some(batch) = c.next_batch() {
                persisted.extend(batch.persist.map(|p| p.number));
                if let Some(last) = batch.committed.last() {
                    c.applied(last.index);
                }
            }
        }
        assert!(c.caught_up());
        let at = c.propose(vec![1, 2, 3]).unwrap();
        let batch = c.next_batch().unwrap();
        assert!(batch.committed.is_empty(), "not durable yet");
        c.durable(batch.persist.unwrap().number);
        let batch = c.next_batch().unwrap();
        assert_eq!(batch.committed.last().unwrap().index, at.index);
    }
}
