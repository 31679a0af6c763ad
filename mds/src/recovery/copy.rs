//! A copy of the metadata, from a stopped server's directory or from a backup, and the files that make a quorum of one
//! server from it.
//!
//! The recovered state is a snapshot one entry behind the end of the log, so it covers the whole journal. Storing that
//! file is the one step that decides: before it the directory is unchanged, and after it only `control.json` lags.

use crate::archive::LogHashes;
use crate::control::{MdsControl, MdsPeer};
use crate::node::{Boot, MdsConfig, MetricsRequest};
use crate::raft::EntryType;
use crate::raft::log::RaftStore;
use crate::raft::snapshot::{self, SnapshotMeta};
use crate::raft::snapshot_store::FILES;
use crate::state::{Command, Effect, Rebirth, State};
use shards::{Event, Io, Node};
use wire::archive::GenerationHead;
use wire::auth::Credentials;
use wire::{FeatureLevel, MdsId};

/// A file in the directory of a server that has learned of a recovery without it. That server does not start again.
pub const SUPERSEDED: &str = "superseded";
/// A file in the directory of a server whose log has turned out to lack entries of the archive. It holds the reason. That
/// server does not start again before a recovery.
pub const OUTDATED: &str = "outdated";

#[derive(Clone)]
pub struct MetadataCopy {
    pub state: State,
    /// The last log entry and its term. Of two copies, the one with the higher term, or else the higher index, is newer.
    pub index: u64,
    pub term: u64,
    /// The time of the last change.
    pub time_ms: u64,
    /// See [`Rebirth::knows_deletions`].
    pub knows_deletions: bool,
    /// Its directory has the file [`OUTDATED`].
    pub is_outdated: bool,
    is_from_archive: bool,
    hashes: LogHashes,
    /// The state without the last entries, which the server does not know to be committed.
    committed: State,
    /// The last entry in the directory's journal.
    journal_end: u64,
    /// The newest term that the server has voted in.
    voted_term: u64,
    removed: Vec<MdsId>,
    /// The file that holds the newest snapshot.
    slot: Option<usize>,
}

/// What has to be stored, in this order.
pub struct Recovered {
    /// The name of a file in the directory, and its contents.
    pub snapshot: (&'static str, Vec<u8>),
    pub control: MdsControl,
}

impl MetadataCopy {
    pub(crate) fn of_snapshot(
        meta: SnapshotMeta,
        state: State,
        slot: Option<usize>,
        time_ms: u64,
    ) -> MetadataCopy {
        let SnapshotMeta { index, term, removed, .. } = meta;
        MetadataCopy {
            is_outdated: false,
            is_from_archive: false,
            hashes: LogHashes::new(&state),
            committed: state.clone(),
            state,
            index,
            term,
            journal_end: index,
            voted_term: term,
            knows_deletions: false,
            time_ms,
            removed,
            slot,
        }
    }

    /// Applies the whole log. A server learns late what is committed, so its last entries are usually acknowledged ones.
    pub(crate) fn with_log(mut self, log: &RaftStore) -> Result<MetadataCopy, String> {
        let hard = log.hard_state();
        self.voted_term = hard.term;
        for entry in log.held() {
            (self.index, self.term) = (entry.index, entry.term);
            if entry.get_entry_type() == EntryType::EntryNormal {
                self.time_ms = self.time_ms.max(self.apply(entry.get_data())?);
            }
            if entry.index == hard.commit {
                self.commit();
            }
        }
        if self.state.cluster().mds_list().count() == 1 {
            self.commit(); // No other master can have replaced an entry.
        }
        self.journal_end = self.index;
        let last_event = self.state.cluster().events().get(self.state.cluster().events().after(0, 0).1);
        self.time_ms = self.time_ms.max(last_event.map_or(0, |event| event.time_ms));
        Ok(self)
    }

    /// Applies the entry at `self.index`, and returns its time; 0 for one of raft's own.
    fn apply(&mut self, entry: &[u8]) -> Result<u64, String> {
        if entry.is_empty() {
            return Ok(0);
        }
        let (author, commands) =
            crate::entry::decode(entry).map_err(|why| format!("log entry {}: {why}", self.index))?;
        let mut latest_ms = 0;
        for command in commands {
            for effect in self.state.apply_by(self.index, &command, author.as_ref()).effects {
                if let Effect::MdsChanged { id, removed: true } = effect {
                    self.removed.push(id);
                }
            }
            let (Command::Client { time_ms, .. } | Command::Internal { time_ms, .. }) = command;
            latest_ms = latest_ms.max(time_ms);
        }
        self.hashes.applied(entry, &mut self.state);
        Ok(latest_ms)
    }

    fn commit(&mut self) {
        self.committed = self.state.clone();
    }

    /// Whether a generation of the same history is the better source. All its entries were committed. So a directory or a
    /// backup stays only if it has them too, whatever its own term and index.
    pub(crate) fn gives_way_to(&self, head: &GenerationHead) -> bool {
        if self.is_from_archive {
            return head.last_index > self.index;
        }
        let has_all = head.last_index >= self.state.applied();
        let agrees = self.hashes.agree(head, &self.state);
        // A former holder may have only the beginning of an outdated log.
        let is_beginning = !has_all && agrees == Some(true);
        self.is_outdated && !is_beginning
            || has_all && head.last_index > self.committed.applied()
            || head.last_term > self.term
            || agrees == Some(false)
    }

    /// Applies the next entries, from the archive. [`MetadataCopy::in_place_of`] must follow the last ones.
    pub(crate) fn roll_forward(
        &mut self,
        entries: &[Vec<u8>],
        last_term: u64,
        time_ms: u64,
    ) -> Result<(), String> {
        for entry in entries {
            self.index += 1;
            self.apply(entry).inspect_err(|_| self.index -= 1)?;
        }
        (self.term, self.time_ms) = (last_term, time_ms);
        Ok(())
    }

    /// Makes this copy, which is from the archive, fit the directory that an older one is from.
    pub(crate) fn in_place_of(mut self, older: Option<MetadataCopy>) -> MetadataCopy {
        self.commit();
        self.is_from_archive = true;
        if let Some(older) = older {
            self.slot = older.slot;
            self.journal_end = older.journal_end;
            self.voted_term = self.voted_term.max(older.voted_term);
        }
        self.voted_term = self.voted_term.max(self.term);
        self
    }

    /// Makes the server of `control` the whole quorum, at the addresses given there. With `is_new` it gets a new number.
    /// An old copy is raised to the oldest level that this program serves, as a migration would raise its directory.
    pub fn recover(mut self, control: MdsControl, is_new: bool, now_ms: u64) -> Recovered {
        let MdsControl { id, addr, raft_addr, .. } = control;
        let id = Some(id).filter(|_| !is_new);
        let rebirth = Rebirth {
            id,
            addr,
            raft_addr,
            now_ms,
            copy_time_ms: self.time_ms,
            least_level: FeatureLevel::OLDEST,
            cluster_id: crate::legacy::identity_of(&control),
            knows_deletions: self.knows_deletions,
        };
        let index = self.index.max(self.journal_end) + 1;
        let me = self.state.recover(index, &rebirth, &self.committed);
        let lost = self
            .state
            .recoveries()
            .lost_mds()
            .iter()
            .map(|(id, ..)| *id)
            .chain(control.peers.iter().map(|peer| peer.id));
        let mut removed = Vec::new();
        for id in self.removed.iter().copied().chain(lost).filter(|id| *id != me) {
            if let Err(at) = removed.binary_search(&id) {
                removed.insert(at, id);
            }
        }
        let (term, level) = (self.voted_term + 1, self.state.level());
        let meta = SnapshotMeta { index, term, removed, level, ..SnapshotMeta::first_quorum(vec![me.0]) };
        let file = snapshot::whole_file(&meta, self.state.snapshot());
        let peers = vec![MdsPeer { id: me, addr, raft_addr }];
        Recovered {
            snapshot: (FILES[self.slot.map_or(0, |slot| (slot + 1) % FILES.len())], file),
            control: MdsControl { id: me, bootstrap: false, peers, ..control }
                .with_cluster_info(self.state.cluster_info()),
        }
    }
}

/// A node that reads the directory of a stopped server, and stops.
pub struct Reader {
    control: MdsControl,
    boot: Option<Boot>,
    done: Box<dyn FnMut(MetadataCopy)>,
}

impl Reader {
    /// `done` gets the copy, unless the node stops with an error.
    pub fn new(control: MdsControl, done: Box<dyn FnMut(MetadataCopy)>) -> Reader {
        Reader { control, boot: None, done }
    }

    /// True at the end.
    fn read(&mut self, event: Event<MetricsRequest>, io: &mut dyn Io) -> Result<bool, String> {
        if let Event::Start = event {
            self.boot = Some(Boot::read_only(MdsConfig::new(self.control.clone(), Credentials::Open), io)?);
        } else if let Some(boot) = &mut self.boot
            && boot.handle(event, io)?
        {
            let mut copy = self.boot.take().expect("it has just ended").into_copy()?;
            // A recovery that was interrupted has stored its snapshot, and left the file.
            let is_recovered = copy.state.recovery().is_some_and(|open| open.steps == 0);
            copy.is_outdated = !is_recovered && io.get_blob(OUTDATED).is_ok_and(|file| file.is_some());
            (self.done)(copy);
            return Ok(true);
        }
        Ok(false)
    }
}

impl Node for Reader {
    type Message = MetricsRequest;

    fn handle(&mut self, event: Event<MetricsRequest>, io: &mut dyn Io) {
        let outcome = self.read(event, io);
        if outcome != Ok(false) {
            self.boot = None;
            io.stop(outcome.map(drop));
        }
    }
}
