//! The parts of the control node, borrowed for one event.

use super::actions::{Action, Timers};
use super::appends::Appends;
use super::cache::Cache;
use super::counters::Counters;
use super::file::Files;
use super::lanes::Lanes;
use super::locks::Locks;
use super::namespace::{Delegations, NameCache, Pins};
use super::requests::Requests;
use super::session::{Session, SessionEnv};
use super::throttle::Throttles;
use super::traces::Traces;
use super::transfers::Transfers;
use super::volumes::Volumes;
use super::writing::WritingReport;
use crate::config::ClientConfig;
use crate::error::Result;
pub(crate) use crate::error::STOPPING;
use crate::wait::{OnNoSpace, WaitReport};
use shards::Io;
use std::time::Duration;

/// What a front end has chosen, beyond [`ClientConfig`].
#[derive(Clone, Copy)]
pub struct Policy {
    /// How long an `open` for writing waits for its turn.
    pub open_wait: Duration,
    pub on_no_space: OnNoSpace,
    /// Files are handed over when they are unused, unless their programs say otherwise.
    pub hands_over: bool,
    /// A standby waits for the lease without a limit.
    pub awaits_handover: bool,
}

pub struct Context<'a> {
    pub io: &'a mut dyn Io,
    pub config: &'a mut ClientConfig,
    pub policy: Policy,
    /// `None`: programs get the ciphertext of encrypted files.
    pub keyring: Option<&'a crate::keys::Keyring>,
    pub is_stopping: bool,
    pub requests: &'a mut Requests,
    pub timers: &'a mut Timers,
    pub session: &'a mut Session,
    pub files: &'a mut Files,
    pub transfers: &'a mut Transfers,
    pub names: &'a mut NameCache,
    pub delegations: &'a mut Delegations,
    pub pins: &'a mut Pins,
    pub locks: &'a mut Locks,
    pub appends: &'a mut Appends,
    pub throttles: &'a mut Throttles,
    pub writing: &'a mut WritingReport,
    pub cache: &'a mut Cache,
    pub lanes: &'a mut Lanes,
    pub counters: &'a mut Counters,
    pub traces: &'a mut Traces,
    pub volumes: &'a mut Volumes,
    pub wait_report: &'a mut WaitReport,
}

impl Context<'_> {
    /// Whether the session's leases are certainly valid now.
    pub fn is_sure(&self) -> bool {
        self.session.is_sure(self.io.now())
    }

    pub fn check_running(&self) -> Result<()> {
        if self.is_stopping { Err(STOPPING) } else { Ok(()) }
    }

    /// The time that a file gets if it is changed now.
    pub fn wall_ns(&self) -> i64 {
        (self.io.wall_ms() as i64).saturating_mul(1_000_000)
    }

    pub fn after(&mut self, wait: Duration, action: Action) {
        self.timers.set(self.io, wait, action);
    }

    /// The session, with what it borrows to handle an event.
    pub fn session_with_env(&mut self) -> (&mut Session, SessionEnv<'_>) {
        let env =
            SessionEnv { io: self.io, config: self.config, timers: self.timers, counters: self.counters };
        (self.session, env)
    }
}
