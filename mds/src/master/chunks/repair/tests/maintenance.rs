//! Repair while a host is in maintenance.

use super::*;
use crate::state::Maintenance;

impl Bench {
    /// Four hosts, with 20 chunks on the first three, of which the first is in maintenance.
    fn in_maintenance(replicas: &str) -> (Bench, Vec<CsId>) {
        let mut b = Bench::new();
        let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
        b.set(ROOT, "replicas", replicas);
        let places: Vec<Vec<CsId>> = (0..20).map(|n| (n..n + 3).map(|at| cs[at % 3]).collect()).collect();
        b.file("disk", &places);
        let host = Maintenance { host: "h1".into(), cs: vec![cs[0]], mds: Vec::new(), until_ms: 9 };
        b.apply(Command::internal(1, Internal::StartMaintenance(Box::new(host))));
        b.repair.look_at_server(cs[0], &b.state);
        b.iterations(20);
        (b, cs)
    }

    fn end_maintenance(&mut self, until_ms: u64) {
        self.apply(Command::internal(1, Internal::EndMaintenance { host: "h1".into(), until_ms }));
        self.repair.scan_anew(&self.state);
    }

    fn all_are(&self, cs: CsId, role: Role) -> bool {
        self.views().iter().all(|view| view.role_of(cs) == Some(role))
    }
}

#[test]
fn replicas_leave_their_sets_are_not_rebuilt_and_catch_up() {
    let (mut b, cs) = Bench::in_maintenance("3:2");
    assert!(b.all_are(cs[0], Role::Stale));
    b.disconnect(cs[0]);
    assert_eq!(b.iterations(1200), 0, "it is down for longer than the offline timeout");
    b.connect(cs[0]);
    b.end_maintenance(8);
    assert_eq!(b.iterations(100), 0, "an earlier maintenance has expired");
    b.end_maintenance(9);
    b.run_until(200, Bench::is_whole);
    assert_eq!(b.copies_to, BTreeMap::from([(cs[0], 20)]));
}

#[test]
fn a_host_that_is_still_down_at_the_end_is_rebuilt() {
    let (mut b, cs) = Bench::in_maintenance("3:2");
    b.disconnect(cs[0]);
    b.iterations(600);
    b.end_maintenance(9);
    b.run_until(200, Bench::is_whole);
    assert_eq!(b.copies_to, BTreeMap::from([(cs[3], 20)]));
}

#[test]
fn a_replica_that_writes_need_stays_in_sync_but_does_not_lead() {
    let (mut b, cs) = Bench::in_maintenance("3:3");
    assert!(b.all_are(cs[0], Role::InSync) && b.views().iter().all(|view| view.primary() != Some(cs[0])));
    assert_eq!(b.iterations(600), 0);
}

#[test]
fn a_server_in_maintenance_gets_a_new_replica_when_writes_would_wait() {
    let (mut b, cs) = Bench::in_maintenance("3:2");
    b.disconnect(cs[3]);
    b.file("new", &[vec![cs[1], cs[2]]]);
    b.disconnect(cs[2]);
    b.run_until(2000, |b| b.all_are(cs[0], Role::InSync));
}

#[test]
fn a_replica_in_maintenance_returns_when_writes_would_wait() {
    let (mut b, cs) = Bench::in_maintenance("3:2");
    b.may_place = false;
    b.disconnect(cs[1]);
    b.run_until(1000, |b| b.all_are(cs[0], Role::InSync));
    assert_eq!((b.iterations(100), b.copies()), (0, 20));
}
