//! OpenStack's driver for the original product calls `pstorage` and `pstorage-mount` by name, with options of its own.

use crate::common::*;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

const PASSWORD: &str = "plant-Password-of-the-cluster";

fn nodes(cluster: &Bare) -> usize {
    let nodes: serde_json::Value =
        serde_json::from_str(cluster.admin(&["--json", "list-nodes"]).ok()).unwrap();
    nodes.as_array().expect("a list").len()
}

/// Ends the mounts of a test that fails.
struct Mounts<'a>(&'a Dir);

impl Drop for Mounts<'_> {
    fn drop(&mut self) {
        unmount_below(&self.0.0);
        kill_below(&self.0.0);
    }
}

#[test]
fn commands_that_mount_if_needed_share_one_mount() {
    let cluster = Bare::new("openstack-race").start();
    let _mounts = Mounts(&cluster.dir);
    let [etc, dir, log] = ["etc", "shared", "mount.log"].map(|name| cluster.dir.path(name));
    fs::create_dir(&dir).unwrap();
    let mount =
        |options: &[&str]| run("pstorage-mount", &[&["--etc", &etc, "-l", &log, &dir], options].concat());
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| _ = mount(&["-c", "bare", "--if-needed"]).ok());
        }
    });
    mount(&["-c", "bare", "--if-needed"]).ok();
    assert_eq!(fs::read_to_string("/proc/mounts").unwrap().matches(&dir).count(), 1);
    fs::create_dir(format!("{dir}/below")).unwrap();
    mount(&["-c", "bare", "--if-needed", "--subdir", "/below"]).refused(&["is mounted on"]);
    mount(&["-c", "other", "--if-needed"]).refused(&["is mounted on"]);
}

#[test]
fn the_commands_of_the_driver_authenticate_and_mount() {
    let cluster = Bare::new("openstack").start();
    let _mounts = Mounts(&cluster.dir);
    let etc = cluster.dir.path("compute");
    fs::create_dir_all(format!("{etc}/clusters/bare")).unwrap();
    fs::write(format!("{etc}/clusters/bare/bs_list"), format!("127.0.0.1:{}\n", cluster.port)).unwrap();
    let authenticate = |password: &str| {
        let line = r#"printf %s "$1" | "$0" -c bare --etc "$2" auth-node -P"#;
        run_command(
            Command::new("sh").args(["-c", line]).arg(programs().join("pstorage")).args([password, &etc]),
        )
    };
    assert!(authenticate(PASSWORD).ok().contains("as node 2"));
    // The driver does this before each mount.
    assert_eq!(authenticate(PASSWORD).ok(), "This node is authenticated in cluster 'bare' as node 2.\n");
    authenticate("another").refused(&["wrong password"]);
    assert_eq!(nodes(&cluster), 2);
    cluster.admin(&["deauth-node", "2"]).ok();
    assert!(authenticate(PASSWORD).ok().contains("as node 3"), "a revoked key is replaced");

    let mount = |name: &str, options: &[&str]| {
        let (dir, log) =
            (cluster.dir.path(name), cluster.dir.path(&format!("log/vstorage/{name}/nova.log.gz")));
        fs::create_dir(&dir).unwrap();
        let ended =
            run("pstorage-mount", &[&["-c", "bare", "--etc", &etc, "-l", &log], options, &[&dir]].concat());
        let said = ended.ok().to_string();
        assert!(fs::read_to_string(&log).unwrap().contains("mounted"));
        assert_eq!(fs::metadata(&dir).unwrap().ino(), 1, "{name} is the root of a mount");
        said
    };
    assert!(mount("size", &["-v", "-R", "500"]).contains("no read cache"));
    let cache = cluster.dir.path("cache");
    mount("both", &["-u", "daemon", "-g", "daemon", "-m", "0770", "-C", &cache, "-R", "16"]);
    unmount_below(&cluster.dir.0.join("both"));
    assert_eq!(mount("file", &["-C", &cache]), "");
    assert_eq!(fs::metadata(&cache).unwrap().len(), 16 << 20, "the cache keeps its size");

    let small = cluster.dir.path("ssd");
    fs::create_dir(&small).unwrap();
    run_command(Command::new("mount").args(["-t", "tmpfs", "-o", "size=40M", "none", &small])).ok();
    if !shards::host::supports_direct_io(Path::new(&small)).unwrap() {
        return skipped("a new cache: tmpfs has no direct I/O here");
    }
    mount("new", &["-C", &format!("{small}/cache")]);
    assert_eq!(fs::metadata(format!("{small}/cache")).unwrap().len(), 20 << 20, "half of the free space");
}

/// The units are cgroups below the test's own, and a script answers for systemd. `tests/systemd.sh` has real services.
#[test]
fn a_mount_leaves_the_unit_of_its_caller_unless_that_is_made_for_it() {
    const OUTSIDE: &str = r#"mount -t cgroup2 none /sys/fs/cgroup && top=$(mktemp -dp /sys/fs/cgroup) || { echo no cgroups; exit; }
        sh -c 'echo $$ > $0/cgroup.procs && exec unshare --mount --cgroup sh -ec "$INSIDE"' $top
        timeout 60 sh -c 'until find $0 -depth -type d -delete 2> /dev/null; do sleep 0.1; done' $top"#;
    const INSIDE: &str = r#"umount /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup
        mkdir -p mnt /sys/fs/cgroup/init.scope /sys/fs/cgroup/$UNIT; echo $$ > /sys/fs/cgroup/$UNIT/cgroup.procs
        printf '#!/bin/sh\nprintf "%%s\\n" $PROPERTIES' > systemctl; chmod +x systemctl
        PATH=$PWD:$PATH "$MOUNT" -c local --etc "$ETC" -l "$PWD/log" "$PWD/mnt"
        grep ^0:: /proc/$(cat mnt/.pstorage.info/pid)/cgroup; umount mnt"#;
    let c = Cluster::new("callers");
    c.up_with(&["--mds", "1", "--cs", "1", "--capacity", "1G"]);
    fs::create_dir(c.dir.path("caller")).unwrap();
    for (unit, properties, leaves) in [
        ("system.slice/nova-compute.service", "Type=notify SubState=start RemainAfterExit=no", true),
        ("system.slice/system-devstack.slice/devstack@n-cpu.service/worker", "", true),
        ("system.slice/agent.service", "Type=forking SubState=running", true),
        ("user.slice/user-0.slice/session-1.scope", "", true),
        ("system.slice/own.service", "Type=forking SubState=start", false),
        ("system.slice/own.service", "Type=oneshot RemainAfterExit=yes", false),
        ("system.slice/mnt-pcs1.mount", "", false),
        ("system.slice/run-1.scope", "", false),
    ] {
        let ended = run_command(
            Command::new("unshare")
                .args(["--mount", "--cgroup", "sh", "-c", OUTSIDE])
                .current_dir(c.dir.path("caller"))
                .envs([
                    ("INSIDE", INSIDE),
                    ("UNIT", unit),
                    ("PROPERTIES", properties),
                    ("ETC", &c.dir.path("etc")),
                ])
                .env("MOUNT", programs().join("pstorage-mount")),
        );
        if ended.text.contains("no cgroups") {
            return skipped("needs cgroups of version 2");
        }
        let expected = if leaves { "init.scope" } else { unit };
        assert_eq!(ended.ok(), format!("0::/{expected}\n"), "{unit} {properties}");
    }
}

/// `PSTORAGE_OPENSTACK_PYTHON` names a Python that has the library; otherwise it is installed from PyPI.
#[test]
#[ignore = "installs os-brick from PyPI"]
fn os_brick_attaches_a_volume() {
    let python = std::env::var_os("PSTORAGE_OPENSTACK_PYTHON").map_or_else(install_os_brick, Into::into);
    let cluster = Bare::new("os-brick").start();
    let _cs = cluster.start_cs();
    let _mounts = Mounts(&cluster.dir);
    // The library writes to /etc/pstorage and /var/log, so it gets its own, with the directory of our package.
    let line = r#"mkdir "$4/upper" "$4/work" && mount -t tmpfs none /var/log &&
        mount -t overlay -o "lowerdir=/etc,upperdir=$4/upper,workdir=$4/work" none /etc &&
        mkdir -p /etc/pstorage/clusters && exec "$@""#;
    let path = format!("{}:{}", programs().display(), std::env::var("PATH").unwrap());
    let ended = run_command(
        Command::new("unshare")
            .args(["--mount", "sh", "-c", line, "sh"])
            .arg(python)
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/openstack/attach.py"))
            .arg(format!("127.0.0.1:{}:/bare:{PASSWORD}", cluster.port))
            .arg(&cluster.dir.0)
            .env("PATH", path),
    );
    assert!(ended.ok().contains("Nova reads: written by Cinder\nmode: 0o100770\n"), "{}", ended.text);
    assert_eq!(nodes(&cluster), 2, "two mounts, one new node");
}

fn install_os_brick() -> std::path::PathBuf {
    let dir = programs().join("os-brick");
    run_command(Command::new("python3").args(["-m", "venv"]).arg(&dir)).ok();
    // PyPI can't be reached from the test's own network.
    let mut pip = Command::new("nsenter");
    pip.arg(format!("--net={}", std::env::var(OUTER_NETWORK).unwrap_or("/proc/self/ns/net".into())));
    run_command(pip.arg(dir.join("bin/pip")).args([
        "install",
        "--quiet",
        "--no-compile",
        "os-brick==7.3.*",
        "eventlet",
    ]))
    .ok();
    dir.join("bin/python")
}
