//! A metadata server as a node for either driver: [`boot`] leads from the files on disk to a running `Server`.

mod boot;

use crate::control::MdsControl;
use crate::server::Server;
pub(crate) use boot::Boot;
use shards::{Event, Io, Node};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use wire::LeaseId;
use wire::auth::{Credentials, Foundation};

/// What Prometheus asks of the server. It is dropped while the server starts.
pub enum MetricsRequest {
    Figures(SyncSender<::metrics::Figures>),
    Targets(SyncSender<::metrics::Discovery>),
}

pub type ControlText = Arc<dyn Fn(&MdsControl) -> Result<String, String> + Send + Sync>;

/// Configuration of a server.
#[derive(Clone)]
pub struct MdsConfig {
    pub control: MdsControl,
    /// The contents of the control file, for when the server records a higher feature level in it.
    pub control_text: ControlText,
    pub credentials: Credentials,
    /// Keys and password of a new cluster; only its first servers have them.
    pub foundation: Option<Box<Foundation>>,
    /// What `net.encrypt` becomes while nobody has set it. `None`: it stays unset, which is off.
    pub first_encrypt: Option<bool>,
    /// Public keys of the licence issuers that this server accepts.
    pub license_makers: Vec<[u8; 32]>,
    /// A snapshot is taken after this many log entries, or earlier if the journal fills up.
    pub snapshot_entries: u64,
    /// Entries kept in memory after a snapshot, so that a server slightly behind does not need the snapshot.
    pub keep_entries: u64,
    /// Client requests that take longer are logged.
    pub slow_request: Duration,
    /// Memory this process uses, for the statistics.
    pub memory_bytes: fn() -> u64,
    /// Processor time it has used.
    pub cpu_time: fn() -> Duration,
    /// Keeps this host's list of metadata servers current.
    pub mds_list: discovery::mds_list::Writer,
    /// Serves the metrics while `net.metrics.port` is set.
    pub exporter: ::metrics::Exporter,
    /// The name of this host, and its location (room.row.rack, or empty).
    pub host: String,
    pub location: String,
}

impl MdsConfig {
    pub fn new(control: MdsControl, credentials: Credentials) -> MdsConfig {
        MdsConfig {
            control,
            control_text: Arc::new(|control| shards::control::text(None, control)),
            credentials,
            foundation: None,
            first_encrypt: None,
            license_makers: Vec::new(),
            snapshot_entries: 100_000,
            keep_entries: 10_000,
            slow_request: Duration::from_secs(1),
            memory_bytes: || 0,
            cpu_time: || Duration::ZERO,
            mds_list: Default::default(),
            exporter: Default::default(),
            host: String::new(),
            location: String::new(),
        }
    }
}

/// How long a master that is asked to stop waits for another to take over.
pub(crate) const HAND_OVER: Duration = Duration::from_millis(500);

pub struct MdsNode {
    stage: Stage,
}

enum Stage {
    New(Box<MdsConfig>),
    Boot(Box<Boot>),
    Running(Box<Server>),
    /// Stopped, or stopping for a reason already given.
    Over,
}

impl MdsNode {
    pub fn new(config: MdsConfig) -> MdsNode {
        MdsNode { stage: Stage::New(Box::new(config)) }
    }

    /// Whether this server is the master and ready. For tests and the simulator.
    pub fn is_master(&self) -> bool {
        matches!(&self.stage, Stage::Running(server) if server.is_ready_master())
    }

    /// False if this is the master, and its pool of chunk servers differs from one computed anew. For the simulator.
    pub fn has_right_pool(&self) -> bool {
        !matches!(&self.stage, Stage::Running(server) if !server.has_right_pool())
    }

    /// Whether a shard reaches this server through another one. For the simulator.
    pub fn has_relayed_shard(&self) -> bool {
        matches!(&self.stage, Stage::Running(server) if server.has_relayed_shard())
    }

    /// Whether a recovery is open. For the simulator.
    pub fn is_recovering(&self) -> bool {
        matches!(&self.stage, Stage::Running(server) if server.is_recovering())
    }

    /// Index of the last log entry applied and a digest of the state. For tests and the simulator: servers that have
    /// applied the same entries have the same digest.
    pub fn applied_digest(&self) -> Option<(u64, u64)> {
        match &self.stage {
            Stage::Running(server) => Some(server.applied_digest()),
            _ => None,
        }
    }

    /// The leases that this server, as the master, tells chunk servers to refuse. For the simulator.
    pub fn revoked(&self) -> Vec<LeaseId> {
        match &self.stage {
            Stage::Running(server) if server.is_ready_master() => server.state().leases().revoked(),
            _ => Vec::new(),
        }
    }

    /// The first log entry still in memory and the index of the newest snapshot file. For tests.
    pub fn log_range(&self) -> Option<(u64, u64)> {
        match &self.stage {
            Stage::Running(server) => Some(server.log_range()),
            _ => None,
        }
    }

    /// What it has applied, for checkers in tests.
    pub fn state(&self) -> Option<&crate::state::State> {
        match &self.stage {
            Stage::Running(server) => Some(server.state()),
            _ => None,
        }
    }
}

impl Node for MdsNode {
    type Message = MetricsRequest;

    fn doing_since(&self, since: shards::Timestamp) -> Option<&'static str> {
        let Stage::Running(server) = &self.stage else { return Some("start") };
        server.doing_since(since)
    }

    fn handle(&mut self, event: Event<MetricsRequest>, io: &mut dyn Io) {
        if let Stage::New(config) = &self.stage {
            assert!(matches!(event, Event::Start), "the first event of a node is Start");
            self.stage = match Boot::start((**config).clone(), io) {
                Ok(boot) => Stage::Boot(Box::new(boot)),
                Err(why) => fail(why, io),
            };
            return;
        }
        match &mut self.stage {
            Stage::Running(server) => {
                if let Err(why) = server.handle(event, io) {
                    self.stage = fail(why, io);
                }
            }
            Stage::Boot(boot) => match boot.handle(event, io) {
                Ok(false) => {}
                Ok(true) => self.run(io),
                Err(why) => self.stage = fail(why, io),
            },
            Stage::New(_) | Stage::Over => {}
        }
    }
}

impl MdsNode {
    fn run(&mut self, io: &mut dyn Io) {
        let Stage::Boot(boot) = std::mem::replace(&mut self.stage, Stage::Over) else { return };
        self.stage = match boot.finish(io) {
            Ok(server) => Stage::Running(Box::new(server)),
            Err(why) => fail(why, io),
        };
    }
}

fn fail(why: String, io: &mut dyn Io) -> Stage {
    tracing::error!(why, "mds_failed");
    io.stop(Err(why));
    Stage::Over
}
