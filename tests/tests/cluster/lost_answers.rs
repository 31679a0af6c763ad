//! A command whose connection ends before the master's answer asks again, and reports what its first request has done.

use crate::common::{Bare, Ended, Running, run, run_command, wait_until};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

/// A relay to a metadata server, which ends a connection in place of one of the server's messages.
struct Relay {
    port: u16,
    /// Settings that only the relayed commands use. In the server's own, its mds.list could appear at any time.
    etc: String,
    /// Messages that pass before that one. Negative after it.
    passing: Arc<AtomicI64>,
}

impl Relay {
    fn to(cluster: &Bare) -> Relay {
        let server_port = cluster.port;
        let etc = cluster.dir.path("relayed");
        run_command(Command::new("cp").args(["-a", &cluster.dir.path("etc"), &etc])).ok();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay { port: listener.local_addr().unwrap().port(), etc, passing: Arc::default() };
        let passing = relay.passing.clone();
        std::thread::spawn(move || {
            for mut tool in listener.incoming().map(Result::unwrap) {
                let mut server = TcpStream::connect(("127.0.0.1", server_port)).unwrap();
                let (mut from, mut to) = (tool.try_clone().unwrap(), server.try_clone().unwrap());
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    to.shutdown(Shutdown::Both)
                });
                let passing = passing.clone();
                std::thread::spawn(move || {
                    let mut message = [0; 1 << 16];
                    while let Ok(len @ 1..) = server.read(&mut message)
                        && passing.fetch_sub(1, SeqCst) != 0
                        && tool.write_all(&message[..len]).is_ok()
                    {}
                    tool.shutdown(Shutdown::Both)
                });
            }
        });
        relay
    }

    /// Leads the next command through the relay, which then loses the server's message with this number.
    fn lose(&self, message: i64) {
        let dir = format!("{}/clusters/bare", self.etc);
        std::fs::write(format!("{dir}/bs.list"), format!("127.0.0.1:{}\n", self.port)).unwrap();
        // An earlier command may have stored the server's own address.
        let _ = std::fs::remove_file(format!("{dir}/mds.list"));
        self.passing.store(message, SeqCst);
    }
}

#[test]
fn a_change_is_made_once_whichever_answer_is_lost() {
    let c = Bare::new("lost-answers").start();
    let relay = Relay::to(&c);
    c.admin(&["volume", "create", "/template", "1M"]).ok();

    for lost in 0.. {
        let clone = format!("/clone{lost}");
        let commands: [&[&str]; 4] = [
            &["clone", "/template", &clone],
            &["snapshot", "create", &clone, "first"],
            &["snapshot", "rollback", &clone, "first", "--yes"],
            &["snapshot", "delete", &clone, "first"],
        ];
        let mut has_lost_one = false;
        for command in commands {
            relay.lose(lost);
            let Ended { code, text, .. } =
                run("pstorage", &[&["-c", "bare", "--etc", &relay.etc], command].concat());
            assert_eq!(code, 0, "{command:?} without message {lost}: {text}");
            has_lost_one |= relay.passing.load(SeqCst) < 0;
        }
        let audit = c.admin(&["get-event", "--path", &clone]).text;
        assert_eq!(audit.lines().count(), commands.len(), "each is recorded once:\n{audit}");
        if !has_lost_one {
            assert!(lost > 3, "the commands have not used the relay");
            break;
        }
    }
    // A new command is no repetition.
    assert!(c.admin(&["clone", "/template", "/clone0"]).text.contains("exists"));
}

#[test]
fn make_cs_that_is_killed_without_its_answer_leaves_no_second_server() {
    let c = Bare::new("lost-make-cs").start();
    let relay = Relay::to(&c);
    for lost in 0.. {
        let dir = c.dir.path(&format!("cs{lost}"));
        let shape = ["--shards=1", "--capacity=256M", "-s4M"];
        let args = [&["-c", "bare", "--etc", &relay.etc, "make-cs", "-r", &dir][..], &shape].concat();
        relay.lose(lost);
        let mut command = Running::start("pstorage", &args);
        wait_until("an answer is lost, or the command ends", std::time::Duration::from_secs(60), || {
            relay.passing.load(SeqCst) < 0 || command.0.try_wait().unwrap().is_some()
        });
        drop(command);
        let has_lost_one = relay.passing.swap(i64::MAX, SeqCst) < 0;
        if !std::path::Path::new(&dir).join("control.json").exists() {
            run("pstorage", &args).ok();
        }
        let stat: serde_json::Value = serde_json::from_str(c.admin(&["--json", "stat"]).ok()).unwrap();
        assert_eq!(stat["cs"].as_array().unwrap().len() as i64, lost + 1);
        if !has_lost_one {
            assert!(lost > 2, "the command has not used the relay");
            break;
        }
    }
}
