//! This server's own key and certificate, in a cluster with a password.

use super::Server;
use crate::state::KEYLESS;
use shards::Io;
use wire::auth::Voucher;

impl Server {
    /// Renews this server's own certificate if the cluster's keys are newer, or its node has other rights.
    pub(super) fn renew_own(&mut self, io: &mut dyn Io) {
        let (state, credentials) = (&self.state, &self.config.credentials);
        let has_other_rights = |node| {
            state.cluster().rights().is_reassigned(node)
                && state.cluster().rights().rights_of(node) != credentials.rights()
        };
        if state.cluster().nodes().key_generation() < credentials.generation()
            || state.cluster().nodes().key_generation() == credentials.generation()
                && !credentials.node_id().is_some_and(has_other_rights)
        {
            return;
        }
        let Some(mine) = self.config.credentials.certificate().filter(|c| c.node != KEYLESS) else {
            return self.make_own_key(io);
        };
        let Some(next) = self.state.cluster().certificate_of(mine.node, &mine.public_key) else { return };
        let is_known = |new: &Voucher| mine.vouchers.iter().any(|v| v.authority == new.authority);
        if !next.vouchers.iter().any(is_known) {
            // Nobody believes a file from before the last change of keys. Another program may have renewed it meanwhile.
            return match self.config.credentials.reload() {
                true => self.certificate_renewed(io),
                false => self.make_own_key(io),
            };
        }
        match self.config.credentials.try_renew(&next, io.now(), &mut self.renew_at) {
            Ok(true) => self.certificate_renewed(io),
            Ok(false) => {}
            Err(why) => tracing::error!(why, "certificate_not_renewed"),
        }
    }

    /// Without a valid key file this server makes itself a key, as its state has what signs certificates: auth-node needs a
    /// master, and if most servers have lost their files, they would elect none.
    fn make_own_key(&mut self, io: &mut dyn Io) {
        if let Some(own) = self.state.cluster().nodes().keyless(io.nonce()) {
            tracing::warn!("no_valid_key_file: run auth-node on this host, then restart this server");
            self.config.credentials = own;
            self.certificate_renewed(io);
        }
    }

    /// Uses the certificate that another program of this host has stored, if it is newer.
    pub(super) fn reload_own(&mut self, io: &mut dyn Io) {
        if self.config.credentials.reload() {
            self.certificate_renewed(io);
        }
    }

    fn certificate_renewed(&mut self, io: &mut dyn Io) {
        let credentials = self.config.credentials.clone();
        tracing::info!(generation = credentials.generation(), "certificate_renewed");
        let events = self.net.set_credentials(credentials, io);
        self.on_new_terms(events, io);
    }
}

#[cfg(test)]
mod tests {
    use crate::control::{MdsControl, MdsPeer};
    use crate::{MdsConfig, MdsNode};
    use shards::sim::{CrashKind, World};
    use std::net::SocketAddr;
    use std::time::Duration;
    use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt, certify, public_key};
    use wire::{MdsId, NodeId};

    #[test]
    fn servers_that_have_all_lost_their_key_files_or_have_old_ones_elect_a_master() {
        let mut world = World::new(1);
        let peers = [1, 2, 3].map(|n: u8| {
            MdsPeer::at(MdsId(n.into()), SocketAddr::from(([10, 0, 0, n], 2510))).expect("a good port")
        });
        let hosts = peers.map(|peer| world.add_host("mds", peer.addr.ip()));
        let key = |authority: u8, generation| {
            let by = [Authority::new([authority; 32])];
            let certificate = certify(&by, generation, "pcs1", NodeId(1), "host", public_key(&[5; 32]));
            Credentials::node("pcs1", certificate, [5; 32])
        };
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        let foundation = Foundation {
            cluster: "pcs1".into(),
            authority: Authority::new([1; 32]),
            password: PasswordDigest::new("secret", salt).unwrap(),
            founder: key(1, 1).certificate().unwrap().clone(),
        };
        let (good, lost) = ([1; 3].map(|authority| key(authority, 1)), Default::default());
        for keys in [good, lost, [2, 3, 4].map(|authority| key(authority, 0))] {
            for ((peer, host), credentials) in peers.iter().zip(hosts).zip(&keys) {
                world.crash(host, CrashKind::Process);
                let mut control = MdsControl::first_quorum("pcs1", "00".repeat(16), peer.id, &peers);
                control.journal_bytes = 1 << 20;
                let control = control.with_cluster_info(wire::ClusterInfo::of_new_cluster([2; 16]));
                let mut config = MdsConfig::new(control, credentials.clone());
                config.foundation = Some(Box::new(foundation.clone()));
                config.snapshot_entries = 1; // So that nothing of the state is lost with the process.
                world.start(host, MdsNode::new(config));
            }
            world.run_for(Duration::from_secs(10));
            let is_master = |host| world.node::<MdsNode>(host).is_some_and(MdsNode::is_master);
            assert!(hosts.into_iter().any(is_master), "{keys:?}");
        }
    }
}
