//! A command that is killed at any of its changes to a file can be repeated.

use crate::common::{Bare, programs, run_command, skipped};
use pstorage_tests::debian::Debian;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// The beginnings of the names of system calls, which differ between processors: `unlink` or `unlinkat`.
const CHANGES: [&str; 6] = ["mkdir", "write", "fallocate", "fsync", "rename", "unlink"];
/// What a shell makes of `SIGKILL`.
const KILLED: i32 = 137;

/// Kills the command as it enters the `nth` call of a kind. False if it has succeeded with fewer.
fn is_killed_at(strace: &Debian, call: &str, nth: u32, args: &[&str]) -> bool {
    let line = format!(
        "{} -o /dev/null -e trace=/^{call} -e inject=/^{call}:signal=KILL:when={nth} \"$@\"; exit $?",
        strace.command("strace")
    );
    let pstorage = programs().join("pstorage");
    let ended = run_command(Command::new("sh").args(["-c", &line, "sh"]).arg(pstorage).args(args));
    assert!([0, KILLED].contains(&ended.code), "{}", ended.text);
    ended.code == KILLED
}

#[test]
fn make_cs_leaves_nothing_that_refuses_its_repetition() {
    let strace = match Debian::with(&["strace"]) {
        Ok(strace) => strace,
        Err(why) => return skipped(&format!("strace can't be fetched: {why}")),
    };
    let c = Bare::new("killed-make-cs").start();
    let etc = c.dir.path("etc");
    let ssd = c.dir.path("ssd");
    let mut servers = 0;
    for call in CHANGES {
        for nth in 1.. {
            let dir = c.dir.path(&format!("{call}{nth}"));
            let make_cs = ["make-cs", "-r", &dir, "--shards=1", "--capacity=256M", "-j", &ssd, "-s4M"];
            let args = [&["-c", "bare", "--etc", &etc], &make_cs[..]].concat();
            let was_killed = is_killed_at(&strace, call, nth, &args);
            if !Path::new(&dir).join(shards::control::FILE).exists() {
                let repeated = c.admin(&make_cs);
                assert_eq!(repeated.code, 0, "after a kill at {call} {nth}: {}", repeated.text);
            }
            servers += 1;
            let stat: Value = serde_json::from_str(c.admin(&["--json", "stat"]).ok()).unwrap();
            assert_eq!(stat["cs"].as_array().unwrap().len(), servers, "after a kill at {call} {nth}");
            if !was_killed {
                assert!(nth > 1, "the command does not call {call}");
                break;
            }
        }
    }
}
