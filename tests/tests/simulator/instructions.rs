//! Counts the instructions of small requests: callgrind gives the same result on every machine, however busy it is. A
//! change that makes the code of servers or client more expensive fails here.
//!
//! The code runs in the simulator, so the kernel is not counted. `perf/guard.sh` compares the time of real servers.

use pstorage_tests::debian::Debian;
use pstorage_tests::processes::{Dir, skipped};
use pstorage_tests::simulator::{Request, steady};
use std::process::Command;

/// The nodes whose instructions are counted.
const NODES: [&str; 2] = ["engine::node::CsShard", "client::core::ClientCore"];
/// Most instructions of a request there (all three chunk servers together), with rustc 1.95 in the build of
/// `cargo xtask test`, which has debug assertions. The client's are those of its control node; lanes take a shorter path.
/// A shard's include two levels of fair shares, of the file and of the client.
const MOST: [(Request, [u64; NODES.len()]); 2] =
    [(Request::Read, [18_200, 19_200]), (Request::Write, [132_500, 21_500])];
/// Requests that warm the cluster up, and those that are counted after them.
const WARM_UP: u64 = 200;
const COUNTED: u64 = 1000;

#[test]
fn small_requests_cost_no_more_instructions_than_they_did() {
    if option_env!("CARGO_INCREMENTAL") != Some("0") || !cfg!(debug_assertions) {
        return skipped(
            "the budgets are for the dev profile with CARGO_INCREMENTAL=0, as 'cargo xtask test' builds it",
        );
    }
    let valgrind = match Debian::with(&["valgrind"]) {
        Ok(debian) => debian,
        Err(why) => return skipped(&format!("there is no valgrind: {why}")),
    };
    let dir = Dir::new("instructions");
    let run = |request: Request| {
        let file = dir.path(&format!("{request:?}"));
        let own = std::env::current_exe().expect("this program is a file");
        shell(&format!(
            "REQUEST={request:?} {} --tool=callgrind '--zero-before=*begin_counting*' --callgrind-out-file={file} \
             {} --ignored --exact instructions::work",
            valgrind.command("valgrind"),
            own.display()
        ));
        let list = shell(&format!(
            "{} --inclusive=yes --threshold=100 {file}",
            valgrind.command("callgrind_annotate")
        ));
        NODES.map(|node| inclusive(&list, &format!("<{node} as base::node::Node>::handle [")))
    };
    // Run all at once, as each keeps one core busy for long.
    let counted = std::thread::scope(|scope| {
        let run = &run;
        let runs = MOST.map(|(request, _)| scope.spawn(move || run(request)));
        runs.map(|run| run.join().expect("it is counted"))
    });
    let mut excesses = Vec::new();
    for ((request, most), totals) in MOST.into_iter().zip(counted) {
        for n in 0..NODES.len() {
            let (node, cost) = (NODES[n], totals[n] / COUNTED);
            let line =
                format!("{request:?} of 4 KiB takes {cost} instructions in {node}, and may take {}", most[n]);
            println!("{line}");
            excesses.extend((cost > most[n]).then_some(line));
        }
    }
    assert!(
        excesses.is_empty(),
        "see what became dearer (callgrind_annotate), or say here why it has to be: {excesses:#?}"
    );
}

/// The work that is counted; the test above runs it.
#[test]
#[ignore = "for the test above"]
fn work() {
    let request = match std::env::var("REQUEST").as_deref() {
        Ok("Read") => Request::Read,
        _ => Request::Write,
    };
    let before = |n| {
        if n == WARM_UP {
            begin_counting();
        }
    };
    steady(request, WARM_UP + COUNTED, &before).expect("it works without faults");
}

/// Callgrind resets its counters when this is called.
#[inline(never)]
fn begin_counting() {
    println!("counting");
}

/// The count at the beginning of the line that names a function.
fn inclusive(list: &str, function: &str) -> u64 {
    let line = list.lines().find(|line| line.contains(function));
    let count = line.and_then(|line| line.split_whitespace().next()).map(|count| count.replace(',', ""));
    count
        .and_then(|count| count.parse().ok())
        .unwrap_or_else(|| panic!("{function} is not in the list:\n{list}"))
}

fn shell(command: &str) -> String {
    let ended = Command::new("sh").args(["-c", command]).output().expect("a shell");
    let said = String::from_utf8_lossy(&ended.stdout).into_owned();
    assert!(ended.status.success(), "{command}: {said}{}", String::from_utf8_lossy(&ended.stderr));
    said
}
