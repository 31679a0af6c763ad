//! The minimum in failure domains, and the replicas that follow the hosts.

use super::*;

impl Bench {
    /// A metadata server, and chunk servers 1, 2, … on these hosts.
    fn on_hosts(level: FeatureLevel, hosts: &[u8]) -> Bench {
        let mut b = Bench::at_level(level);
        let addr = "10.0.0.1:2510".parse().unwrap();
        b.apply(Command::internal(1, Internal::SetMds { id: MdsId(1), addr, raft_addr: addr }));
        b.ask(ClientId(0), Op::NewCs { nonce: [4; 16], host: "h".into() });
        (1..).zip(hosts).for_each(|(cs, host)| b.register_on(cs, *host));
        b
    }

    fn register_on(&mut self, cs: u32, host: u8) {
        let (cs, host_id, host, location) = (CsId(cs), [host; 16], format!("host{host}"), String::new());
        self.apply(Command::internal(
            1,
            Internal::RegisterCs { cs, host_id, host, location, tier: 0, shards: 1 },
        ));
    }

    fn set_attribute(&mut self, file: FileId, name: &str, value: &str) {
        let op = Op::SetPolicy { file, name: name.into(), value: value.into(), recursive: false };
        assert_eq!(self.ask(ClientId(0), op), Reply::Wire(MdsReply::Done));
    }

    fn replicas_of(&self, file: FileId) -> (u8, u8) {
        let replicas = self.state.attr(file).unwrap().replicas;
        assert_eq!(restored(&self.state).namespace().policy(file).unwrap().replicas(), replicas);
        (replicas.normal, replicas.minimum)
    }

    /// Returns whether the primary makes writes wait after the change.
    fn waits_after(&mut self, chunk: ChunkId, action: SetAction) -> bool {
        let epoch = self.state.chunk(chunk).unwrap().epoch;
        assert_eq!(self.set(chunk, epoch.0, action), SetOutcome::Changed);
        let view = restored(&self.state).chunk(chunk).unwrap();
        let grant = view.to_grant(&|_, _| "10.0.0.1:1".parse().unwrap());
        let waits = grant.in_sync().count() < grant.min_replicas.into();
        assert_eq!(self.state.chunks().history().below_minimum_since(chunk).is_some(), waits);
        waits
    }

    fn waits_after_copy(&mut self, chunk: ChunkId, cs: u32) -> bool {
        self.waits_after(chunk, SetAction::AddLearner { cs: CsId(cs) });
        self.waits_after(chunk, SetAction::Joined { cs: CsId(cs) })
    }
}

fn lose(cs: u32) -> SetAction {
    SetAction::Drop { cs: vec![CsId(cs)], force: true }
}

#[test]
fn writes_wait_from_the_loss_of_a_host_until_another_one_has_a_replica() {
    let mut b = Bench::on_hosts(FeatureLevel::NEWEST, &[1, 1, 2, 3]);
    let (_, chunk) = b.chunk();
    assert!(b.waits_after(chunk, lose(3)));
    assert!(b.state.chunks().history().missed_nothing(chunk, CsId(3)));
    assert!(b.waits_after(chunk, lose(2)));
    assert!(b.waits_after_copy(chunk, 2));
    assert!(!b.waits_after_copy(chunk, 4));
    assert!(!b.waits_after(chunk, lose(2)));
    assert!(b.waits_after(chunk, lose(4)));
    assert!(b.waits_after_copy(chunk, 2), "a duplicate is no second host");
    assert!(!b.waits_after(chunk, SetAction::AcceptDomains));
    assert!(!b.state.chunks().history().missed_nothing(chunk, CsId(4)));
}

#[test]
fn a_chunk_that_has_always_been_on_one_host_stays_writable() {
    for hosts in [[1, 1, 1, 1], [1, 1, 1, 2]] {
        let mut b = Bench::on_hosts(FeatureLevel::NEWEST, &hosts);
        let (_, chunk) = b.chunk();
        assert!(!b.waits_after(chunk, lose(3)));
        assert!(!b.waits_after_copy(chunk, 3));
    }
}

#[test]
fn replicas_that_may_share_a_host_are_enough_only_in_a_cluster_with_too_few_hosts() {
    for (hosts, waits) in [([1, 1, 2, 3], true), ([1, 1, 2, 2], false)] {
        let mut b = Bench::on_hosts(FeatureLevel::NEWEST, &hosts);
        b.set_attribute(ROOT, "per-domain", "2");
        let (_, chunk) = b.chunk();
        assert_eq!(b.waits_after(chunk, lose(3)), waits);
    }
}

#[test]
fn the_entries_of_the_last_release_count_replicas() {
    let mut b = Bench::on_hosts(FeatureLevel::L9, &[1, 1, 2, 3]);
    assert_eq!(b.replicas_of(ROOT), (1, 1));
    let (_, chunk) = b.chunk();
    assert!(!b.waits_after(chunk, lose(3)));
}

#[test]
fn replicas_that_nobody_has_set_follow_the_hosts_and_never_fall() {
    let mut b = Bench::on_hosts(FeatureLevel::NEWEST, &[1, 1]);
    let [(old, _), (tiered, _), (chosen, _)] = ["old", "tiered", "chosen"].map(|name| b.file(name));
    b.set_attribute(tiered, "tier", "1");
    b.set_attribute(chosen, "replicas", "1");
    assert_eq!((b.replicas_of(old), b.state.namespace().has_chosen_replicas()), ((1, 1), false));
    b.register_on(3, 2);
    assert_eq!([ROOT, old, tiered, chosen].map(|file| b.replicas_of(file)), [(2, 1), (2, 1), (2, 1), (1, 1)]);
    b.register_on(4, 3);
    assert_eq!([ROOT, old, tiered, chosen].map(|file| b.replicas_of(file)), [(3, 2), (3, 2), (3, 2), (1, 1)]);
    b.apply(Command::internal(1, Internal::DropCs { cs: CsId(4), force: true }));
    b.register_on(3, 1);
    assert_eq!(b.replicas_of(old), (3, 2));
    b.set_attribute(old, "replicas", "4");
    assert_eq!(b.replicas_of(old), (4, 2));
}

#[test]
fn an_upgraded_cluster_keeps_its_replicas_until_somebody_chooses() {
    let mut b = Bench::on_hosts(FeatureLevel::L9, &[1, 2]);
    raise_level(&mut b.state, FeatureLevel::L10);
    b.register_on(3, 3);
    assert_eq!((b.replicas_of(ROOT), b.state.namespace().has_chosen_replicas()), ((1, 1), false));
    b.set_attribute(ROOT, "replicas", "1");
    b.register_on(4, 4);
    assert_eq!((b.replicas_of(ROOT), b.state.namespace().has_chosen_replicas()), ((1, 1), true));
}
