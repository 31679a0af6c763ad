//! The lanes, as the control node sees them. Lane 0 is its own, and is called directly.

use super::file::{Files, Pages};
use super::requests::RequestId;
use super::session::Session;
use super::unreachable::Unreachable;
use crate::config::ClientConfig;
use crate::data::cached_lease::{Shared, group_of};
use crate::data::request::ToLane;
use crate::data::{Identity, Lane, LaneMessage, MAX_LANES, Post};
use crate::error::{ClientError, Result};
use shards::{Io, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use wire::{CsId, FileId};

/// How often the counters of other lanes are collected when nobody asks.
const COUNT_EVERY: Duration = Duration::from_secs(1);

pub struct Lanes {
    own: Lane,
    /// Lane 1 comes first.
    others: Vec<Post<LaneMessage>>,
    shared: Arc<Shared>,
    /// Files whose gate has been open since the last tick, or that lanes may have written, each behind its group.
    delegated: BTreeSet<(usize, FileId)>,
    unreachable: Unreachable,
    counted_at: Timestamp,
    neighbours: Arc<[CsId]>,
}

impl Lanes {
    pub fn new(config: &ClientConfig) -> Lanes {
        let shared = Arc::<Shared>::default();
        Lanes {
            own: Lane::new(0, config, shared.clone()),
            others: Vec::new(),
            shared,
            delegated: BTreeSet::new(),
            unreachable: Unreachable::default(),
            counted_at: Timestamp(0),
            neighbours: Arc::default(),
        }
    }

    pub fn own(&mut self) -> &mut Lane {
        &mut self.own
    }

    pub fn count(&self) -> usize {
        self.others.len() + 1
    }

    pub fn new_lane(&self, config: &ClientConfig) -> Result<Lane> {
        match self.count() {
            MAX_LANES => Err(ClientError::Invalid("a client has at most 16 lanes")),
            number => Ok(Lane::new(number, config, self.shared.clone())),
        }
    }

    pub fn lane_started(&mut self, mut post: Post<LaneMessage>) {
        post(LaneMessage(ToLane::Identity(Box::new(self.own.links.identity.clone()))));
        if !self.neighbours.is_empty() {
            post(LaneMessage(ToLane::Neighbours(self.neighbours.clone())));
        }
        self.others.push(post);
    }

    /// Connections to shards get larger generations than this.
    pub fn begin_generations_at(&self, generation: u64) {
        self.shared.skip_generations(generation);
    }

    pub fn send(&mut self, io: &mut dyn Io, lane: usize, message: ToLane) {
        match lane.checked_sub(1) {
            None => self.own.on_message(io, message),
            Some(other) => self.others[other](LaneMessage(message)),
        }
    }

    pub fn is_count_due(&self, now: Timestamp) -> bool {
        now.since(self.counted_at) >= COUNT_EVERY
    }

    /// Asks all other lanes for their counters. Each answer wakes `waiter`.
    pub fn ask_for_counts(&mut self, waiter: Option<RequestId>, now: Timestamp) {
        // Otherwise frequent scrapes would put off the report of the loads, and the usage records, for ever.
        if waiter.is_none() {
            self.counted_at = now;
        }
        self.others.iter_mut().for_each(|post| post(LaneMessage(ToLane::Count { waiter })));
    }

    pub fn give_up_overdue(&mut self, io: &mut dyn Io, cs: CsId) {
        (0..self.count()).for_each(|lane| self.send(io, lane, ToLane::Outdated { cs }));
    }

    pub fn set_neighbours(&mut self, io: &mut dyn Io, mut servers: Vec<CsId>) {
        servers.sort_unstable();
        self.neighbours = servers.into();
        (0..self.count()).for_each(|lane| self.send(io, lane, ToLane::Neighbours(self.neighbours.clone())));
    }

    pub fn note_unreachable(&mut self, cs: CsId, now: Timestamp) {
        self.unreachable.note(cs, now);
    }

    /// The servers that lanes reach only through others, if the master is to be told now.
    pub fn unreachable_due(&mut self, now: Timestamp) -> Option<Vec<CsId>> {
        self.unreachable.due(now)
    }

    pub fn note_delegated(&mut self, file: FileId) {
        self.delegated.insert((group_of(file), file));
    }

    /// Takes over the times of the writes that lanes have completed. Called before anything else is handled, so that
    /// whoever has seen such a write complete finds the file changed.
    pub fn note_writes(&mut self, files: &mut Files) {
        let mut note = |file: FileId| {
            if let Some(wall_ms) =
                files.get(file).and_then(|f| f.changes.delegation().claims()?.take_written())
            {
                let f = &mut files[file];
                f.coherence.set_pages(Pages::PassedBy);
                if !f.lease().is_lost() {
                    f.size.mtime_written((wall_ms as i64).saturating_mul(1_000_000));
                }
            }
        };
        self.shared.take_written(|group| {
            self.delegated
                .range((group, FileId(0))..(group + 1, FileId(0)))
                .for_each(|(_, file)| note(*file));
        });
    }

    /// Tells lanes what has changed about the session.
    pub fn follow_session(&mut self, io: &mut dyn Io, session: &Session, config: &ClientConfig) {
        self.shared.set_valid_until(session.valid_until());
        let told = &self.own.links.identity;
        let (client, cluster_info, encrypts) =
            (session.client().unwrap_or(told.client), session.cluster_info(), session.encrypts());
        if (client, cluster_info, config.silence, encrypts)
            == (told.client, told.cluster_info, told.silence, told.encrypts)
            && config.credentials.generation() == told.credentials.generation()
            && session.rules().taken_out.len() == told.rules.taken_out.len()
        {
            return;
        }
        let identity = Identity {
            client,
            cluster_info,
            rules: session.rules().clone(),
            encrypts,
            ..Identity::of(config)
        };
        for lane in 0..self.count() {
            self.send(io, lane, ToLane::Identity(Box::new(identity.clone())));
        }
    }

    /// Forgets the files that lanes no longer have. Only an active file can have been recalled or closed.
    pub fn follow_files(&mut self, files: &Files) {
        for file in files.touched() {
            let is_delegated = files.is(file, |f| {
                let delegation = f.changes.delegation();
                assert!(
                    !delegation.is_open() || f.may_be_delegated(),
                    "lanes were not recalled from file {file}"
                );
                delegation.is_open() || delegation.claims().is_some()
            });
            if !is_delegated {
                self.delegated.remove(&(group_of(file), file));
            }
        }
    }
}
