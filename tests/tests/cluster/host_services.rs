//! What a host serves besides its servers, and whether those may stop.

use super::iscsi::{Gateway, cluster};
use crate::common::{free_ports, wait_until};
use std::io::Write;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn maintenance_names_the_disks_that_a_host_serves() {
    let c = cluster("host-services");
    let check = |host: &str| c.try_admin(&["maintenance", "start", "-n", host]);
    let mut disk = std::fs::File::create(c.dir.path("mnt/disk")).unwrap();
    disk.write_all(b"boot").unwrap();
    check("127.0.0.1").refused(&["the mount", "1 file in use (/disk)"]);
    drop(disk);
    wait_until("the file is closed", TIMEOUT, || !check("127.0.0.1").text.contains("in use"));
    let reader = std::fs::File::open(c.dir.path("mnt/disk")).unwrap();
    check("127.0.0.1").refused(&["the mount", "1 file in use (/disk)"]);
    drop(reader);
    wait_until("the reader has gone", TIMEOUT, || !check("127.0.0.1").text.contains("in use"));

    // Hosts without servers.
    let (a, b) = (Gateway::start(&c, "a"), Gateway::start(&c, "b"));
    let portal = || format!("127.0.0.1:{}", free_ports());
    a.admin(&["create", "-n", "vm", "-s", "1M", "-a", &portal()]);
    assert!(check("a").ok().contains("It also runs the iSCSI gateway."));
    a.admin(&["start", "--open", "-t", "vm"]);
    check("a").refused(&["not safe", "the iSCSI gateway has 1 file in use", ":vm/lun0"]);
    b.admin(&["register", "-t", "vm", "-a", &portal()]);
    b.admin(&["start", "-t", "vm"]);
    assert!(check("a").ok().contains("1 disk, unused or also served elsewhere"));
    drop(b);
    wait_until("the other gateway is missed", TIMEOUT, || check("a").code != 0);
    check("c").refused(&["no server runs on"]);

    c.admin(&["maintenance", "start", "127.0.0.1", "--force"]);
    let health = c.try_admin(&["health"]).text;
    assert!(health.contains("127.0.0.1 (still in use there: 1 file of pstorage-iscsid)"), "{health}");
}

#[test]
fn a_target_that_nobody_serves_is_not_started() {
    let c = cluster("host-unserved");
    let is_missed = |gateway: &Gateway| {
        let (list, health) = (gateway.admin(&["list"]), c.try_admin(&["health"]).text);
        list.contains(" unserved ") && health.contains("DISK_NOT_SERVED") && health.contains("on old)")
    };
    let port = free_ports();
    let old = Gateway::start(&c, "old");
    old.admin(&["create", "-n", "vm", "-s", "1M", "-a", &format!("127.0.0.1:{port}")]);
    old.admin(&["start", "--open", "-t", "vm"]);
    assert!(old.admin(&["list"]).contains(" started "));
    c.admin(&["health"]);

    // Its portal is taken when it restarts.
    drop(old);
    let squatter = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let old = Gateway::start(&c, "old");
    wait_until("the target is missed", TIMEOUT, || is_missed(&old));
    drop(squatter);
    wait_until("it is served", TIMEOUT, || c.try_admin(&["health"]).code == 0);

    // Its host is renamed, and the master restarts.
    drop(old);
    c.kill("mds1");
    c.up();
    let new = Gateway::start(&c, "new");
    wait_until("the target is missed", TIMEOUT, || is_missed(&new));
    new.admin(&["register", "-f", "-t", "vm"]);
    c.wait_healthy();
    new.admin(&["start", "-t", "vm"]);
    assert!(new.admin(&["list"]).contains(" started "));
    new.admin(&["stop", "-t", "vm"]);
    c.admin(&["health"]);
}

#[test]
fn a_gateway_without_its_portal_is_missed_while_another_serves_the_target() {
    let c = cluster("host-portal");
    let a = Gateway::start(&c, "a");
    let mut b = Gateway::start(&c, "b");
    let portal = format!("127.0.0.1:{}", free_ports());
    a.admin(&["create", "-n", "vm", "-s", "1M", "-a", &format!("127.0.0.1:{}", free_ports())]);
    a.admin(&["start", "--open", "-t", "vm"]);
    b.admin(&["register", "-t", "vm", "-a", &portal]);
    b.admin(&["start", "-t", "vm"]);
    let health = || c.try_admin(&["health"]).text;
    for is_stopped in [false, true] {
        drop(b);
        let squatter = std::net::TcpListener::bind(&portal).unwrap();
        b = Gateway::start(&c, "b");
        wait_until("the failure is reported", TIMEOUT, || health().contains("(pstorage-iscsid:failed on b)"));
        let list = a.admin(&["list"]);
        assert!(list.contains(" started ") && list.contains(" unserved "), "{list}");
        wait_until("the other gateway is needed", TIMEOUT, || {
            c.try_admin(&["maintenance", "start", "-n", "a"]).text.contains("1 file in use")
        });
        if is_stopped {
            b.admin(&["stop", "-t", "vm"]);
        } else {
            drop(squatter);
        }
        wait_until("the warning ends", TIMEOUT, || !health().contains("DISK_NOT_SERVED"));
    }
}

#[test]
fn a_server_may_stop_only_while_the_others_are_there() {
    let c = cluster("host-may-stop");
    std::fs::write(c.dir.path("mnt/disk"), "data").unwrap();
    let may_stop = |server: &str| c.try_admin(&["may-stop", &c.dir.path(server)]);
    may_stop("mds1").refused(&["can't spare MDS#1", "no quorum"]);
    may_stop("etc").refused(&["not the directory of a server"]);
    may_stop("cs1").ok();
    c.kill("cs1");
    wait_until("it is missed", TIMEOUT, || may_stop("cs2").code != 0);
    may_stop("cs2").refused(&["too few replicas in sync for writes (one is in /disk)"]);
    assert!(c.admin(&["may-stop", "--or-unused"]).contains("no other host uses it"));
    c.up();
    c.admin(&["may-stop", "--wait", "40s", &c.dir.path("cs2")]);
}
