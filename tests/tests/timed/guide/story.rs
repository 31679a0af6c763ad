//! The three hosts on which the guide's blocks are run.

use super::commands::{adapted, adapted_line, added, address, in_background, typed};
use super::say;
use pstorage_tests::guide::{Block, Kind, compare};
use pstorage_tests::processes::{Dir, skipped_case};
use pstorage_tests::real::{Machine, Switch};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Stop after this many mistakes.
const MANY: usize = 20;
/// Far longer than anything takes on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(120);
struct Daemon {
    host: usize,
    name: String,
    pid: i32,
}

pub struct Story {
    // Dropped in this order.
    machines: Vec<Machine>,
    _switch: Switch,
    daemons: Vec<Daemon>,
    /// Output of the last command.
    printed: String,
    ran: usize,
    hidden: usize,
    /// Mistakes, each with its place.
    wrong: Vec<String>,
    skipped: usize,
    began: Instant,
    _dir: Dir,
}

impl Story {
    pub fn new(hosts: usize) -> Story {
        let dir = Dir::on_disk("real-guide");
        let mut switch = Switch::new(1);
        let mut machine = |n| {
            let name = format!("host{n}");
            Machine::new(dir.0.join(&name), &name, address(n), &mut switch)
        };
        let machines = (1..=hosts).map(&mut machine).collect();
        Story {
            machines,
            _switch: switch,
            daemons: vec![],
            printed: String::new(),
            ran: 0,
            hidden: 0,
            wrong: vec![],
            skipped: 0,
            began: Instant::now(),
            _dir: dir,
        }
    }

    pub fn follow(&mut self, block: &Block) {
        let options = &block.options;
        let missing =
            options.needs.as_ref().filter(|n| self.machine(1).run(&format!("command -v {n}")).code != 0);
        let marked = options.skip.as_ref().map(|why| format!("marked in the guide: {why}"));
        let skip = marked.or(missing.map(|program| format!("no {program} here")));
        if let Some(why) = skip {
            self.skipped += 1;
            return skipped_case(&block.place, &why);
        }
        match &block.kind {
            Kind::Hidden(_) => self.hidden += 1,
            _ => self.ran += 1,
        }
        let began = Instant::now();
        for &host in &options.hosts {
            self.follow_on(block, host);
        }
        self.show(&format!("=== {:.1} s for {}\n", began.elapsed().as_secs_f64(), block.place));
    }

    /// Prints everything if GUIDE_SHOW is set in the environment.
    fn show(&self, text: &str) {
        if std::env::var_os("GUIDE_SHOW").is_some() {
            say(text);
        }
    }

    fn follow_on(&mut self, block: &Block, host: usize) {
        let options = &block.options;
        match &block.kind {
            Kind::Script(commands) | Kind::Hidden(commands) => {
                let commands = added(commands, &options.add);
                if options.exit == [0] {
                    self.command(block, host, &format!("set -e\n{commands}"), None, options.background);
                } else {
                    for line in commands.lines() {
                        self.command(block, host, line, None, false);
                    }
                }
            }
            Kind::Session(steps) => {
                for (number, step) in (1..).zip(steps) {
                    let stays = options.background && number == steps.len();
                    let command = added(&step.command, &options.add);
                    if !self.command(block, host, &command, Some(&step.prints), stays) {
                        break; // The next steps need it, such as a server its directory.
                    }
                }
            }
            Kind::Text(lines) => match &options.file {
                Some(path) => {
                    let path = self.machine(host).file(path);
                    std::fs::create_dir_all(path.parent().expect("below the root"))
                        .expect("a directory can be made");
                    std::fs::write(&path, lines.join("\n") + "\n")
                        .unwrap_or_else(|e| panic!("{}: {e}", block.place));
                }
                None if options.output => {
                    if let Err(why) = compare(&adapted(options, host, lines), &self.printed) {
                        self.wrong(block, &format!("{why}\nprinted was:\n{}", self.printed));
                    }
                }
                None => panic!("{}: what is this: output, file=PATH, or skip: REASON?", block.place),
            },
        }
    }

    /// Notes a mistake and goes on with the rest of the guide, until there are too many.
    fn wrong(&mut self, block: &Block, why: &str) {
        self.wrong.push(format!("WRONG docs/admin-guide/{}: {why}", block.place));
        if self.wrong.len() == MANY {
            self.report();
        }
    }

    fn machine(&self, host: usize) -> &Machine {
        &self.machines[host - 1]
    }

    /// Runs a command, and returns whether it succeeded. If `prints` is given, its output must match.
    fn command(
        &mut self,
        block: &Block,
        host: usize,
        command: &str,
        prints: Option<&Vec<String>>,
        stays: bool,
    ) -> bool {
        let options = &block.options;
        let command = adapted_line(options, host, command);
        if stays {
            let name = format!("daemon{}", self.daemons.len() + 1);
            let pid = self.machine(host).start(&name, &in_background(&command));
            self.daemons.push(Daemon { host, name, pid });
            return true;
        }
        let prints = prints.map(|lines| adapted(options, host, lines));
        let began = Instant::now();
        loop {
            let machine = self.machine(host);
            let mut ended = match &options.input[..] {
                [] => machine.run(&command),
                words => machine.run_typing(&command, &words.iter().map(|w| typed(w)).collect::<Vec<_>>()),
            };
            if options.screen {
                ended.text = looks(&ended.text);
            }
            let same = prints.as_ref().map_or(Ok(()), |lines| compare(lines, &ended.text));
            let succeeded = options.exit.contains(&ended.code);
            if succeeded && same.is_ok() {
                self.show(&format!("[host{host}] {command}\n{}", ended.text));
                self.printed = ended.text;
                return true;
            }
            if !options.wait || began.elapsed() > TIMEOUT {
                let why = same.err().unwrap_or_default();
                let text = format!("$ {command}\n{}exit code {}; {why}", ended.text, ended.code);
                self.wrong(block, &format!("on host {host}:\n{text}\n{}", self.daemons_say()));
                self.printed = ended.text;
                return succeeded;
            }
            self.show(&format!("not yet: {}{}", ended.text, same.err().unwrap_or_default()));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The last output of background programs that have ended.
    fn daemons_say(&self) -> String {
        let last = |d: &Daemon| {
            let said = self.machine(d.host).said(&d.name);
            let lines: Vec<&str> = said.lines().collect();
            let tail = lines[lines.len().saturating_sub(5)..].join("\n");
            format!("--- {} on host {} has ended:\n{tail}\n", d.name, d.host)
        };
        self.daemons.iter().filter(|d| !self.machine(d.host).runs(d.pid)).map(last).collect()
    }

    /// Checks that 3 MDS, 5 CS and 2 clients are healthy, and that one client reads what the other one writes.
    pub fn check_cluster(&self) {
        let began = Instant::now();
        loop {
            let text = self.machine(1).run("pstorage -c pcs1 --json stat").text;
            let stat: Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}"));
            let unmet = unmet(&stat);
            if unmet.is_empty() {
                break;
            }
            assert!(
                began.elapsed() < TIMEOUT,
                "at the end: {}\n{}\n{}",
                unmet.join(", "),
                self.machine(1).run("pstorage -c pcs1 health").text,
                self.daemons_say()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        let first_word = |host, line: &str| {
            let ended = self.machine(host).run(line);
            ended.ok().split_whitespace().next().expect("a sum").to_string()
        };
        let written = first_word(
            1,
            "dd if=/dev/urandom of=/mnt/pcs1/end bs=8M count=1 status=none && sha256sum /mnt/pcs1/end",
        );
        assert_eq!(written, first_word(2, "sha256sum /mnt/pcs1/end"));
    }

    pub fn report(&self) {
        let seconds = self.began.elapsed().as_secs();
        say(&format!(
            "guide: {} blocks run, {} hidden ones of the test, {} skipped, {seconds} s",
            self.ran, self.hidden, self.skipped
        ));
        // At the very end, which is all that some CI systems keep.
        assert!(self.wrong.is_empty(), "{}", self.wrong.join("\n"));
    }
}

/// The screen as it was before the program restored the terminal.
fn looks(drawn: &str) -> String {
    let mut screen = vt100::Parser::new(40, 110, 0);
    screen.process(drawn.rsplit_once("\x1b[?1049l").map_or(drawn, |(shown, _)| shown).as_bytes());
    screen.screen().contents()
}

/// The conditions that a whole cluster meets and this one does not.
fn unmet(stat: &Value) -> Vec<String> {
    let count = |list: &str, is_good: &dyn Fn(&Value) -> bool| {
        let there = stat[list].as_array().into_iter().flatten().filter(|v| v["status"] != "dropped");
        format!("{} of {}", there.clone().filter(|v| is_good(v)).count(), there.count())
    };
    let votes = |mds: &Value| mds["available"] == true && mds["voter"] == true;
    let chunks = stat["chunks"]["total"].to_string();
    let conditions = [
        ("available MDS that vote", count("mds", &votes), "3 of 3"),
        ("active CS", count("cs", &|cs| cs["status"] == "active"), "5 of 5"),
        ("clients", count("clients", &|_| true), "2 of 2"),
        ("status", stat["status"].as_str().unwrap_or_default().to_string(), "healthy"),
        ("healthy chunks", stat["chunks"]["healthy"].to_string(), chunks.as_str()),
    ];
    let is_unmet = |(_, found, wanted): &(&str, String, &str)| found != wanted;
    let told = |(what, found, wanted)| format!("{what}: {found}, not {wanted}");
    conditions.into_iter().filter(is_unmet).map(told).collect()
}
