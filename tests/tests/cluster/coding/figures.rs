//! What `encoding=4+2` costs beside three replicas, as ratios in one run.

use super::{BLOCK, LONG, MIB, ask, connect, destroy, encode, progress, remove, used_bytes};
use crate::common::{Cluster, Dir, wait_until};
use client::{LaneHandle, Request, Volume};
use shards::Buf;
use shards::sim::Rng;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use wire::coding::CodingRequest;

const TURN: Duration = Duration::from_millis(500);
const TURNS: usize = 5;
const CHUNK: u64 = wire::DEFAULT_CHUNK_BYTES as u64;

#[derive(Clone, Copy)]
enum Load {
    Read,
    /// In a fifth of each chunk, so that none is thawed.
    Write,
    /// 1 MiB, in order.
    Scan,
}

/// The sorted latencies of one turn at depth 1.
fn turn(lane: &LaneHandle, volume: &Volume, load: Load) -> Vec<Duration> {
    let ((tell, hear), size, block) = (channel(), volume.size(), Buf::from_slice(&[5; BLOCK]));
    let (began, mut sent, mut took) = (Instant::now(), Instant::now(), Vec::new());
    let (mut rng, mut at) = (Rng::new(wire::crc(format!("{began:?}").as_bytes()).into()), 0);
    let batches = move |results: &[client::Result<client::Outcome>], requests: &mut Vec<Request>| {
        took.extend(results.iter().map(|result| result.as_ref().map(|_| sent.elapsed()).expect("done")));
        if began.elapsed() >= TURN {
            return tell.send(std::mem::take(&mut took)).expect("the turn is awaited");
        }
        let (chunk, block_in) = (rng.below(size / CHUNK) * CHUNK, |part: u64, rng: &mut Rng| {
            rng.below(CHUNK / part / 4096) * 4096
        });
        at = (at + MIB as u64) % size;
        requests.push(match load {
            Load::Read => Request::Read { offset: chunk + block_in(1, &mut rng), len: BLOCK },
            Load::Write => Request::Write { offset: chunk + block_in(5, &mut rng), data: block.clone() },
            Load::Scan => Request::Read { offset: at, len: MIB },
        });
        sent = Instant::now();
    };
    pstorage_tests::front::run_on(lane, volume, Box::new(batches)).recv().expect("no request fails");
    let mut took = hear.recv().expect("the turn has ended");
    took.sort_unstable();
    took
}

fn median<T: Copy + PartialOrd>(mut values: Vec<T>) -> T {
    values.sort_by(|a, b| a.partial_cmp(b).expect("they are numbers"));
    values[values.len() / 2]
}

fn compare(what: &str, lane: &LaneHandle, replicated: &Volume, coded: &Volume, load: Load) {
    let rates =
        |_| [replicated, coded].map(|volume| turn(lane, volume, load).len() as f64 / TURN.as_secs_f64());
    let turns: Vec<[f64; 2]> = (0..=TURNS).map(rates).skip(1).collect();
    let [of_replicas, of_coded] = [0, 1].map(|nth| median(turns.iter().map(|rates| rates[nth]).collect()));
    println!("{what}: replicas {of_replicas:.0}/s, 4+2 {of_coded:.0}/s, ratio {:.2}", of_coded / of_replicas);
}

/// Of reads and of writes: the medians of the turns for as long as `lasts`.
fn p99(lane: &LaneHandle, volume: &Volume, lasts: &dyn Fn() -> bool) -> [Duration; 2] {
    let of_turn = |_| {
        [Load::Read, Load::Write].map(|load| turn(lane, volume, load)).map(|took| took[took.len() * 99 / 100])
    };
    let turns: Vec<[Duration; 2]> = (0..TURNS).map(of_turn).take_while(|_| lasts()).collect();
    assert!(!turns.is_empty(), "the background work ended too soon: use a larger image");
    [0, 1].map(|nth| median(turns.iter().map(|p99| p99[nth]).collect()))
}

fn print_p99(what: &str, idle: [Duration; 2], busy: [Duration; 2]) {
    for (kind, idle, busy) in [("reads", idle[0], busy[0]), ("writes", idle[1], busy[1])] {
        println!(
            "p99 of {kind} while {what}: {busy:.2?}, idle {idle:.2?}, ratio {:.2}",
            busy.div_duration_f64(idle)
        );
    }
}

/// `cargo test --release -p pstorage-tests --test cluster -- --ignored --nocapture coding::figures`
#[test]
#[ignore = "a measurement: it takes minutes and needs a quiet machine"]
fn what_coding_costs() {
    let mib: u64 = std::env::var("PSTORAGE_MIB").map_or(2048, |text| text.parse().expect("a number"));
    let c = Cluster { dir: Dir::on_disk("coding-figures") };
    c.up_with(&["--mds", "1", "--cs", "8", "--shards", "1", "--replicas", "3:2", "--capacity", "4G"]);
    for setting in ["cs.scrub.period=0", "mds.balance.margin=0"] {
        c.admin(&["set-config", setting]);
    }
    let client = connect(&c);
    let [replicated, coded] = ["replicated", "coded"].map(|name| {
        let volume = Volume::create(&client, name, mib * MIB as u64).expect("created");
        for nth in 0..mib {
            let data = Buf::from_slice(&crate::common::pattern(nth, MIB / BLOCK));
            volume.call(Request::Write { offset: nth * MIB as u64, data }).expect("filled");
        }
        volume
    });
    let lane = &client.lanes(1).expect("a lane")[0];
    let rest = || std::thread::sleep(Duration::from_secs(6));

    rest();
    let (idle, before) = (p99(lane, &replicated, &|| true), used_bytes(&c));
    c.admin(&["set-attr", "/coded", "encoding=4+2"]);
    ask(&client, "/coded", |file| CodingRequest::Encode { file });
    print_p99("sealing", idle, p99(lane, &replicated, &|| progress(&client, "/coded").pending > 0));
    let began = Instant::now();
    encode(&c, &client, "/coded", "4+2");
    println!("the rest was sealed in {:.1?}", began.elapsed());
    rest();
    println!(
        "space: {:.3} times the image",
        (used_bytes(&c) - before / 2) as f64 / (mib as f64 * MIB as f64)
    );

    compare("4 KiB random read", lane, &replicated, &coded, Load::Read);
    compare("1 MiB sequential read", lane, &replicated, &coded, Load::Scan);
    destroy(&c, &[1]);
    compare("4 KiB random read with one server lost", lane, &replicated, &coded, Load::Read);

    // Only fragments and overlays are to be rebuilt.
    c.admin(&["set-attr", "/replicated", "replicas=2:2"]);
    rest();
    let idle = p99(lane, &replicated, &|| true);
    remove(&c, &[1]);
    let is_rebuilding = || c.json(&["stat"])["chunks"]["replicating"].as_u64() > Some(0);
    print_p99("rebuilding", idle, p99(lane, &replicated, &is_rebuilding));
    c.admin(&["set-attr", "/replicated", "replicas=3:2"]);
    c.wait_healthy();
    wait_until("all is rebuilt", LONG, || !is_rebuilding());

    rest();
    compare("4 KiB random write", lane, &replicated, &coded, Load::Write);
    assert_eq!(progress(&client, "/coded").coded, mib * MIB as u64 / CHUNK, "nothing was thawed");
}
