//! Every condition of a server against every purpose. The expected answers are the table in the docs.

use super::*;
use crate::master::chunks::repair::tests::Bench;
use crate::state::{Command, Internal, Maintenance};

const DOCS: &str = include_str!("../../../../../docs/internals/failures.md");

fn bring_about(b: &mut Bench, cs: CsId, condition: &str) {
    match condition {
        "well" => {}
        "not yet heard by a new master" => b.registry = CsRegistry::new(b.now),
        "late with heartbeats" => b.now = b.now.after(Duration::from_secs(2)),
        "suspected" => _ = b.registry.exclusions.suspect(cs, b.now),
        "slow" => b.find_slow(cs),
        "stalled" => _ = b.registry.exclusions.proved(cs, health::Cause::DiskHangs, &b.state, b.now),
        "away" => b.disconnect(cs),
        "back" => b.connect(cs),
        "for long" => _ = b.iterations(550),
        "crashing" => {
            ["away", "for long", "back", "away", "back"].iter().for_each(|step| bring_about(b, cs, step))
        }
        "leaving" => b.drain(cs, true),
        "in maintenance" => {
            let host = Maintenance { host: "h1".into(), cs: vec![cs], mds: Vec::new(), until_ms: 9 };
            b.apply(Command::internal(1, Internal::StartMaintenance(Box::new(host))));
        }
        _ => panic!("the table has the unknown condition '{condition}'"),
    }
}

fn answers(f: Fitness<'_>) -> [&'static str; 6] {
    let first =
        |words: &[(bool, &'static str)], other| words.iter().find(|word| word.0).map_or(other, |word| word.1);
    let takes = [
        (f.takes_copies(), "all"),
        (f.takes_new_chunks(), "new chunks"),
        (f.is_last_resort(), "last resort"),
    ];
    [
        ["active", "inactive", "offline"][f.shown() as usize],
        ["counts", "waited for", "given up"][f.of_data() as usize],
        ["uses it", "waits", "rebuilds"][f.for_repair() as usize],
        first(&[(f.serves_chunk(ChunkId(1)), "serves"), (f.fails_chunk(ChunkId(1)), "fails")], "undecided"),
        first(&takes, "nothing"),
        first(&[(f.must_leave_sets(), "below the minimum"), (f.is_excluded(), "to the minimum")], "no"),
    ]
}

#[test]
fn each_condition_gives_the_answers_that_the_docs_show() {
    let table = DOCS.lines().skip_while(|line| !line.starts_with("| the server is | `stat` |")).skip(2);
    let rows = Vec::from_iter(table.take_while(|line| line.starts_with('|')));
    assert_eq!(rows.len(), 16);
    for row in rows {
        let cells = Vec::from_iter(row.trim_matches('|').split('|').map(str::trim));
        let mut b = Bench::new();
        let cs = b.server(1, "");
        b.iterations(150); // The master's grace time passes.
        cells[0].split(", ").for_each(|condition| bring_about(&mut b, cs, condition));
        assert_eq!(answers(b.fitness(cs))[..], cells[1..], "{}", cells[0]);
    }
}
