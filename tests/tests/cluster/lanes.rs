//! Volumes and mounts with several lanes, on real threads.

use crate::common::{Cluster, halt, read, wait_until};
use crate::read_cache::Mount;
use crate::semantics::small;
use crate::small_files::other;
use client::{ClientError, LaneHandle, Outcome, Request, Volume};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pstorage_tests::front::run_on;
use shards::{Buf, Bytes};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;
use wire::Status;
use wire::mds_api::LeaseMode;

const BLOCK: u64 = 4096;
const WITHIN: Duration = Duration::from_secs(60);

fn write(offset: u64, len: u64, byte: u8) -> Request {
    Request::Write { offset, data: Buf::from_slice(&vec![byte; len as usize]) }
}

fn data(len: u64, byte: u8) -> client::Result<Outcome> {
    Ok(Outcome::Data(Buf::from_slice(&vec![byte; len as usize])))
}

/// One request through a lane.
fn ask(lane: &LaneHandle, volume: &Volume, request: Request) -> client::Result<Outcome> {
    let ((tell, hear), mut request) = (channel(), Some(request));
    let batches = move |results: &[client::Result<Outcome>], next: &mut Vec<Request>| {
        next.extend(request.take());
        results.iter().for_each(|result| tell.send(result.clone()).expect("the test waits"));
    };
    run_on(lane, volume, Box::new(batches));
    hear.recv_timeout(WITHIN).expect("completed")
}

#[test]
fn lanes_share_a_volume_through_resizes_clones_and_a_migration() {
    let c = small("lanes-volume");
    let (here, there) = (other(&c), other(&c));
    let volume = Volume::create(&here, "disk", 64 * BLOCK).expect("created");
    let lanes = here.lanes(4).expect("started");
    assert!(here.lanes(0).is_err() && here.lanes(17).is_err());
    let block = |n: u64| Request::Read { offset: n * BLOCK, len: BLOCK as usize };
    assert_eq!(ask(&lanes[1], &volume, block(3)), data(BLOCK, 0));

    // Each lane writes its own sector of the first block, and its own block.
    let writers = lanes.iter().zip(0..).map(|(lane, n)| {
        let mut rounds = 1..=50;
        let batches = move |results: &[client::Result<Outcome>], next: &mut Vec<Request>| {
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            if let Some(byte) = rounds.next() {
                next.extend([write(n * 512, 512, byte), write((n + 1) * BLOCK, BLOCK, byte), Request::Flush]);
            }
        };
        run_on(lane, &volume, Box::new(batches))
    });
    writers.collect::<Vec<_>>().iter().for_each(|ended| ended.recv_timeout(WITHIN).expect("ended"));
    assert_eq!(volume.call(Request::Read { offset: 0, len: 2048 }), data(2048, 50));
    let stats = here.stats().expect("counted");
    assert_eq!((stats.writes, stats.fsyncs), (400, 200), "all lanes are counted");
    assert!(stats.connects >= 4, "each lane has its own connection");

    c.admin(&["clone", "/disk", "/copy"]);
    for (lane, byte) in lanes.iter().zip(60..) {
        assert_eq!(ask(lane, &volume, write(BLOCK, BLOCK, byte)), Ok(Outcome::Done));
        lanes.iter().for_each(|lane| assert_eq!(ask(lane, &volume, block(1)), data(BLOCK, byte)));
    }
    assert!(read(&c.mnt("copy"))[BLOCK as usize..][..BLOCK as usize] == [50; BLOCK as usize]);

    volume.resize(2 * BLOCK).expect("shrunk");
    assert!(matches!(ask(&lanes[2], &volume, write(2 * BLOCK, BLOCK, 1)), Err(ClientError::Invalid(_))));
    volume.resize(8 * BLOCK).expect("grown");
    assert_eq!(ask(&lanes[2], &volume, block(3)), data(BLOCK, 0));
    assert_eq!(ask(&lanes[3], &volume, Request::Zero { offset: BLOCK, len: BLOCK }), Ok(Outcome::Done));
    assert_eq!(ask(&lanes[2], &volume, block(1)), data(BLOCK, 0));

    let target = Volume::standby(&there, "disk", false).expect("found");
    assert!(matches!(target.call(block(1)), Err(ClientError::Closed(_))));
    assert_eq!(target.acquire().map_err(|error| error.status()), Err(Some(Status::FileBusy)));
    volume.release().expect("released");
    assert!(matches!(ask(&lanes[2], &volume, block(1)), Err(ClientError::Closed(_))));
    target.acquire().expect("acquired");
    assert_eq!(target.call(write(BLOCK, BLOCK, 9)), Ok(Outcome::Done));
    target.resize(9 * BLOCK).and_then(|()| target.close()).expect("closed");
    volume.acquire().expect("acquired again");
    assert_eq!((volume.size(), ask(&lanes[2], &volume, block(1))), (9 * BLOCK, data(BLOCK, 9)));
    let reader = Volume::open(&here, "disk", true).expect("opened");
    assert_eq!(reader.call(write(0, 1, 1)).map_err(|error| error.errno()), Err(libc::EROFS));

    let file = here.open("disk", LeaseMode::Write).expect("opened");
    let bytes = Bytes::from(vec![5; 3 * BLOCK as usize]).slice(1..);
    for len in [2 * BLOCK as usize, 100] {
        file.write_bytes(0, bytes.slice(..len)).expect("written");
        assert_eq!(file.read_bytes(0, len), Ok(bytes.slice(..len)));
    }
    here.close().expect("all lanes end");
}

/// Starts `dd` for one block, and returns when it waits for the mount in this system call.
fn blocked_dd(call: libc::c_long, args: &[&str]) -> Child {
    let dd = Command::new("dd").args(["bs=4096", "count=1"]).args(args).stderr(Stdio::null()).spawn();
    let dd = dd.expect("started");
    wait_until("dd waits", WITHIN, || {
        let now = fs::read_to_string(format!("/proc/{}/syscall", dd.id())).unwrap_or_default();
        let words: Vec<&str> = now.split(' ').collect();
        words[0] == call.to_string() && words.get(3) == Some(&"0x1000")
    });
    dd
}

/// Lets a halted process run when it is dropped.
struct Halted(Pid);

impl Drop for Halted {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

fn overwrite_in_parallel(c: &Cluster, mount: &Mount) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).custom_flags(libc::O_DIRECT);
    let image = options.open(mount.file("image")).expect("created");
    image.write_all_at(&Buf::from_slice(&[0; 16 * BLOCK as usize]), 0).expect("written");
    std::thread::scope(|threads| {
        for n in 0..8 {
            let image = &image;
            threads.spawn(move || {
                let mut found = shards::BufMut::zeroed(BLOCK as usize);
                for byte in 1..=40 {
                    let block = Buf::from_slice(&[byte; BLOCK as usize]);
                    image.write_all_at(&block, (n + 1) * BLOCK).expect("written");
                    image.write_all_at(&block[..512], n * 512).expect("written");
                    image.read_exact_at(&mut found, (n + 1) * BLOCK).expect("read");
                    assert!(*found == *block);
                }
            });
        }
    });
    assert!(read(&c.mnt("image"))[..9 * BLOCK as usize] == [40; 9 * BLOCK as usize]);
    image
}

#[test]
fn a_mount_with_four_lanes_is_coherent_and_lets_killed_programs_go() {
    let c = small("lanes-mount");
    let mount = Mount::new(&c, "laned", &["-o", "lanes=4,writeback"]);
    let image = overwrite_in_parallel(&c, &mount);
    let statistics = fs::read_to_string(mount.file(".pstorage.info/statistics")).expect("read");
    assert!(statistics.lines().any(|line| line == "writes: 641"), "{statistics}");

    // A direct read sees a buffered write, and a direct write changes the time.
    let buffered = File::options().write(true).open(mount.file("image")).expect("opened");
    let (mut found, block) = (shards::BufMut::zeroed(BLOCK as usize), Buf::from_slice(&[3; BLOCK as usize]));
    for byte in 50..60 {
        (0..8).for_each(|_| image.read_exact_at(&mut found, BLOCK).expect("read"));
        buffered.write_all_at(&[byte; BLOCK as usize], BLOCK).expect("written");
        image.read_exact_at(&mut found, BLOCK).expect("read");
        assert!(*found == [byte; BLOCK as usize]);
    }
    drop(buffered);
    (0..20).for_each(|_| image.write_all_at(&block, BLOCK).expect("written"));
    image.set_modified(std::time::UNIX_EPOCH).expect("set");
    image.write_all_at(&block, BLOCK).expect("written");
    image.set_permissions(fs::Permissions::from_mode(0o640)).expect("set");
    assert!(image.metadata().expect("known").mtime() > 0);

    let path = mount.file("image").display().to_string();
    let server = Halted(halt(c.pid("cs1")));
    let reader = |_| blocked_dd(libc::SYS_read, &[&format!("if={path}"), "of=/dev/null", "iflag=direct"]);
    let mut readers: Vec<Child> = (0..4).map(reader).collect();
    for reader in &mut readers {
        reader.kill().expect("killed");
        wait_until("dd exits", WITHIN, || reader.try_wait().expect("a child").is_some());
    }
    // A killed program's write goes on without it, and whoever reads afterwards finds it.
    let how = ["if=/dev/zero", &format!("of={path}"), "oflag=direct", "conv=notrunc"];
    let mut writer = blocked_dd(libc::SYS_write, &how);
    writer.kill().expect("killed");
    wait_until("dd exits", WITHIN, || writer.try_wait().expect("a child").is_some());
    drop(server);
    assert!(read(&mount.file("image"))[..BLOCK as usize] == [0; BLOCK as usize]);
}
