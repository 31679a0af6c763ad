//! `volume libvirt-hook`, called as libvirt calls it. `tests/hosts/libvirt.sh` has libvirt itself.

use crate::common::*;
use crate::lost_guests::{become_host, on};
use crate::volumed::{Daemon, Nbd, cluster, create};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

const TIMEOUT: Duration = Duration::from_secs(60);
const HOSTS: [(&str, &str); 2] =
    [("a", "a/var/lib/pstorage/volumed/local"), ("b", "b/var/lib/pstorage/volumed/local")];

/// A hypervisor, whose files are below a directory of the test.
struct Host<'a> {
    c: &'a Cluster,
    name: &'static str,
    daemon: Daemon<'a>,
    /// Short, because sockets are below it.
    root: String,
}

impl<'a> Host<'a> {
    fn start(c: &'a Cluster, index: usize) -> Host<'a> {
        let (name, dir) = HOSTS[index];
        for dir in [dir, &format!("{name}/run/libvirt/qemu"), &format!("{name}/var/lib/libvirt/qemu/save")] {
            fs::create_dir_all(c.dir.path(dir)).unwrap();
        }
        Host { c, name, daemon: on(name, || Daemon::start(c, dir)), root: c.dir.path(name) }
    }

    fn file(&self, path: &str) -> PathBuf {
        Path::new(&self.root).join(path)
    }

    fn socket(&self, disk: &str) -> PathBuf {
        self.file(&format!("run/pstorage/disks/local/{disk}.sock"))
    }

    fn element(&self, path: &str, options: &[&str]) -> String {
        on(self.name, || self.c.admin(&[&["volume", "xml", path, "--root", &self.root], options].concat()))
    }

    fn call(&self, name: &str, elements: &str, operation: &str) -> Ended {
        let (disks, metadata) = elements.split_at(elements.find("<metadata>").unwrap_or(elements.len()));
        let xml = format!(
            "<domain><name>{name}</name><uuid>uuid-{name}</uuid>{metadata}<devices>{disks}</devices></domain>"
        );
        let mut hook = Command::new("sh");
        hook.args(["-c", r#"printf %s "$0" | "$@""#, &xml]).arg(programs().join("pstorage"));
        hook.args(["--etc", &self.c.dir.path("etc"), "volume", "libvirt-hook", "--root", &self.root]);
        on(self.name, || run_command(hook.args(["--", name, operation, "begin", "-"])))
    }

    fn calls(&self, name: &str, elements: &str, operations: &[&str]) {
        for operation in operations {
            assert_eq!(self.call(name, elements, operation).ok(), "", "libvirt would take that for XML");
        }
    }

    /// Starts the guest of `/disk` by NBD, which writes.
    fn run(&self, disk: &str, before: &[&str]) -> Nbd {
        self.calls("web", disk, &[before, &["start"]].concat());
        let mut guest = Nbd::connect(&self.socket("disk")).unwrap();
        self.calls("web", disk, &["started"]);
        guest.write(0, &[1; 512]);
        guest
    }

    /// How the hook answers a restore, which libvirt then gives up.
    fn try_restore(&self, name: &str, disk: &str) -> Ended {
        self.calls(name, disk, &["restore"]);
        let answer = self.call(name, disk, "start");
        self.calls(name, disk, &["stopped", "release"]);
        answer
    }

    /// After its QEMU has ended.
    fn save(&self, disk: &str) -> Ended {
        let status = self.file("run/libvirt/qemu/web.xml");
        fs::write(&status, "<domstatus>\n  <job type='none' async='save'/>\n").unwrap();
        fs::write(self.file("var/lib/libvirt/qemu/save/web.save"), "").unwrap();
        self.calls("web", disk, &["stopped"]);
        fs::remove_file(status).unwrap();
        self.call("web", disk, "release")
    }

    /// The same by `virsh save`, which writes this file.
    fn save_to(&self, disk: &str, image: &str) {
        write_image(image);
        self.save(disk).ok();
        fs::remove_file(self.file("var/lib/libvirt/qemu/save/web.save")).unwrap();
    }

    /// How `started` answers if libvirt has this job, and has paused the guest for this reason.
    fn try_start(&self, disk: &str, job: &str, reason: &str) -> Ended {
        self.calls("web", disk, &["start"]);
        let status = self.file("run/libvirt/qemu/web.xml");
        let text =
            format!("<domstatus state='paused' reason='{reason}'>\n  <job type='none' async='{job}'/>\n");
        fs::write(&status, text).unwrap();
        let answer = self.call("web", disk, "started");
        fs::remove_file(status).unwrap();
        self.calls("web", disk, &["stopped", "release"]);
        answer
    }
}

fn write_image(path: &str) {
    fs::write(path, format!("{:4096}", "LibvirtQemudSave<uuid>uuid-web</uuid>")).unwrap();
}

/// The hook takes the test for libvirt, which has the image open that it restores.
fn with_open<T>(image: &str, restore: impl FnOnce() -> T) -> T {
    let _open = fs::File::open(image).unwrap();
    restore()
}

/// Two hosts, and the element of `/disk` on each. `None`: hosts can't have names of their own here.
fn hosts(c: &Cluster) -> Option<[(Host<'_>, String); 2]> {
    create(c, "disk");
    become_host("admin").then(|| {
        [0, 1].map(|index| {
            let host = Host::start(c, index);
            let element = host.element("/disk", &["--nbd"]);
            (host, element)
        })
    })
}

#[test]
fn a_disk_follows_its_guest_and_no_second_guest_gets_it() {
    let c = cluster("hook-moves", "1");
    let Some([(a, at_a), (b, at_b)]) = hosts(&c) else { return };
    let source = a.run(&at_a, &[]);
    std::thread::scope(|threads| {
        threads.spawn(|| _ = b.call("web", &at_b, "start").refused(&["/disk", "guest on a"]));
        a.call("twin", &at_a, "start").refused(&["/disk is in use by"]);
    });
    b.calls("web", &at_b, &["stopped", "release"]);
    a.calls("twin", &at_a, &["stopped", "release"]);
    assert!(a.socket("disk").exists() && !b.socket("disk").exists());

    b.calls("web", &at_b, &["migrate", "start", "stopped", "release"]);
    assert!(!b.socket("disk").exists(), "a failed migration leaves nothing");
    let mut target = b.run(&at_b, &["migrate"]);
    drop(source);
    a.calls("web", &at_a, &["stopped", "release"]);
    assert!(!a.socket("disk").exists());
    target.write(0, &[2; 512]);

    drop(target);
    b.calls("web", &at_b, &["stopped", "release"]);
    a.calls("web", &at_a, &["migrate"]);
    // An offline migration ends by defining the domain, and the next start is an ordinary one.
    std::thread::sleep(Duration::from_millis(20));
    fs::create_dir_all(a.file("etc/libvirt/qemu")).unwrap();
    fs::write(a.file("etc/libvirt/qemu/web.xml"), "").unwrap();
    a.run(&at_a, &[]);
}

#[test]
fn a_guest_that_has_lost_its_disk_gets_it_back_neither_by_a_migration_nor_by_a_save() {
    let c = cluster("hook-lost", "1");
    let Some([(a, at_a), (b, at_b)]) = hosts(&c) else { return };
    let lost = a.run(&at_a, &[]);
    c.admin(&["host", "fence", "a"]);
    let good = b.run(&at_b, &[]);
    wait_until("the lost guest is reported", TIMEOUT, || {
        c.try_admin(&["health"]).text.contains("GUEST_WITHOUT_DISK")
    });
    b.calls("web", &at_b, &["migrate"]);
    b.call("web", &at_b, "start").refused(&["a guest on a has lost /disk"]);
    drop(good);
    b.calls("web", &at_b, &["stopped", "release"]);

    c.admin(&["host", "unfence", "a", "--force"]);
    drop(lost);
    a.save(&at_a).refused(&["had lost /disk"]);
    a.try_restore("web", &at_a).refused(&["allow-resume /disk"]);
    wait_until("nobody is reported", TIMEOUT, || {
        !c.try_admin(&["health"]).text.contains("GUEST_WITHOUT_DISK")
    });
    b.calls("web", &at_b, &["migrate"]);
    b.call("web", &at_b, "start").refused(&["no other host has /disk open"]);
}

#[test]
fn a_saved_guest_is_restored_only_onto_the_disk_that_it_has_left() {
    let c = cluster("hook-saves", "1");
    let Some([(a, at_a), (b, at_b)]) = hosts(&c) else { return };
    let (earlier, last) = (c.dir.path("earlier.state"), c.dir.path("last.state"));
    drop(a.run(&at_a, &[]));
    write_image(&earlier);
    a.save(&at_a).ok();
    c.admin(&["snapshot", "create", "/disk", "nightly"]);
    // QEMU fails after it has opened the disk.
    a.calls("web", &at_a, &["restore", "start"]);
    drop(Nbd::connect(&a.socket("disk")).unwrap());
    a.calls("web", &at_a, &["stopped", "release"]);
    a.try_restore("web", &at_a).ok();
    a.try_restore("other", &at_a).refused(&["/disk", "other was saved"]);

    drop(with_open(&earlier, || b.run(&at_b, &["restore"])));
    write_image(&last);
    b.save(&at_b).ok();
    a.try_restore("web", &at_a).refused(&["/disk", "--force-boot web", "allow-resume /disk"]);
    b.try_restore("web", &at_b).ok();
    fs::remove_file(b.file("var/lib/libvirt/qemu/save/web.save")).unwrap();
    with_open(&earlier, || b.try_restore("web", &at_b)).refused(&["/disk"]);
    let _last = fs::File::open(last).unwrap();
    b.try_restore("web", &at_b).ok();
    c.admin(&["snapshot", "rollback", "/disk", "nightly"]);
    b.try_restore("web", &at_b).refused(&["/disk"]);
    c.admin(&["volume", "allow-resume", "/disk"]);
    drop(a.run(&at_a, &["restore"]));
    a.calls("web", &at_a, &["stopped", "release"]);
    b.try_restore("web", &at_b).refused(&["/disk"]);
}

#[test]
fn an_earlier_save_is_refused_also_as_a_copy_and_through_libvirts_helper() {
    let c = cluster("hook-copies", "1");
    let Some([(a, disk), _]) = hosts(&c) else { return };
    let (earlier, last) = (c.dir.path("earlier.state"), c.dir.path("last.state"));
    drop(a.run(&disk, &[]));
    a.save_to(&disk, &earlier);
    drop(with_open(&earlier, || a.run(&disk, &["restore"])));
    a.save_to(&disk, &last);

    let through_helper = |image: &str| {
        let mut helper =
            Command::new("sleep").arg("600").stdin(fs::File::open(image).unwrap()).spawn().unwrap();
        let answer = a.try_restore("web", &disk);
        helper.kill().and_then(|()| helper.wait()).unwrap();
        answer
    };
    through_helper(&earlier).refused(&["/disk was used"]);
    through_helper(&last).ok();
    a.try_restore("web", &disk).refused(&["can't be read", "allow-resume /disk"]);

    let copied_at = SystemTime::now() + Duration::from_secs(10);
    fs::File::open(&earlier).unwrap().set_modified(copied_at).unwrap();
    with_open(&earlier, || a.try_restore("web", &disk)).refused(&["cp -p", "allow-resume /disk"]);
    fs::write(a.file("var/lib/libvirt/qemu/save/web.save"), "").unwrap();
    with_open(&earlier, || a.try_restore("web", &disk)).refused(&["cp -p"]);
    with_open(&last, || a.try_restore("web", &disk)).ok();
    c.admin(&["volume", "allow-resume", "/disk"]);
    with_open(&earlier, || a.try_restore("web", &disk)).ok();
}

#[test]
fn a_revert_to_a_snapshot_without_the_disk_is_refused() {
    let c = cluster("hook-revert", "1");
    create(&c, "disk");
    let a = Host::start(&c, 0);
    let element = |file: &Path| {
        format!("<disk type='file'><source file='{}'/><target dev='vda'/></disk>", file.display())
    };
    let disk = element(&c.mnt("disk"));
    fs::create_dir_all(a.file("var/lib/libvirt/qemu/snapshot/web")).unwrap();
    let snapshot = |name: &str, memory: &str, location: &str, disk: &str| {
        let xml = format!(
            "<!-- WARNING -->\n<domainsnapshot><name>{name}</name><memory snapshot='{memory}'/>
               <disks><disk name='vda' snapshot='{location}'><driver type='qcow2'/></disk></disks>
               <domain type='kvm'><name>web</name><uuid>uuid-web</uuid><devices>{disk}</devices></domain>
               <active>1</active></domainsnapshot>"
        );
        fs::write(a.file(&format!("var/lib/libvirt/qemu/snapshot/web/{name}.xml")), xml).unwrap();
    };
    let revert = || a.try_start(&disk, "snapshot", "migration");

    snapshot("whole", "external", "external", &disk);
    snapshot("no-memory", "no", "no", &disk);
    snapshot("on-overlay", "external", "no", &element(Path::new("/srv/overlay")));
    revert().ok();

    snapshot("only-memory", "external", "no", &disk);
    revert().refused(&["memory without /disk", "allow-resume /disk"]);
    // A boot, a revert that loads no external memory, and a migration.
    for (job, reason) in [("start", "user"), ("snapshot", "user"), ("migration in", "migration")] {
        a.try_start(&disk, job, reason).ok();
    }
    c.admin(&["volume", "allow-resume", "/disk"]);
    revert().ok();
    write_synced(&c.mnt("disk"), &[1; 512]);
    revert().refused(&["memory without /disk"]);
}

#[test]
fn a_restore_ends_after_a_write_before_qemu_has_the_disk_and_after_an_exchange_of_names() {
    let c = cluster("hook-gap", "1");
    let Some([(a, disk), _]) = hosts(&c) else { return };
    drop(a.run(&disk, &[]));
    a.save(&disk).ok();
    a.calls("web", &disk, &["restore", "start"]);
    write_synced(&c.mnt("disk"), &[2; 512]);
    let qemu = Nbd::connect(&a.socket("disk")).unwrap();
    a.call("web", &disk, "started").refused(&["/disk has changed since web was saved"]);
    drop(qemu);
    a.calls("web", &disk, &["stopped", "release"]);
    a.try_restore("web", &disk).refused(&["/disk has changed since web was saved"]);

    create(&c, "data");
    let both = disk + &a.element("/data", &["--nbd", "--target", "vdz"]);
    drop(a.run(&both, &[]));
    a.save(&both).ok();
    a.try_restore("web", &both).ok();
    for (from, to) in [("disk", "old"), ("data", "disk"), ("old", "data")] {
        fs::rename(c.mnt(from), c.mnt(to)).unwrap();
    }
    a.try_restore("web", &both).refused(&["/disk was vdz and not"]);
}

#[test]
fn a_saved_guest_on_a_mount_is_refused_after_a_write() {
    let c = cluster("hook-mount", "1");
    create(&c, "disk");
    // The mount has this machine's name.
    let name = shards::host::host_name().leak();
    if !become_host(name) {
        return;
    }
    let a = Host { name, ..Host::start(&c, 0) };
    let disk = format!("<disk type='file'><source file='{}'/></disk>", c.mnt("disk").display());
    fs::write(a.file("var/lib/libvirt/qemu/save/web.save"), "").unwrap();
    a.calls("web", &disk, &["restore", "start", "started"]);
    write_synced(&c.mnt("disk"), &[1; 512]);
    a.save(&disk).ok();
    assert_eq!(fs::read(c.mnt("disk")).unwrap()[..512], [1; 512]);
    a.try_restore("web", &disk).ok();
    write_synced(&c.mnt("disk"), &[2; 512]);
    a.try_restore("web", &disk).refused(&["/disk has changed since web was saved"]);
}

#[test]
fn the_hook_ends_its_own_attachments_and_a_boot_ends_them_too() {
    let c = cluster("hook-own", "1");
    let long = "x".repeat(120);
    let Some([(a, disk), _]) = hosts(&c) else { return };
    [&long, "plugged", "by-hand"].iter().for_each(|disk| create(&c, disk));
    let by_hand = a.element("/by-hand", &[]);
    a.daemon.ask(&["attach", "/by-hand", "--vhost-user", a.socket("by-hand").to_str().unwrap()]).ok();
    let all = format!("{disk}{by_hand}{}", a.element(&format!("/{long}"), &[]));
    let attached = |daemon: &Daemon| daemon.ask(&["guest-status"]).ok().matches(".sock").count();

    a.call("web", all.split("<metadata>").next().unwrap(), "start").refused(&["names no volume"]);
    a.calls("web", &all, &["start", "started"]);
    fs::write(a.file("run/libvirt/qemu/web.xml"), "").unwrap();
    a.element("/plugged", &["--hotplug", "web"]);
    assert_eq!(attached(&a.daemon), 4);
    a.calls("web", &all, &["stopped", "release"]);
    assert!(attached(&a.daemon) == 1 && a.socket("by-hand").exists());

    a.calls("web", &all, &["start"]);
    a.daemon.upgrade();
    assert_eq!(attached(&a.daemon), 3);
    let of_this_boot = a.file("run/pstorage");
    a.daemon.end("-TERM");
    fs::remove_dir_all(of_this_boot).unwrap();
    assert_eq!(attached(&on("a", || Daemon::start(&c, HOSTS[0].1))), 1);
}

#[test]
fn other_domains_need_neither_a_daemon_nor_a_cluster() {
    let dir = Dir::new("hook-others");
    let disks = "<disk type='vhostuser'><source type='unix' path='/run/spdk'/></disk><disk><source file='/srv/a'/></disk>";
    for xml in
        [&format!("<domain><name>web</name><uuid>u</uuid><devices>{disks}</devices></domain>"), "<damaged"]
    {
        for operation in ["migrate", "restore", "start", "started", "stopped", "release", "unknown"] {
            let mut hook = Command::new("sh");
            hook.args(["-c", r#"printf %s "$0" | "$@""#, xml]).arg(programs().join("pstorage"));
            hook.args([
                "--etc",
                &dir.path("etc"),
                "volume",
                "libvirt-hook",
                "--root",
                &dir.path(""),
                "web",
                operation,
            ]);
            assert_eq!(run_command(&mut hook).ok(), "");
        }
    }
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 0);
}
