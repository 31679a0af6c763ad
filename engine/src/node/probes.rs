//! A shard as the master's witness: it pings other shards with growing sizes, and times a write to its own disk.
//!
//! A probe has connections of its own, so it neither waits behind requests nor holds them up.

use shards::{ConnId, Io, OpId, Timestamp};
use std::time::Duration;
use wire::Frame;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::Rules;
use wire::progress::{PING_BYTES, PathState, Probe, ProbeReport};

pub(super) const PROBE_OP: OpId = OpId(0x04 << 56 | 3);

struct Path {
    dialer: Dialer,
    is_connected: bool,
    /// Of the pings that were answered.
    round_trips: Vec<Duration>,
    state: Option<PathState>,
}

impl Path {
    fn on_frame(&mut self, io: &mut dyn Io, frame: Frame, rules: &Rules) {
        let waited = self.dialer.silent_for(io.now());
        match self.dialer.on_frame(io, frame, rules) {
            Dialed::Proved => return,
            Dialed::Open(_) => {}
            Dialed::Nothing => self.round_trips.push(waited),
            Dialed::Frame(_) | Dialed::Failed(_) => return self.end(io, PathState::Unknown),
        }
        if let Some(bytes) = PING_BYTES.get(self.round_trips.len()) {
            return self.dialer.ping_with(io, *bytes);
        }
        self.round_trips.sort_unstable();
        self.end(
            io,
            PathState::Works { round_trip_us: self.round_trips[PING_BYTES.len() / 2].as_micros() as u32 },
        );
    }

    fn is_late(&self, io: &dyn Io, timeout: Duration) -> bool {
        let waited = self.dialer.silent_for(io.now());
        // The handshake of TLS is a step of its own, but no event says when it begins.
        let is_in_tls_handshake = || !self.is_connected && io.tcp_counts(self.dialer.conn()).is_some();
        waited > timeout && (waited > 2 * timeout || !is_in_tls_handshake())
    }

    fn time_out(&mut self, io: &mut dyn Io, timeout: Duration) {
        self.end(io, after_timeout(&self.round_trips, timeout));
    }

    fn end(&mut self, io: &mut dyn Io, state: PathState) {
        self.state = Some(state);
        io.close(self.dialer.conn());
    }
}

/// What it means that a ping is late, after the smaller ones have taken these times.
fn after_timeout(round_trips: &[Duration], timeout: Duration) -> PathState {
    let passed = round_trips.len();
    match round_trips.last() {
        None => PathState::Unreachable,
        // A port with little bandwidth or a long queue has delayed the smaller ping too. A wrong MTU has not.
        Some(last) if *last >= timeout / 4 => PathState::Works { round_trip_us: timeout.as_micros() as u32 },
        Some(_) => PathState::Loses { passed_bytes: PING_BYTES[passed - 1], lost_bytes: PING_BYTES[passed] },
    }
}

struct Running {
    id: u64,
    began: Timestamp,
    paths: Vec<Path>,
    awaits_write: bool,
    write_us: Option<u32>,
}

#[derive(Default)]
pub(super) struct Probes {
    running: Vec<Running>,
    is_writing: bool,
    /// Durable batches of the journal at the last tick.
    batches: u64,
}

impl Probes {
    pub fn begin(&mut self, io: &mut dyn Io, probe: &Probe, caller: Caller<'_>, dir: &str) {
        if probe.writes && !std::mem::replace(&mut self.is_writing, true) {
            io.put_blob(&format!("{dir}/probe"), b"written to test the disk\n".to_vec(), PROBE_OP);
        }
        let dialers = probe.targets.iter().map(|addr| Dialer::dial(io, *addr, caller, Callee::AnyServer));
        let paths =
            dialers.map(|dialer| Path { dialer, is_connected: false, round_trips: Vec::new(), state: None });
        let paths = paths.collect();
        self.running.push(Running {
            id: probe.id,
            began: io.now(),
            paths,
            awaits_write: probe.writes,
            write_us: None,
        });
    }

    fn open_paths(&mut self) -> impl Iterator<Item = &mut Path> {
        self.running.iter_mut().flat_map(|probe| &mut probe.paths).filter(|path| path.state.is_none())
    }

    fn path(&mut self, conn: ConnId) -> Option<&mut Path> {
        self.open_paths().find(|path| path.dialer.conn() == conn)
    }

    pub fn connected(&mut self, conn: ConnId, now: Timestamp) {
        if let Some(path) = self.path(conn) {
            path.is_connected = true;
            path.dialer.restart_silence(now);
        }
    }

    #[cold]
    pub fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame, rules: &Rules) {
        if let Some(path) = self.path(conn) {
            path.on_frame(io, frame, rules);
        }
    }

    pub fn closed(&mut self, conn: ConnId) {
        if let Some(path) = self.path(conn) {
            path.state = Some(if path.is_connected { PathState::Unknown } else { PathState::Unreachable });
        }
    }

    /// The write has ended. An error counts too, because a full disk does not hang.
    pub fn written(&mut self, now: Timestamp) {
        self.is_writing = false;
        self.disk_has_answered(now);
    }

    fn disk_has_answered(&mut self, now: Timestamp) {
        for probe in &mut self.running {
            if std::mem::take(&mut probe.awaits_write) {
                probe.write_us = Some(now.since(probe.began).as_micros() as u32);
            }
        }
    }

    /// This process was paused, so it can't tell who else was late.
    pub fn paused(&mut self, io: &mut dyn Io) {
        self.open_paths().for_each(|path| path.end(io, PathState::Unknown));
    }

    /// Returns the probes that have ended. `own` is what each report says of this shard.
    pub fn tick(
        &mut self,
        io: &mut dyn Io,
        timeout: Duration,
        batches: u64,
        own: &ProbeReport,
    ) -> Vec<ProbeReport> {
        let now = io.now();
        // On a busy disk the probe's file may take long, and the journal proves as much.
        if std::mem::replace(&mut self.batches, batches) != batches {
            self.disk_has_answered(now);
        }
        for path in self.open_paths() {
            if path.is_late(io, timeout) {
                path.time_out(io, timeout);
            }
        }
        let has_ended = |probe: &mut Running| {
            probe.paths.iter().all(|path| path.state.is_some())
                && (!probe.awaits_write || now.since(probe.began) > timeout)
        };
        let report = |probe: Running| ProbeReport {
            id: probe.id,
            paths: probe.paths.iter().filter_map(|path| path.state).collect(),
            write_us: probe.write_us,
            ..*own
        };
        self.running.extract_if(.., has_ended).map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_delays_all_sizes_is_slow_and_loses_none() {
        let after = |ms: [u64; 3]| after_timeout(&ms.map(Duration::from_millis), Duration::from_millis(500));
        assert_eq!(after([1, 1, 1]), PathState::Loses { passed_bytes: 1400, lost_bytes: 1600 });
        assert_eq!(after([20, 380, 450]), PathState::Works { round_trip_us: 500_000 });
    }
}
