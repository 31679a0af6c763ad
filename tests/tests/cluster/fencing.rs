//! `host fence`, and the agents for Pacemaker. `tests/hosts.sh` runs them under Pacemaker.

use crate::common::*;
use crate::iscsi::{Gateway, Initiator, cluster};
use crate::volumed::{Daemon, Nbd};
use shards::host::host_name;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use wire::Status;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a line of shell that finds the agents and the cluster.
pub fn shell(c: &Cluster, line: &str) -> Ended {
    let path = format!(
        "{}:{}/../packaging/pacemaker:/usr/bin:/bin",
        programs().display(),
        env!("CARGO_MANIFEST_DIR")
    );
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("export PSTORAGE_ETC='{}'; {line}", c.dir.path("etc"))]).env("PATH", path);
    run_command(command.env("HA_RSCTMP", c.dir.path("agents")))
}

fn client_on(c: &Cluster, host: &str) -> client::Result<client::Cluster> {
    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").unwrap();
    client::Cluster::connect(client::ClientConfig { host: host.into(), ..config })
}

#[test]
fn a_fenced_host_changes_nothing_until_it_is_unfenced() {
    let c = cluster("fence");
    let here = host_name();
    let data = pattern(1, 256);
    for name in ["open", "closed"] {
        write_synced(&c.mnt(name), &data);
    }
    let old = File::options().write(true).open(c.mnt("open")).unwrap();
    let write = |file: &File| file.write_all_at(&[7; 4096], 0).and_then(|()| file.sync_data());
    c.try_admin(&["host", "fence", "mistyped"]).refused(&["knows no host", "--force"]);
    c.try_admin(&["host", "fence", "", "--force"]).refused(&["1 to 255 bytes"]);

    c.admin(&["host", "fence", &here.to_ascii_uppercase()]);
    write(&old).unwrap_err();
    File::create(c.mnt("new")).unwrap_err();
    c.try_admin(&["volume", "delete", "/closed"]).refused(&["is fenced", "host unfence"]);
    c.try_admin(&["host", "fence", "other", "--force"]).refused(&["is fenced"]);
    assert!(c.try_admin(&["health"]).text.contains("HOST_FENCED"));
    assert_eq!(c.json(&["host", "fence", &here])["clients"], 0);

    // The chunk servers of the fenced host serve the others.
    let other = client_on(&c, "other").unwrap();
    let taken = other.open("/open", wire::mds_api::LeaseMode::Write).unwrap();
    assert_eq!(taken.read_at(0, 4096).unwrap()[..], data[..4096]);
    drop(taken);
    other.close().unwrap();

    let backup = c.dir.path("backup");
    let mds = c.dir.path("mds1");
    let addr = c.json(&["stat"])["mds"][0]["addr"].as_str().unwrap().to_string();
    c.admin(&["backup-metadata", &backup]);
    c.kill("mds1");
    fs::remove_dir_all(&mds).unwrap();
    c.admin(&["restore-metadata", &backup, "--no-archive", "-r", &mds, "-a", &addr]);
    shrink_journal(&mds);
    let _mds = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &c.dir.path("etc")]);
    assert_eq!(client_on(&c, &here).err().and_then(|why| why.status()), Some(Status::HostFenced));
    c.admin(&["check-metadata"]);

    c.admin(&["host", "unfence", &here, "--force"]);
    wait_until("the mount has found the master again", TIMEOUT, || {
        let is_mount = |client: &serde_json::Value| client["mount_point"] == c.dir.path("mnt");
        c.json(&["stat"])["clients"].as_array().unwrap().iter().any(is_mount)
    });
    File::create(c.mnt("new")).unwrap();
    write(&old).unwrap_err();
    assert!(fs::read(c.mnt("open")).unwrap() == data);
    write(&File::options().write(true).open(c.mnt("open")).unwrap()).unwrap();
    assert!(!c.try_admin(&["health"]).text.contains("HOST_FENCED"));
}

#[test]
fn the_agents_keep_to_the_exit_codes_of_pacemaker() {
    let c = cluster("fence-agents");
    let here = host_name();
    let fence = |action: &str| {
        shell(
            &c,
            &format!(
                "printf '# c\\ncluster=local\\nnodeid=1\\nport={here}\\nnodename=n\\naction={action}' | fence_pstorage"
            ),
        )
    };
    let socket = c.dir.path("a disk");
    let attachment = |frontend: &str, action: &str| {
        let daemon = c.dir.path("daemon");
        let parameters = [
            ("cluster", "local"),
            ("path", "/disk"),
            ("frontend", frontend),
            ("socket", &socket),
            ("daemon", &daemon),
        ];
        let variables = parameters.map(|(name, value)| format!("OCF_RESKEY_{name}='{value}'")).join(" ");
        shell(&c, &format!("{variables} attachment {action}")).code
    };
    c.admin(&["volume", "create", "/disk", "1M"]);
    let _daemon = Daemon::start(&c, "daemon");
    assert_eq!(
        ["start", "monitor", "stop", "promote"].map(|action| attachment("floppy", action)),
        [6, 7, 0, 3]
    );
    assert_eq!(
        ["monitor", "start", "start", "monitor"].map(|action| attachment("nbd", action)),
        [7, 0, 0, 0]
    );
    let mut guest = Nbd::connect(socket.as_ref()).unwrap();
    guest.write(0, &[1; 4096]);

    assert!(fence("list").ok().contains(&format!("{here},")));
    assert_eq!(
        ["monitor", "reboot", "status", "off", "off", "status"].map(|action| fence(action).code),
        [0, 1, 0, 0, 0, 2]
    );
    guest.begin_write(0, &[2; 4096]);
    assert_ne!(guest.errno(), 0);
    drop(guest);
    assert_eq!(["stop", "stop", "monitor", "start"].map(|action| attachment("nbd", action)), [0, 0, 7, 1]);
    assert_eq!(["on", "on", "status"].map(|action| fence(action).code), [0, 0, 0]);
    assert_eq!(attachment("nbd", "start"), 0);
    Nbd::connect(socket.as_ref()).unwrap().write(4096, &[3; 4096]);
    assert_eq!(attachment("nbd", "stop"), 0);
    assert_eq!(read(&c.mnt("disk"))[4095..4097], [1, 3]);

    for wrong in
        ["-c local -o off", "-c local -n mistyped", "-c '' -o list", "-c / -o status -n a", "-x 1", "-n"]
    {
        assert_eq!(shell(&c, &format!("fence_pstorage {wrong}")).code, 1, "{wrong}");
    }
    shell(&c, "fence_pstorage --cluster=local --plug mistyped --force").ok();
}

#[test]
fn a_fenced_gateway_serves_again_without_a_restart() {
    let c = cluster("fence-gateway");
    let port = free_ports();
    let gateway = Gateway::start(&c, "a");
    let iqn = gateway.admin(&["create", "-n", "vm", "-s", "1M", "-a", &format!("127.0.0.1:{port}")]);
    gateway.admin(&["start", "--open", "-t", "vm"]);
    let login = || Initiator::login(port, "iqn.2026-11.test:i", iqn.trim(), None);
    let mut initiator = login().unwrap();
    initiator.write(0, &[1; 4096]).unwrap().ok();

    c.admin(&["host", "fence", "a"]);
    wait_until("the target is given up", TIMEOUT, || login().is_err());
    c.admin(&["host", "unfence", "a"]);
    wait_until("the target is served", TIMEOUT, || login().is_ok());
    assert_eq!(login().unwrap().read(0, 4096), [1; 4096]);
}
