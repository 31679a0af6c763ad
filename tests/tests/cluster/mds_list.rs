//! Each kind of program keeps its host able to find the cluster when the metadata servers are replaced.

use crate::common::{Bare, Running, free_ports, run, run_command, shrink_journal, wait_until};
use std::fs;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn hosts_find_the_cluster_after_the_only_server_of_their_list_was_replaced() {
    let mut c = Bare::new("mds-list").start();
    let hosts = ["cs", "mount", "volumed", "commands", "mds"].map(|name| c.dir.path(&format!("etc-{name}")));
    let [of_cs, of_mount, of_volumed, of_commands, of_mds] = &hosts;
    let on = |etc: &str, args: &[&str]| run("pstorage", &[&["-c", "bare", "--etc", etc], args].concat());
    let by_hand = format!("127.0.0.1:{} # by hand\n", c.port);
    for etc in &hosts {
        run_command(Command::new("cp").args(["-a", &c.dir.path("etc"), etc])).ok();
        fs::write(format!("{etc}/clusters/bare/bs.list"), &by_hand).unwrap();
    }
    let [cs, disks, mds] = ["cs", "disks", "mds2"].map(|name| c.dir.path(name));
    on(of_cs, &["make-cs", "-r", &cs, "--shards", "2", "--capacity", "256M", "-s", "8M"]).ok();
    let _cs = Running::start("pstorage-csd", &["-r", &cs, "--etc", of_cs]);
    let _volumed = Running::start("pstorage-volumed", &["-c", "bare", "-r", &disks, "--etc", of_volumed]);
    let [mnt, log] = ["mnt", "mount.log"].map(|name| c.dir.path(name));
    fs::create_dir(&mnt).unwrap();
    run("pstorage-mount", &["-c", "bare", "--etc", of_mount, "-l", &log, &mnt]).ok();
    let await_list = |count: usize| {
        for etc in &hosts {
            wait_until(&format!("{count} addresses below {etc}"), TIMEOUT, || {
                if etc == of_commands {
                    on(etc, &["stat"]);
                }
                let list = fs::read_to_string(format!("{etc}/clusters/bare/mds.list")).unwrap_or_default();
                list.matches("127.0.0.1:").count() == count
            });
        }
    };

    c.admin(&["add-mds", "-a", &format!("127.0.0.1:{}", free_ports()), "-r", &mds]).ok();
    shrink_journal(&mds);
    let _mds = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", of_mds]);
    await_list(2);
    wait_until("the new server votes", TIMEOUT, || {
        c.admin(&["--json", "stat"]).text.matches("\"voter\": true").count() == 2
    });
    c.admin(&["rm-mds", "1"]).ok();
    await_list(1);
    let first = c.mds.as_mut().unwrap();
    wait_until("the first server has left", TIMEOUT, || first.0.try_wait().unwrap().is_some());

    for etc in &hosts {
        on(etc, &["stat"]).ok();
        assert_eq!(fs::read_to_string(format!("{etc}/clusters/bare/bs.list")).unwrap(), by_hand);
    }
    crate::common::unmount_below(&c.dir.0);
}
