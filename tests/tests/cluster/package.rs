//! The Debian package: built by its one command from this test's programs, inspected, and installed into an empty
//! directory, where a cluster is started. Its services run with the rights of their units, and this test plays systemd.

use crate::common::{Bare, Dir, programs, run_command, skipped, wait_until};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

fn packaging() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging")).canonicalize().expect("it is there")
}

/// Packing takes longer than other programs may.
fn said(command: &mut Command) -> String {
    let ended = command.stdin(Stdio::null()).output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let text = String::from_utf8_lossy(&ended.stdout).into_owned();
    assert!(ended.status.success(), "{command:?}: {text}{}", String::from_utf8_lossy(&ended.stderr));
    text
}

fn is_there(program: &str) -> bool {
    let found = Command::new("sh").args(["-c", &format!("command -v {program}")]).output().expect("sh runs");
    if !found.status.success() {
        skipped(&format!("there is no {program} on this machine"));
    }
    found.status.success()
}

#[test]
fn the_package_is_whole_and_a_cluster_runs_from_where_it_is_installed() {
    if !is_there("dpkg-deb") {
        return;
    }
    let dir = Dir::on_disk("package");
    let mut build = Command::new(packaging().join("deb.sh"));
    let deb = said(build.arg("-f").args(["-o", &dir.path("out"), "-p"]).arg(programs())).trim().to_string();

    // Check its metadata and its files.
    let field = |name: &str| said(Command::new("dpkg-deb").args(["-f", &deb, name])).trim().to_string();
    assert_eq!(field("Package"), "pstorage");
    assert_eq!(field("Version"), env!("CARGO_PKG_VERSION").replace('-', "~"));
    assert!(field("Depends").contains("libc6 (>= "), "{}", field("Depends"));
    assert!(field("Provides").contains("pstorage-metadata-server"), "{}", field("Provides"));
    let listed = said(Command::new("dpkg-deb").args(["-c", &deb]));
    for (mode, path) in [
        ("drwxr-xr-x", ""),
        ("-rwxr-xr-x", "usr/bin/pstorage"),
        ("-rwxr-xr-x", "usr/bin/pstorage-mdsd"),
        ("-rwxr-xr-x", "usr/bin/pstorage-csd"),
        ("-rwxr-xr-x", "usr/bin/pstorage-mount"),
        ("-rwxr-xr-x", "usr/bin/pstorage-iscsid"),
        ("-rwxr-xr-x", "usr/bin/pstorage-volumed"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-volumed@.service"),
        ("-rw-r--r--", "usr/lib/udev/rules.d/61-pstorage.rules"),
        ("-rwxr-xr-x", "usr/bin/pcs-bench"),
        ("-rwxr-xr-x", "usr/lib/pstorage/restart-servers"),
        ("-rwxr-xr-x", "usr/lib/pstorage/read-smart"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-smart.timer"),
        ("-rwxr-xr-x", "usr/lib/pstorage/first-start"),
        ("-rwxr-xr-x", "usr/lib/pstorage/await-mounts"),
        ("-rwxr-xr-x", "usr/lib/systemd/system-generators/pstorage-generator"),
        ("lrwxrwxrwx", "usr/lib/systemd/system/multi-user.target.wants/pstorage-online.service"),
        ("lrwxrwxrwx", "usr/sbin/mount.fuse.pstorage"),
        ("-rwxr-xr-x", "usr/sbin/umount.fuse.pstorage"),
        ("-rwxr-xr-x", "usr/sbin/fence_pstorage"),
        ("-rwxr-xr-x", "usr/lib/ocf/resource.d/pstorage/attachment"),
        ("-rwxr-xr-x", "etc/libvirt/hooks/qemu.d/pstorage"),
        ("-rwxr-xr-x", "usr/lib/pstorage/guest-has-disks"),
        ("-rw-r--r--", "etc/apparmor.d/abstractions/libvirt-qemu.d/pstorage"),
        ("drwxr-x---", "etc/pstorage/"),
        ("-rw-r--r--", "etc/logrotate.d/pstorage"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-mds@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-cs@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-backup@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-backup@.timer"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-backup-job@.timer"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-mirror@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-api@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-dashboard@.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-mdsd.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-csd.service"),
        ("-rw-r--r--", "usr/lib/systemd/system/pstorage-iscsi@.service"),
        ("-rw-r--r--", "usr/lib/sysusers.d/pstorage.conf"),
        ("-rw-r--r--", "usr/share/man/man1/pstorage.1.gz"),
        ("-rw-r--r--", "usr/share/man/man1/pstorage-doctor.1.gz"),
        ("-rw-r--r--", "usr/share/man/man1/pstorage-csd.1.gz"),
        ("-rw-r--r--", "usr/share/bash-completion/completions/pstorage"),
        ("-rw-r--r--", "usr/share/zsh/vendor-completions/_pstorage"),
        ("-rw-r--r--", "usr/share/fish/vendor_completions.d/pstorage.fish"),
        ("-rw-r--r--", "usr/share/doc/pstorage/copyright"),
        ("-rw-r--r--", "usr/share/doc/pstorage/admin-guide/README.md"),
    ] {
        let line = listed
            .lines()
            .find(|line| line.split_whitespace().nth(5).is_some_and(|p| p == format!("./{path}")));
        let line = line.unwrap_or_else(|| panic!("no {path} in\n{listed}"));
        assert!(line.starts_with(mode) && line.contains(" root/root "), "{line}");
    }

    // Install it as image builders do, without running anything in the empty directory.
    let root = dir.path("root");
    for needed in ["var/lib/dpkg/info", "var/lib/dpkg/updates", "var/lib/dpkg/triggers", "etc"] {
        fs::create_dir_all(Path::new(&root).join(needed)).unwrap();
    }
    fs::write(Path::new(&root).join("var/lib/dpkg/status"), "").unwrap();
    let dpkg = |args: &[&str]| {
        let mut dpkg = Command::new("dpkg");
        dpkg.arg(format!("--root={root}")).args(["--force-script-chrootless", "--force-depends"]).args(args);
        said(&mut dpkg)
    };
    let updatedb = Path::new(&root).join("etc/updatedb.conf");
    fs::write(&updatedb, "PRUNEFS = \"NFS\"\n").unwrap();
    dpkg(&["-i", &deb]);
    let found = fs::read_to_string(&updatedb).unwrap();
    assert_eq!(found, "PRUNEFS = \"NFS\"\n", "the file belongs to another package");
    assert!(dpkg(&["-s", "pstorage"]).contains("Status: install ok installed"));
    if is_there("systemd-sysusers") {
        let users = fs::read_to_string(Path::new(&root).join("etc/passwd")).unwrap();
        assert!(users.lines().any(|line| line.starts_with("pstorage:")), "{users}");
    }
    for page in ["pstorage.1.gz", "pstorage-csd.1.gz"] {
        let text = said(Command::new("gzip").arg("-dc").arg(format!("{root}/usr/share/man/man1/{page}")));
        let name = text.lines().skip_while(|line| !line.starts_with(".SH NAME")).nth(1).unwrap_or_default();
        assert!(
            text.contains(".TH ") && name.split("\\- ").nth(1).is_some_and(|what| !what.is_empty()),
            "{page}: {text}"
        );
    }

    // Run a cluster with the installed programs only.
    let program = format!("{root}/usr/bin/pstorage");
    let cluster = dir.path("cluster");
    let local = |verb: &str, more: &[&str]| {
        said(Command::new(&program).args(["local", verb, &cluster]).args(more).env_remove("PSTORAGE_ETC"))
    };
    local("up", &["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    let down = scopeguard(|| drop(Command::new(&program).args(["local", "down", &cluster]).output()));
    let pid = fs::read_to_string(format!("{cluster}/run/cs1.pid")).unwrap();
    let exe = fs::read_link(format!("/proc/{}/exe", pid.trim())).unwrap();
    assert_eq!(exe, Path::new(&root).join("usr/bin/pstorage-csd"));
    fs::write(format!("{cluster}/mnt/file"), "stored").unwrap();
    assert_eq!(fs::read_to_string(format!("{cluster}/mnt/file")).unwrap(), "stored");
    drop(down);

    // After the removal the programs are gone; keys and settings stay.
    fs::write(Path::new(&root).join("etc/pstorage/location"), "a.b.c\n").unwrap();
    dpkg(&["-r", "pstorage"]);
    dpkg(&["-P", "pstorage"]);
    assert!(!Path::new(&program).exists());
    assert!(Path::new(&root).join("etc/pstorage/location").exists());
}

#[test]
fn the_rpm_has_what_the_debian_package_has() {
    if !is_there("rpmbuild") {
        return;
    }
    let dir = Dir::on_disk("package_rpm");
    let mut build = Command::new(packaging().join("rpm.sh"));
    let rpm = said(build.arg("-f").args(["-o", &dir.path("out"), "-p"]).arg(programs())).trim().to_string();
    let ask = |args: &[&str]| said(Command::new("rpm").arg("-qp").args(args).arg(&rpm));
    assert_eq!(
        ask(&["--qf", "%{NAME} %{VERSION}"]),
        format!("pstorage {}", env!("CARGO_PKG_VERSION").replace('-', "~"))
    );
    assert!(ask(&["--requires"]).contains("libc.so.6(GLIBC_"));
    assert!(ask(&["--provides"]).lines().any(|name| name.trim() == "pstorage-metadata-server"));
    assert!(ask(&["--scripts"]).contains("/usr/lib/pstorage/restart-servers"));
    let listed = ask(&["-l"]);
    for path in [
        "/etc/libvirt/hooks/qemu.d/pstorage",
        "/etc/pstorage",
        "/usr/share/selinux/packages/pstorage.cil",
        "/usr/bin/pstorage-csd",
        "/usr/lib/systemd/system/pstorage-mds@.service",
        "/usr/sbin/mount.fuse.pstorage",
        "/usr/sbin/umount.fuse.pstorage",
        "/usr/share/man/man1/pstorage-doctor.1.gz",
        "/usr/share/zsh/site-functions/_pstorage",
    ] {
        assert!(listed.lines().any(|line| line == path), "no {path} in\n{listed}");
    }

    let root = dir.path("root");
    let mut install = Command::new("rpm");
    said(install.arg(format!("--root={root}")).args(["--nodeps", "--noscripts", "-i", &rpm]));
    let version = said(Command::new(format!("{root}/usr/bin/pstorage-csd")).arg("--version"));
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
}

/// Calls a function when the result is dropped.
fn scopeguard<F: FnMut()>(f: F) -> impl Drop {
    struct Guard<F: FnMut()>(F);
    impl<F: FnMut()> Drop for Guard<F> {
        fn drop(&mut self) {
            (self.0)();
        }
    }
    Guard(f)
}

#[test]
fn units_are_right_as_far_as_systemd_can_tell() {
    if !is_there("systemd-analyze") {
        return;
    }
    let dir = Dir::new("units");
    for kind in ["mds", "cs"] {
        // The unit's program need not be installed here.
        let text = fs::read_to_string(packaging().join(format!("systemd/pstorage-{kind}@.service"))).unwrap();
        let name = dir.path(&format!("pstorage-{kind}@srv-disk1.service"));
        fs::write(&name, text.replace("/usr/bin/pstorage-", &format!("{}/pstorage-", programs().display())))
            .unwrap();
        let ended = run_command(Command::new("systemd-analyze").args(["verify", "--man=no", &name]));
        let about_us: Vec<&str> = ended.text.lines().filter(|line| line.contains("pstorage")).collect();
        assert!(about_us.is_empty(), "{about_us:#?}");
    }
}

/// A server as its unit starts it: another user, only two capabilities, and a socket for notifications.
struct Service {
    child: Child,
    hears: UnixDatagram,
}

impl Service {
    fn start(program: &str, dir: &Dir, name: &str) -> Service {
        let socket = dir.path(&format!("{name}.notify"));
        let hears = UnixDatagram::bind(&socket).unwrap();
        hears.set_read_timeout(Some(TIMEOUT)).unwrap();
        let rights = "-all,+dac_override,+ipc_lock";
        let child = Command::new("setpriv")
            .args(["--reuid", "65534", "--regid", "65534", "--clear-groups", "--no-new-privs"])
            .args(["--bounding-set", rights, "--inh-caps", rights, "--ambient-caps", rights])
            .arg(programs().join(program))
            .args(["-r", &dir.path(name), "--etc", &dir.path("etc"), "--log", "-"])
            .env("NOTIFY_SOCKET", &socket)
            .env("WATCHDOG_USEC", "2000000")
            .stdin(Stdio::null())
            .stderr(fs::File::create(dir.path(&format!("{name}.log"))).unwrap())
            .spawn()
            .expect("setpriv, of Debian's util-linux, runs");
        Service { child, hears }
    }

    fn says(&self, word: &str) {
        let (began, mut bytes) = (Instant::now(), [0; 256]);
        loop {
            let n = self.hears.recv(&mut bytes).unwrap_or_else(|e| panic!("'{word}' is not said: {e}"));
            if String::from_utf8_lossy(&bytes[..n]).lines().any(|line| line == word) {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "'{word}' is not said");
        }
    }

    /// Stops it as systemd does.
    fn stop(mut self) {
        crate::common::send("-TERM", self.child.id());
        self.says("STOPPING=1");
        wait_until("its end", TIMEOUT, || self.child.try_wait().unwrap().is_some());
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn services_have_all_the_rights_they_need_and_tell_systemd_how_they_are() {
    if !is_there("setpriv") {
        return;
    }
    let b = Bare::new("services");
    let mds = Service::start("pstorage-mdsd", &b.dir, "mds");
    mds.says("READY=1");
    wait_until("a master", TIMEOUT, || b.admin(&["stat"]).code == 0);
    let shape = ["--shards", "2", "--capacity", "512M", "--journal-size", "8M"];
    b.admin(&[&["make-cs", "-r", &b.dir.path("cs")], &shape[..]].concat()).ok();
    let cs = Service::start("pstorage-csd", &b.dir, "cs");
    cs.says("READY=1");
    wait_until("it is active", TIMEOUT, || b.admin(&["--json", "stat"]).text.contains("\"active\""));
    for service in [&mds, &cs] {
        for _ in 0..3 {
            service.says("WATCHDOG=1");
        }
    }
    let log = fs::read_to_string(b.dir.path("cs.log")).unwrap();
    assert!(!log.contains("buffers_not_registered"), "it may not lock memory: {log}");
    cs.stop();
    mds.stop();
}

#[test]
fn an_upgrade_hands_each_mount_over_once_and_goes_on_after_a_refusal() {
    let dir = Dir::new("hand-over");
    // Nothing is upgraded: the script gets these instead of the programs.
    fs::write(dir.path("pstorage-mount"), "#!/bin/sh\necho \"$1 <$2>\"; exit 1\n").unwrap();
    let script = format!(
        r#"chmod +x {dir}/pstorage-mount; PATH={dir}:$PATH
        findmnt() {{ printf '  0:41 /mnt/a b\n  0:42 /mnt/c\n  0:41 /srv/bound\n'; }}
        systemctl() {{ :; }}
        . {script}"#,
        dir = dir.0.display(),
        script = packaging().join("restart-servers").display()
    );
    let told = |kinds| run_command(Command::new("sh").args(["-c", &script]).env("PSTORAGE_RESTART", kinds));
    assert_eq!(told("").ok(), "--upgrade </mnt/a b>\n--upgrade </mnt/c>\n");
    assert_eq!(told("mds").ok(), "");
}

#[test]
fn an_upgrade_waits_a_minute_for_a_server_however_long_each_look_takes() {
    let dir = Dir::new("restart");
    fs::write(dir.path("looks"), "").unwrap();
    // Nothing is restarted: the script gets these instead of the programs. Each look takes ten seconds.
    let script = format!(
        r#"sleep() {{ :; }}
        alias systemd-escape=echo
        findmnt() {{ :; }}
        date() {{ echo $(($(wc -l <{looks}) * 10)); }}
        systemctl() {{ case "$*" in *active*mds*) echo first; echo second ;; esac; }}
        pstorage() {{ [ "$1" != may-stop ] || return 0; echo look >>{looks}; echo '"status": "running"'; echo '"in_cluster": "unknown"'; }}
        . {script}"#,
        looks = dir.path("looks"),
        script = packaging().join("restart-servers").display()
    );
    let told = run_command(Command::new("sh").args(["-c", &script])).text;
    assert!(
        told.contains("first has not rejoined the cluster after a minute")
            && !told.contains("restarting second"),
        "{told}"
    );
    assert_eq!(fs::read_to_string(dir.path("looks")).unwrap().lines().count(), 6);
}

#[test]
fn an_upgrade_leaves_the_servers_that_are_needed_and_restarts_all_other_units() {
    // Nothing is restarted: the script gets these instead of the programs.
    let script = format!(
        r#"findmnt() {{ :; }}
        alias systemd-escape=echo
        systemctl() {{
            case "$*" in
            *active*mds@*) echo pstorage-mds@a.service ;;
            *active*cs@*) echo pstorage-cs@b.service; echo pstorage-cs@c.service ;;
            *active*) printf 'pstorage-%s.service\n' cs@b csd mds@a mirror@m new ;;
            *Type*csd*) echo oneshot ;;
            *restart*) echo "did $2" ;;
            esac
        }}
        pstorage() {{ case "$*" in may-stop*cs@b*) return 1 ;; esac; }}
        . {script}"#,
        script = packaging().join("restart-servers").display()
    );
    let restarted = |option: &str, kinds: &str| {
        let told = run_command(
            Command::new("sh").args(["-c", &script, "sh", option]).env("PSTORAGE_RESTART", kinds),
        );
        let units =
            told.ok().lines().filter_map(|line| line.strip_prefix("did pstorage-")?.strip_suffix(".service"));
        units.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(restarted("", ""), "mds@a mirror@m new");
    assert_eq!(restarted("--force", ""), "mds@a cs@b cs@c mirror@m new");
    assert_eq!(restarted("", "mirror"), "mirror@m");
}

#[test]
fn the_package_refuses_only_a_running_cluster_below_the_oldest_level() {
    let dir = Dir::new("check-level");
    ["clusters/pcs1", "cs/shard-000"].iter().for_each(|name| fs::create_dir_all(dir.path(name)).unwrap());
    let script = fs::read_to_string(packaging().join("check-level.sh")).unwrap();
    // The installed release. `upgrade-test` has real ones.
    let stand_in = r#"pstorage() {
        case "$*" in
        *list-services) printf '"cluster": "pcs1",\n"status": "%s",\n"path": "%s"\n' "$SERVER" "$PSTORAGE_ETC/cs" ;;
        *upgrade) [ "${LEVEL:-0}" -gt 1 ] && [ "$SERVER" != none ] && echo "\"feature_level\": $LEVEL," ;;
        *get-attr*) [ -n "$LEVEL" ] ;;
        *get-event*) [ "$LEVEL" -ge 9 ] || echo "the audit log needs feature level 9" >&2 ;;
        esac
    }"#;
    let oldest = wire::FeatureLevel::OLDEST.0;
    // The server's state, the levels in its control.json and its shard, the master's level, and the verdict. A host without a
    // server has the role client.
    for (server, control, shard, master, is_refused) in [
        ("running", oldest, oldest, Some(oldest), false),
        ("running", oldest - 1, oldest, Some(oldest), false),
        ("running", oldest + 1, oldest + 1, Some(oldest + 1), false),
        ("stopped", oldest - 1, oldest - 1, None, false),
        ("running", oldest - 1, oldest - 1, None, true),
        ("stopped", oldest, oldest, Some(oldest - 1), true),
        ("stopped", 1, 1, Some(1), true),
        ("none", 1, 1, Some(oldest - 1), true),
        ("none", 1, 1, Some(oldest), false),
    ] {
        fs::write(dir.path("cs/control.json"), format!("{{\n  \"feature_level\": {control},\n}}\n")).unwrap();
        fs::write(dir.path("cs/shard-000/cluster"), format!("{shard} abab 1234\n")).unwrap();
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("PSTORAGE_ETC=$0\n{stand_in}\n{script}")]).arg(&dir.0);
        command.env("SERVER", server).env("LEVEL", master.map_or(String::new(), |level| level.to_string()));
        let ended = run_command(&mut command);
        if is_refused {
            let (needed, through) = (format!("below feature level {oldest}"), wire::level::OLDEST_RELEASE);
            ended.refused(&[&needed, &format!("release {through} on"), "--finalize", "--offline"]);
        } else {
            assert_eq!(ended.ok(), "");
        }
    }
}

#[test]
fn the_hook_of_a_removed_package_refuses_only_guests_with_its_disks() {
    let dir = Dir::new("removed-hook");
    let hook = packaging().join("libvirt/hook");
    fs::write(dir.path("pstorage"), "exit 2").unwrap();
    let code = |socket: &str, operation: &str| {
        let line = format!(
            "chmod +x pstorage; echo '{socket}' | PATH=.:$PATH {} web1 {operation} begin -",
            hook.display()
        );
        run_command(Command::new("sh").args(["-c", &line]).current_dir(&dir.0)).code
    };
    assert_eq!(code("/run/pstorage/disks/pcs1/a.sock", "start"), 1);
    assert_eq!(code("/run/pstorage/disks/pcs1/a.sock", "reconnect"), 0);
    assert_eq!(code("/run/other.sock", "start"), 0);
}

#[test]
fn the_report_of_a_drive_that_has_fallen_asleep_is_kept() {
    use std::os::unix::fs::PermissionsExt;
    let dir = Dir::on_disk("package_smart");
    fs::create_dir_all(dir.path("block/sdx/device")).unwrap();
    let smartctl = "#!/bin/sh\ncase $* in *standby*) echo '{}' ;; *) echo '{\"smart_status\": {}}' ;; esac\n";
    fs::write(dir.path("smartctl"), smartctl).unwrap();
    fs::set_permissions(dir.path("smartctl"), fs::Permissions::from_mode(0o755)).unwrap();
    let script =
        fs::read_to_string(packaging().join("read-smart")).unwrap().replace("/sys/block", &dir.path("block"));
    for _ in 0..2 {
        let path = format!("{}:/usr/bin:/bin", dir.0.display());
        said(
            Command::new("sh")
                .args(["-c", &script])
                .env("PATH", path)
                .env("RUNTIME_DIRECTORY", dir.path("out")),
        );
        assert!(fs::read_to_string(dir.path("out/sdx-0.json")).unwrap().contains("smart_status"));
    }
}

#[test]
fn drives_behind_a_raid_controller_are_read_until_they_are_pulled() {
    use std::os::unix::fs::PermissionsExt;
    let dir = Dir::on_disk("package_raid");
    let smartctl = r#"#!/bin/sh
[ "$1" = --scan ] || { echo "$*"; exit 8; }
echo '/dev/sdx -d scsi # /dev/sdx, SCSI device'
for n in $DRIVES; do echo "/dev/bus/2 -d megaraid,$n # /dev/bus/2 [megaraid_disk_$n], SCSI device"; done"#;
    fs::write(dir.path("smartctl"), smartctl).unwrap();
    fs::set_permissions(dir.path("smartctl"), fs::Permissions::from_mode(0o755)).unwrap();
    let script =
        fs::read_to_string(packaging().join("read-smart")).unwrap().replace("/sys/block", &dir.path("block"));
    for (drives, count) in [("1 12", 2), ("12", 1)] {
        let mut command = Command::new("sh");
        command.args(["-c", &script]).env("PATH", format!("{}:/usr/bin:/bin", dir.0.display()));
        said(command.env("RUNTIME_DIRECTORY", dir.path("out")).env("DRIVES", drives));
        assert_eq!(fs::read_dir(dir.path("out")).unwrap().count(), count);
        let report = fs::read_to_string(dir.path("out/megaraid-2-12.json")).unwrap();
        assert!(report.ends_with("-d megaraid,12 /dev/bus/2\n"), "{report}");
    }
}

#[test]
fn the_generator_hides_the_mounts_of_fstab_from_updatedb() {
    if !is_there("systemd-escape") {
        return skipped("systemd-escape is not installed");
    }
    let dir = Dir::new("generator");
    let fstab = "/dev/sda1 / ext4 rw 0 0\npstorage://a /mnt/a fuse.pstorage _netdev 0 0\n\
                 pstorage://b /mnt/b\\040c fuse.pstorage _netdev 0 0\npstorage://d /mnt/%d fuse.pstorage _netdev 0 0\n";
    fs::write(dir.path("fstab"), fstab).unwrap();
    let mut generator = Command::new(packaging().join("generator"));
    said(generator.arg(dir.path("out")).env("LIBMOUNT_FSTAB", dir.path("fstab")));
    let written = fs::read_to_string(dir.path("out/plocate-updatedb.service.d/pstorage.conf")).unwrap();
    let settings: Vec<&str> = written.lines().filter(|line| *line != "[Service]").collect();
    assert_eq!(settings, [r#"InaccessiblePaths="-/mnt/a""#, r#"InaccessiblePaths="-/mnt/b c""#]);
}
