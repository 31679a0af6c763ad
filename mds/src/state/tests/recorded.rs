//! Logs that release 0.7 has recorded give the same replies, effects and digests, and states in which
//! [`State::verify`] finds nothing (`tests/fixtures/README.md`).
//!
//! ```sh
//! cargo test -p mds --lib recorded
//! PSTORAGE_LOGS=/absolute/dir PSTORAGE_LOG=rollback cargo test -p mds --lib recorded
//! ```
//!
//! `PSTORAGE_LOGS` names another directory of `*.zst` files. `PSTORAGE_LOG` selects the logs whose names contain it.

use crate::state::{Command, Outcome, Rebirth, State, StateReader};
use shards::text::unhex;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::str::FromStr;
use wire::{ClusterId, FeatureLevel, MdsId};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/logs");
/// One mistake shows in many logs.
const MAX_SHOWN: usize = 10;
/// A state with no more files and chunks is verified after each step, and a larger one with each digest.
const FEW_ROWS: u64 = 100;

#[derive(Default)]
struct Replay {
    state: State,
    /// The blocks for the next `load` or `recover`.
    snapshot: StateReader,
    /// The command at the state's index, unless a snapshot or a recovery has led there.
    command: Option<Command>,
    digest_compared_at: u64,
}

impl Replay {
    fn follow(&mut self, line: &str) -> Result<(), String> {
        let (kind, fields) = line.split_once(' ').unwrap_or((line, ""));
        match kind {
            "block" => self.snapshot.take(&bytes(fields)).map_err(|why| why.to_string())?,
            "load" => self.state = self.take_snapshot()?,
            "entry" => self.apply(fields)?,
            "tick" => self.state.advance_backlogs(),
            "recover" => self.recover(fields)?,
            "digest" => self.compare_digest(fields)?,
            _ => return Err(format!("a line begins with '{kind}'")),
        }
        let is_small = self.state.namespace().file_count() + self.state.chunks().count() <= FEW_ROWS;
        if kind == "digest" || kind != "block" && is_small {
            self.verify()?;
        }
        Ok(())
    }

    fn verify(&self) -> Result<(), String> {
        let violations: Vec<String> =
            self.state.verify().iter().take(MAX_SHOWN).map(ToString::to_string).collect();
        if violations.is_empty() {
            return Ok(());
        }
        Err(format!("the state is inconsistent\n  {}", violations.join("\n  ")))
    }

    fn take_snapshot(&mut self) -> Result<State, String> {
        self.command = None;
        std::mem::take(&mut self.snapshot).finish().map_err(|why| why.to_string())
    }

    fn apply(&mut self, fields: &str) -> Result<(), String> {
        let [index, command, recorded] = split(fields);
        let command = self.command.insert(Command::decode(&bytes(command)).map_err(|why| why.to_string())?);
        let Outcome { reply, effects, .. } = self.state.apply(parse(index), command);
        compare("the reply or the effects differ", recorded, &as_recorded(&format!("{reply:?} {effects:?}")))
    }

    fn recover(&mut self, fields: &str) -> Result<(), String> {
        let [index, id, addr, raft_addr, now_ms, copy_time_ms, random, knows_deletions, recorded] =
            split(fields);
        // The recording release raises a copy to level 3, and marks a new identity as that of an upgraded cluster.
        let mut cluster_id = ClusterId(unhex(random).expect("16 bytes"));
        cluster_id.0[15] |= 1;
        let rebirth = Rebirth {
            id: (id != "0").then(|| MdsId(parse(id))),
            addr: parse(addr),
            raft_addr: parse(raft_addr),
            now_ms: parse(now_ms),
            copy_time_ms: parse(copy_time_ms),
            least_level: FeatureLevel::L3,
            cluster_id,
            knows_deletions: parse(knows_deletions),
        };
        let committed = self.take_snapshot()?;
        let id = self.state.recover(parse(index), &rebirth, &committed);
        compare("the recovered server's number differs", recorded, &id.to_string())
    }

    fn compare_digest(&mut self, recorded: &str) -> Result<(), String> {
        let since = std::mem::replace(&mut self.digest_compared_at, self.state.applied());
        let what = format!("the digest differs, and was last compared at index {since}");
        compare(&what, recorded, &self.state.digest().to_string())
    }
}

/// The recording release has no `per-domain`, no chunk that lacks domains, and another name for a chunk's policy.
fn as_recorded(outcome: &str) -> String {
    outcome
        .replace(": Policy {", ": ReplicaPolicy {")
        .replace(", per_domain: 0 }", " }")
        .replace(", lacks_domains: false }", " }")
}

fn split<const N: usize>(fields: &str) -> [&str; N] {
    fields.splitn(N, ' ').collect::<Vec<_>>().try_into().expect("the line has all its fields")
}

fn parse<T: FromStr>(field: &str) -> T {
    field.parse().unwrap_or_else(|_| panic!("the field '{field}' is malformed"))
}

fn bytes(field: &str) -> Vec<u8> {
    unhex(field).expect("hexadecimal")
}

fn compare(what: &str, recorded: &str, found: &str) -> Result<(), String> {
    if recorded == found {
        return Ok(());
    }
    Err(format!("{what}\n  recorded: {recorded}\n  found:    {found}"))
}

/// Describes the first difference.
fn replay(name: &str, lines: &str) -> Result<(), String> {
    let mut replay = Replay::default();
    let followed = catch_unwind(AssertUnwindSafe(|| lines.lines().try_for_each(|line| replay.follow(line))));
    followed.unwrap_or_else(|_| Err("a panic".into())).map_err(|why| {
        let step =
            replay.command.map_or("none: a snapshot or a recovery".into(), |command| format!("{command:?}"));
        format!("log {name}, index {}: {why}\n  command:  {step}", replay.state.applied())
    })
}

#[test]
fn recorded_logs_give_the_same_replies_effects_and_digests() {
    let dir = std::env::var("PSTORAGE_LOGS").unwrap_or_else(|_| FIXTURES.into());
    let wanted = std::env::var("PSTORAGE_LOG").unwrap_or_default();
    let listed = fs::read_dir(&dir).unwrap_or_else(|error| panic!("{dir}: {error}"));
    let mut files: Vec<PathBuf> = listed.map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "zst"));
    files.sort();
    let mut logs = 0;
    let mut failures = Vec::new();
    for file in files {
        let text = String::from_utf8(zstd::decode_all(File::open(file).unwrap()).unwrap()).unwrap();
        for log in text.strip_prefix("log ").expect("a log begins the file").split("\nlog ") {
            let (name, lines) = log.split_once('\n').expect("a log has lines");
            if name.contains(&wanted) {
                logs += 1;
                failures.extend(replay(name, lines).err());
            }
        }
    }
    assert!(logs > 0, "{dir} has no such log");
    let shown = failures[..failures.len().min(MAX_SHOWN)].join("\n\n");
    assert!(failures.is_empty(), "{} of {logs} logs fail:\n\n{shown}", failures.len());
}
