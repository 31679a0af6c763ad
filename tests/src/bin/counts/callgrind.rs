//! Runs programs under callgrind, and reads its counts.

use pstorage_tests::processes::run_command;
use pstorage_tests::valgrind;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Bytes, ways and line of each simulated cache. By default they would be those of the machine.
const CACHES: [&str; 3] = ["--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"];

#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub instructions: u64,
    /// Of the last cache.
    pub misses: u64,
}

impl Counts {
    pub fn are_within(self, budget: Counts) -> bool {
        self.instructions <= budget.instructions && self.misses <= budget.misses
    }

    /// The sum of these profiles, for one of their requests.
    pub fn per_request(profiles: &[String], requests: u64) -> Counts {
        let sum = |event| profiles.iter().map(|profile| total(profile, event)).sum::<u64>();
        Counts {
            instructions: sum("Ir") / requests,
            misses: (sum("ILmr") + sum("DLmr") + sum("DLmw")) / requests,
        }
    }
}

fn total(profile: &str, event: &str) -> u64 {
    let row = |name| {
        let row = profile.lines().find_map(|line| line.strip_prefix(name));
        row.unwrap_or_else(|| panic!("a profile has no line '{name}'")).split_whitespace()
    };
    let column = row("events:").position(|name| name == event).expect("the caches are simulated");
    // Callgrind leaves out zeros at the end of a row.
    row("totals:").nth(column).map_or(0, |count| count.parse().expect("a total is a number"))
}

pub struct Callgrind {
    bin: PathBuf,
    /// For profiles, and for the pipes that take commands.
    dir: PathBuf,
}

impl Callgrind {
    pub fn install(dir: &Path) -> Result<Callgrind, String> {
        Ok(Callgrind { bin: valgrind::install()?, dir: dir.into() })
    }

    fn tool(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command.arg(format!("--vgdb-prefix={}/vgdb", self.dir.display()));
        command
    }

    /// The program and its children run uncounted, and much faster, until [`Callgrind::instrument`].
    pub fn command(&self, program: &Path) -> Command {
        let mut command = self.tool("valgrind");
        command.args([
            "-q",
            "--tool=callgrind",
            "--trace-children=yes",
            "--instr-atstart=no",
            "--cache-sim=yes",
        ]);
        command.args(CACHES).arg(format!("--callgrind-out-file={}/callgrind.%p", self.dir.display()));
        command.arg(program);
        command
    }

    fn tell(&self, pid: u32, words: &[&str]) {
        run_command(self.tool("vgdb").arg(format!("--pid={pid}")).args(words)).ok();
    }

    pub fn instrument(&self, pid: u32) {
        self.tell(pid, &["instrumentation", "on"]);
    }

    pub fn zero(&self, pid: u32) {
        self.tell(pid, &["zero"]);
    }

    /// The profile of all threads since [`Callgrind::zero`].
    pub fn dump(&self, pid: u32) -> String {
        self.tell(pid, &["dump"]);
        let prefix = format!("callgrind.{pid}.");
        let mut files = fs::read_dir(&self.dir).expect("the directory exists").flatten();
        let file = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        let path = file.expect("callgrind has written a profile").path();
        let profile = fs::read_to_string(&path).expect("a profile is text");
        fs::remove_file(&path).expect("the profile can be removed");
        profile
    }
}
