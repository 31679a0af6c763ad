//! What follows the first day: devices under other names, failing SSDs, and hosts that are installed anew, renumbered and removed.

use super::{Site, TIMEOUT, states};
use crate::common::{is_healthy, skipped, wait_until};
use pstorage_tests::debian::Debian;
use serde_json::{Value, json};

impl Site {
    /// Each host gets the arguments of `add-disk` at its place.
    fn cluster(&self, replicas: u8, disks: &[&str]) {
        let token = self.json(1, &format!("init c1 --replicas {replicas}:1 --uses 3"))["token"]
            .as_str()
            .unwrap()
            .to_string();
        for host in 2..=disks.len() {
            self.json(host, &format!("join {token} --no-mount --no-volumed"));
        }
        for (host, line) in (1..).zip(disks) {
            self.json(host, &format!("add-disk {line}"));
        }
        self.servers("active").into_iter().for_each(|cs| drop(self.disk_of(cs)));
        self.on(1, "head -c 40K /dev/urandom >data; for n in $(seq 8); do dd if=data of=/mnt/c1/$n bs=40K conv=fsync; done").ok();
        self.assert_intact();
    }

    fn assert_intact(&self) {
        wait_until("all replicas", TIMEOUT, || is_healthy(&self.stat()));
        self.on(1, "for n in $(seq 8); do dd if=/mnt/c1/$n iflag=direct bs=1M | cmp - data; done").ok();
    }

    /// The kernel closes the files of a killed server some time after its exit, and only `umount` shows when.
    pub(super) fn unmount(&self, host: usize, devices: &str) {
        let line = format!("for device in {devices}; do ! findmnt $device || umount $device; done");
        wait_until("the devices are unmounted", TIMEOUT, || self.on(host, &line).code == 0);
    }

    /// Kills the command after each of its steps in turn, until it gets through.
    fn interrupt(&self, host: usize, line: &str) {
        let attempt = format!(
            "rm -f pipe; mkfifo pipe; pstorage {line} >pipe & pid=$!
            while read -r step; do case $step in '[done]'*)
                grep -sqxF \"$step\" steps || {{ echo \"$step\" >>steps; kill -9 $pid || :; break; }}
            esac; done <pipe
            wait $pid"
        );
        self.on(host, "rm -f steps").ok();
        let mut refusals = 0;
        loop {
            let ended = self.on(host, &attempt);
            match ended.code {
                0 => return,
                137 => refusals = 0,
                // A mkfs of the killed command may still have the device.
                _ if refusals < 50
                    && ["is open in process", "in use by the kernel"]
                        .iter()
                        .any(|text| ended.text.contains(text)) =>
                {
                    refusals += 1
                }
                _ => panic!("{line}: {}\nafter {}", ended.text, self.on(host, "cat steps").text),
            }
        }
    }

    fn files_on(&self, host: usize, device: &str, ending: &str) -> usize {
        let names = self.on(host, &format!("ls $(findmnt -nfo TARGET {device})"));
        names.ok().lines().filter(|name| name.ends_with(ending)).count()
    }

    fn mds(&self) -> Vec<String> {
        let describe = |mds: &Value| format!("{} {}", mds["mds"], mds["addr"].as_str().unwrap());
        self.stat()["mds"].as_array().unwrap().iter().map(describe).collect()
    }

    fn power_off(&self, host: usize, cs: u64) {
        self.kill(host, cs);
        self.on(host, "kill -9 $(pidof pstorage-mdsd)").ok();
        let is_down = |mds: &Value| mds["available"] == false;
        wait_until("its metadata server is missed", TIMEOUT, || {
            self.stat()["mds"].as_array().unwrap().iter().any(is_down)
        });
    }
}

#[test]
fn nothing_of_a_member_is_wiped_and_no_option_is_ignored() {
    let Some(site) = Site::new("setup-plan", 1, 5) else { return };
    site.cluster(1, &["$D0 --journal $D1 --fs ext4"]);
    site.on(1, "pstorage volume create /vm 1M; pstorage volume attach /vm --nbd /run/vm.sock; pstorage volume detach /vm").ok();
    site.on(1, "mkdir /mnt/other; pstorage-mount /mnt/other; cmp /mnt/other/1 data; pstorage-iscsi list")
        .ok();
    site.on(1, "cp -r /etc/pstorage/clusters/c1 /etc/pstorage/clusters/c2; pstorage stat")
        .refused(&["knows c1, c2"]);
    site.on(1, "rm -r /etc/pstorage/clusters/c2").ok();
    for (line, says) in [
        ("add-disk $D4 $D0 --journal $D2", "replace-ssd 1"),
        ("add-disk $D4 $D0 --tier 2", "has tier 0"),
        ("add-disk $D0 --shards 3", "has 1 shard"),
        ("add-disk $D0 --fs xfs", "has ext4"),
        ("add-disk $D0 -a 127.0.0.1", "host set-address"),
        ("add-disk $D4 --journal $D2 --journal-slots 100", "no space for the journal"),
        ("add-disk $D4 --shards 200", "too small for the journals"),
        ("replace-ssd $D3 $D2", "no chunk server of this host uses"),
        ("remove-disk $D1", "is not the disk of a chunk server"),
        ("remove-disk $D0 --force", "the only good replica"),
        ("init c1 --replicas 2", "set-attr"),
        ("join --no-mds", "has MDS#1"),
    ] {
        site.on(1, &format!("pstorage {line}")).refused(&[says]);
    }
    site.on(1, "[ -z \"$(wipefs $D2 $D4)\" ]").ok();
    site.on(1, "echo secret >word; pstorage init c1 --password-file word; pstorage --etc new -c c1 auth-node -b 10.30.100.101 <word").ok();

    // A server that was made by hand has no label, and has never reported its drives.
    let by_hand = "mkfs.ext4 -q $D2; mkfs.ext4 -q $D3; mount $D2 /srv; mount $D3 /ssd
        pstorage make-cs -r /srv/a/b --shards 1 --journal /ssd/c --journal-size 16M";
    site.on(1, by_hand).ok();
    site.kill(1, 1);
    site.unmount(1, "$D0 $D1 $D2 $D3");
    let sums = "for device in $D0 $D1 $D2 $D3 $D4; do head -c 1M $device | cksum; done";
    site.on(1, &format!(">/etc/fstab; sed -i /mds/!d /etc/pstorage/services; {sums} >sums")).ok();
    for (line, says) in [
        ("add-disk $D1 --journal $D0", "the journal of CS#1"),
        ("add-disk $D4 --journal $D0", "the data of CS#1"),
        ("add-disk $D4 $D2", "the data of CS#2"),
        ("add-disk $D3", "the journal of CS#2"),
        ("replace-disk 2 $D1", "the journal of CS#1"),
        ("replace-ssd 1 $D2", "the data of CS#2"),
    ] {
        site.on(1, &format!("pstorage {line} --wipe")).refused(&[says, "never wiped", "Nothing was changed"]);
    }
    site.on(1, &format!("{sums} | cmp - sums")).ok();
    // Its SSD is found.
    assert_eq!(site.json(1, "add-disk $D0 --wipe")["disks"][0]["cs"], 1);
    site.json(1, "remove-disk 2");
    site.json(1, "add-disk $D2 --journal $D3 --wipe -n");
    site.assert_intact();
}

#[test]
fn a_failing_ssd_and_a_dead_one_are_replaced_between_kills() {
    let Some(site) = Site::new("setup-ssd", 2, 5) else { return };
    site.cluster(2, &["$D0", "$D1 $D2 --journal $D3 --journal-slots 8"]);
    assert!(states(&site.json(2, "replace-ssd $D3 $D4 -n")).iter().all(|state| *state == "todo"));
    site.interrupt(2, "replace-ssd 2 $D4");
    assert_eq!(site.files_on(2, "$D4", ".journal"), 2);
    assert_eq!(site.servers("active"), [1, 2, 3]);
    assert_eq!(site.fstab(2).lines().count(), 3);
    for old in ["2", "$D3"] {
        assert!(!states(&site.json(2, &format!("replace-ssd {old} $D4"))).contains(&"done"));
    }
    site.assert_intact();
    site.on(1, "pstorage check").ok();

    site.kill(2, 2);
    site.kill(2, 3);
    site.on(2, "mkdir /devices; ln -s $D3 $D4 /devices").ok();
    assert_eq!(site.on(2, "pstorage replace-ssd 3 $D3 --lost -n >plan; sort plan | uniq -d").ok().trim(), "");
    site.unmount(2, "$D4");
    site.on(2, "pstorage replace-ssd 3 $D3 --device-dir /devices").refused(&["is not mounted", "--lost"]);
    site.on(2, "pstorage replace-ssd 3 $D3 --device-dir /mistyped")
        .refused(&["/mistyped", "Nothing was changed"]);
    site.on(2, "mkdir /no-devices; pstorage replace-ssd 3 $D3 --device-dir /no-devices -n").ok();
    site.kill(1, 1);
    site.on(2, "wipefs -a $D4; pstorage replace-ssd 3 $D3 --device-dir /devices")
        .refused(&["the only good replica", "Nothing was changed"]);
    site.json(1, "join");
    site.interrupt(2, "replace-ssd 3 $D3 --device-dir /devices");
    assert_eq!(site.servers("active"), [1, 4, 5]);
    assert_eq!(site.files_on(2, "$D3", ".journal"), 2);
    assert_eq!(site.fstab(2).lines().count(), 3);
    site.assert_intact();

    site.on(2, "pstorage remove-disk 4 5").refused(&["--force", "Nothing was changed"]);
    site.interrupt(2, "remove-disk $D1");
    assert_eq!(site.servers("active"), [1, 5]);
    assert_eq!(site.json(2, "replace-ssd 5 --no-journal")["moved"], json!([5]));
    site.json(2, "replace-ssd 5 --no-journal");
    assert_eq!(site.fstab(2).lines().count(), 1);
    site.assert_intact();
}

#[test]
fn a_drained_drive_is_erased_and_a_dropped_one_is_not() {
    let Some(site) = Site::new("setup-erase", 2, 5) else { return };
    site.cluster(2, &["$D0", "$D1 $D2 $D3"]);
    let is_blank = |disk: usize| {
        let ended = site.on(2, &format!("cmp -n 1G $D{disk} /dev/zero"));
        assert!(ended.code == 0 || ended.text.contains("differ"), "{}", ended.text);
        ended.code == 0
    };
    assert!(site.on(2, "pstorage remove-disk $D1 -n").ok().contains("[todo] erase"));
    assert!(!is_blank(1));
    let said = site.on(2, "pstorage remove-disk $D1").ok().to_string();
    assert!(is_blank(1) && !said.contains("not erased"), "{said}");
    assert!(site.json(2, "replace-disk 3 $D4")["erased"] == true && is_blank(2));
    assert!(site.json(2, "remove-disk $D3 --no-erase")["removed"][0]["erased"] == false && !is_blank(3));
    site.assert_intact();

    // No other host can take its replicas.
    let said = site.on(2, "pstorage remove-disk $D4 --force").ok().to_string();
    assert!(said.contains("drop CS#5") && said.contains("CS#5 is not erased") && !is_blank(4), "{said}");
}

#[test]
fn a_removed_host_erases_the_drives_that_its_removal_has_drained() {
    let Some(site) = Site::new("setup-erase-host", 3, 4) else { return };
    site.cluster(2, &["$D0", "$D1", "$D2 $D3"]);
    let is_blank = |disk: usize| site.on(3, &format!("cmp -n 1G $D{disk} /dev/zero")).code == 0;
    let [drained, dropped] = [3, 4];
    site.kill(3, dropped);
    site.on(1, &format!("pstorage rm-cs -f {dropped}")).ok();
    site.on(3, "pstorage host remove host3 --erase 3").refused(&["is this host"]);
    site.on(1, "pstorage host remove host3 --erase 3").refused(&["only on host3"]);
    wait_until("the rebuild", TIMEOUT, || site.on(1, "pstorage health").code == 0);

    let said = site.on(1, "pstorage host remove host3").ok().to_string();
    let command = format!("pstorage host remove host3 --erase {drained}");
    assert!(said.contains(&format!("{command}\n")) && said.contains("CS#4 is not erased"), "{said}");
    let said = site.on(3, &command).ok().to_string();
    assert!(said.contains("CS#4 is not erased") && !said.contains("CS#3 is not erased"), "{said}");
    assert_eq!([2, 3].map(is_blank), [true, false]);
    site.assert_intact();
}

#[test]
fn disks_whose_data_fits_only_on_each_other_are_not_removed_together() {
    let Some(site) = Site::new("setup-room", 2, 3) else { return };
    site.cluster(1, &["$D0", "$D1 $D2"]);
    let ballast =
        "cd $(findmnt -nfo TARGET $D0); fallocate -l $(($(df -m --output=avail . | tail -1) - 380))M ballast";
    site.on(1, ballast).ok();
    site.on(
        1,
        "pstorage set-attr / chunk-size=4M; dd if=/dev/urandom of=/mnt/c1/large bs=4M count=100 conv=fsync",
    )
    .ok();
    wait_until("the servers have reported", TIMEOUT, || {
        site.on(2, "pstorage remove-disk $D1 $D2 -n").code != 0
    });
    site.on(2, "pstorage remove-disk $D1 -n").ok();
    site.on(2, "pstorage remove-disk $D1 $D2").refused(&["CS#2, CS#3", "MB of free space"]);
    site.on(1, "pstorage host remove host2").refused(&["CS#2, CS#3", "MB of free space"]);
    assert!(!site.on(1, "pstorage stat").ok().contains("draining"));
    assert!(site.on(2, "pstorage remove-disk $D1 $D2 --force -n").text.contains("only good replica"));
    site.assert_intact();
}

#[test]
fn disks_that_are_replaced_one_by_one_share_their_new_ssd() {
    let Some(site) = Site::new("setup-successors", 1, 5) else { return };
    site.json(1, "init c1 --replicas 1 --no-mount --no-volumed");
    site.json(1, "add-disk $D0 $D1 $D2 --journal $D3");
    let sizes = || site.on(1, "stat -c %s /pstorage/c1-ssd-*/*.journal").ok().to_string();
    let before = sizes();
    for cs in 1..=3 {
        site.disk_of(cs);
        site.kill(1, cs);
    }
    site.unmount(1, "$D3");
    site.on(1, "wipefs -a $D3").ok();
    for cs in 1..=3 {
        site.json(1, &format!("replace-disk {cs} $D{} --wipe --journal $D4", cs - 1));
    }
    assert_eq!((site.servers("active"), sizes()), (vec![4, 5, 6], before));
}

#[test]
fn a_dead_disk_that_is_still_mounted_is_removed_before_its_ssd_is_replaced() {
    let Some(site) = Site::new("setup-dead-disk", 2, 5) else { return };
    site.cluster(2, &["$D0", "$D1 $D2 --journal $D3 --journal-slots 8"]);
    site.kill(2, 3);
    // The kernel's cache still has the server's settings.
    std::fs::File::create(site._dir.path("disk2")).unwrap();
    site.on(2, "losetup -c $D2").ok();
    for option in ["", "--lost"] {
        site.on(2, &format!("pstorage replace-ssd 2 $D4 {option}"))
            .refused(&["remove-disk 3", "Nothing was changed"]);
    }
    assert_eq!(site.json(2, "remove-disk $D2")["removed"][0]["cs"], 3);
    site.on(2, "pstorage remove-disk $D2").refused(&["can't be read", "list-drives"]);
    site.assert_intact();

    site.on(2, "mkdir /srv/journals; pstorage replace-ssd $D3 /srv/journals").ok();
    let moved = site.on(2, "pstorage replace-ssd /srv/journals $D4");
    assert!(!moved.ok().contains("pull"), "{}", moved.text);
    site.assert_intact();
}

#[test]
fn hosts_are_installed_anew_and_removed() {
    let Some(site) = Site::new("setup-remove", 4, 5) else { return };
    site.on(3, "mkdir /etc/pstorage; echo a.b.c >/etc/pstorage/location").ok();
    site.cluster(2, &["$D0", "$D1", "$D2 --journal $D4 --journal-slots 8", "$D3"]);
    site.on(1, "pstorage set-role 4 --role admin").ok();
    // An interrupted command may lose the key for which it has used the token.
    let token =
        site.json(1, "make-token --role admin --join --uses 9")["token"].as_str().unwrap().to_string();
    let identity =
        || site.on(3, "cat /etc/pstorage/host_id /etc/pstorage/location; sort /etc/fstab").ok().to_string();
    let before = identity();
    site.on(1, "pstorage maintenance start host3").ok();
    site.power_off(3, 3);
    site.unmount(3, "$D2 $D4");
    site.on(3, "rm -r /etc/pstorage /pstorage/*; >/etc/fstab").ok();
    site.interrupt(3, &format!("join {token} --no-mount --no-volumed"));
    assert_eq!(identity(), before);
    assert_eq!(site.servers("active"), [1, 2, 3, 4]);
    assert_eq!(site.mds().len(), 3);
    assert_eq!(site.json(1, "maintenance list")["hosts"], json!([]));
    assert_eq!(site.json(1, "list-nodes")[2]["taken-out"], true);
    site.assert_intact();

    site.on(4, "pstorage host remove host9").refused(&["knows no host"]);
    site.on(4, "pstorage host remove host4").refused(&["is this host"]);
    let writer = site.hosts[0]
        .start("writer", "exec 3>/mnt/c1/open; echo >&3; sync /mnt/c1/open; echo ready; exec sleep 9999");
    wait_until("the file is open", TIMEOUT, || site.hosts[0].said("writer").contains("ready"));
    site.on(4, "pstorage host remove host1").refused(&["in use", "--force"]);
    site.on(1, &format!("kill {writer}")).ok();
    site.interrupt(4, "host remove host3");
    assert_eq!(site.servers("active"), [1, 2, 4]);
    assert!(site.mds().len() == 3 && site.mds()[2].ends_with("104:2510"), "{:?}", site.mds());
    site.json(3, "host remove host3");
    assert_eq!(site.fstab(3), "");
    site.assert_intact();

    // A master that has never seen the dead host still knows its metadata server.
    site.power_off(2, 2);
    for host in [1, 4] {
        site.on(host, "kill -9 $(pidof pstorage-mdsd); while pidof pstorage-mdsd; do sleep 0.1; done").ok();
        site.json(host, "join --no-mount --no-volumed");
    }
    assert_eq!(site.json(1, "host remove host2")["mds"], json!([2]));
    assert!(!states(&site.json(1, "host remove host2")).contains(&"done"));
    assert_eq!(site.json(1, "host list")["hosts"].as_array().unwrap().len(), 2);
    site.assert_intact();
}

#[test]
fn a_host_is_removed_although_its_servers_leave_after_the_plan_was_made() {
    let Some(site) = Site::new("setup-overtaken", 3, 3) else { return };
    site.cluster(2, &["$D0", "$D1", "$D2"]);
    site.power_off(3, 3);
    let host = &site.hosts[0];
    let line = "mkfifo answer; script -qec 'pstorage host remove host3' /dev/null <>answer; echo status $?";
    host.start("remove", line);
    wait_until("the command asks", TIMEOUT, || host.said("remove").contains("yes or no"));
    site.on(1, "pstorage rm-cs -f 3; pstorage rm-mds 3; echo yes >answer").ok();
    wait_until("the command has ended", TIMEOUT, || host.said("remove").contains("status "));
    assert!(host.said("remove").contains("status 0"), "{}", host.said("remove"));
    assert_eq!(site.json(1, "list-nodes")[2]["taken-out"], true);
    site.assert_intact();
}

#[test]
fn a_firewall_is_found_and_hosts_get_new_addresses() {
    let Some(site) = Site::new("setup-address", 2, 3) else { return };
    let Ok(tools) = Debian::with(&["iproute2"]).inspect_err(|why| skipped(why)) else { return };
    let ip = |host: usize, words: &str| {
        site.hosts[host - 1].run_in_network(&format!("{} {words}", tools.command("ip"))).ok();
    };
    let rule =
        |host, verb: &str, port: &str| ip(host, &format!("rule {verb} ipproto tcp sport {port} blackhole"));
    ip(1, "address add 10.30.100.50/32 dev lo");
    site.on(1, "pstorage init c1 -a 10.30.100.50 --replicas 2:1 --no-mount --no-volumed").ok();
    site.json(1, "host set-address 10.30.100.101");
    let token = site.json(1, "init c1")["token"].as_str().unwrap().to_string();
    rule(2, "add", "2511");
    site.on(2, &format!("pstorage join {token}"))
        .refused(&["10.30.100.101 can't connect to 10.30.100.102:2511"]);
    assert_eq!(site.mds(), ["1 10.30.100.101:2510"]);
    rule(2, "del", "2511");
    site.cluster(2, &["$D0", "$D1"]);
    // On the master's host, a follower connects back.
    rule(1, "add", "23999");
    site.on(1, "pstorage add-disk $D2").refused(&[
        "10.30.100.102 can't connect",
        "23000 to 23999",
        "Nothing was changed",
    ]);
    site.json(1, "add-disk $D2 --no-network-check -n");
    rule(1, "del", "23999");

    site.on(2, "pstorage host set-address 10.30.100.112")
        .refused(&["pstorage: 10.30.100.112: this host does not have"]);
    ip(2, "address add 10.30.100.112/32 dev lo");
    site.interrupt(2, "host set-address 10.30.100.112 --force");
    site.assert_intact();
    // The old address goes first, and with it the quorum.
    ip(2, "address del 10.30.100.112/32 dev lo");
    site.json(2, "host set-address 10.30.100.102");
    assert_eq!(site.mds(), ["1 10.30.100.101:2510", "2 10.30.100.102:2510"]);
    assert!(site.stat()["cs"][1]["shard_addrs"][0].as_str().unwrap().starts_with("10.30.100.102:"));
    site.assert_intact();
}

#[test]
fn copies_of_map_pages_leave_the_ssd_to_the_journals() {
    let Some(site) = Site::new("setup-copies", 1, 1) else { return };
    site.json(1, "init c1 --no-mount --no-volumed");
    site.on(1, "mkfs.ext4 -q -m0 $D0 200M; mount $D0 /ssd").ok();
    // The second group finds the copies of the first in its place.
    for (group, count) in [("1 2 3 4", 4), ("5 6 7 8", 8)] {
        let make = "pstorage make-cs -r /srv/$n --shards 1 --capacity 256M --journal /ssd --journal-size 16M";
        let start = "pstorage-csd -r /srv/$n >/dev/null 2>&1 &";
        site.on(1, &format!("for n in {group}; do {make}; done; for n in {group}; do {start} done")).ok();
        wait_until("all servers run", TIMEOUT, || site.servers("active").len() == count);
        site.on(1, "df /ssd; [ $(($(stat -fc '%a * 10 >= %b' /ssd))) = 1 ]").ok();
        assert!(site.files_on(1, "$D0", ".maps") > 0);
    }
}
