//! Compressed bases on real processes.

use super::{BLOCK, Image, LONG, MIB, cluster, connect, destroy, encode, progress, remove, used_bytes};
use crate::common::{read, wait_until};
use pstorage_tests::processes::compressible;
use shards::Buf;

fn compressible_image(client: &client::Cluster, path: &str, mib: usize) -> Image {
    let model = compressible(1, mib * MIB / BLOCK - 3);
    let file = client.create(path, 0o644, true).expect("created");
    file.write_at(0, Buf::from_slice(&model)).expect("written");
    Image { file, model }
}

#[test]
fn a_compressed_image_is_smaller_and_stays_the_same_when_it_is_written_degraded_rebuilt_and_thawed() {
    let c = cluster("coding-compressed", 4, "256M");
    c.admin(&["set-attr", "/", "compression=lz4"]);
    let client = connect(&c);
    let mut image = compressible_image(&client, "/image", 14);
    image.zero(3 * MIB + BLOCK, MIB + BLOCK);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 2);
    // Without compression the fragments would take 20 MiB.
    wait_until("the replicas are empty", LONG, || used_bytes(&c) < 14 * MIB);
    assert_eq!(progress(&client, "/image").space.data_bytes, (13 * MIB + 16 * BLOCK) as u64);
    image.verify();
    for at in (0..image.model.len()).step_by(37 * BLOCK) {
        let found = image.file.read_at(at as u64, BLOCK).expect("read");
        assert!(found[..] == image.model[at..][..BLOCK], "the block at {at}");
    }

    image.write(5 * BLOCK, 100, 2);
    image.zero(9 * MIB + 2 * BLOCK, 5 * BLOCK + 100);
    let server_of = |fragment: usize| {
        let cs = c.json(&["explain", "/image"])["chunks"][0]["coding"]["fragments"][fragment]["cs"].as_u64();
        cs.expect("a server") as u32
    };
    let lost = [server_of(0)];
    destroy(&c, &lost);
    image.verify();
    remove(&c, &lost);
    c.wait_healthy();
    c.check();
    // The second fragment is decoded from the one that was rebuilt.
    c.kill(&format!("cs{}", server_of(1)));
    assert!(read(&c.mnt("image")) == image.model, "a host without a lease reads through the primary");
    c.up_with(&[]);

    assert_eq!(encode(&c, &client, "/image", "none"), 0);
    image.verify();
}

#[test]
fn a_file_can_opt_out_and_data_that_gains_nothing_costs_no_more() {
    let c = cluster("coding-opt-out", 3, "256M");
    c.try_admin(&["set-attr", "/", "compression=zip"]).refused(&["'zip' is neither lz4 nor none"]);
    c.admin(&["set-attr", "/", "compression=lz4"]);
    let client = connect(&c);
    let images = [compressible_image(&client, "/plain", 4), Image::create(&client, "/noise", 4)];
    c.admin(&["set-attr", "/plain", "compression=off"]);
    assert_eq!(c.json(&["get-attr", "/plain"])["compression"], "none");
    for (path, image) in ["/plain", "/noise"].into_iter().zip(images) {
        assert_eq!(encode(&c, &client, path, "2+1"), 1);
        let tables = 3 * 16 * BLOCK;
        assert_eq!(progress(&client, path).space.stored_bytes, (6 * MIB + tables) as u64, "{path}");
        image.verify();
    }
}
