//! Lets tests of the control node play the master.

use super::*;
use shards::sim::TestIo;

impl Session {
    /// Connects to `master`, and opens a session with this timeout.
    pub fn open_for_test(
        &mut self,
        io: &mut TestIo,
        master: SocketAddr,
        client: ClientId,
        timeout: Duration,
    ) {
        let link = Link::new(Dialer::open_for_test(io, master), master, Phase::Probing);
        self.link = Some(Link { version: wire::frame::VERSION, probed_at: io.now(), ..link });
        self.lease_timeout = timeout;
        self.confirm(io, client, Vec::new());
    }

    pub fn lose_for_test(&mut self, io: &mut TestIo) {
        self.link.iter_mut().for_each(|link| link.phase = Phase::Probing);
        self.lose(io);
    }

    pub fn answer_for_test(&mut self, number: u64, result: Result<MdsReply>) {
        self.finish(number, result);
    }

    pub fn expire_for_test(&mut self, io: &mut TestIo, timeout: Duration) {
        self.expire(io, timeout);
    }

    pub fn probe_for_test(&mut self, env: &mut SessionEnv) {
        self.probe(env);
    }

    pub fn begin_after_for_test(&mut self, server: u64) {
        self.servers.begin_after(server);
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.calls.numbers(|_| true)
    }

    pub fn probe_number(&self) -> Option<u64> {
        self.link.as_ref()?.probe
    }

    pub fn server(&self) -> Option<SocketAddr> {
        self.link.as_ref().map(|link| link.addr)
    }
}
