//! Limits for the sum of a directory and by a volume's size, with real daemons. The simulator measures rates exactly.

use crate::common::wait_until;
use crate::volumed::{Daemon, Nbd, cluster};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const LIMIT: u64 = 200;

/// A guest that reads as fast as it may.
struct Reader {
    running: Sender<()>,
    thread: std::thread::JoinHandle<Nbd>,
}

impl Reader {
    fn start(mut guest: Nbd) -> Reader {
        let (running, ended) = channel();
        let thread = std::thread::spawn(move || {
            while ended.try_recv() == Err(TryRecvError::Empty) {
                guest.read(0, 4096);
            }
            guest
        });
        Reader { running, thread }
    }

    fn stop(self) -> Nbd {
        drop(self.running);
        self.thread.join().expect("no read has failed")
    }
}

#[test]
fn two_daemons_share_the_limit_of_a_directory_by_their_demand() {
    let c = cluster("shared-limit", "1");
    let daemons = ["a", "b"].map(|name| {
        c.admin(&["volume", "create", &format!("/tenant/{name}"), "32M", "--parents"]);
        (Daemon::start(&c, name), name)
    });
    c.admin(&["set-attr", "/tenant", &format!("total-iops-limit={LIMIT}")]);
    let [first, second] = daemons.each_ref().map(|(daemon, name)| {
        let mut guest = Nbd::connect(&daemon.attach(&format!("tenant/{name}"), "--nbd")).expect("connected");
        guest.write(0, &[1; 4096]);
        Reader::start(guest)
    });
    // Daemons report every second, and one report could catch the rates on their way.
    let settle = |what: &str, is_fair: fn(u64, u64) -> bool| {
        let mut in_a_row = 0;
        wait_until(what, TIMEOUT, || {
            std::thread::sleep(Duration::from_secs(1));
            let listing = c.json(&["volume", "list", "/tenant"]);
            let [a, b] = [0, 1].map(|nth| listing["volumes"][nth]["iops"].as_u64().unwrap_or(0));
            let is_right = (a + b).abs_diff(LIMIT) <= LIMIT / 10 && is_fair(a, b);
            in_a_row = if is_right { in_a_row + 1 } else { 0 };
            in_a_row == 3
        });
    };
    settle("each has half", |a, b| a.abs_diff(b) <= LIMIT / 5);
    let idle = second.stop();
    settle("the busy one has it all", |_, b| b == 0);
    let second = Reader::start(idle);
    settle("each has half again", |a, b| a.abs_diff(b) <= LIMIT / 5);
    drop([first, second].map(Reader::stop));
}

#[test]
fn a_limit_goes_by_the_size_and_all_limits_are_shown() {
    let c = cluster("limit-by-size", "1");
    c.admin(&["volume", "create", "/vms/a", "4G", "--parents"]);
    let inherited = [
        "iops-limit-per-gb=100",
        "bandwidth-limit-per-gb=2M",
        "iops-burst-limit=3000",
        "bandwidth-burst-limit=200M",
    ];
    let totals = ["total-iops-limit=5000", "total-bandwidth-limit=500M"];
    c.admin(&[&["set-attr", "/vms"], &inherited[..], &totals].concat());
    let [directory, file] = ["/vms", "/vms/a"].map(|path| c.admin(&["get-attr", path]));
    assert!(
        inherited.iter().chain(&totals).all(|line| directory.contains(&format!("\n{line}\n"))),
        "{directory}"
    );
    assert!(inherited.iter().all(|line| file.contains(&format!("\n{line} (inherited)\n"))), "{file}");
    assert!(!file.contains("total-"), "{file}");
    c.try_admin(&["set-attr", "/vms/a", totals[0]]).refused(&["only a directory"]);

    let limits = || {
        let listing = c.json(&["volume", "list", "/vms/a"]);
        ["iops_limit", "bandwidth_limit"].map(|key| listing["volumes"][0][key].as_u64())
    };
    assert_eq!(limits(), [Some(400), Some(8 << 20)]);
    c.admin(&["volume", "resize", "/vms/a", "10G"]);
    assert_eq!(limits(), [Some(1000), Some(20 << 20)]);
    c.admin(&["set-attr", "/vms/a", "iops-limit=250", "bandwidth-limit-per-gb=off"]);
    assert_eq!(limits(), [Some(250), None]);
}
