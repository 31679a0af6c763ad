//! `init`, `join`, `add-disk` and `replace-disk` on hosts with their own files, processes and network, and loop devices.
//! These hosts have no systemd.

mod later;
mod sites;
mod sizing;

use crate::common::{Dir, Ended, is_healthy, run_command, skipped, wait_until};
use pstorage_tests::real::{Machine, Switch};
use serde_json::Value;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Gives metadata servers a small journal, and fails their start while /tmp/fail exists.
const WRAP_MDS: &str = r#"
mkdir /real /root/bin && mount --bind /usr/local/bin /real
cat >/root/mdsd <<'END'
#!/bin/sh
[ ! -e /tmp/fail ] || { echo "it is told to fail" >&2; exit 1; }
sed -i 's/"journal_bytes": 1073741824/"journal_bytes": 16777216/' "$2/control.json"
exec /real/pstorage-mdsd "$@"
END
chmod +x /root/mdsd && mount --bind /root/mdsd /usr/local/bin/pstorage-mdsd"#;

struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        run_command(Command::new("losetup").args(["-d", &self.0]));
    }
}

struct Site {
    // Dropped in this order.
    hosts: Vec<Machine>,
    _switch: Switch,
    loops: Vec<Loop>,
    _dir: Dir,
}

impl Site {
    /// `None` if the test is skipped.
    fn new(name: &str, hosts: u8, disks: usize) -> Option<Site> {
        let refused = Machine::refused().or_else(|| {
            let has_loops =
                disks == 0 || run_command(Command::new("sh").args(["-c", "losetup -f"])).code == 0;
            (!has_loops).then(|| "no loop device here".into())
        });
        if let Some(why) = refused {
            skipped(&why);
            return None;
        }
        let (dir, mut switch) = (Dir::on_disk(name), Switch::new(1));
        let attach = |n: usize| {
            let image = dir.path(&format!("disk{n}"));
            File::create(&image).and_then(|file| file.set_len(1 << 30)).unwrap();
            let device =
                run_command(Command::new("losetup").args(["-f", "--show", &image])).ok().trim().to_string();
            // What a loop device says of itself depends on the machine.
            fs::write(device.replace("/dev/", "/sys/block/") + "/queue/rotational", "1").unwrap();
            Loop(device)
        };
        let loops = (0..disks).map(attach).collect();
        let host = |n: u8| {
            let name = format!("host{n}");
            let host =
                Machine::new(dir.0.join(&name), &name, Ipv4Addr::new(10, 30, 100, 100 + n), &mut switch);
            host.run(WRAP_MDS).ok();
            host
        };
        Some(Site { hosts: (1..=hosts).map(host).collect(), _switch: switch, loops, _dir: dir })
    }

    /// `$D0`, `$D1` and so on are the disks.
    fn on(&self, host: usize, lines: &str) -> Ended {
        let disks: String =
            self.loops.iter().enumerate().map(|(n, disk)| format!("D{n}={}\n", disk.0)).collect();
        self.hosts[host - 1].run(&format!("set -e; PATH=/root/bin:$PATH\n{disks}{lines}"))
    }

    fn json(&self, host: usize, line: &str) -> Value {
        let ended =
            self.on(host, &format!("pstorage --json {line} 2>/tmp/errors || {{ cat /tmp/errors; exit 1; }}"));
        serde_json::from_str(ended.ok()).unwrap_or_else(|why| panic!("{why}: {}", ended.text))
    }

    fn stat(&self) -> Value {
        self.json(1, "-c c1 stat")
    }

    /// The numbers of the chunk servers that have this status.
    fn servers(&self, status: &str) -> Vec<u64> {
        let stat = self.stat();
        let all = stat["cs"].as_array().unwrap().iter();
        all.filter(|cs| cs["status"] == status).map(|cs| cs["cs"].as_u64().unwrap()).collect()
    }

    fn fstab(&self, host: usize) -> String {
        fs::read_to_string(self.hosts[host - 1].file("/etc/fstab")).unwrap()
    }

    /// The mount point of a server's disk.
    fn disk_of(&self, cs: u64) -> String {
        let mut dir = None;
        wait_until("the server reports its drive", TIMEOUT, || {
            let stat = self.stat();
            let server = stat["cs"].as_array().unwrap().iter().find(|server| server["cs"] == cs);
            dir = server
                .and_then(|server| server["drive"]["dir"].as_str()?.strip_suffix("/cs").map(String::from));
            dir.is_some()
        });
        dir.unwrap()
    }

    fn kill(&self, host: usize, cs: u64) {
        let listed = self.json(host, "list-services");
        let server =
            listed.as_array().unwrap().iter().find(|s| s["service"] == "cs" && s["id"] == cs).unwrap();
        self.on(host, &format!("kill -9 {}", server["pid"])).ok();
        wait_until("the server is missed", TIMEOUT, || self.servers("inactive").contains(&cs));
    }
}

fn states(result: &Value) -> Vec<&str> {
    result["steps"].as_array().unwrap().iter().map(|step| step["state"].as_str().unwrap()).collect()
}

#[test]
fn hosts_join_at_the_same_time_and_each_command_can_be_repeated() {
    let Some(site) = Site::new("setup-hosts", 5, 3) else { return };
    assert!(states(&site.json(1, "init c1 --dry-run")).contains(&"todo"));
    site.on(1, "[ ! -e /etc/pstorage ] && [ ! -s /etc/fstab ] && [ ! -e /pstorage/c1-mds ]").ok();
    site.on(1, "touch /tmp/fail; pstorage init c1").refused(&["it is told to fail", "Repeat the command"]);
    // As if it had been killed before it stored its key.
    site.on(1, "rm /tmp/fail /etc/pstorage/clusters/c1/*").ok();
    let token = site.json(1, "init c1 --uses 4")["token"].as_str().unwrap().to_string();

    site.on(2, &format!("pstorage join {}", &token[..token.len() - 2])).refused(&["incomplete or mistyped"]);
    let revoked = "t=$(pstorage -c c1 make-token --role admin --join); pstorage -c c1 revoke-token $t >/dev/null; echo $t";
    let revoked = site.on(1, revoked).ok().trim().to_string();
    site.on(2, &format!("pstorage join -n {revoked}")).refused(&["revoked", "For a new token"]);
    site.json(2, &format!("join -n {token}"));
    assert_eq!(site.json(1, "-c c1 list-nodes").as_array().unwrap().len(), 1);

    let joins = [2, 3, 4].map(|host| {
        site.hosts[host - 1]
            .start("join", &format!("echo {token} | pstorage join - ; echo status $?; sleep 9999"));
        &site.hosts[host - 1]
    });
    for host in joins {
        wait_until("join has ended", TIMEOUT, || host.said("join").contains("status "));
        assert!(host.said("join").contains("status 0"), "{}", host.said("join"));
    }
    let voters =
        || site.stat()["mds"].as_array().unwrap().iter().map(|mds| mds["voter"] == true).collect::<Vec<_>>();
    assert_eq!(voters(), [true; 3]);

    // As if join had been killed when the cluster had heard of the server, but the host had not made it.
    let node = site.json(5, &format!("join {token} --no-mount"))["node"].clone();
    let nodes = site.json(1, "-c c1 list-nodes");
    let with_role = |role: &str| nodes.as_array().unwrap().iter().filter(|node| node["role"] == role).count();
    assert_eq!(["admin", "cs,client"].map(with_role), [3, 2], "{nodes:#}");
    site.on(5, &format!("pstorage --etc /tmp/sixth join {token}"))
        .refused(&["has admitted all", "For a new token"]);
    site.on(1, &format!("pstorage -c c1 set-role {node} --role admin")).ok();
    site.on(5, "pstorage -c c1 add-mds -a 10.30.100.105 -r /pstorage/c1-mds; rm -r /pstorage/c1-mds").ok();
    assert!(site.on(5, &format!("pstorage join {revoked} --mds")).ok().contains("add one more"));
    assert_eq!(voters(), [true; 4]);

    for host in 1..=3 {
        site.json(host, &format!("add-disk $D{}", host - 1));
    }
    site.on(4, "dd if=/dev/urandom of=/mnt/c1/vm.raw bs=1M count=2 conv=fsync").ok();
    wait_until("three replicas", TIMEOUT, || is_healthy(&site.stat()));
    let stat = site.stat();
    assert!(stat["cs"].as_array().unwrap().iter().all(|cs| cs["replicas"] == 1), "{stat:#}");
    assert!(site.fstab(2).contains("_netdev") && site.fstab(2).contains("timeout=forever"));

    site.on(1, "pstorage -c c1 set-attr / replicas=2").ok();
    let before = [1, 2].map(|host| site.fstab(host));
    for (host, line) in
        [(1, "init c1".into()), (2, format!("join {revoked}")), (2, "add-disk $D1 --wipe".into())]
    {
        let result = site.json(host, &line);
        let steps = result["steps"].as_array().unwrap().iter().filter(|step| step["state"] == "done");
        let is_harmless =
            |step: &Value| ["token", "wait"].iter().any(|word| step["step"].to_string().contains(word));
        assert!(steps.into_iter().all(is_harmless), "{result:#}");
    }
    assert_eq!([1, 2].map(|host| site.fstab(host)), before);
    assert_eq!(site.stat()["default_policy"]["normal"], 2);
    assert_eq!(site.json(1, "-c c1 list-nodes").as_array().unwrap().len(), 5);
}

#[test]
fn add_disk_destroys_nothing_unasked_and_survives_kills() {
    let Some(site) = Site::new("setup-disks", 1, 4) else { return };
    site.on(1, "pstorage add-disk $D0").refused(&["in no cluster"]);
    site.json(1, "init c1 --replicas 1 --no-mount");
    site.on(1, "mkfs.ext4 -q -L mine $D1; mkdir /srv/mine; mount $D1 /srv/mine; echo data >/srv/mine/file")
        .ok();
    for (lines, says) in [
        ("pstorage add-disk $D0 $D1 --wipe", "is mounted on /srv/mine"),
        ("umount /srv/mine; pstorage add-disk $D0 $D1", "ext4 with the label 'mine'. --wipe"),
        ("pstorage add-disk $D0 --journal $D1", "ext4 with the label 'mine'. --wipe"),
        (
            "exec 7<$D1; sleep 99 & exec 7<&-; trap 'kill $!; wait' EXIT; pstorage add-disk $D1 --wipe",
            "is open in process",
        ),
        (
            "echo LABEL=mine /srv/mine ext4 noauto >/etc/fstab; pstorage add-disk $D1 --wipe",
            "has a line in fstab",
        ),
        (">/etc/fstab; ln -s $D0 /tmp/alias; pstorage add-disk $D0 --journal /tmp/alias", "the same device"),
        ("pstorage add-disk /srv/mine", "not a block device"),
    ] {
        site.on(1, lines).refused(&[says, "Nothing was changed"]);
    }
    assert!(states(&site.json(1, "add-disk $D0 $D1 --wipe -n")).iter().all(|state| *state == "todo"));
    site.on(1, "[ -z \"$(wipefs $D0)\" ]; mount $D1 /srv/mine; grep data /srv/mine/file; umount /srv/mine")
        .ok();

    // Killed later and later, until it gets through. What it has started may still run, and refuse the next attempt.
    let add = "pstorage add-disk $D0 --journal $D3 --journal-slots 4 --fs ext4";
    let killed = format!(
        "for ms in $(seq 5 7 400); do timeout --foreground -s KILL ${{ms}}e-3 {add} && break; done || :"
    );
    site.on(1, &killed).ok();
    wait_until("the command gets through", TIMEOUT, || {
        let ended = site.on(1, add);
        eprintln!("{}", ended.text.lines().last().unwrap_or_default());
        ended.code == 0
    });
    assert_eq!((site.stat()["cs"].as_array().unwrap().len(), site.fstab(1).lines().count()), (1, 2));
    assert!(site.fstab(1).lines().all(|line| line.starts_with("UUID=") && line.contains("nofail")));

    site.json(1, "add-disk $D1 --wipe --journal $D3");
    assert_eq!(site.on(1, "ls /pstorage/c1-ssd-*/*.journal | wc -l").ok().trim(), "2");

    // The host is installed anew, and the disk has another name.
    let disk = site.disk_of(1);
    site.kill(1, 1);
    site.unmount(1, &disk);
    site.on(1, &format!("sed -i '\\|{disk}|d' /etc/fstab /etc/pstorage/services")).ok();
    assert_eq!(site.json(1, "add-disk /tmp/alias --wipe")["disks"][0]["cs"], 1);
    assert_eq!(site.servers("active"), [1, 2]);

    site.on(1, "pstorage -c c1 rm-cs --wait 2; pstorage add-disk $D1").refused(&["CS#2, which was removed"]);
    site.json(1, "add-disk $D1 $D2 --wipe --journal $D3");
    assert_eq!((site.servers("active"), site.fstab(1).lines().count()), (vec![1, 3, 4], 4));
    site.on(1, "! ls /pstorage/c1-ssd-*/c1-cs2-*").ok();
}

#[test]
fn add_disk_takes_a_disk_that_a_monitor_has_open() {
    let Some(site) = Site::new("setup-monitors", 1, 2) else { return };
    site.json(1, "init c1 --replicas 1 --no-mount");
    let add_beside = |program: &str, seconds: u32, open: &str, disk: &str| {
        let lines = format!(
            "cp /bin/sleep ./{program}; exec 7{open}{disk}; ./{program} {seconds} & exec 7<&-
            trap 'kill $! || :; wait' EXIT; pstorage add-disk {disk}"
        );
        site.on(1, &lines)
    };
    add_beside("qemu", 999, "<>", "$D0").refused(&["is open in process", "Nothing was changed"]);
    add_beside("smartctl", 999, "<", "$D0").ok();
    add_beside("pvs", 2, "<", "$D1").ok();
    assert_eq!(site.servers("active"), [1, 2]);
}

#[test]
fn a_failing_disk_and_a_dead_one_are_named_and_replaced() {
    let Some(site) = Site::new("setup-replace", 1, 5) else { return };
    let smartctl = r#"
cat >/root/bin/smartctl <<END
#!/bin/sh
case "\$*" in *$D0) passed=false ;; *) passed=true ;; esac
echo '{"model_name": "Loop 1", "serial_number": "SN-'\${4##*/}'", "smart_status": {"passed": '\$passed'}}'
[ \$passed = true ] || exit 8
END
chmod +x /root/bin/smartctl"#;
    site.on(1, smartctl).ok();
    site.json(1, "init c1 --replicas 2");
    site.on(1, "pstorage -c c1 set-attr / failure-domain=disk").ok();
    site.json(1, "add-disk $D0 $D1 --journal $D4 --journal-slots 4 --tier 1");
    site.on(1, "head -c 2M /dev/urandom >/root/data; dd if=/root/data of=/mnt/c1/vm.raw bs=1M conv=fsync")
        .ok();
    let health = || site.on(1, "pstorage -c c1 health").text;
    let serial = |disk: usize| site.loops[disk].0.replace("/dev/", "serial SN-");
    wait_until("SMART reaches health", TIMEOUT, || health().contains("DRIVE_FAILING"));
    assert!(
        health().contains(&format!("{}): it has failed", serial(0))) && !health().contains("CS#2"),
        "{}",
        health()
    );

    for (line, says) in [
        ("9 $D2", "there is no CS#9"),
        ("1 $D1", "is the disk of CS#2"),
        ("1 $D0", "CS#1 itself"),
        ("1 $D0 --wipe", "'rm-cs -f 1' removes the server at once"),
    ] {
        site.on(1, &format!("pstorage replace-disk {line}")).refused(&[says]);
    }
    let (first, second) = (site.disk_of(1), site.disk_of(2));
    site.json(1, "replace-disk 1 $D2 -n");
    assert_eq!(site.servers("active"), [1, 2]);
    for _ in 0..2 {
        assert_eq!(site.json(1, "replace-disk CS#1 $D2")["disks"][0]["cs"], 3);
    }
    let said = site.on(1, "pstorage replace-disk 1 $D2").ok().to_string();
    assert!(said.contains("It replaces CS#1.") && !said.contains("rebuild"), "{said}");
    assert!(!health().contains("DRIVE_FAILING"), "{}", health());
    wait_until("two replicas", TIMEOUT, || is_healthy(&site.stat()));

    // The names outlive the disk, and the master.
    site.kill(1, 2);
    site.unmount(1, &second);
    site.on(1, "kill $(pidof pstorage-mdsd); while pidof pstorage-mdsd; do sleep 0.1; done").ok();
    site.json(1, "init c1");
    wait_until("the dead disk is named", TIMEOUT, || {
        health().contains(&format!("CS#2 (host1) in {second}/cs"))
    });
    for command in ["explain CS#2", "list-drives"] {
        let text = site.on(1, &format!("pstorage -c c1 {command}")).text;
        assert!(text.contains(&second) && text.contains(&serial(1)["serial ".len()..]), "{text}");
    }
    let said = site.on(1, "pstorage replace-disk 2 $D3").ok().to_string();
    assert!(said.contains("It replaces CS#2; 'pstorage stat' shows the rebuild."), "{said}");
    wait_until("the rebuild", TIMEOUT, || is_healthy(&site.stat()));
    assert_eq!(site.servers("active"), [3, 4]);
    let stat = site.stat();
    let last = stat["cs"].as_array().unwrap().last().unwrap();
    assert!(
        last["tier"] == 1 && last["replicas"] == 1 && last["flags"].to_string().contains('J'),
        "{last:#}"
    );
    let left = site.on(1, "cat /etc/fstab /etc/pstorage/services /proc/mounts; ls /pstorage/c1-ssd-*").text;
    assert!([&first, &second, "c1-cs1-", "c1-cs2-"].iter().all(|old| !left.contains(old)), "{left}");

    // The other replica goes too: the last one is not dropped.
    site.kill(1, 3);
    site.kill(1, 4);
    site.on(1, "pstorage replace-disk 4 $D0 --wipe")
        .refused(&["the only good replica", "Nothing was changed"]);
    site.json(1, "add-disk $D2 $D3");
    site.on(1, "dd if=/mnt/c1/vm.raw iflag=direct bs=1M | cmp - /root/data").ok();
}
