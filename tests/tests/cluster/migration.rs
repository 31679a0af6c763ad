//! A virtual machine that writes to its disk moves to another host, by qemu's live migration.

use crate::common::{Cluster, Running, run_command, skipped, wait_until};
use crate::read_cache::Mount;
use crate::vhost::Server;
use crate::volumed::Daemon;
use pstorage_tests::debian::{Debian, wait_for_process};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use wire::mds_api::{MdsReply, OwnerAction, QEMU_WRITE_LOCK_BYTE};

const TIMEOUT: Duration = Duration::from_secs(60);
const SECTOR_BYTES: usize = 512;
const NUMBER_BYTES: usize = 4;

/// The first sector of the disk, which the BIOS loads to 0x7c00. It counts forever: it writes each number to sector 1 +
/// number % 256, and after that sends the number (4 bytes) to port 0xe9.
const GUEST: [u8; 82] = [
    0x66, 0x31, 0xc0, // xor eax, eax
    0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0, // mov ds, ax; mov es, ax; mov ss, ax
    0xbc, 0x00, 0x7c, // mov sp, 0x7c00
    0x66, 0xa3, 0x00, 0x90, // mov [0x9000], eax
    0xfc, // cld
    0x66, 0xff, 0x06, 0x00, 0x90, // again: inc dword [0x9000]
    0x66, 0xa1, 0x00, 0x90, // mov eax, [0x9000]
    0x66, 0x25, 0xff, 0x00, 0x00, 0x00, // and eax, 255
    0x66, 0x40, // inc eax
    0x66, 0xa3, 0x4a, 0x7c, // mov [packet + 8], eax
    0xbe, 0x42, 0x7c, // mov si, packet
    0xb8, 0x00, 0x43, 0xb2, 0x80, 0xcd, 0x13, // mov ax, 0x4300; mov dl, 0x80; int 0x13: write
    0x72, 0x0d, // jc failed
    0xbe, 0x00, 0x90, 0xb9, 0x04, 0x00, 0xba, 0xe9, 0x00, 0xf3,
    0x6e, // mov si, 0x9000; mov cx, 4; mov dx, 0xe9; rep outsb
    0xeb, 0xd2, // jmp again
    0xf4, 0xeb, 0xfd, // failed: hlt; jmp failed
    0x10, 0x00, 0x01, 0x00, 0x00, 0x90, 0x00, 0x00, // packet: 1 sector from 0:0x9000
    0, 0, 0, 0, 0, 0, 0, 0, // to this sector
];

/// A running qemu.
pub struct Machine {
    process: Child,
    control: BufReader<UnixStream>,
    told: String,
}

impl Machine {
    fn start(c: &Cluster, qemu: &Debian, name: &str, disk: &Path, locking: &str, more: &str) -> Machine {
        let options = format!(
            "-m 16 -drive if=virtio,format=raw,cache=none,file.locking={locking},file={} {more}",
            disk.display()
        );
        Machine::with_options(c, qemu, name, &options)
    }

    pub fn with_options(c: &Cluster, qemu: &Debian, name: &str, options: &str) -> Machine {
        let program = qemu.command("qemu-system-x86_64");
        let [bios, firmware] =
            ["usr/share/seabios", "usr/share/qemu"].map(|dir| qemu.path(dir).display().to_string());
        let (socket, told) = (c.dir.path(&format!("{name}.qmp")), c.dir.path(&format!("{name}.told")));
        let line = format!(
            "exec {program} -L {bios} -L {firmware} -accel tcg -nodefaults -display none \
             -debugcon file:{told} -qmp unix:{socket},server=on,wait=off {options}"
        );
        let process =
            Command::new("sh").args(["-c", &line]).stdin(Stdio::null()).spawn().expect("there is a shell");
        let mut stream = None;
        wait_for_process(process.id(), "qemu listens", TIMEOUT, || {
            stream = UnixStream::connect(&socket).ok();
            stream.is_some()
        });
        let mut machine = Machine { process, control: BufReader::new(stream.expect("connected")), told };
        machine.answer();
        machine.ask(json!({ "execute": "qmp_capabilities" }));
        machine
    }

    /// The next message, without events.
    fn answer(&mut self) -> Value {
        loop {
            let mut line = String::new();
            self.control.read_line(&mut line).expect("qemu answers");
            let message: Value = serde_json::from_str(&line).expect("JSON");
            if message.get("event").is_none() {
                return message;
            }
        }
    }

    fn status(&mut self) -> Value {
        self.ask(json!({ "execute": "query-status" }))["status"].clone()
    }

    /// Returns when this source has sent everything.
    fn migrate(&mut self, uri: &str) {
        self.ask(json!({ "execute": "migrate", "arguments": { "uri": uri } }));
        wait_until("the machine has moved", TIMEOUT, || {
            let state = self.ask(json!({ "execute": "query-migrate" }));
            assert_ne!(state["status"], "failed", "{state}");
            state["status"] == "completed"
        });
    }

    pub fn ask(&mut self, command: Value) -> Value {
        writeln!(self.control.get_mut(), "{command}").expect("qemu listens");
        let answer = self.answer();
        assert!(answer.get("return").is_some(), "{command}: {answer}");
        answer["return"].clone()
    }

    /// The bytes that the guest has sent on this host. A migration can fall between two bytes of a number, so only the
    /// output of all hosts, joined, consists of whole numbers.
    fn output(&self) -> Vec<u8> {
        fs::read(&self.told).expect("qemu has made it")
    }

    fn wait_for_writes(&self) {
        let before = self.output().len();
        wait_for_process(self.process.id(), "the guest writes", TIMEOUT, || {
            self.output().len() > before + 300 * NUMBER_BYTES
        });
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn cluster_with_image(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--replicas", "2:1"]);
    let mut disk = vec![0; 16 << 20];
    disk[..GUEST.len()].copy_from_slice(&GUEST);
    disk[SECTOR_BYTES - 2..SECTOR_BYTES].copy_from_slice(&[0x55, 0xaa]);
    fs::write(c.mnt("vm.raw"), &disk).expect("written");
    c
}

/// Proxmox builds QEMU without file locks.
const LOCKING: [&str; 2] = ["on", "off"];

#[test]
fn a_virtual_machine_moves_to_another_host_while_it_writes() {
    LOCKING.into_iter().for_each(moves_between_plain_mounts);
}

fn moves_between_plain_mounts(locking: &str) {
    let qemu = match Debian::with(&["qemu-system-x86"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-system-x86 can't be fetched: {why}")),
    };
    let c = cluster_with_image("migration");
    let target_host = Mount::new(&c, "target", &[]);
    let mut source = Machine::start(&c, &qemu, "source", &c.mnt("vm.raw"), locking, "");
    source.wait_for_writes();
    let uri = format!("unix:{}", c.dir.path("moving"));
    let mut target = Machine::start(
        &c,
        &qemu,
        "target",
        &target_host.file("vm.raw"),
        locking,
        &format!("-incoming {uri}"),
    );
    source.wait_for_writes();
    source.migrate(&uri);
    target.wait_for_writes();
    assert_eq!(target.status(), "running");
    check_disk(&c, source, target);
}

#[test]
fn a_machine_on_vhost_user_blk_keeps_its_disk_through_a_pause_a_restart_and_a_migration() {
    let qemu = match Debian::with(&["qemu-system-x86"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-system-x86 can't be fetched: {why}")),
    };
    let c = cluster_with_image("migration-vhost");
    // Nothing may wait for a lease to expire.
    c.admin(&["set-config", "mds.lease.timeout=600000"]);
    fs::hard_link(c.mnt("vm.raw"), c.mnt("disk")).expect("linked");
    c.admin(&["snapshot", "create", "/disk", "old"]);
    let start = |name: &str, more: &str| {
        let server = Server::start(&c, &format!("{name}.sock"), &[]);
        let options = format!(
            "-m 16 -object memory-backend-memfd,id=m,size=16M,share=on -machine memory-backend=m \
             -chardev socket,id=d,path={},reconnect=1 -device vhost-user-blk-pci,chardev=d {more}",
            server.socket.display()
        );
        (Machine::with_options(&c, &qemu, name, &options), server)
    };
    let (mut source, server) = start("source", "");
    source.wait_for_writes();
    source.ask(json!({ "execute": "stop" }));
    c.try_admin(&["snapshot", "rollback", "/disk", "old", "-y"]).refused(&["open for writing"]);
    source.ask(json!({ "execute": "cont" }));
    let uri = format!("unix:{}", c.dir.path("moving"));
    let (target, _target_server) = start("target", &format!("-incoming {uri}"));
    drop(server);
    let _server = Server::start(&c, "source.sock", &[]);
    source.wait_for_writes();
    source.migrate(&uri);
    target.wait_for_writes();
    check_disk(&c, source, target);
}

#[test]
fn a_machine_on_nbd_moves_between_two_disk_daemons_and_back() {
    let qemu = match Debian::with(&["qemu-system-x86"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-system-x86 can't be fetched: {why}")),
    };
    let c = cluster_with_image("migration-nbd");
    // Nothing may wait for a lease to expire.
    c.admin(&["set-config", "mds.lease.timeout=600000"]);
    let start = |name: &str, socket: &Path, more: &str| {
        let options = format!(
            "-m 16 -blockdev nbd,node-name=d,server.type=unix,server.path={},reconnect-delay=86400 \
             -device virtio-blk-pci,drive=d {more}",
            socket.display()
        );
        Machine::with_options(&c, &qemu, name, &options)
    };
    let [a, b] = ["a", "b"].map(|name| Daemon::start(&c, name));
    let mut machine = start("first", &a.attach("vm.raw", "--nbd"), "");
    let mut output = Vec::new();
    for (name, daemon) in [("second", &b), ("third", &a)] {
        machine.wait_for_writes();
        let uri = format!("unix:{}", c.dir.path(&format!("{name}.moving")));
        let socket = daemon.attach_with("vm.raw", "--nbd", &["--incoming"]);
        let target = start(name, &socket, &format!("-incoming {uri}"));
        machine.wait_for_writes();
        machine.migrate(&uri);
        target.wait_for_writes();
        output.extend(machine.output());
        machine = target;
        machine.wait_for_writes();
        daemon.crash();
    }
    machine.wait_for_writes();
    check_last_machine(&c, output, machine);
}

/// With the arguments of Proxmox VE 9: the target opens the image for writing as it starts, and swtpm maps its state file.
#[test]
fn a_machine_with_a_tpm_migrates_between_mounts_that_hand_over_and_survives_a_failed_attempt() {
    migrates_with_a_tpm("on", "handover");
}

#[test]
fn a_machine_without_locks_migrates_when_that_is_announced() {
    migrates_with_a_tpm("off", "handover=announced,open_wait=5");
}

fn migrates_with_a_tpm(locking: &str, mount_options: &str) {
    let (qemu, swtpm) = match [&["qemu-system-x86"], &["swtpm"]].map(|packages| Debian::with(packages)) {
        [Ok(qemu), Ok(swtpm)] => (qemu, swtpm),
        [Err(why), _] | [_, Err(why)] => return skipped(&format!("QEMU or swtpm can't be fetched: {why}")),
    };
    let c = cluster_with_image(&format!("migration-handover-{locking}"));
    let hosts = ["a", "b"].map(|name| Mount::new(&c, name, &["-o", mount_options]));
    fs::File::create(c.mnt("tpm.raw")).and_then(|state| state.set_len(4 << 20)).expect("created");
    let disk = |host: &Mount| {
        let file = host.file("vm.raw").display().to_string();
        format!(
            "-m 16 -blockdev driver=raw,node-name=d,cache.direct=on,file.driver=file,file.locking={locking},file.filename={file} \
             -device virtio-blk-pci,drive=d"
        )
    };
    let start = |name: &str, host: &Mount, has_tpm: bool, more: &str| {
        let (socket, log) = (c.dir.path(&format!("{name}.tpm")), c.dir.path("swtpm.log"));
        let line = format!(
            "exec env LD_LIBRARY_PATH={libs}:{libs}/swtpm {} socket --tpm2 --tpmstate backend-uri=file://{} \
             --ctrl type=unixio,path={socket} --log file={log}",
            swtpm.path("usr/bin/swtpm").display(),
            host.file("tpm.raw").display(),
            libs = swtpm.path(&format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)).display(),
        );
        let tpm = has_tpm
            .then(|| Running(Command::new("sh").args(["-c", &line]).spawn().expect("there is a shell")));
        let mut options = format!("{} {more}", disk(host));
        if let Some(tpm) = &tpm {
            wait_for_process(tpm.0.id(), "swtpm listens", TIMEOUT, || Path::new(&socket).exists());
            options += &format!(
                " -chardev socket,id=c,path={socket} -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t"
            );
        }
        (Machine::with_options(&c, &qemu, name, &options), tpm)
    };
    let incoming = |name: &str| {
        for image in ["/vm.raw", "/tpm.raw"].into_iter().filter(|_| locking == "off") {
            c.admin(&["volume", "announce", image]);
        }
        let uri = format!("unix:{}", c.dir.path(name));
        (format!("-incoming {uri} -S"), uri)
    };

    // The target has the disk already when it is given up.
    let (mut source, _) = start("first", &hosts[0], false, "");
    source.wait_for_writes();
    let (waits, uri) = incoming("failing");
    let (mut target, _) = start("failed", &hosts[1], false, &waits);
    source.migrate(&uri);
    wait_until("the target has loaded the machine", TIMEOUT, || target.status() == "paused");
    drop(target);
    let image = fs::File::open(c.mnt("vm.raw")).expect("it opens");
    wait_until("its locks have ended", TIMEOUT, || !is_write_locked(&image));
    source.ask(json!({ "execute": "cont" }));
    source.wait_for_writes();
    drop((source, image));

    let (mut source, _source_tpm) = start("source", &hosts[0], true, "");
    source.wait_for_writes();
    source.ask(json!({ "execute": "stop" }));
    let second = format!(
        "exec {} -L {} -nodefaults -display none {}",
        qemu.command("qemu-system-x86_64"),
        qemu.path("usr/share/seabios").display(),
        disk(&hosts[1])
    );
    let refused = run_command(Command::new("timeout").args(["60", "sh", "-c", &second]));
    assert!(["Failed to lock", "busy"].iter().any(|why| refused.text.contains(why)), "{}", refused.text);
    source.ask(json!({ "execute": "cont" }));
    let (waits, uri) = incoming("moving");
    let (mut target, _target_tpm) = start("target", &hosts[1], true, &waits);
    source.wait_for_writes();
    source.migrate(&uri);
    wait_until("the target has loaded the machine and its TPM", TIMEOUT, || target.status() == "paused");
    target.ask(json!({ "execute": "cont" }));
    target.wait_for_writes();
    let said = fs::read_to_string(c.dir.path("swtpm.log")).unwrap_or_default();
    assert!(!said.contains("Could not") && !said.contains("Error"), "{said}");
    let library = crate::small_files::other(&c);
    let state = library.stat("tpm.raw").expect("it exists").file;
    let owners = library.mds_message(OwnerAction::Get.request(state));
    let was_handed_over = matches!(owners, Ok(MdsReply::Ownership(of)) if of.current > of.first);
    assert!(was_handed_over, "the target's swtpm has written while the source's runs: {owners:?}");
    check_disk(&c, source, target);
}

/// Whether a QEMU on any host may write to the image.
fn is_write_locked(image: &fs::File) -> bool {
    use nix::libc::{F_UNLCK, F_WRLCK, flock};
    let l_start = QEMU_WRITE_LOCK_BYTE as i64;
    let mut lock = flock { l_type: F_WRLCK as i16, l_whence: 0, l_start, l_len: 1, l_pid: 0 };
    nix::fcntl::fcntl(image, nix::fcntl::FcntlArg::F_OFD_GETLK(&mut lock)).expect("it can be asked");
    lock.l_type != F_UNLCK as i16
}

#[test]
fn a_guest_moves_in_from_qcow2_and_back() {
    LOCKING.into_iter().for_each(moves_in_and_back);
}

/// What `virsh blockcopy --pivot` sends to QEMU: first to the mount, and then back to an image.
const MIRRORS: &str = r#"
{"execute": "blockdev-add", "arguments": {"node-name": "new", "driver": "raw", "discard": "unmap", "detect-zeroes": "unmap", "file": {"driver": "file", "filename": "/mnt/pcs1/moved.raw", "cache": {"direct": true}}}}
{"execute": "blockdev-mirror", "arguments": {"job-id": "move", "device": "old", "target": "new", "sync": "full", "copy-mode": "write-blocking"}}
{"execute": "job-complete", "arguments": {"id": "move"}}
{"execute": "blockdev-del", "arguments": {"node-name": "old"}}
{"execute": "blockdev-add", "arguments": {"node-name": "back", "driver": "qcow2", "discard": "unmap", "file": {"driver": "file", "filename": "/var/lib/images/back.qcow2"}}}
{"execute": "blockdev-mirror", "arguments": {"job-id": "move", "device": "new", "target": "back", "sync": "full", "copy-mode": "write-blocking"}}
{"execute": "job-complete", "arguments": {"id": "move"}}
{"execute": "blockdev-del", "arguments": {"node-name": "new"}}
"#;

fn moves_in_and_back(locking: &str) {
    let qemu = match Debian::with(&["qemu-system-x86", "qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("QEMU can't be fetched: {why}")),
    };
    let c = cluster_with_image("migration-mirror");
    let image = |words: &str| {
        let line = format!("{} {words}", qemu.command("qemu-img"));
        run_command(Command::new("sh").args(["-c", &line]).current_dir(&c.dir.0)).ok();
    };
    image("convert -O qcow2 mnt/vm.raw old.qcow2");
    image("resize old.qcow2 1G");
    image("create -f qcow2 back.qcow2 1G");
    c.admin(&["volume", "create", "/moved.raw", "1G"]);
    let script =
        MIRRORS.replace("/mnt/pcs1", &c.dir.path("mnt")).replace("/var/lib/images/", &c.dir.path(""));
    let script = script.replace(r#""filename""#, &format!(r#""locking": "{locking}", "filename""#));
    let commands = script.lines().filter(|line| line.starts_with(r#"{"execute""#));
    let commands: Vec<Value> = commands.map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(commands.len(), 8);

    let old =
        format!("node-name=old,driver=qcow2,file.driver=file,file.filename={}", c.dir.path("old.qcow2"));
    let options = format!("-m 16 -blockdev {old} -device virtio-blk-pci,drive=old");
    let mut guest = Machine::with_options(&c, &qemu, "guest", &options);
    for command in commands {
        guest.wait_for_writes();
        wait_until("the job is ready or gone", TIMEOUT, || {
            let jobs = guest.ask(json!({ "execute": "query-jobs" }));
            jobs[0]["status"]
                == if command["execute"] == "job-complete" { json!("ready") } else { Value::Null }
        });
        guest.ask(command);
    }
    guest.wait_for_writes();
    guest.ask(json!({ "execute": "stop" }));
    let last = last_number(&guest.output());
    drop(guest);

    let moved = fs::File::open(c.mnt("moved.raw")).unwrap();
    assert_eq!(
        rustix::fs::seek(&moved, rustix::fs::SeekFrom::Data(1 << 20)),
        Err(rustix::io::Errno::NXIO),
        "it is thin"
    );
    image("dd bs=1M count=1 -O raw if=back.qcow2 of=back.raw");
    let disk = fs::read(c.dir.path("back.raw")).unwrap();
    assert_eq!(disk[..GUEST.len()], GUEST);
    check_records(&disk, last);
}

fn check_disk(c: &Cluster, source: Machine, target: Machine) {
    let output = source.output();
    drop(source);
    check_last_machine(c, output, target);
}

/// `output`: what the guest has sent on its earlier hosts.
fn check_last_machine(c: &Cluster, mut output: Vec<u8>, mut target: Machine) {
    target.ask(json!({ "execute": "stop" }));
    output.extend(target.output());
    drop(target);

    // The disk has what the guest wrote, on either host. The next number may be there already.
    check_records(&fs::read(c.mnt("vm.raw")).expect("nobody has it any more"), last_number(&output));
}

/// The last number whose write the guest has reported. Fails unless it has counted from 1 without a gap or a repetition.
fn last_number(output: &[u8]) -> u32 {
    let mut last = 0;
    for bytes in output.chunks_exact(NUMBER_BYTES) {
        let number = u32::from_le_bytes(bytes.try_into().expect("4 bytes"));
        assert_eq!(number, last + 1, "the guest went on where it was");
        last = number;
    }
    last
}

fn check_records(disk: &[u8], last: u32) {
    let written = disk[SECTOR_BYTES..].chunks_exact(SECTOR_BYTES).take(256);
    for (place, sector) in written.enumerate() {
        let found = u32::from_le_bytes(sector[..4].try_into().expect("4 bytes"));
        let newest = last - (last - place as u32) % 256;
        assert!(
            found == newest || found == last + 1 && found % 256 == place as u32,
            "{place}: {found}, not {newest}"
        );
    }
}
