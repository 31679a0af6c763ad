//! `pstorage nbd` with qemu's own tools: a virtual machine's disk without a mount, while chunk servers die.

use crate::common::{
    Cluster, Ended, Running, descriptors_of, free_ports, pattern, programs, run_command, skipped, wait_until,
};
use pstorage_tests::debian::{Debian, wait_for_process};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts `pstorage nbd` with what `complete` adds, and waits until the socket is there.
pub fn serve(c: &Cluster, socket: &str, complete: impl FnOnce(&mut Command) -> &mut Command) -> Running {
    let mut nbd = Command::new(programs().join("pstorage"));
    nbd.args(["-c", "local", "--etc", &c.dir.path("etc"), "nbd", "--socket", socket]);
    nbd.stdin(Stdio::null()).stdout(Stdio::null());
    let served = Running(complete(&mut nbd).spawn().expect("it starts"));
    wait_for_process(served.0.id(), "the socket", TIMEOUT, || UnixStream::connect(socket).is_ok());
    served
}

struct Bench {
    c: Cluster,
    qemu: Debian,
}

impl Bench {
    fn serve(&self, args: &[&str]) -> Running {
        let log = fs::File::create(self.c.dir.path("nbd.log")).expect("a log can be written");
        serve(&self.c, &self.c.dir.path("sock"), |nbd| nbd.args(args).stderr(log))
    }

    fn uri(&self, file: &str) -> String {
        format!("nbd+unix:///{file}?socket={}", self.c.dir.path("sock"))
    }

    fn qemu(&self, line: &str) -> Ended {
        let (program, rest) = line.split_once(' ').expect("a program and its arguments");
        let line = format!("{} {rest}", self.qemu.command(program));
        run_command(Command::new("timeout").args(["120", "sh", "-c", &line]))
    }

    /// Runs commands of qemu-io on the device.
    fn io(&self, commands: &[&str]) -> Ended {
        let quoted: Vec<String> = commands.iter().map(|c| format!("-c '{c}'")).collect();
        self.qemu(&format!("qemu-io -f raw -d unmap {} '{}'", quoted.join(" "), self.uri("vm.raw")))
    }

    /// Where qemu finds data: offsets and lengths in bytes.
    fn data(&self, file: &str) -> Vec<(u64, u64)> {
        let ended = self.qemu(&format!("qemu-img map --output=json '{}'", self.uri(file)));
        let map: serde_json::Value = serde_json::from_str(ended.ok()).expect("JSON");
        let extents = map.as_array().expect("a list").iter().filter(|extent| extent["data"] == true);
        let number = |extent: &serde_json::Value, name: &str| extent[name].as_u64().expect("bytes");
        extents.map(|extent| (number(extent, "start"), number(extent, "length"))).collect()
    }

    fn terminate(&self, mut served: Running) {
        served.signal("-TERM");
        let mut code = None;
        wait_until("the end", TIMEOUT, || {
            code = served.0.try_wait().expect("it can be waited for");
            code.is_some()
        });
        assert_eq!(code.and_then(|c| c.code()), Some(0));
        assert!(!Path::new(&self.c.dir.path("sock")).exists());
    }
}

#[test]
fn a_machines_disk_is_served_to_qemu() {
    let qemu = match Debian::with(&["qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-utils can't be fetched: {why}")),
    };
    let b = Bench { c: Cluster::new("nbd"), qemu };
    b.c.up_with(&["--mds", "1", "--cs", "3", "--replicas", "3:2", "--capacity", "1G"]);
    b.c.wait_healthy();
    let socket = b.c.dir.path("sock");
    let refused = |args: &[&str], parts: &[&str]| {
        b.c.try_admin(&[&["nbd"], args].concat()).refused(parts);
    };
    refused(&["/none", "--socket", &socket], &["/none", "no such"]);
    assert!(!Path::new(&socket).exists(), "it is not left behind");
    refused(&["/vm.raw"], &["--socket"]);
    refused(&["/vm.raw", "--listen", "10.0.0.1:10809"], &["loopback", "no authentication"]);

    let served = b.serve(&["/vm.raw", "--create", "128M"]);
    refused(&["/vm.raw", "--socket", &socket], &["another process already listens there"]);
    let other = b.c.dir.path("other");
    refused(&["/vm.raw", "--socket", &other], &["/vm.raw", "open for writing"]);
    assert!(b.qemu(&format!("qemu-img info '{}'", b.uri("vm.raw"))).ok().contains("128 MiB"));
    assert!(b.qemu(&format!("qemu-img info '{}'", b.uri("other"))).code != 0, "another name");

    // Unwritten data reads as zeros, written data reads back, with any size and offset.
    b.io(&["read -P 0 0 1M", "write -P 7 1M 2M", "write -P 9 1048577 1023", "flush"]).ok();
    b.io(&["read -P 7 1M 1", "read -P 9 1048577 1023", "read -P 7 1049600 2096128", "read -P 0 3M 1M"]).ok();
    b.io(&["write -f -P 3 100M 64k", "read -P 3 100M 64k"]).ok();
    assert!(b.io(&["write -P 1 128M 4k"]).text.contains("rror"), "behind the end");
    assert!(b.io(&["read -P 8 1M 1M"]).text.contains("verification failed"), "the check can fail");

    // A chunk server dies while it is written, and comes back.
    b.c.kill("cs1");
    b.io(&["write -P 5 8M 16M", "write -P 6 16M 1M", "flush", "read -P 5 8M 8M", "read -P 6 16M 1M"]).ok();
    b.c.up();
    b.io(&["read -P 5 17M 7M"]).ok();

    // The device can also hold an image of another format.
    let raw = b.c.dir.path("image");
    fs::write(&raw, [pattern(3, 1024), vec![0; 8 << 20], pattern(4, 512)].concat()).expect("written");
    b.terminate(served);
    let served = b.serve(&["/vm.qcow2", "--create", "64M"]);
    let uri = b.uri("vm.qcow2");
    b.qemu(&format!("qemu-img create -q -f qcow2 '{uri}' 48M")).ok();
    b.qemu(&format!("qemu-img convert -n -f raw -O qcow2 '{raw}' '{uri}'")).ok();
    b.qemu(&format!("qemu-img check -q -f qcow2 '{uri}'")).ok();
    b.qemu(&format!("qemu-img compare -q -f raw -F qcow2 '{raw}' '{uri}'")).ok();
    b.terminate(served);

    // Discarded space is freed, and several hosts may read.
    let served = b.serve(&["/vm.raw"]);
    b.io(&["discard 8M 4M", "write -z -u 12M 1M", "read -P 0 8M 5M", "read -P 5 13M 3M"]).ok();
    b.terminate(served);
    let served = b.serve(&["/vm.raw", "--read-only"]);
    assert!(
        b.qemu(&format!("qemu-io -r -f raw -c 'read -P 7 2M 1M' '{}'", b.uri("vm.raw")))
            .ok()
            .contains("read")
    );
    assert!(b.io(&["write -P 1 0 4k"]).code != 0, "it is read only");
    assert_eq!(b.data("vm.raw"), [(1 << 20, 2 << 20), (13 << 20, 11 << 20), (100 << 20, 64 << 10)]);
    assert_eq!(fs::read(b.c.mnt("vm.raw")).expect("readers share").len(), 128 << 20);
    b.terminate(served);
    let bytes = fs::read(b.c.mnt("vm.raw")).expect("it is free again");
    assert_eq!(bytes.len(), 128 << 20);
    assert!(bytes[8 << 20..13 << 20].iter().all(|b| *b == 0) && bytes[(100 << 20) + 5] == 3);

    // The command says why requests fail.
    let served = b.serve(&["/vm.raw"]);
    b.c.admin(&["revoke", "/vm.raw"]);
    assert!(b.io(&["read 2M 4k"]).code != 0, "it has lost the file");
    drop(served);
    let log = fs::read_to_string(b.c.dir.path("nbd.log")).expect("its log");
    assert!(log.contains("nbd_request_failed"), "{log}");
    b.c.check();
}

#[test]
fn requests_before_a_disconnect_are_answered_and_no_hole_is_kept() {
    const WRITES: u64 = 8;
    let qemu = match Debian::with(&["qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-utils can't be fetched: {why}")),
    };
    let b = Bench { c: Cluster::new("nbd-goodbye"), qemu };
    b.c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    let served = b.serve(&["/vm.raw", "--create", "64M"]);
    b.io(&["write -z 1000k 2M", "read -P 0 0 4M"]).ok();
    assert_eq!(b.data("vm.raw"), [(1000 << 10, 2 << 20)]);

    let mut stream = UnixStream::connect(b.c.dir.path("sock")).expect("it listens");
    stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").expect("sent");
    stream.read_exact(&mut [0; 18 + 10]).expect("the greeting and the export");
    let mut send = |kind: u32, offset: u64, len: u32, payload: &[u8]| {
        let words = [0x2560_9513, kind].map(u32::to_be_bytes);
        let request = [words.as_flattened(), &[0; 8], &offset.to_be_bytes(), &len.to_be_bytes(), payload];
        stream.write_all(&request.concat()).expect("sent");
    };
    // Two reads fill the window, so the writes still wait when the client says goodbye.
    (0..2).for_each(|_| send(0, 32 << 20, 32 << 20, &[]));
    (0..WRITES).for_each(|n| send(1, n * 4096, 4096, &[7; 4096]));
    send(2, 0, 0, &[]);
    stream.shutdown(std::net::Shutdown::Write).expect("it is connected");
    let answered_bytes = std::io::copy(&mut stream, &mut std::io::sink()).expect("the replies");
    assert_eq!(answered_bytes, (64 << 20) + (2 + WRITES) * 16);
    assert!(!b.io(&["read -P 7 0 32k"]).ok().contains("verification failed"));
    b.terminate(served);
}

/// A client that speaks the protocol by hand.
pub struct Raw(UnixStream);

impl Raw {
    /// Returns the size of the export too.
    pub fn connect(socket: &str) -> (Raw, u64) {
        let mut stream = UnixStream::connect(socket).expect("it listens");
        // An unknown option with much data is skipped.
        let unknown = [&b"\0\0\0\x03IHAVEOPT\0\0\0\x63\0\x02\0\x01"[..], &[0; 0x2_0001]].concat();
        stream.write_all(&[&unknown[..], b"IHAVEOPT\0\0\0\x01\0\0\0\0"].concat()).expect("sent");
        let mut told = [0; 18 + 20 + 10];
        stream.read_exact(&mut told).expect("the greeting, a refusal and the export");
        assert_eq!(told[30..34], [0x80, 0, 0, 1], "unsupported");
        (Raw(stream), u64::from_be_bytes(told[38..46].try_into().expect("8 bytes")))
    }

    pub fn send(&mut self, kind: u32, offset: u64, len: u32, payload: &[u8]) {
        self.send_with_cookie(kind, kind, offset, len, payload);
    }

    fn send_with_cookie(&mut self, cookie: u32, kind: u32, offset: u64, len: u32, payload: &[u8]) {
        let words = [0x2560_9513, kind, 0, cookie].map(u32::to_be_bytes);
        let request = [words.as_flattened(), &offset.to_be_bytes(), &len.to_be_bytes(), payload];
        self.0.write_all(&request.concat()).expect("sent");
    }

    /// The cookie, which `send` sets to the kind of the request, and the error.
    fn reply(&mut self) -> (u8, u8) {
        self.try_reply().expect("a reply")
    }

    pub fn try_reply(&mut self) -> std::io::Result<(u8, u8)> {
        let mut reply = [0; 16];
        self.0.read_exact(&mut reply)?;
        Ok((reply[15], reply[7]))
    }
}

#[test]
fn a_served_file_grows_and_a_server_that_stops_fails_no_request() {
    let c = Cluster::new("nbd-resize");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    let (etc, socket) = (c.dir.path("etc"), c.dir.path("sock"));
    let nbd = ["-c", "local", "--etc", &etc, "nbd", "/vm.raw", "--socket", &socket, "--create", "32M"];
    let served = Running::start("pstorage", &nbd);
    wait_until("the socket", TIMEOUT, || UnixStream::connect(&socket).is_ok());
    let resize = |file, size| c.try_admin(&["nbd", file, "--socket", &socket, "--resize", size]);
    let (mut old, size) = Raw::connect(&socket);
    old.send(1, size, 512, &[7; 512]);
    assert_eq!((size, old.reply()), (32 << 20, (1, 28)));
    resize("/vm.raw", "48M").ok();
    resize("/vm.raw", "40M").refused(&["can only grow"]);
    resize("/other.raw", "1G").refused(&["another file"]);
    old.send(8, 1 << 20, 0, &[]);
    assert_eq!(old.reply(), (8, 1), "the server itself refuses to shrink");
    old.send(1, size, 512, &[7; 512]);
    assert_eq!((old.reply(), Raw::connect(&socket).1), ((1, 0), 48 << 20));

    // Two reads fill the window, so the write still waits when the server stops.
    (0..2).for_each(|_| old.send(0, 0, 32 << 20, &[]));
    old.send(1, 0, 512, &[9; 512]);
    assert_eq!(old.reply(), (0, 0));
    served.signal("-TERM");
    wait_until("the server stops reading", TIMEOUT, || old.0.write(&[]).is_err());
    old.0.read_exact(&mut vec![0; 32 << 20]).expect("the data");
    assert_eq!(old.reply(), (0, 0));
    old.0.read_exact(&mut vec![0; 32 << 20]).expect("the data");
    assert!(old.try_reply().is_err(), "QEMU repeats only a request that has got no reply");
    wait_until("the server has ended", TIMEOUT, || !pstorage_tests::real::is_running(served.0.id() as i32));
    let bytes = fs::read(c.mnt("vm.raw")).expect("it is free again");
    assert_eq!((bytes.len(), bytes[0], bytes[32 << 20]), (48 << 20, 0, 7));
}

fn pipe_ends(process: &Running) -> usize {
    descriptors_of(process.0.id(), "pipe:").len()
}

/// A read-only export of a known image.
struct LargeReads {
    served: Running,
    socket: String,
    image: Vec<u8>,
}

impl LargeReads {
    const COUNT: usize = 48;
    /// Those that are small, unaligned or longer than a frame are copied.
    const LENGTHS: [usize; 8] = [1 << 20, 4096, 1 << 20, 300 << 10, 128 << 10, 600_001, 1 << 20, 2 << 20];

    fn serve(c: &Cluster, local_sockets: &str) -> LargeReads {
        let (image, name) = (pattern(5, 4096), format!("{local_sockets}.raw"));
        fs::write(c.mnt(&name), &image).expect("written");
        let (socket, path) = (c.dir.path(local_sockets), format!("/{name}"));
        let served = serve(c, &socket, |nbd| {
            nbd.args([&path, "--read-only"]).env("PSTORAGE_LOCAL_SOCKETS", local_sockets)
        });
        LargeReads { served, socket, image }
    }

    fn offset_and_length(cookie: usize) -> (usize, usize) {
        (cookie * (260 << 10), Self::LENGTHS[cookie % Self::LENGTHS.len()])
    }

    /// A client that has read once, so that its lane has the permit and forwards no more to the control node.
    fn connect(&self) -> Raw {
        let mut client = Raw::connect(&self.socket).0;
        client.0.set_read_timeout(Some(3 * TIMEOUT)).expect("a socket");
        Self::ask(&mut client);
        self.verify(&mut client);
        client
    }

    fn ask(client: &mut Raw) {
        for cookie in 0..Self::COUNT {
            let (offset, len) = Self::offset_and_length(cookie);
            client.send_with_cookie(cookie as u32, 0, offset as u64, len as u32, &[]);
        }
    }

    fn verify(&self, client: &mut Raw) {
        for _ in 0..Self::COUNT {
            let (cookie, error) = client.reply();
            assert_eq!(error, 0);
            let (offset, len) = Self::offset_and_length(cookie.into());
            let mut data = vec![0; len];
            client.0.read_exact(&mut data).expect("the data");
            assert!(data == self.image[offset..][..len], "{len} bytes at {offset}");
        }
    }
}

#[test]
fn large_reads_wait_in_pipes_and_are_right_after_a_client_has_gone() {
    let c = Cluster::new("nbd-splice");
    // With more replicas, the second answers of hedged reads can use up the pipes that the lane grants.
    c.up_with(&[
        "--no-encrypt",
        "--mds",
        "1",
        "--cs",
        "1",
        "--shards",
        "1",
        "--replicas",
        "1",
        "--capacity",
        "1G",
    ]);
    for local_sockets in ["on", "off"] {
        let export = LargeReads::serve(&c, local_sockets);
        let idle_ends = pipe_ends(&export.served);
        for stays in [false, true] {
            let mut slow = export.connect();
            wait_until("no pipe is left", TIMEOUT, || pipe_ends(&export.served) <= idle_ends);
            LargeReads::ask(&mut slow);
            wait_until("replies wait in pipes", TIMEOUT, || pipe_ends(&export.served) >= idle_ends + 8);
            if stays {
                export.verify(&mut slow);
                export.connect(); // Verifies the reads of the next client.
            }
        }
    }
}

#[test]
fn large_reads_are_right_when_a_chunk_server_is_killed() {
    let c = Cluster::new("nbd-splice-kill");
    c.up_with(&[
        "--no-encrypt",
        "--mds",
        "1",
        "--cs",
        "3",
        "--shards",
        "1",
        "--replicas",
        "3:2",
        "--capacity",
        "1G",
    ]);
    let exports = ["on", "off"].map(|local_sockets| LargeReads::serve(&c, local_sockets));
    let mut clients = exports.each_ref().map(LargeReads::connect);
    clients.iter_mut().for_each(LargeReads::ask);
    c.kill("cs1");
    exports.iter().zip(&mut clients).for_each(|(export, client)| export.verify(client));
}

/// `pstorage nbd` on a port, once it greets its clients.
fn serve_port(c: &Cluster, port: u16, more: &[&str]) -> Running {
    let (etc, address) = (c.dir.path("etc"), format!("127.0.0.1:{port}"));
    let nbd = ["-c", "local", "--etc", &etc, "nbd", "/vm.raw", "--create", "1M", "--listen", &address];
    let served = Running::start("pstorage", &[&nbd[..], more].concat());
    wait_for_process(served.0.id(), "the greeting", TIMEOUT, || is_greeted(port, None));
    served
}

/// Whether another process gets the greeting.
fn is_greeted(port: u16, user: Option<u32>) -> bool {
    let mut client = Command::new("bash");
    client.args(["-c", &format!("head -c 8 </dev/tcp/127.0.0.1/{port}")]).current_dir("/");
    user.into_iter().for_each(|user| _ = client.uid(user));
    run_command(&mut client).text == "NBDMAGIC"
}

#[test]
fn a_port_admits_only_the_users_that_a_socket_would() {
    const NOBODY: u32 = 65534;
    if !nix::unistd::geteuid().is_root() {
        return skipped("only root can connect as another user");
    }
    let c = Cluster::new("nbd-users");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    for (owner, expected) in [(&[][..], [false, false]), (&["--socket-owner", "nobody"], [true, false])] {
        let port = free_ports();
        let mut served = serve_port(&c, port, owner);
        assert_eq!([NOBODY, 4711].map(|user| is_greeted(port, Some(user))), expected, "{owner:?}");
        served.signal("-TERM");
        served.0.wait().expect("it ends");
    }
}

#[test]
fn a_client_of_a_port_does_not_continue_on_a_disk_that_was_rolled_back_while_the_server_was_away() {
    let c = Cluster::new("nbd-port");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    let port = free_ports();
    // Connects and writes a sector. Returns the connection, and the error of the write.
    let write = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
        stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").expect("sent");
        stream.read_exact(&mut [0; 18 + 10]).expect("the greeting and the export");
        let words = [0x2560_9513, 1, 0, 0, 0, 0, 512].map(u32::to_be_bytes);
        stream.write_all(&[words.as_flattened(), &[7; 512]].concat()).expect("sent");
        let mut reply = [0; 16];
        stream.read_exact(&mut reply).expect("a reply");
        (stream, i32::from(reply[7]))
    };
    for restart in 0..2 {
        let mut served = serve_port(&c, port, &[]);
        let (_connection, error) = write();
        assert_eq!(error, 0, "an unchanged disk");
        c.admin(&["snapshot", "create", "/vm.raw", &format!("s{restart}")]);
        served.signal("-TERM");
        served.0.wait().expect("it ends");
    }
    wait_until("the rollback", 3 * TIMEOUT, || {
        c.try_admin(&["snapshot", "rollback", "/vm.raw", "s0", "--yes"]).code == 0
    });
    let _served = serve_port(&c, port, &[]);
    assert_eq!(write().1, libc::EIO);
}
