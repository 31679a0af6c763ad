//! What RFC 7143, SAM and SPC ask of a gateway with several initiators, on a full cluster, and during an outage.

use crate::common::{Cluster, free_ports, halt, pattern, wait_until};
use crate::gateways::told;
use crate::iscsi::{Gateway, Initiator, blocks, keys, reserve_out};
use crate::semantics::small;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const BUSY: u8 = 8;
const CONFLICT: u8 = 0x18;

/// Returns the port and the name of a started target.
pub fn serve(gateway: &Gateway, size: &str) -> (u16, String) {
    let port = free_ports();
    let iqn = gateway.admin(&[
        "create",
        "-n",
        "T",
        "-s",
        size,
        "-a",
        &format!("127.0.0.1:{port}"),
        "--serial",
        "one",
    ]);
    gateway.admin(&["start", "--open", "-t", iqn.trim()]);
    (port, iqn.trim().into())
}

#[test]
fn resets_end_the_commands_of_all_initiators_and_names_are_what_the_standards_say() {
    let c = small("iscsi-reset");
    let gateway = Gateway::start(&c, "a");
    let (port, iqn) = serve(&gateway, "16M");
    let login = |isid, name: &str| Initiator::login_as(isid, TIMEOUT, port, name, &iqn.to_uppercase(), None);
    let [mut first, mut second, mut other] =
        [(1, "iqn.2026-11.test:a"), (2, "IQN.2026-11.Test:A"), (1, "iqn.2026-11.test:b")]
            .map(|(isid, name)| login(isid, name).expect("let in"));
    // CLEAR TASK SET, LUN RESET and TARGET WARM RESET.
    for (function, attention) in [(4, 0x2f), (5, 0x29), (6, 0x29)] {
        told(&mut second, &[0x00], &[], 0).ok();
        told(&mut first, &blocks(0x2a, 0, 512), &[1; 512], 0).ok();
        // This write waits until its initiator answers the gateway's question.
        second.begin(&blocks(0x2a, 0, 512), &[2; 512], 0);
        second.wait_for_input();
        assert_eq!(other.manage(function), 0);
        let (head, sense) = second.try_receive().expect("answered");
        assert_eq!((head[3], sense.get(14)), (2, Some(&attention)), "function {function}");
        assert_eq!(told(&mut other, &blocks(0x28, 0, 512), &[], 512).ok(), [1; 512]);
    }

    gateway.admin(&["stop", "-t", &iqn]);
    gateway.refused(&["lun-add", "-t", &iqn, "-s", "16M", "--serial", "one"], &["LUN 0", "serial"]);
    let create = ["create", "-n", "u", "-s", "16M", "-a", &format!("127.0.0.1:{port}"), "--serial"];
    gateway.refused(&[&create[..], &["one"]].concat(), &[&iqn, "serial"]);
    gateway.admin(&[&create[..], &["two"]].concat());
    gateway.admin(&["start", "--open", "-t", "u"]);
    assert_eq!(login(1, "iqn.2026-11.test:a").err(), Some(0x0301), "it is stopped");
    assert_eq!(
        Initiator::login(port, "iqn.2026-11.test:a", "iqn.2026-11.test:none", None).err(),
        Some(0x0203)
    );
}

#[test]
fn a_target_does_not_start_on_a_lun_that_has_changed_under_an_initiator() {
    const NAME: &str = "iqn.2026-11.test:guest";
    let c = small("iscsi-changed");
    let gateway = Gateway::start(&c, "a");
    let (port, iqn) = serve(&gateway, "16M");
    let run = |words: &[&str]| drop(gateway.admin(&[words, &["-t", &iqn]].concat()));
    let login = || Initiator::login(port, NAME, &iqn, None).expect("let in");
    let file = c.mnt(&format!("iscsi/{iqn}/lun0"));
    run(&["snapshot-create", "-n", "empty"]);
    let roll_back = || run(&["snapshot-switch", "-n", "empty"]);
    let overwrite = || {
        let mut lun = std::fs::File::options().write(true).open(&file).unwrap();
        std::io::Write::write_all(&mut lun, &[0; 512]).and_then(|()| lun.sync_all()).unwrap();
    };
    for (size, change) in [("32M", &roll_back as &dyn Fn()), ("48M", &overwrite)] {
        let mut guest = login();
        guest.write(0, &[1; 512]).expect("answered").ok();
        // None of this changes what the guest knows. It has not come back when the target stops again.
        run(&["stop"]);
        run(&["snapshot-create", "-n", size]);
        run(&["lun-grow", "-l", "0", "-s", size]);
        run(&["start"]);
        run(&["stop"]);

        change();
        gateway.refused(&["start", "-t", &iqn], &["LUN 0", NAME, "--force"]);
        assert!(Initiator::login(port, NAME, &iqn, None).is_err());
        run(&["start", "--force"]);
        assert_eq!(login().read(0, 512), [0; 512]);
    }
    // TARGET COLD RESET closes the connection, but is no logout.
    let mut guest = login();
    assert_eq!(guest.manage(7), 0);
    run(&["stop"]);
    roll_back();
    gateway.refused(&["start", "-t", &iqn], &["LUN 0", NAME]);
    run(&["start", "--force"]);

    login().log_out();
    run(&["stop"]);
    roll_back();
    run(&["start"]);
}

#[test]
fn a_start_that_fails_changes_nothing_for_the_next_one() {
    let c = small("iscsi-failed-start");
    let gateway = Gateway::start(&c, "a");
    let (port, iqn) = serve(&gateway, "16M");
    let run = |words: &[&str]| drop(gateway.admin(&[words, &["-t", &iqn]].concat()));
    let _guest = Initiator::login(port, "iqn.2026-11.test:a", &iqn, None).expect("let in");
    run(&["stop"]);

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    gateway.admin(&["create", "-n", "u", "-s", "16M", "-a", &taken.local_addr().unwrap().to_string()]);
    gateway.refused(&["start", "--open", "-t", "u"], &["listening on"]);
    drop(taken);
    gateway.refused(&["start", "-t", "u"], &["nobody could log in"]);

    // The gateway gets LUN 0, and then finds LUN 1 busy.
    run(&["lun-add", "-l", "1", "-s", "16M"]);
    let cluster = crate::small_files::other(&c);
    let lun = |number| format!("/iscsi/{iqn}/lun{number}");
    let writer = cluster.open(&lun(1), wire::mds_api::LeaseMode::Write).unwrap();
    let version = || client::Volume::standby(&cluster, &lun(0), true).unwrap().generation().unwrap();
    let before = version();
    std::thread::scope(|scope| {
        scope.spawn(|| gateway.refused(&["start", "-t", &iqn], &[]));
        wait_until("the gateway has opened LUN 0", TIMEOUT, || version() != before);
        run(&["stop"]);
    });
    writer.close().unwrap();
    run(&["start"]);
}

#[test]
fn a_lun_with_the_serial_number_of_a_served_one_is_not_started() {
    let c = small("iscsi-serials");
    let gateway = Gateway::start(&c, "a");
    let (port, first) = serve(&gateway, "16M");
    let address = format!("127.0.0.1:{port}");
    let second = gateway.admin(&["create", "-n", "u", "-s", "16M", "-a", &address, "--serial", "two"]);
    // Release 0.1 took any serial number.
    let (cluster, name) = (crate::small_files::other(&c), "trusted.iscsi.target".to_string());
    let file = cluster.stat(&format!("/iscsi/{}", second.trim())).expect("it exists").file;
    let stored = cluster.mds(wire::ask::GetXattr { file, name: name.clone() }).expect("a record");
    let value = String::from_utf8(stored).expect("JSON").replace("\"two\"", "\"one\"").into_bytes();
    let client = Default::default();
    let set = wire::ask::SetXattr { client, file, name, value, create_only: false, replace_only: true };
    cluster.mds(set).expect("stored");
    cluster.close().expect("closed");

    gateway.admin(&["set", "-t", "u", "--initiator", "iqn.2026-11.test:a"]);
    gateway.refused(&["start", "-t", "u"], &[&first, "one disk", "lun-set"]);
    gateway.refused(&["lun-set", "-t", "u", "-l", "0", "--serial", "one"], &[&first]);
    gateway.refused(&["lun-set", "-t", &first, "-l", "0", "--serial", "three"], &["started"]);
    gateway.admin(&["lun-set", "-t", "u", "-l", "0", "--serial", "three"]);
    assert!(gateway.admin(&["lun-list", "-t", "u"]).contains("three"));
    assert!(gateway.admin(&["start", "-t", "u"]).contains("can claim an initiator's name"));
}

#[test]
fn writes_that_wait_for_each_other_in_an_outage_share_one_timeout() {
    let c = small("iscsi-busy");
    let gateway = Gateway::start_with(&c, "a", &["--timeout", "3"]);
    let (port, iqn) = serve(&gateway, "16M");
    let mut i = Initiator::login(port, "iqn.2026-11.test:a", &iqn, None).expect("let in");
    told(&mut i, &blocks(0x2a, 0, 4096), &[1; 4096], 0).ok();
    halt(c.pid("cs1"));
    i.begin(&blocks(0x2a, 0, 512), &[2; 512], 0);
    std::thread::sleep(Duration::from_millis(500));
    // Each of these would begin its own timeout when the one before it has failed.
    let compare_and_write = [0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0];
    (0..30).for_each(|_| i.begin(&compare_and_write, &[3; 1024], 0));
    let began = std::time::Instant::now();
    (0..31).for_each(|_| assert_eq!(i.try_receive().expect("answered").0[3], BUSY));
    assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
    c.signal("cs1", "-CONT");
    while i.write(0, &[4; 512]).expect("answered").status == BUSY {}
    assert_eq!(i.read(0, 1024), [[4; 512], [1; 512]].concat());
}

#[test]
fn reservations_work_on_a_full_cluster() {
    let c = Cluster::new("iscsi-full");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "256M", "--journal-size", "16M"]);
    let gateway = Gateway::start(&c, "a");
    let (port, iqn) = serve(&gateway, "1G");
    let login = |name| Initiator::login(port, name, &iqn, None).expect("let in");
    let mut b = login("iqn.2026-11.test:b");
    // The chunks first, so that it is the chunk server that refuses in the end. Then each write takes an extent.
    let (data, mut lba) = (pattern(1, 1), 0);
    (0..8).for_each(|chunk| drop(told(&mut b, &blocks(0x2a, chunk << 17, data.len()), &data, 0)));
    while told(&mut b, &blocks(0x2a, lba, data.len()), &data, 0).sense_code != 0x2707 {
        lba += 128;
        assert!(lba < 512 << 11, "the cluster does not fill up");
    }
    let mut a = login("iqn.2026-11.test:a");
    told(&mut a, &reserve_out(6, 0), &keys(0, 1), 0).ok();
    told(&mut a, &reserve_out(1, 3), &keys(1, 0), 0).ok();
    assert_eq!(told(&mut b, &blocks(0x28, 0, 512), &[], 512).status, CONFLICT);
}
