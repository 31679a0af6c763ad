//! Heartbeats of chunk servers: of one shard, or of all shards of a server together.
//!
//! Invariant: the master vouches for a shard only if that has received every command of its present session, and the
//! present settings. The shard concludes that it knows all revoked leases, as it does from the answer to its own heartbeat.

use super::registry::CsRegistry;
use crate::master::cluster::nodes;
use crate::server::{Context, Requester};
use crate::state::config;
use shards::mutant::{Mutant, on};
use wire::ShardIndex;
use wire::auth::Certificate;
use wire::cs_api::{CsReply, Load, ShardHeartbeat, Space};

pub fn of_shard(
    requester: Requester,
    space: Space,
    load: Load,
    generation: u32,
    registry: &mut CsRegistry,
    cx: &mut Context<'_>,
) {
    cx.net.shows(requester.conn, generation);
    registry.heartbeat(requester.conn, space, load, cx.now());
    cx.reply_cs(requester, &settings(nodes::newer_certificate(requester.conn, cx), cx));
}

pub fn of_server(
    requester: Requester,
    round: u64,
    shards: &[ShardHeartbeat],
    registry: &mut CsRegistry,
    cx: &mut Context<'_>,
) {
    let settings_crc = wire::crc(&wire::encode!(&settings(None, cx)));
    let vouch = |heartbeat: &ShardHeartbeat| -> Option<ShardIndex> {
        let conn = registry.sibling(requester.conn, heartbeat.shard)?;
        let (session, last_command) = cx.net.shard_session(conn)?;
        let lacks_commands = heartbeat.last_command < last_command && !on(Mutant::VouchWithoutCommands);
        if heartbeat.session != session || lacks_commands || heartbeat.settings_crc != settings_crc {
            return None;
        }
        cx.net.shows(conn, heartbeat.generation);
        registry.heartbeat(conn, heartbeat.space, heartbeat.load, cx.now());
        registry.journal_has_reached(conn, heartbeat.journal_batches);
        nodes::newer_certificate(conn, cx).is_none().then_some(heartbeat.shard)
    };
    let shards = shards.iter().filter_map(vouch).collect();
    cx.reply_cs(requester, &CsReply::Vouched { round, shards });
}

fn settings(certificate: Option<Box<Certificate>>, cx: &Context<'_>) -> CsReply {
    CsReply::Settings {
        scrub_period_s: cx.state.cluster().config_number(config::SCRUB_PERIOD_HOURS) * 3600,
        copy_bytes_per_s: cx.state.cluster().config_number(config::COPY_RATE_MB) << 20,
        encrypt: cx.encrypts(),
        taken_out: cx.state.cluster().nodes().taken_out().into_iter().collect(),
        certificate,
        mds: cx.mds_addrs(),
        lease_timeout_ms: cx.state.cluster().config_number(config::LEASE_TIMEOUT_MS) as u32,
    }
}
