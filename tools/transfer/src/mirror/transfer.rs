//! Carries out the plan of a round in the staged tree, file by file.
//!
//! A file that fails twice at the same place, while both clusters answer, is skipped: the tree keeps its earlier version,
//! and the receipt says so. The receipt is stored before any position behind that file.

use super::base::{Base, Pair};
use super::receipt::{Receipt, Skipped};
use super::staged::{Position, Progress, Staged};
use super::{MirrorError, Stop};
use crate::Error;
use crate::apply::{Applier, Destination};
use crate::plan::{Plan, Step};
use crate::policy::copy_quota;
use crate::progress_bar;
use crate::send::{Unreadable, send};
use crate::site::about;
use crate::stream::{Node, PIECE_BYTES, Record, encode};
use client::ClientError;
use indicatif::ProgressBar;
use sha2::{Digest, Sha256};
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};
use wire::mds_api::{LeaseMode, SnapshotId};
use wire::{FileId, Status};

/// An interruption repeats the data of about this much time.
const RECORD_PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// After a stall, the limit lets data catch up by this much time at most.
const BURST: Duration = Duration::from_millis(100);

/// Keeps data within `--limit`, and counts it.
pub struct Pace<'a> {
    /// Bytes per second.
    limit: Option<u64>,
    stop: &'a Stop,
    due: Instant,
    sent_bytes: u64,
}

impl<'a> Pace<'a> {
    pub fn new(limit: Option<u64>, stop: &'a Stop) -> Pace<'a> {
        Pace { limit, stop, due: Instant::now(), sent_bytes: 0 }
    }

    /// Waits until the record may be sent.
    pub fn admit(&mut self, record: &Record) -> Result<(), Fault> {
        let bytes = record.data_bytes();
        let share =
            self.limit.map_or(Duration::ZERO, |limit| Duration::from_secs_f64(bytes as f64 / limit as f64));
        self.due = self.due.max(Instant::now() - BURST) + share;
        if self.stop.comes_before(self.due) {
            return Err(Fault::Stopped);
        }
        Ok(self.sent_bytes += bytes)
    }

    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }
}

pub enum Fault {
    Source(Unreadable),
    Target(ClientError),
    Stopped,
}

impl From<Unreadable> for Fault {
    fn from(unreadable: Unreadable) -> Fault {
        Fault::Source(unreadable)
    }
}

impl From<ClientError> for Fault {
    fn from(error: ClientError) -> Fault {
        Fault::Target(error)
    }
}

impl Fault {
    /// `path`: within the mirrored directory.
    pub fn to_error(&self, pair: &Pair, path: &str) -> Error {
        let (side, error) = match self {
            Fault::Source(Unreadable { error, .. }) => (&pair.sides[0], error),
            Fault::Target(error) => (&pair.sides[1], error),
            Fault::Stopped => return Error::Stopped,
        };
        about(format!("{}/{path}", side.path).trim_end_matches('/'))(error.clone())
    }

    /// Whether a later attempt with the same snapshot would meet it again.
    fn is_lasting(&self) -> bool {
        let (Fault::Source(Unreadable { error, .. }) | Fault::Target(error)) = self else { return false };
        let passes = |status| {
            matches!(status, Status::FileBusy | Status::HolderAway | Status::StaleHandle | Status::Busy)
        };
        error.status().is_some_and(|status| !passes(status))
    }
}

pub struct Failure {
    pub error: Error,
    /// It is of no use to resume this snapshot.
    pub is_lasting: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { error, is_lasting: false }
    }
}

/// A complete tree, with its receipt in it.
pub struct Transferred {
    pub tree: FileId,
    pub receipt: Receipt,
    /// A sentence for each file that this attempt has skipped.
    pub problems: Vec<String>,
}

pub struct Transfer<'a, 'b> {
    pair: &'a Pair<'a>,
    base: &'a Base,
    staged: &'a Staged<'a>,
    pace: &'a mut Pace<'b>,
    applier: Applier<'a>,
    /// As it was recorded last, and when.
    progress: Progress,
    recorded_at: Instant,
    receipt: Receipt,
    /// How many of its files are stored.
    stored_files: usize,
    /// Their places in the receipt.
    skipped: HashMap<String, usize>,
    problems: Vec<String>,
    bar: ProgressBar,
}

impl<'a, 'b> Transfer<'a, 'b> {
    /// Goes on where an earlier attempt with the same plan has stopped.
    pub fn begin(
        pair: &'a Pair<'a>,
        base: &'a Base,
        (plan, snapshot): (&Plan, SnapshotId),
        (staged, destination): (&'a Staged<'a>, Destination<'a>),
        pace: &'a mut Pace<'b>,
    ) -> Result<Transfer<'a, 'b>, Failure> {
        let mut digest = Sha256::new().chain_update(base.id.map_or([0; 16], |id| id.0));
        for (kind, fields, _) in plan.steps.iter().map(|step| encode(&step.record)) {
            digest = digest.chain_update(kind.to_le_bytes()).chain_update(fields);
        }
        let (digest, position) = (shards::text::hex(&digest.finalize()), Position::default());
        let mut progress = Progress { snapshot: snapshot.0, plan: digest, tree: String::new(), position };
        let (target, mut receipt) = (&pair.sides[1], Receipt::new(snapshot, pair.identities));
        let failure = |error| Failure::of(Fault::Target(error), pair, "");
        let applier = staged.begin(destination, base, &mut progress).map_err(failure)?;
        let root = applier.root().map_err(failure)?;
        copy_quota(target.site, target.directory, root).map_err(failure)?;
        let (done, rest) = plan.steps.split_at(progress.position.step.min(plan.steps.len()));
        let earlier = Receipt::read(target.site, root).map_err(failure)?;
        if let Some(earlier) = earlier.filter(|earlier| earlier.snapshot == receipt.snapshot) {
            if !earlier.lists_all()
                || (&earlier.sender, &earlier.receiver) != (&receipt.sender, &receipt.receiver)
            {
                return Err(Failure {
                    error: MirrorError::NotResumable { to: target.path.into() }.into(),
                    is_lasting: true,
                });
            }
            let done: HashSet<&str> = done.iter().map(Step::path).collect();
            earlier
                .files
                .into_iter()
                .filter(|file| done.contains(&*file.path))
                .for_each(|file| receipt.skip(file));
        }
        receipt.write(target.site, root).map_err(failure)?;
        let offsets = [progress.position.offset].into_iter().chain(std::iter::repeat(0));
        let bar =
            progress_bar(rest.iter().zip(offsets).map(|(step, offset)| step.data_bytes_from(offset)).sum());
        let skipped = receipt.files.iter().enumerate().map(|(at, file)| (file.path.clone(), at)).collect();
        let (recorded_at, stored_files, problems) = (Instant::now(), receipt.skipped, Vec::new());
        Ok(Transfer {
            pair,
            base,
            staged,
            pace,
            applier,
            progress,
            recorded_at,
            receipt,
            stored_files,
            skipped,
            problems,
            bar,
        })
    }

    pub fn run(mut self, plan: &Plan) -> Result<Transferred, Failure> {
        let pair = self.pair;
        for (index, step) in plan.steps.iter().enumerate().skip(self.progress.position.step) {
            let failure = |fault| Failure::of(fault, pair, step.path());
            match step.data {
                Some(_) => self.send_or_skip(index, step)?,
                None => self.apply(index, &step.record).map_err(failure)?,
            }
            self.reached(Position { step: index + 1, offset: 0 }).map_err(failure)?;
        }
        let failure = |error| Failure::of(Fault::Target(error), pair, "");
        let tree = self.applier.finish().map_err(failure)?;
        self.receipt.write(pair.sides[1].site, tree).map_err(failure)?;
        Ok(Transferred { tree, receipt: self.receipt, problems: self.problems })
    }

    /// A step without data.
    fn apply(&mut self, index: usize, record: &Record) -> Result<(), Fault> {
        self.admit(record, Position { step: index, offset: 0 })?;
        let record = match record {
            Record::Attributes { path, .. } if self.skipped.contains_key(path) => return Ok(()),
            Record::Make { path, node: Node::Link { to } } if self.skipped.contains_key(to) => {
                let first_name = self.receipt.files[self.skipped[to]].clone();
                let is_absent = first_name.is_absent;
                self.note_skipped(Skipped { path: path.clone(), ..first_name });
                if is_absent { Record::Remove { path: path.clone() } } else { record.clone() }
            }
            _ => record.clone(),
        };
        Ok(self.applier.apply(record)?)
    }

    fn send_or_skip(&mut self, index: usize, planned: &Step) -> Result<(), Failure> {
        let (pair, path, source) = (self.pair, planned.path(), self.pair.sides[0].site);
        let lacks_original = planned.clones().is_some_and(|original| self.skipped.contains_key(original));
        let mut replanned = lacks_original.then(|| planned.on_its_own(source));
        // What has failed in the last round gets one try.
        let mut failed_at = self.base.skipped(path).map(|_| self.durable_offset(index));
        loop {
            let step = replanned.as_ref().unwrap_or(planned);
            let Err(fault) = self.send_file(index, step) else { return Ok(()) };
            if matches!(fault, Fault::Stopped) {
                return Err(Failure::of(fault, pair, path));
            }
            // What was written since the last record of the progress is written again, or thrown away.
            let _ = self.applier.close_file();
            pair.check_reachable()?;
            let offset = self.durable_offset(index);
            if failed_at.replace(offset) == Some(offset) {
                return self.skip(step, &fault).map_err(|error| Failure::of(error.into(), pair, path));
            }
            // The time of waiting must not count, or each try would record a step towards the same failure.
            self.recorded_at = Instant::now();
            if step.data.as_ref().is_some_and(|data| data.changes.is_err()) {
                replanned = Some(planned.on_its_own(source));
            }
        }
    }

    fn durable_offset(&self, index: usize) -> u64 {
        if self.progress.position.step == index { self.progress.position.offset } else { 0 }
    }

    fn send_file(&mut self, index: usize, step: &Step) -> Result<(), Fault> {
        let offset = self.durable_offset(index);
        self.probe(step)?;
        if offset != 0 {
            self.applier.resume_file(step.path())?;
        } else {
            // They would keep the old file, and a quota would count both.
            step.data.iter().flat_map(|data| data.links).try_for_each(|path| self.applier.discard(path))?;
        }
        let mut position = Position { step: index, offset };
        send(self.pair.sides[0].site, step, offset, &mut |record, offset| {
            self.admit(&record, position)?;
            self.bar.inc(record.data_bytes());
            self.applier.apply(record)?;
            position.offset = offset;
            self.reached(position)
        })?;
        Ok(self.applier.close_file()?)
    }

    /// Reads what the last round could not, before all that lies in front of it is sent in vain once more.
    fn probe(&self, step: &Step) -> Result<(), Unreadable> {
        let known = self.base.skipped(step.path()).and_then(|file| file.unreadable_at);
        let Some((offset, data)) = known.zip(step.data.as_ref()) else { return Ok(()) };
        let Some(change) =
            step.changes().iter().find(|change| !change.is_hole && change.range.contains(&offset))
        else {
            return Ok(());
        };
        let end = change.range.end.min((offset / PIECE_BYTES + 1) * PIECE_BYTES);
        let file = self.pair.sides[0].site.cluster.open_id(data.file.attr.file, LeaseMode::Read);
        let read =
            file.and_then(|file| file.read_at(offset, (end - offset) as usize).and_then(|_| file.close()));
        read.map_err(|error| Unreadable { offset, error })
    }

    /// Puts the file's earlier version in its place, if it has one.
    fn skip(&mut self, step: &Step, fault: &Fault) -> client::Result<()> {
        let (path, version) = (step.path().to_string(), step.data.as_ref().and_then(|data| data.version));
        self.applier.discard(&path)?;
        if let Some(old) = version {
            let node = Node::File { size: old.attr.size_bytes, from: Some(old.path.clone()) };
            self.applier.apply(Record::Make { path: path.clone(), node })?;
            self.applier
                .apply(Record::Attributes { path: path.clone(), attributes: old.attributes.clone() })?;
        }
        let outcome =
            if version.is_some() { "the copy keeps its earlier version" } else { "the copy lacks it" };
        self.problems.push(format!("{}; {outcome}", fault.to_error(self.pair, &path)));
        let unreadable_at =
            if let Fault::Source(Unreadable { offset, .. }) = fault { Some(*offset) } else { None };
        let (is_absent, version) = (version.is_none(), version.and_then(|old| self.base.version(old)));
        Ok(self.note_skipped(Skipped { path, is_absent, version, unreadable_at }))
    }

    fn note_skipped(&mut self, file: Skipped) {
        self.skipped.insert(file.path.clone(), self.receipt.files.len());
        self.receipt.skip(file);
    }

    /// `position`: what is done before the record.
    fn admit(&mut self, record: &Record, position: Position) -> Result<(), Fault> {
        self.pace.admit(record).or_else(|stopped| self.record(position).and(Err(stopped)))
    }

    fn reached(&mut self, position: Position) -> Result<(), Fault> {
        if self.recorded_at.elapsed() >= RECORD_PROGRESS_EVERY { self.record(position) } else { Ok(()) }
    }

    fn record(&mut self, position: Position) -> Result<(), Fault> {
        self.applier.drain()?;
        if self.stored_files != self.receipt.skipped {
            self.receipt.write(self.pair.sides[1].site, self.applier.root()?)?;
            self.stored_files = self.receipt.skipped;
        }
        self.progress.position = position;
        self.staged.record(&self.progress)?;
        Ok(self.recorded_at = Instant::now())
    }
}

impl Failure {
    fn of(fault: Fault, pair: &Pair, path: &str) -> Failure {
        Failure { error: fault.to_error(pair, path), is_lasting: fault.is_lasting() }
    }
}
