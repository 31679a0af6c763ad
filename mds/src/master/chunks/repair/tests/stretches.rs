//! Stretches on flash: how they fill the servers, and what repair makes of them.

use super::*;
use crate::master::chunks::stretches::{BegunStretches, Choice, Stretch};
use crate::state::{SetProperty, config};
use wire::cs_api::FLASH_FLAG;
use wire::property::{DEFAULT_KEEP_TOGETHER_BYTES, KEEP_TOGETHER};

const CHUNK_BYTES: u64 = 64 << 20;
/// The chunks in half a margin of a server of 100 GB, as a power of two.
const STRETCH: usize = 32;

/// Hosts with three disks each.
fn on_flash(mut b: Bench, servers: u8) -> (Bench, Vec<CsId>) {
    b.flags = FLASH_FLAG.into();
    let cs = (0..servers).map(|n| b.server(n / 3, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.pool.set_max_partners(12);
    b.replica_bytes = Some(CHUNK_BYTES);
    b.iterations(200);
    (b, cs)
}

impl Bench {
    /// Allocates chunks as the master does, for a writer beside the servers `near`. Returns their sets.
    fn grow(&mut self, file: FileId, indexes: std::ops::Range<usize>, near: &[CsId]) -> Vec<Vec<CsId>> {
        let policy = &self.state.namespace().root_policy();
        let (first, count) = (indexes.start as u32, indexes.len() as u32);
        let placements: Vec<Placement> = self.with_world(|_, world, random| {
            let (World { pool, registry, state, .. }, mut begun) = (world, BegunStretches::default());
            let place = |index| {
                let usual = pool.place(policy, (3, 3), near, &|_| true, random).unwrap();
                let home = Stretch::at(file, index, &usual, policy, pool, state).map(|stretch| {
                    let choice = Choice { stretch, usual: &usual, policy, near, pool, registry, state };
                    choice.make(None, &mut begun, random).servers
                });
                Placement { index, replicas: home.unwrap_or(usual) }
            };
            (first..first + count).map(place).collect()
        });
        let sets = placements.iter().map(|placement| placement.replicas.clone()).collect();
        let lease = self.state.namespace().leases_of_file(file)[0].id;
        self.ask(Op::Allocate { file, lease, first, count, placements });
        sets
    }

    fn report_space(&mut self) {
        for cs in self.servers().into_keys() {
            self.registry.heartbeat(ConnId(cs.0.into()), self.space(cs), Load::default(), self.now);
        }
    }

    /// A disk of so many stretches, each of which is written before the next.
    fn stretched_disk(&mut self, stretches: usize) -> FileId {
        let file = self.file("disk", &[]);
        for first in (0..stretches).map(|nth| nth * STRETCH) {
            assert_eq!(distinct(self.grow(file, first..first + STRETCH, &[])), 1);
            self.report_space();
        }
        file
    }
}

fn distinct(sets: Vec<Vec<CsId>>) -> usize {
    BTreeSet::from_iter(sets).len()
}

#[test]
fn stretches_fill_the_servers_about_evenly() {
    let (mut b, _) = on_flash(Bench::new(), 30);
    b.are_counted = false;
    b.stretched_disk(250);
    let (least, most) = b.levels();
    println!("from {least} to {most}");
    assert!(most - least < 1.5 * b.balance_margin, "from {least} to {most}");
}

#[test]
fn a_stretch_leaves_a_server_that_is_down_or_too_full() {
    let troubles: [fn(&mut Bench, CsId); 2] = [Bench::disconnect, |b, cs| {
        // A small server is soon fuller than the others.
        b.total_bytes.insert(cs, 50 * GB);
        b.replica_bytes = Some(GB);
        b.report_space();
    }];
    for trouble in troubles {
        let (mut b, _) = on_flash(Bench::new(), 12);
        let file = b.file("disk", &[]);
        let old = b.grow(file, 0..2, &[]).remove(0);
        assert_eq!(b.grow(file, 2..4, &[]), [old.clone(), old.clone()]);
        trouble(&mut b, old[1]);
        let new = b.grow(file, 4..STRETCH, &[]);
        assert!(!new[0].contains(&old[1]) && distinct(new.clone()) == 1, "{new:?} after {old:?}");
    }
}

#[test]
fn a_stretch_stays_on_servers_that_are_fuller_than_others_if_nothing_is_balanced() {
    let (mut b, _) = on_flash(Bench::new(), 12);
    b.ask(Op::SetConfig { key: config::BALANCE_MARGIN_PERCENT.into(), value: "0".into() });
    let file = b.file("disk", &[]);
    let mut sets = Vec::new();
    for first in (0..10).map(|nth| nth * STRETCH) {
        sets.extend(b.grow(file, first..first + STRETCH, &[]));
        b.report_space();
    }
    assert_eq!(distinct(sets), 1);
}

#[test]
fn a_stretch_goes_on_at_the_host_of_a_new_writer() {
    let (mut b, cs) = on_flash(Bench::new(), 12);
    let file = b.file("disk", &[]);
    let old = b.grow(file, 0..4, &[]).remove(0);
    let host_of = |server: CsId| cs.chunks(3).find(|host| host.contains(&server)).unwrap();
    assert_eq!(b.grow(file, 4..5, host_of(old[2])), [[old[2], old[1], old[0]]]);
    let other = cs.chunks(3).find(|host| old.iter().all(|server| !host.contains(server))).unwrap();
    let new = b.grow(file, 5..STRETCH, other);
    assert!(other.contains(&new[0][0]) && distinct(new.clone()) == 1, "{new:?}");
}

#[test]
fn stretches_wait_for_their_feature_level() {
    let mut b = Bench::at_first_level();
    b.apply(Command::internal(1, Internal::RaiseLevel { level: wire::FeatureLevel::L9.0, id: [2; 16] }));
    let (mut b, _) = on_flash(b, 12);
    let file = b.file("disk", &[]);
    assert!(distinct(b.grow(file, 0..STRETCH, &[])) > STRETCH / 2);
}

/// Rebuilds a server under this `keep-together`. Returns the part of its chunks that is with most of their stretch, and the time.
fn rebuilt_together(stretch_bytes: u64) -> (f64, Duration) {
    let (mut b, cs) = on_flash(Bench::new(), 12);
    (b.balance_margin, b.are_counted) = (0.0, false);
    let file = b.stretched_disk(80);
    let (name, value) = (KEEP_TOGETHER.into(), Some(stretch_bytes.to_string()));
    b.ask(Op::SetProperty(Box::new(SetProperty { file, name, value, recursive: false })));
    let sets = |b: &Bench| -> Vec<BTreeSet<CsId>> {
        b.state.chunks_of(file, 0).map(|view| view.in_sync().collect()).collect()
    };
    let (lost, before, began) = (cs[0], sets(&b), b.now);
    let senders = b.rebuild(lost).by_sender.len();
    let (mut copied, mut together) = (0, 0);
    for (old, new) in before.chunks(STRETCH).zip(sets(&b).chunks(STRETCH)) {
        if old[0].contains(&lost) {
            copied += STRETCH;
            together += new.iter().map(|set| new.iter().filter(|other| *other == set).count()).max().unwrap();
        }
    }
    println!("{together} of {copied} in {:?}, from {senders} to {:?}", b.now.since(began), b.copies_to);
    assert_eq!(b.copies(), copied as u64, "nothing else moves");
    assert!(senders >= 8 && b.copies_to.len() >= 8, "from {senders} disks to {:?}", b.copies_to);
    (together as f64 / copied as f64, b.now.since(began))
}

#[test]
fn a_rebuild_keeps_most_of_a_stretch_together_and_uses_many_disks() {
    let [(on, took), (off, usual)] = [DEFAULT_KEEP_TOGETHER_BYTES, 0].map(rebuilt_together);
    assert!(on > 0.5 && off < 0.5, "{on:.2} stay together, and {off:.2} without stretches");
    assert!(took <= usual.mul_f64(1.3), "{took:?}, and {usual:?} without stretches");
}
