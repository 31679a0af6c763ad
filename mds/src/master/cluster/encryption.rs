//! The default of `net.encrypt`. A master writes it to the log, so that old logs keep their meaning.

use crate::node::MdsConfig;
use crate::server::{Context, Waiter};
use crate::state::{Command, Op, State, config};
use wire::level::Feature;
use wire::{ClientId, FeatureLevel};

/// What the setting is to become at this level, if nobody has set it.
fn pending(state: &State, config: &MdsConfig, level: FeatureLevel) -> Option<bool> {
    let is_due = level.has(Feature::EncryptionByDefault) && !state.cluster().is_configured(config::ENCRYPT);
    config.first_encrypt.filter(|_| is_due)
}

/// Whether the cluster encrypts. A new server knows it from its first connection on, before it has any log.
pub fn is_on(state: &State, config: &MdsConfig) -> bool {
    pending(state, config, state.level().max(config.control.feature_level))
        .unwrap_or_else(|| state.cluster().config_number(config::ENCRYPT) != 0)
}

/// Proposes the default for a cluster that is new, or is being raised to this level. If that fails, the next master does.
pub fn propose_default(level: FeatureLevel, cx: &mut Context<'_>) {
    let Some(is_on) = pending(cx.state, cx.config, level) else { return };
    let op = Op::SetConfig { key: config::ENCRYPT.into(), value: if is_on { "on" } else { "off" }.into() };
    let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
    let _ = cx.propose(&command, Waiter::Nobody);
}
