//! Stretches and direct writes with real processes. Servers whose data is in memory count as flash.

use crate::common::{Cluster, pattern, read, write_synced};
use crate::metrics::{address, scrape, start, sum};
use shards::BLOCK_BYTES;
use shards::device::Device;
use shards::sim::Rng;
use std::collections::BTreeSet;
use wire::mds_api::LeaseMode;

const CHUNK_BLOCKS: usize = 256;

#[test]
fn the_chunks_of_a_disk_on_flash_have_one_primary_unless_it_is_to_be_spread() {
    let c = Cluster::new("stretch");
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--replicas", "3:2", "--capacity", "1G"]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let primaries = |name: &str| {
        write_synced(&c.mnt(name), &pattern(1, 16 * CHUNK_BLOCKS));
        let story = c.json(&["explain", &format!("/{name}")]);
        let chunks = story["chunks"].as_array().expect("a list");
        assert!(chunks.len() >= 8, "{story:#}");
        BTreeSet::from_iter(chunks.iter().map(|chunk| chunk["primary"].as_u64())).len()
    };
    let device = Device::below(&c.dir.0);
    assert_eq!(primaries("together") == 1, device.is_flash() == Some(true));
    c.admin(&["set-attr", "/", "keep-together=off"]);
    assert!(primaries("spread") > 1);
}

#[test]
fn blocks_that_a_busy_server_has_written_once_outlive_its_kill() {
    const WRITERS: usize = 32;
    const BLOCKS: usize = 16 * CHUNK_BLOCKS;
    // Declared before the cluster, so that it is dropped after it.
    let _server;
    let c = crate::semantics::small("direct");
    let metrics = address();
    c.kill("cs1");
    _server = start(&c, "pstorage-csd", "cs1", &["--metrics", &metrics.to_string()], &[]);
    c.wait_healthy();
    let mut expected = pattern(1, BLOCKS);
    write_synced(&c.mnt("disk"), &expected);
    let cluster = crate::small_files::other(&c);
    let disk = cluster.open("disk", LeaseMode::Write).expect("it opens");
    let mut rounds = 2..100;
    while sum(&scrape(metrics), "pstorage_cs_direct_blocks_total", "") < 500.0 {
        let round = rounds.next().expect("the server writes directly");
        std::thread::scope(|scope| {
            let part_blocks = BLOCKS / WRITERS;
            for (nth, part) in expected.chunks_mut(part_blocks * BLOCK_BYTES).enumerate() {
                let (disk, mut rng) = (&disk, Rng::new(round << 8 | nth as u64));
                scope.spawn(move || {
                    for _ in 0..20 {
                        let (at, data) = (
                            rng.below(part_blocks as u64) as usize * BLOCK_BYTES,
                            pattern(rng.below(1 << 32), 1),
                        );
                        let offset = (nth * part.len() + at) as u64;
                        disk.write_at(offset, shards::Buf::from_slice(&data)).expect("it is written");
                        part[at..][..BLOCK_BYTES].copy_from_slice(&data);
                    }
                });
            }
        });
    }
    disk.close().expect("it closes");
    c.kill("cs1");
    c.up_with(&[]);
    assert!(read(&c.mnt("disk")) == expected);
    c.check();
}
