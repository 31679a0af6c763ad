//! Clients that create, remove, rename and open the same few names during the faults of a plan. Each round has a directory
//! of its own, and its history must be linearizable ([`crate::names`]).
//!
//! A round is given up if a client crashes in it, or an operation fails: nobody knows whether that has taken effect.
//! It is also given up if a client's session ends amid a creation, which the client repeats (docs/semantics.md).

use super::cluster::Cluster;
use super::hosts::{CLIENTS, Round, mkdir};
use crate::names::{self, Op};
use client::ClientCore;
use client::call::Dentry;
use shards::Timestamp;
use shards::sim::{HostId, Rng, World};
use std::time::Duration;
use wire::{ClientId, ROOT};

/// Clients share names in one of so many runs.
const SHARED_RUNS: u64 = 4;
const ROUNDS: u64 = 12;
const OPS_PER_ROUND: u64 = 24;
/// The longest time between two bursts of operations. All rounds together last about as long as the faults.
const MAX_REST_MS: u64 = 120;

pub(super) struct Sharers {
    clients: Vec<HostId>,
    /// The session that each client had when its last operation began.
    sessions: [Option<ClientId>; CLIENTS],
    rng: Rng,
    /// Those of the coming rounds.
    directories: Vec<Dentry>,
    round: Option<Round>,
    /// Operations that the round may still begin.
    left: u64,
    rest_until: Timestamp,
    /// Operations in the rounds that were checked.
    pub checked: u64,
}

impl Cluster {
    pub(super) fn set_up_sharers(&mut self) -> Result<(), String> {
        let mut rng = self.world.rng().fork();
        if !rng.one_in(SHARED_RUNS) {
            return Ok(());
        }
        let mut directories = Vec::new();
        for name in (0..ROUNDS).map(|number| format!("shared{number}")) {
            directories.push(Dentry {
                parent: ROOT,
                file: mkdir(self, self.admin, &name)?,
                name: name.into(),
            });
        }
        let clients = self.clients.iter().copied().take(CLIENTS).collect();
        let (sessions, rest_until) = ([None; CLIENTS], Timestamp(0));
        self.sharers = Some(Sharers {
            clients,
            sessions,
            rng,
            directories,
            round: None,
            left: 0,
            rest_until,
            checked: 0,
        });
        Ok(())
    }
}

fn session(world: &World, host: HostId) -> Option<ClientId> {
    world.node::<ClientCore>(host)?.session()
}

impl Sharers {
    pub fn client_crashed(&mut self, client: usize) {
        if client < self.clients.len() {
            self.round = None;
        }
    }

    /// No new operations; those in progress may end.
    pub fn stop(&mut self) {
        (self.left, self.directories) = (0, Vec::new());
    }

    pub fn waiting(&self) -> Vec<Op> {
        self.round.iter().flat_map(|round| (0..CLIENTS).filter_map(|client| round.doing(client))).collect()
    }

    /// Takes answers, and begins the operations that are due.
    pub fn turn(&mut self, world: &mut World) -> Result<(), String> {
        let now = world.now();
        while let Some(round) = &mut self.round
            && let Ok((client, heard)) = round.told.try_recv()
        {
            let has_failed = heard.is_err();
            let may_be_repeated = matches!(round.doing(client), Some(Op::Make(_)))
                && self.sessions[client]
                    .is_some_and(|began_in| session(world, self.clients[client]) != Some(began_in));
            match round.hear(client, heard, now.0) {
                Ok(next) => {
                    next.into_iter().for_each(|call| world.message::<ClientCore>(self.clients[client], call))
                }
                Err(_) if has_failed => self.round = None,
                Err(why) => return Err(why),
            }
            self.round.take_if(|_| may_be_repeated);
            // The checker takes a client's operations that touch in time for concurrent ones.
            self.rest_until = self.rest_until.max(Timestamp(now.0 + 1));
        }
        if self.left == 0
            && self.waiting().is_empty()
            && let Some(round) = self.round.take()
        {
            names::check(&round.history)?;
            self.checked += round.history.len() as u64;
        }
        if now < self.rest_until {
            return Ok(());
        }
        self.rest_until = now.after(Duration::from_millis(self.rng.between(1, MAX_REST_MS)));
        if self.round.is_none() {
            // Names that are acknowledged before they are durable may be lost with their client's session.
            self.round = self.directories.pop().map(|directory| Round::new(directory, false));
            self.left = OPS_PER_ROUND;
        }
        let Some(round) = &mut self.round else { return Ok(()) };
        for (client, &host) in self.clients.iter().enumerate() {
            if self.left > 0 && world.is_up(host) && round.doing(client).is_none() && !self.rng.one_in(3) {
                self.sessions[client] = session(world, host);
                world.message::<ClientCore>(host, round.begin(client, true, &mut self.rng, now.0));
                self.left -= 1;
            }
        }
        Ok(())
    }
}
