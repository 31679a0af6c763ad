//! The primary role follows the writer, and gives way to all other rules.

use super::*;
use crate::state::Maintenance;

impl Bench {
    /// Four hosts, and a file on the first three. The third is the host of its writer, and leads nothing.
    fn after_migration(chunks: usize) -> (Bench, Vec<CsId>, FileId) {
        let mut b = Bench::new();
        let cs: Vec<CsId> = (1..=4).map(|host| b.server(host, "")).collect();
        b.put_beside_writer(cs[2], 0);
        b.set(ROOT, "replicas", "3:2");
        let place = |n: usize| vec![cs[0], cs[1 + n % 2], cs[2 - n % 2]];
        let file = b.file("disk", &(0..chunks).map(place).collect::<Vec<_>>());
        (b, cs, file)
    }

    fn put_beside_writer(&mut self, cs: CsId, tier: u8) {
        let host_id = self.state.cluster().cs(cs).unwrap().host_id;
        let op =
            Internal::RegisterCs { cs, host_id, host: "h".into(), location: String::new(), tier, shards: 1 };
        self.apply(Command::internal(1, op));
    }

    /// Returns the number of changes in each turn that has made some.
    fn write_for(&mut self, files: &[FileId], seconds: u64) -> Vec<usize> {
        let period = wire::mds_api::WRITING_REPORT_PERIOD;
        let mut batches = Vec::new();
        for _ in 0..seconds / period.as_secs() {
            let iterations = period.as_millis() / ITERATION.as_millis();
            batches.extend((0..iterations).map(|_| self.iterate()).filter(|changes| *changes > 0));
            self.repair.primary_roles().report(ClientId(1), None, files, &self.state, self.now);
        }
        batches
    }

    fn led_by(&self, cs: CsId) -> usize {
        self.views().iter().filter(|view| view.primary() == Some(cs)).count()
    }

    fn begin_maintenance(&mut self, cs: CsId) {
        let host = Maintenance { host: "any".into(), cs: vec![cs], mds: Vec::new(), until_ms: 9 };
        self.apply(Command::internal(1, Internal::StartMaintenance(Box::new(host))));
        self.repair.look_at_server(cs, &self.state);
    }

    fn set_lead_rate(&mut self, rate: &str) {
        let reply = self.ask(Op::SetConfig { key: config::LEAD_RATE.into(), value: rate.into() });
        assert_eq!(reply, Reply::Wire(MdsReply::Done));
    }
}

#[test]
fn a_tebibyte_follows_within_a_minute_in_few_entries_and_without_a_copy() {
    let (mut b, cs, file) = Bench::after_migration(16_384);
    assert_eq!(b.write_for(&[file], 35), [512; 32]);
    assert_eq!((b.led_by(cs[2]), b.repair.primaries_moved(), b.copies()), (16_384, 16_384, 0));
    let next_is_first = b.views().iter().filter(|view| view.replicas[1].0 == cs[0]).count();
    assert_eq!(next_is_first, 8192, "if the writer's host fails, both others take over");
    assert!(b.write_for(&[file], 20).is_empty());
}

#[test]
fn the_files_of_a_host_share_its_rate_and_a_large_one_holds_up_no_other() {
    let (mut b, cs, large) = Bench::after_migration(1000);
    let small = b.file("small", &vec![cs[..3].to_vec(); 25]);
    b.set_lead_rate("20");
    assert_eq!(b.write_for(&[large, small], 20), [10; 10]);
    assert!(b.state.chunks_of(small, 0).all(|view| view.primary() == Some(cs[2])));
    b.set_lead_rate("off");
    assert!(b.write_for(&[large, small], 20).is_empty());
}

#[test]
fn no_lead_moves_against_a_reason() {
    type Arrange = fn(&mut Bench, &[CsId], FileId);
    let cases: [(&str, Arrange); 9] = [
        ("turned off", |b, _, _| b.set_lead_rate("0")),
        ("closed", |b, _, file| b.close(file)),
        ("no replica on the host", |b, cs, _| b.register(cs[2], 3, "", 0)),
        ("the primary is on the host", |b, cs, _| b.put_beside_writer(cs[0], 0)),
        ("another tier", |b, cs, _| b.put_beside_writer(cs[2], 1)),
        ("draining", |b, cs, _| b.drain(cs[2], true)),
        ("in maintenance", |b, cs, _| b.begin_maintenance(cs[2])),
        ("down", |b, cs, _| b.disconnect(cs[2])),
        ("a broken path", |b, cs, _| b.repair.could_not_fill(cs[2], cs[1], b.now)),
    ];
    for (case, arrange) in cases {
        let (mut b, cs, file) = Bench::after_migration(10);
        // Otherwise repair would take the replica away before the primary role could move.
        b.may_place = false;
        arrange(&mut b, &cs, file);
        b.write_for(&[file], 60);
        assert_eq!(b.repair.primaries_moved(), 0, "{case}");
    }
    let (mut b, _, file) = Bench::after_migration(10);
    assert!(b.write_for(&[file], 10).is_empty() && b.write_for(&[], 60).is_empty(), "a short burst");
}

#[test]
fn the_lead_follows_a_guest_whose_last_host_is_in_maintenance_or_down() {
    for leave in [Bench::begin_maintenance, Bench::disconnect] {
        let (mut b, cs, file) = Bench::after_migration(10);
        b.may_place = false;
        leave(&mut b, cs[0]);
        b.write_for(&[file], 40);
        assert_eq!((b.led_by(cs[2]), b.repair.primaries_moved()), (10, 5));
    }
}

#[test]
fn a_server_that_was_slow_gets_the_lead_only_after_five_good_minutes() {
    let (mut b, cs, file) = Bench::after_migration(10);
    b.write_for(&[file], 20);
    b.find_slow(cs[2]);
    b.repair.look_at_server(cs[2], &b.state);
    b.write_for(&[file], 350);
    assert!(b.is_whole());
    assert_eq!((b.led_by(cs[2]), b.repair.primaries_moved()), (0, 10));
    b.write_for(&[file], 20);
    assert_eq!(b.led_by(cs[2]), 10);
}

#[test]
fn the_leads_of_a_large_family_stay_with_their_writers() {
    let (mut b, cs) = Bench::of_today(3, 1);
    b.put_beside_writer(cs[2], 0);
    let template = b.template(1);
    let guests: Vec<FileId> = (0..30).map(|_| b.guest(template)).collect();
    b.write_for(&guests, 30);
    assert!(b.led_by(cs[2]) >= 30);
    assert!(b.write_for(&guests, 60).is_empty());
    guests.iter().for_each(|guest| b.close(*guest));
    b.write_for(&[], 60);
    assert!(b.led_by(cs[2]) <= 12, "without writers they are spread again");
}
