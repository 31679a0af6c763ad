//! Restarts servers only while the cluster can spare them.

use super::Setup;
use super::refusal::Refusal;
use crate::Outcome;
use crate::commands::may_stop::{self, Servers};
use std::time::Duration;
use system::wait_for;
use wire::ask;
use wire::mds_api::STOP_GRANT_S;

/// The grant of another host, which has run the same command a moment ago, ends within this time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(STOP_GRANT_S + 5);
/// The server that was restarted last has to catch up.
const TURN_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(clap::Args, Clone, Copy)]
pub struct Restarts {
    /// Restart servers although the cluster can't spare them: guests wait meanwhile.
    #[arg(short = 'f', long)]
    force: bool,
}

impl Restarts {
    /// For the plan.
    pub fn check(self, setup: &Setup, servers: &Servers) -> Outcome {
        wait_for(CHECK_TIMEOUT, || self.ask(setup, servers))
    }

    pub fn await_turn(self, setup: &Setup, servers: &Servers) -> Outcome {
        if setup.steps.is_dry_run() || self.ask(setup, servers).is_ok() {
            return Ok(());
        }
        let wait = || wait_for(TURN_TIMEOUT, || self.ask(setup, servers));
        setup.steps.run(&format!("wait until the cluster can spare {servers}"), wait).map(drop)
    }

    fn ask(self, setup: &Setup, servers: &Servers) -> Outcome {
        if self.force {
            return Ok(());
        }
        let mut link = setup.context.link()?;
        if link.ask(ask::GetClusterStat)?.clients.iter().all(|client| client.leases == 0) {
            return Ok(()); // Nobody would wait.
        }
        match &may_stop::risks(&mut link, &shards::host::host_name(), servers)?[..] {
            [] => Ok(()),
            risks => Err(Refusal::NotSpared(servers.to_string(), risks.join("; ")).into()),
        }
    }
}
