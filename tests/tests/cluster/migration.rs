//! A virtual machine that writes to its disk moves to another host, by qemu's live migration.

use crate::common::{Cluster, skipped, wait_until};
use crate::read_cache::Mount;
use pstorage_tests::debian::{Debian, wait_for_process};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const SECTOR_BYTES: usize = 512;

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
    fn start(c: &Cluster, qemu: &Debian, name: &str, disk: &Path, more: &str) -> Machine {
        let options = format!("-m 16 -drive if=virtio,format=raw,cache=none,file={} {more}", disk.display());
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

    pub fn ask(&mut self, command: Value) -> Value {
        writeln!(self.control.get_mut(), "{command}").expect("qemu listens");
        let answer = self.answer();
        assert!(answer.get("return").is_some(), "{command}: {answer}");
        answer["return"].clone()
    }

    /// The numbers whose writes completed on this host.
    fn numbers(&self) -> Vec<u32> {
        let bytes = fs::read(&self.told).expect("qemu has made it");
        bytes.chunks_exact(4).map(|n| u32::from_le_bytes(n.try_into().expect("4 bytes"))).collect()
    }

    fn wait_for_writes(&self) {
        let before = self.numbers().len();
        wait_for_process(self.process.id(), "the guest writes", TIMEOUT, || {
            self.numbers().len() > before + 300
        });
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_virtual_machine_moves_to_another_host_while_it_writes() {
    let qemu = match Debian::with(&["qemu-system-x86"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-system-x86 can't be fetched: {why}")),
    };
    let c = Cluster::new("migration");
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--replicas", "2:1"]);
    let target_host = Mount::new(&c, "target", &[]);
    let mut disk = vec![0; 16 << 20];
    disk[..GUEST.len()].copy_from_slice(&GUEST);
    disk[SECTOR_BYTES - 2..SECTOR_BYTES].copy_from_slice(&[0x55, 0xaa]);
    fs::write(c.mnt("vm.raw"), &disk).expect("written");

    let mut source = Machine::start(&c, &qemu, "source", &c.mnt("vm.raw"), "");
    source.wait_for_writes();
    let uri = format!("unix:{}", c.dir.path("moving"));
    let mut target =
        Machine::start(&c, &qemu, "target", &target_host.file("vm.raw"), &format!("-incoming {uri}"));
    source.wait_for_writes();
    source.ask(json!({ "execute": "migrate", "arguments": { "uri": uri } }));
    wait_until("the machine has moved", TIMEOUT, || {
        let state = source.ask(json!({ "execute": "query-migrate" }));
        assert_ne!(state["status"], "failed", "{state}");
        state["status"] == "completed"
    });
    target.wait_for_writes();
    let (mut numbers, status) = (source.numbers(), target.ask(json!({ "execute": "query-status" })));
    assert_eq!(status["status"], "running");
    drop(source);
    target.ask(json!({ "execute": "stop" }));
    numbers.extend(target.numbers());
    drop(target);

    let last = numbers.len() as u32;
    assert!(numbers.iter().copied().eq(1..=last), "the guest went on where it was");
    // The disk has what the guest wrote, on either host. The next number may be there already.
    let disk = fs::read(c.mnt("vm.raw")).expect("nobody has it any more");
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
