//! A guest appends sectors to a log on its disk, while lanes write its other blocks. No front end reads each sector back.

use crate::common::pattern;
use crate::read_cache::Mount;
use crate::volumed::{Daemon, Nbd, cluster, connect, create};
use nix::libc;
use shards::Buf;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use vhost::blk::S_OK;

const SECTORS: usize = 256;
/// The blocks of the log and those ahead of its end. A write that overtakes a read ahead reads its block once more.
const MOST_READ: usize = 2 * (SECTORS / 8 + 10);

/// Returns the first bytes that the disk must hold afterwards.
fn append_sectors(start: usize, mut write: impl FnMut(u64, &[u8])) -> Vec<u8> {
    let mut disk = pattern(1, 64);
    disk.chunks(4096).zip(0..).for_each(|(block, n)| write(n * 4096, block));
    for (sector, data) in pattern(2, SECTORS / 8).chunks(512).enumerate() {
        let offset = start + sector * 512;
        disk[offset..][..512].copy_from_slice(data);
        write(offset as u64, data);
        write(512 << 10, &disk[..4096]);
    }
    disk
}

#[test]
fn appended_sectors_are_not_read_back() {
    let c = cluster("appends", "1");
    ["mounted", "virtio", "nbd"].iter().for_each(|disk| create(&c, disk));
    let holds = |disk: &str, expected: &[u8]| {
        let mut found = vec![0; expected.len()];
        File::open(c.mnt(disk)).and_then(|file| file.read_exact_at(&mut found, 0)).expect("read");
        assert!(found == expected, "{disk}");
    };

    let mount = Mount::new(&c, "second", &["-o", "lanes=2"]);
    let image = File::options().write(true).custom_flags(libc::O_DIRECT).open(mount.file("mounted"));
    let image = image.expect("opened");
    let expected = append_sectors(100, |offset, data| {
        image.write_all_at(&Buf::from_slice(data), offset).expect("written")
    });
    let statistics = fs::read_to_string(mount.file(".pstorage.info/statistics")).expect("read");
    let read = statistics.lines().find_map(|line| line.strip_prefix("edge_reads: ")?.parse::<usize>().ok());
    assert!(read.is_some_and(|blocks| blocks <= MOST_READ), "{statistics}");
    drop(image);
    holds("mounted", &expected);

    let daemon = Daemon::start(&c, "daemon");
    let blocks_read = || daemon.metric("pstorage_client_edge_reads_total", "") as usize;
    let mut driver = connect(&daemon.attach("virtio", "--vhost-user"));
    let queue = &mut driver.queues[0];
    let expected = append_sectors(512, |offset, data| {
        queue.ring.fill(0, data);
        queue.ring.write(0, offset, data.len());
        queue.kick();
        assert_eq!(queue.wait().expect("answered").status, S_OK);
    });
    let by_virtio = blocks_read();
    assert!((1..=MOST_READ).contains(&by_virtio), "{by_virtio}");
    holds("virtio", &expected);

    let mut nbd = Nbd::connect(&daemon.attach("nbd", "--nbd")).expect("connected");
    let expected = append_sectors(100, |offset, data| nbd.write(offset, data));
    let by_nbd = blocks_read() - by_virtio;
    assert!((1..=MOST_READ).contains(&by_nbd), "{by_nbd}");
    assert!(nbd.read(0, expected.len()) == expected);
}
