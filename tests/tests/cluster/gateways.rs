//! Several gateways for one iSCSI target: initiators use all of them, even while some fail.

use super::iscsi::{Ending, Gateway, Initiator, blocks, cluster, keys, reserve_out};
use crate::common::{Cluster, free_ports, halt, pattern, wait_until};
use pstorage_tests::registers::{CELL_BYTES, History, cell, value_of};
use shards::Timestamp;
use shards::sim::Rng;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_GROUPS: [u8; 12] = [0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0];

const READ_KEYS: [u8; 10] = [0x5e, 0, 0, 0, 0, 0, 0, 0, 64, 0];

/// A target that is started on both hosts, one of which is the owner.
fn both<'a>(c: &'a Cluster, size: &str) -> ([Gateway<'a>; 2], [u16; 2], String) {
    let ports = [free_ports(), free_ports()];
    let gateways = [Gateway::start(c, "a"), Gateway::start(c, "b")];
    let [a, b] = &gateways;
    let portal = |n: usize| format!("127.0.0.1:{}", ports[n]);
    let iqn = a.admin(&["create", "-n", "vm1", "-s", size, "-a", &portal(0)]).trim().to_string();
    a.admin(&["start", "--open", "-t", &iqn]);
    b.admin(&["register", "-t", &iqn, "-a", &portal(1)]);
    b.admin(&["start", "-t", &iqn]);
    (gateways, ports, iqn)
}

fn owner(gateway: &Gateway) -> Option<String> {
    let list: serde_json::Value = serde_json::from_str(&gateway.admin(&["--json", "list"])).expect("JSON");
    list[0]["owner"].as_str().map(String::from)
}

/// Logs in once the target has an owner.
fn login(port: u16, name: &str, iqn: &str) -> Initiator {
    let mut session = None;
    wait_until("a login", TIMEOUT, || {
        session = Initiator::login(port, name, iqn, None).ok();
        session.is_some()
    });
    session.expect("waited for")
}

/// Runs a command, and repeats it while it only reports unit attentions.
pub fn told(initiator: &mut Initiator, cdb: &[u8], out: &[u8], room: usize) -> Ending {
    loop {
        let ending = initiator.command(cdb, out, room);
        if (ending.status, ending.sense_key) != (2, 6) {
            return ending;
        }
    }
}

#[test]
fn initiators_reach_a_target_by_every_gateway() {
    let c = cluster("iscsi-ways");
    let ([a, mut b], ports, iqn) = both(&c, "64M");
    assert_eq!(owner(&a).as_deref(), Some("a"));
    let list = a.admin(&["list"]);
    assert!(list.contains("OWNER") && ports.iter().all(|port| list.contains(&format!(":{port}"))), "{list}");
    a.refused(&["unregister", "-t", &iqn], &["started on host a"]);
    a.refused(&["delete", "-t", &iqn], &["started on host a, b"]);
    b.refused(&["lun-grow", "-t", &iqn, "-l", "0", "-s", "128M"], &["host a", "there"]);

    let name = "iqn.2026-11.test:i";
    let [mut by_a, mut by_b] = ports.map(|port| login(port, name, &iqn));
    by_a.write(0, &pattern(1, 16)).expect("acknowledged").ok();
    assert!(by_b.read(0, 16 * 4096) == pattern(1, 16));
    by_b.write(8, &pattern(2, 1)).expect("acknowledged").ok();
    by_a.write(8, &pattern(3, 1)).expect("acknowledged").ok();
    assert!(by_b.read(8, 4096) == pattern(3, 1), "written in turns");
    // The path through the owner is the optimized one; each path says which one it is.
    let groups = told(&mut by_b, &REPORT_GROUPS, &[], 64).ok();
    assert_eq!((groups.len(), groups[4], groups[7], groups[16], groups[19]), (28, 0, 1, 1, 2), "{groups:?}");
    for (n, session) in [&mut by_a, &mut by_b].into_iter().enumerate() {
        let names = session.command(&[0x12, 1, 0x83, 0, 255, 0], &[], 255).ok();
        assert!(names.windows(8).any(|w| w == [0x51, 0x95, 0, 4, 0, 0, 0, n as u8 + 1]), "{names:?}");
    }
    // A reservation through one path keeps other initiators out on all paths.
    by_b.command(&reserve_out(6, 0), &keys(0, 77), 0).ok();
    by_b.command(&reserve_out(1, 5), &keys(77, 0), 0).ok();
    let mut other = login(ports[0], "iqn.2026-11.test:other", &iqn);
    assert_eq!(other.write(0, &[1; 512]).expect("answered").status, 0x18, "a reservation conflict");
    let state = b.admin(&["state"]);
    assert!(state.contains("1 forwarded"), "{state}");

    // Kill the owner: the other gateway takes the files, and the reservation still holds.
    drop((by_a, by_b, other));
    drop(a);
    let killed = Instant::now();
    let mut by_b = login(ports[1], name, &iqn);
    println!("the other gateway took over in {:?}", killed.elapsed());
    assert!(by_b.read(8, 4096) == pattern(3, 1));
    let mut other = login(ports[1], "iqn.2026-11.test:other", &iqn);
    assert_eq!(other.write(0, &[1; 512]).expect("answered").status, 0x18, "a reservation conflict");
    assert_eq!(owner(&b).as_deref(), Some("b"));

    // The first gateway is back, and passes initiators on. Then the other one ends, and the first becomes the owner.
    let a = Gateway::start(&c, "a");
    let mut by_a = login(ports[0], name, &iqn);
    by_b.write(0, &pattern(4, 1)).expect("acknowledged").ok();
    assert!(told(&mut by_a, &blocks(0x28, 0, 4096), &[], 4096).ok() == pattern(4, 1));
    assert_eq!(owner(&a).as_deref(), Some("b"));
    b.process.signal("-TERM");
    wait_until("the end", TIMEOUT, || b.process.0.try_wait().expect("it can be waited for").is_some());
    let mut by_a = login(ports[0], name, &iqn);
    assert!(by_a.read(0, 4096) == pattern(4, 1));
    assert_eq!(owner(&a).as_deref(), Some("a"));

    // Unregister a host that does not come back.
    a.refused(&["unregister", "-t", &iqn, "--host", "b"], &["started on host b", "-f --host b"]);
    a.admin(&["unregister", "-t", &iqn, "--host", "b", "-f"]);
    a.admin(&["stop", "-t", &iqn]);
    a.admin(&["delete", "-t", &iqn]);
    c.check();
}

/// Stands in for the network to `to`. Returns its address, and the bytes that have passed it in each direction.
fn relay(to: String) -> (String, Arc<Mutex<[Vec<u8>; 2]>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let passed = Arc::new(Mutex::new([Vec::new(), Vec::new()]));
    let all = passed.clone();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&to) else { return };
            for (direction, ends) in [[&near, &far], [&far, &near]].into_iter().enumerate() {
                let [mut from, mut into] = ends.map(|end| end.try_clone().expect("a descriptor"));
                let all = all.clone();
                std::thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        all.lock().unwrap()[direction].extend_from_slice(&bytes[..count]);
                        let _ = into.write_all(&bytes[..count]); // The other direction notices the end.
                    }
                    let _ = into.shutdown(Shutdown::Both);
                });
            }
        }
    });
    (address, passed)
}

#[test]
fn nothing_is_readable_between_gateways() {
    let c = cluster("iscsi-tls");
    let (a, b) = (Gateway::start(&c, "a"), Gateway::start(&c, "b"));
    let (_, iqn) = crate::iscsi_rules::serve(&a, "16M");
    // The other gateway finds the owner by this record.
    let (cluster, name) = (crate::small_files::other(&c), "trusted.iscsi.owner".to_string());
    let file = cluster.stat(&format!("/iscsi/{iqn}")).expect("it exists").file;
    let stored = cluster.mds(wire::ask::GetXattr { file, name: name.clone() }).expect("a record");
    let stored = String::from_utf8(stored).expect("JSON");
    let field = |key: &str| {
        let (_, rest) = stored.split_once(&format!("\"{key}\":")).expect("the field");
        rest.split([',', '}']).next().expect("its value").trim_matches('"').to_string()
    };
    let (address, passed) = relay(field("address"));
    let (client, value) = (Default::default(), stored.replace(&field("address"), &address).into_bytes());
    let set = wire::ask::SetXattr { client, file, name, value, create_only: false, replace_only: true };
    cluster.mds(set).expect("stored");
    cluster.close().expect("closed");

    let port = free_ports();
    b.admin(&["register", "-t", &iqn, "-a", &format!("127.0.0.1:{port}")]);
    b.admin(&["start", "-t", &iqn]);
    let (initiator, mark) = ("iqn.2026-11.test:i", "what a guest has");
    let data = mark.repeat(8192).into_bytes();
    let mut guest = login(port, initiator, &iqn);
    guest.write(0, &data).expect("acknowledged").ok();
    assert!(guest.read(0, data.len()) == data);
    guest.log_out();
    for bytes in passed.lock().unwrap().iter() {
        assert!(bytes.len() > data.len(), "the data has taken another way");
        for secret in [mark, initiator, &field("token")] {
            assert!(!bytes.windows(secret.len()).any(|seen| seen == secret.as_bytes()), "{secret}");
        }
    }
}

/// An initiator gives up a write and a registration, and repeats them through another gateway. The first copies, still
/// in the buffers of a gateway that hung, must not take effect.
#[test]
fn a_write_that_was_given_up_does_not_come_late() {
    let c = cluster("iscsi-late");
    let ([a, b], ports, iqn) = both(&c, "16M");
    let name = "iqn.2026-11.test:i";
    let mut by_a = login(ports[0], name, &iqn);
    // The gateway sees the end of one connection. That of the other is lost: it stays open, but nobody answers there.
    let [mut closed, mut forgotten] =
        [1, 2].map(|isid| Initiator::login_as(isid, TIMEOUT, ports[1], name, &iqn, None).expect("let in"));
    halt(b.process.0.id());
    closed.begin(&blocks(0x2a, 0, 4096), &pattern(1, 1), 0);
    forgotten.begin(&blocks(0x2a, 8, 4096), &pattern(1, 1), 0);
    forgotten.begin(&reserve_out(6, 0), &keys(0, 11), 0);
    drop(closed);
    by_a.command(&reserve_out(6, 0), &keys(0, 77), 0).ok();
    for value in [1, 2] {
        by_a.write(0, &pattern(value, 2)).expect("acknowledged").ok();
    }
    b.process.signal("-CONT");
    wait_until("the passages to end", TIMEOUT, || !b.admin(&["state"]).contains("forwarded"));
    let mut again = Initiator::login_as(3, TIMEOUT, ports[0], name, &iqn, None).expect("let in");
    assert!(again.read(0, 8192) == pattern(2, 2), "a write came late");
    let registered = told(&mut again, &READ_KEYS, &[], 64).ok();
    assert_eq!((registered.len(), registered[15]), (16, 77), "a registration came late: {registered:?}");
    drop(a);
    c.check();
}

const CELLS: u32 = 64;
const MAX_WRITE_CELLS: u64 = 8;
const INITIATORS: u64 = 4;
/// An initiator that gets no answer for this long uses another path.
const ANSWER_TIME: Duration = Duration::from_millis(1500);

/// Several initiators write and read the same blocks, and record what they see.
struct Registers {
    iqn: String,
    ports: [u16; 2],
    began: Instant,
    history: Mutex<History>,
    next_value: AtomicU64,
    ends: AtomicBool,
}

impl Registers {
    fn now(&self) -> Timestamp {
        Timestamp(1_000_000_000 + self.began.elapsed().as_nanos() as u64)
    }

    fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.history.lock().expect("no panic under this lock")
    }

    /// Reads and writes through two paths until the end. Repeats what got no answer until it is acknowledged.
    fn initiator(&self, number: u64) {
        let name = format!("iqn.2026-11.test:i{number}");
        let mut rng = Rng::new(number);
        let mut sessions = [None, None];
        let mut given_up: Vec<u64> = Vec::new();
        let mut cells = 0..1;
        let mut done_at = Instant::now();
        while !self.ends.load(Relaxed) || !given_up.is_empty() {
            assert!(done_at.elapsed() < TIMEOUT, "{name} gets no answer by any way");
            let way = rng.below(2) as usize;
            let session = &mut sessions[way];
            if session.is_none() {
                // Each session has its own ISID, so none replaces one that is still in a buffer.
                *session = Initiator::login_as(
                    rng.below(256) as u8,
                    ANSWER_TIME,
                    self.ports[way],
                    &name,
                    &self.iqn,
                    None,
                )
                .ok();
            }
            let Some(initiator) = session else {
                std::thread::sleep(Duration::from_millis(20));
                continue;
            };
            if given_up.is_empty() {
                let first = rng.below(CELLS.into()) as u32;
                cells = first..CELLS.min(first + rng.between(1, MAX_WRITE_CELLS) as u32);
            }
            let is_answered = match given_up.is_empty() && rng.one_in(2) {
                true => self.read(initiator, &cells),
                false => self.write(initiator, &cells, &mut given_up),
            };
            match is_answered {
                true => done_at = Instant::now(),
                false => *session = None,
            }
        }
    }

    fn read(&self, initiator: &mut Initiator, cells: &Range<u32>) -> bool {
        let bytes = cells.len() * CELL_BYTES;
        let start = self.now();
        let Ok(ending) = initiator.try_command(&blocks(0x28, cells.start, bytes), &[], bytes) else {
            return false;
        };
        let end = self.now();
        if ending.status == 0 {
            let values = ending.data.chunks(CELL_BYTES).zip(cells.clone());
            let values =
                values.map(|(bytes, at)| value_of(bytes, 0, at).unwrap_or_else(|why| panic!("{why}")));
            let values = values.collect();
            self.history().read(cells.start, values, start, end);
        }
        // It may be a unit attention.
        ending.status == 0 || ending.sense_key == 6
    }

    fn write(&self, initiator: &mut Initiator, cells: &Range<u32>, given_up: &mut Vec<u64>) -> bool {
        let value = self.next_value.fetch_add(1, Relaxed);
        let data: Vec<u8> = cells.clone().flat_map(|at| cell(value, 0, at)).collect();
        self.history().begin_write(value, cells.clone(), self.now());
        let ending = initiator.write(cells.start, &data);
        let end = self.now();
        let mut history = self.history();
        match ending {
            Ok(ending) if ending.status == 0 => {
                history.end_write(value, end);
                given_up.drain(..).for_each(|earlier| history.give_up(earlier, end));
                true
            }
            Ok(ending) if ending.sense_key == 6 => {
                history.give_up(value, end);
                true
            }
            _ => {
                given_up.push(value);
                false
            }
        }
    }
}

/// Four initiators over two gateways, which are killed and stopped in turn.
fn registers(name: &str, time: Duration) {
    let c = cluster(name);
    let (gateways, ports, iqn) = both(&c, "16M");
    let registers = Registers {
        iqn,
        ports,
        began: Instant::now(),
        history: Mutex::default(),
        next_value: AtomicU64::new(1),
        ends: AtomicBool::new(false),
    };
    let mut gateways = gateways.map(Some);
    let (mut kills, mut stops) = (0, 0);
    std::thread::scope(|scope| {
        let initiators: Vec<_> = (1..=INITIATORS)
            .map(|n| {
                scope.spawn({
                    let registers = &registers;
                    move || registers.initiator(n)
                })
            })
            .collect();
        let mut rng = Rng::new(std::process::id().into());
        let pause = |rng: &mut Rng, least_ms: u64, most_ms: u64| {
            std::thread::sleep(Duration::from_millis(rng.between(least_ms, most_ms)));
        };
        while registers.began.elapsed() < time && !initiators.iter().any(|thread| thread.is_finished()) {
            pause(&mut rng, 500, 1500);
            // Either the owner or the other gateway: both cases matter.
            let n = rng.below(2) as usize;
            if rng.below(5) < 3 {
                let stopped = gateways[n].as_ref().expect("it runs");
                halt(stopped.process.0.id());
                pause(&mut rng, 1000, 5000);
                stopped.process.signal("-CONT");
                stops += 1;
            } else {
                drop(gateways[n].take());
                pause(&mut rng, 200, 1200);
                gateways[n] = Some(Gateway::start(&c, ["a", "b"][n]));
                kills += 1;
            }
        }
        registers.ends.store(true, Relaxed);
    });
    let history = registers.history();
    let (writes, reads) = history.counts();
    println!("{writes} writes, {reads} reads, {kills} gateways killed, {stops} stopped");
    history.check().unwrap_or_else(|why| panic!("not linearizable: {why}"));
    assert!(writes > 0 && reads > 0 && kills + stops > 0);
    drop(gateways);
    c.check();
}

#[test]
fn what_initiators_see_by_several_gateways_is_one_history() {
    registers("iscsi-registers", Duration::from_secs(10));
}

/// `REGISTERS_SECONDS=600 cargo test -p pstorage-tests --test cluster -- --ignored --nocapture one_history_for_long`
#[test]
#[ignore = "takes as long as REGISTERS_SECONDS says, 120 s by default"]
fn one_history_for_long() {
    let seconds = std::env::var("REGISTERS_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(120);
    registers("iscsi-registers-long", Duration::from_secs(seconds));
}
