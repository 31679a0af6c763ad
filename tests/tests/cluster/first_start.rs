//! packaging/first-start: hosts that set themselves up from a file, without manual steps.

use crate::common::{
    Dir, Ended, Running, free_ports, programs, run_command, shrink_journal, skipped, wait_until,
};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/first-start");

/// PATH with which the script finds the programs.
fn path() -> String {
    format!("{}:{}", programs().display(), std::env::var("PATH").unwrap_or_default())
}

/// A host with its own settings.
struct Host {
    dir: Dir,
}

impl Host {
    fn new(name: &str) -> Host {
        let dir = Dir::new(&format!("first_start_{name}"));
        fs::create_dir(dir.path("etc")).unwrap();
        Host { dir }
    }

    fn first_start(&self, conf: &str) -> Ended {
        fs::write(self.dir.path("etc/first-start.conf"), conf).unwrap();
        let own =
            [("PATH", path()), ("PSTORAGE_ETC", self.dir.path("etc")), ("FSTAB", self.dir.path("fstab"))];
        let own = own.map(|(name, value)| format!("{name}={value}"));
        run_command(Command::new("env").args(own).arg(SCRIPT))
    }

    fn is(&self, path: &str) -> bool {
        Path::new(&self.dir.path(path)).exists()
    }

    fn serve(&self, program: &str, dir: &str) -> Running {
        Running::start(program, &["-r", &self.dir.path(dir), "--etc", &self.dir.path("etc")])
    }
}

#[test]
fn hosts_make_themselves_what_a_file_says() {
    if Path::new("/run/systemd/system").exists() {
        return skipped("systemd of this machine would be told to start the servers");
    }
    let (a, b) = (Host::new("a"), Host::new("b"));
    let address = format!("127.0.0.1:{}", free_ports());

    // Errors are reported, and nothing is made.
    for (conf, says) in [
        ("ROLES=cs", "must set CLUSTER and ROLES"),
        ("CLUSTER=fs1\nROLES=\"cs lamp\"", "unknown role 'lamp'"),
        ("CLUSTER=fs1\nROLES=cs\nCS_DIR=/srv/disk1", "must set CS_DIRS"),
        ("CLUSTER=fs1\nROLES=cs\nCS_DIRS=/srv/disk1", "set PASSWORD_FILE or PASSWORD_URL"),
    ] {
        a.first_start(conf).refused(&[says]);
    }
    assert!(!a.is("etc/first-start.done") && !a.is("etc/clusters"));

    // The first host: a metadata server. Its image says already where it will be.
    fs::create_dir_all(a.dir.path("etc/clusters/fs1")).unwrap();
    fs::write(a.dir.path("etc/clusters/fs1/bs.list"), format!("{address}\n")).unwrap();
    let secret = |host: &Host, word: &str| fs::write(host.dir.path("secret"), word).unwrap();
    secret(&a, "swordfish-1\n");
    let conf = format!(
        "CLUSTER=fs1\nROLES=mds\nFIRST_MDS=yes\nMDS_DIR={}\nADDRESS={address}\nPASSWORD_FILE={}\nLOCATION=r.s.t\n",
        a.dir.path("mds"),
        a.dir.path("secret")
    );
    let told = a.first_start(&conf);
    assert!(told.ok().contains("this host is in cluster 'fs1' as mds"), "{}", told.text);
    assert!(a.is("etc/first-start.done") && !a.is("secret"), "the password stays nowhere");
    assert_eq!(fs::read_to_string(a.dir.path("etc/location")).unwrap(), "r.s.t\n");
    shrink_journal(&a.dir.path("mds"));
    // The system is installed anew. Its server begins before auth-node, which needs it, and here lacks the password.
    for lost in ["etc/clusters/fs1/auth_digest.key", "etc/services"] {
        fs::remove_file(a.dir.path(lost)).unwrap();
    }
    let _mds = a.serve("pstorage-mdsd", "mds");
    a.first_start(&conf).refused(&["start 'pstorage-mdsd", "no password on standard input"]);
    assert_eq!(fs::read_to_string(a.dir.path("etc/services")).unwrap().lines().count(), 1);

    // The second host: two disks and a mount; first with the wrong password.
    for disk in ["disk1", "disk2"] {
        fs::create_dir(b.dir.path(disk)).unwrap();
    }
    let conf = format!(
        "CLUSTER=fs1\nROLES='cs'\nBOOTSTRAP={address}\nADDRESS=127.0.0.1\nCS_DIRS=\"{}\"\nCS_OPTIONS='--capacity 512M'\n\
         PASSWORD_FILE={}\n",
        b.dir.path("disk*"),
        b.dir.path("secret")
    );
    secret(&b, "catfish\n");
    let refused = b.first_start(&conf);
    assert!(refused.code != 0 && !b.is("etc/first-start.done") && !b.is("disk1/cs"), "{}", refused.text);
    secret(&b, "swordfish-1\n");
    b.first_start(&conf).ok();
    let _cs = ["disk1/cs", "disk2/cs"].map(|dir| b.serve("pstorage-csd", dir));
    let stat = || {
        let mut stat = Command::new(programs().join("pstorage"));
        run_command(stat.args(["-c", "fs1", "--json", "--etc", &b.dir.path("etc"), "stat"])).text
    };
    wait_until("two chunk servers", TIMEOUT, || stat().matches("\"status\": \"active\"").count() == 2);

    // Run it again, now also as a client: existing servers stay.
    let mount = b.dir.path("mnt");
    let conf = conf.replace("ROLES='cs'", "ROLES='cs client'") + &format!("MOUNT={mount}\n");
    b.first_start(&conf).ok();
    let unmount = || run_command(Command::new("umount").arg(&mount));
    let stored = fs::write(format!("{mount}/file"), "stored");
    let lines = fs::read_to_string(b.dir.path("fstab")).unwrap();
    b.first_start(&conf).ok();
    let same = fs::read_to_string(b.dir.path("fstab")).unwrap();
    unmount().ok();
    stored.unwrap();
    assert_eq!((lines.lines().count(), same), (1, lines));

    // The system is installed anew, and there is one more disk: with the kept ones it is the same host.
    for lost in ["etc/host_id", "etc/services"] {
        fs::remove_file(b.dir.path(lost)).unwrap();
    }
    fs::create_dir(b.dir.path("disk3")).unwrap();
    b.first_start(&conf.replace("cs client", "cs")).ok();
    assert_eq!(fs::read_to_string(b.dir.path("etc/services")).unwrap().lines().count(), 3);
    let host_id = |disk: &str| {
        let text = fs::read_to_string(b.dir.path(&format!("{disk}/cs/control.json"))).unwrap();
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["host_id"].clone()
    };
    assert_eq!(host_id("disk3"), host_id("disk1"));
}

#[test]
fn settings_that_were_saved_on_windows_are_read() {
    let saved = "\u{feff}CLUSTER=fs1\r\nROLES=\"client cs\"\r\n";
    Host::new("crlf").first_start(saved).refused(&["must set CS_DIRS"]);
}
