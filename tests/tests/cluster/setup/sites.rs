//! `init --sites`, and the commands that take a room.

use super::*;

impl Site {
    fn await_conditions(&self, host: usize, wanted: &[&str], unwanted: &[&str]) {
        wait_until(&format!("{wanted:?} without {unwanted:?}"), TIMEOUT, || {
            let said = self.on(host, "pstorage -c c1 --json health || true").text;
            wanted.iter().all(|words| said.contains(words))
                && !unwanted.iter().any(|words| said.contains(words))
        });
    }
}

#[test]
fn two_rooms_are_set_up_and_one_is_taken_out_of_service() {
    let Some(site) = Site::new("setup-rooms", 5, 4) else { return };
    let plain = "--no-mount --no-volumed";
    site.on(1, "pstorage init c1 --sites --room east --replicas 3").refused(&["could not go on alone"]);
    let token =
        site.json(1, "init c1 --sites --room east --no-volumed")["token"].as_str().unwrap().to_string();
    site.on(2, &format!("pstorage join {token} {plain}")).refused(&["--room", "east"]);
    assert_eq!(site.json(2, &format!("join {token} --room east {plain}"))["mds_dir"], Value::Null);
    for host in &site.hosts[2..4] {
        host.start("join", &format!("pstorage join {token} --room west {plain}; echo status $?; sleep 9999"));
    }
    for host in &site.hosts[2..4] {
        wait_until("join has ended", TIMEOUT, || host.said("join").contains("status "));
        let said = host.said("join");
        assert!(said.contains("status 0") && said.contains("still needs a witness"), "{said}");
    }
    site.on(5, &format!("pstorage join {token} --room wset {plain}")).refused(&["east, west"]);
    assert!(!site.on(5, &format!("pstorage join {token} --witness")).ok().contains("still needs"));
    assert_eq!((site.stat()["mds"].as_array().unwrap().len(), &*site.fstab(5)), (3, ""));
    for host in 1..=4 {
        let said = site.on(host, &format!("pstorage add-disk $D{}", host - 1));
        assert_eq!(said.ok().contains("more hosts"), host < 4, "{}", said.text);
    }
    site.on(1, "dd if=/dev/urandom of=/mnt/c1/vm.raw bs=1M count=1 conv=fsync").ok();
    site.await_conditions(1, &["\"healthy\""], &[]);
    assert_eq!(site.json(1, "-c c1 get-attr /vm.raw")["per-domain"], 2);
    assert!(!states(&site.json(1, "init c1 --sites --room east --no-volumed"))[..4].contains(&"todo"));
    site.on(1, "pstorage -c c1 set-attr / encoding=2+1").refused(&["four times"]);
    site.on(1, "pstorage -c c1 set-attr /vm.raw per-domain=none").ok();
    site.await_conditions(1, &["set-attr -R /vm.raw replicas=4:2 failure-domain=room per-domain=2"], &[]);
    site.on(1, "pstorage -c c1 set-attr -R /vm.raw replicas=4:2 failure-domain=room per-domain=2").ok();

    site.on(1, "pstorage -c c1 what-if --lose west").ok();
    site.on(1, "pstorage -c c1 may-stop --room north").refused(&["no server is in room"]);
    assert!(site.on(1, "pstorage -c c1 may-stop --room west").ok().contains("CS#3, CS#4, MDS#"));
    site.on(1, "pstorage -c c1 maintenance start west").ok();
    site.on(1, "pstorage -c c1 may-stop --room east").refused(&["no quorum"]);
    site.on(1, "pstorage -c c1 maintenance stop host3").refused(&["all of room west"]);
    site.await_conditions(1, &["1 of 1 chunk in sync only in east"], &["SITE_DOWN"]);
    site.on(1, "pstorage -c c1 maintenance stop west").ok();
    site.await_conditions(1, &["\"healthy\""], &[]);

    let witness = site.stat()["mds"][2]["mds"].clone();
    assert_eq!(site.json(1, "-c c1 what-if --lose host5")["lost_mds"], serde_json::json!([witness]));
    assert!(site.on(1, "pstorage -c c1 maintenance start host5").ok().contains(&format!("(MDS#{witness})")));
    site.on(1, "pstorage -c c1 maintenance stop host5").ok();
    site.on(1, &format!("pstorage -c c1 rm-mds {witness}")).ok();
    site.await_conditions(1, &["QUORUM_LAYOUT", "room east has 1 of 2, room west has 1 of 2"], &[]);
}

#[test]
fn two_hosts_with_a_witness_are_healthy_and_one_alone_is_an_error() {
    let Some(site) = Site::new("setup-pair", 3, 2) else { return };
    let token = site.json(1, "init c1 --sites --no-volumed")["token"].as_str().unwrap().to_string();
    site.json(3, &format!("join {token} --witness"));
    site.json(2, &format!("join {token} --no-mount --no-volumed"));
    assert_eq!(site.json(1, "-c c1 list-tokens")[0]["state"], "used", "it has two uses");
    (1..=2).for_each(|host| _ = site.json(host, &format!("add-disk $D{}", host - 1)));
    let write = "dd if=/dev/urandom of=/mnt/c1/vm.raw bs=1M count=1 conv=fsync,notrunc";
    site.on(1, write).ok();
    site.await_conditions(1, &["\"healthy\""], &[]);
    site.kill(2, 2);
    site.on(1, write).ok();
    site.await_conditions(1, &["SITE_DOWN", "SINGLE_COPY", "only in host1"], &["SITE_POLICY"]);
}
