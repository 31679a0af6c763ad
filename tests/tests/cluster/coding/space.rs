//! The space that conversions take on the way and in the end: on a full cluster, with a new encoding, and for thin data.

use super::rebases::base_at_rest;
use super::{BLOCK, Image, LONG, MIB, cluster, connect, encode, progress, used_bytes};
use crate::common::{Cluster, pattern, wait_until};
use shards::Buf;
use wire::mds_api::LeaseMode;

const EXTENT: usize = 16 * BLOCK;

/// Takes snapshots of `/image` that differ in one block each.
fn take_snapshots(c: &Cluster, client: &client::Cluster, image: &mut Image, count: usize) -> Vec<Image> {
    let take = |day| {
        c.admin(&["snapshot", "create", "/image", &format!("s{day}")]);
        let file = client.open(&format!("/image@s{day}"), LeaseMode::Read).expect("opened");
        let snapshot = Image { file, model: image.model.clone() };
        image.write(day * EXTENT, 100 + day as u64, 1);
        snapshot
    };
    (0..count).map(take).collect()
}

#[test]
fn a_cluster_that_overlays_have_filled_frees_its_space() {
    const CHUNKS: usize = 32;
    let c = cluster("coding-overlays", 3, "256M");
    c.admin(&["set-attr", "/", "chunk-size=4M"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 4 * CHUNKS);
    assert_eq!(encode(&c, &client, "/image", "2+1"), CHUNKS as u64);
    wait_until("the replicas are empty", LONG, || used_bytes(&c) < 205 * MIB);
    let mut filler = Image::create(&client, "/filler", 112);
    // Without a margin no server counts as full before it is, so the bases are too young for a rebase until then.
    c.admin(&[
        "set-config",
        "mds.encode.daily_writes=0",
        "mds.alloc.fill_margin=0",
        "mds.alloc.free_space_margin=0",
    ]);
    (0..CHUNKS).for_each(|chunk| image.write(chunk * 4 * MIB, 500, MIB / BLOCK));
    let overlay_bytes = || progress(&client, "/image").space.overlay_bytes as usize;
    wait_until("the overlays are measured", LONG, || overlay_bytes() == CHUNKS * MIB);
    let mut append = |blocks: usize| {
        let data = pattern(600, blocks);
        let written = filler.file.write_at(filler.model.len() as u64, Buf::from_slice(&data));
        written.map(|()| filler.model.extend(data))
    };
    let refusal = (0..).find_map(|_| append(64).err()).expect("the cluster is finite");
    assert_eq!(refusal.errno(), nix::libc::ENOSPC, "{refusal}");

    c.admin(&["set-config", "mds.encode.after=1"]);
    wait_until("rebases have freed most of the overlays", LONG, || overlay_bytes() < CHUNKS * MIB / 4);
    image.verify();
}

#[test]
fn a_disk_with_snapshots_and_clones_changes_its_code_without_replicas() {
    let c = cluster("coding-recode", 4, "256M");
    c.admin(&["set-config", "mds.encode.after=2"]);
    c.admin(&["set-attr", "/", "replicas=2", "encoding=2+2"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    c.admin(&["encode", "--wait", "/image"]);
    let mut others = take_snapshots(&c, &client, &mut image, 3);
    c.admin(&["clone", "-p", "/image", "/clone"]);
    others.push(Image {
        file: client.open("/clone", LeaseMode::Write).expect("opened"),
        model: image.model.clone(),
    });
    others[3].write(MIB, 200, 1);
    image.write(2 * MIB, 201, 1);
    let old_base = base_at_rest(&client, "/image");

    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let paths = ["/image", "/image@s0", "/image@s1", "/image@s2", "/clone"];
    wait_until("all have one new base", LONG, || {
        let is_coded = |path| progress(&client, path).space.coded == 1;
        assert!(paths.into_iter().all(is_coded), "a change of code does not pass through replicas");
        let bases = paths.map(|path| base_at_rest(&client, path));
        bases[0].is_some() && bases[0] != old_base && bases == [bases[0]; 5]
    });
    wait_until("the old base is free", LONG, || used_bytes(&c) < 15 * MIB);
    others.iter().chain([&image]).for_each(Image::verify);
    c.check();
}

#[test]
fn snapshots_are_thawed_together_and_their_differences_stay_exact() {
    let c = cluster("coding-thaw-line", 3, "256M");
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    let snapshots = take_snapshots(&c, &client, &mut image, 7);

    assert_eq!(encode(&c, &client, "/image", "none"), 0);
    let is_thawed = |day| progress(&client, &format!("/image@s{day}")).space.is_empty();
    wait_until("the snapshots are replicated", LONG, || (0..7).all(is_thawed));
    wait_until("the data is there three times", LONG, || used_bytes(&c) < 3 * 9 * MIB);
    let changes = snapshots[6].file.changes(Some(&snapshots[5].file)).expect("compared");
    let changed = Vec::from_iter(changes.iter().map(|change| (change.range.start, change.range.end)));
    assert_eq!(changed, [(5 * EXTENT as u64, 6 * EXTENT as u64)]);
    snapshots.iter().chain([&image]).for_each(Image::verify);
    c.check();
}

#[test]
fn thin_data_stays_replicated_and_a_trimmed_line_goes_back() {
    let c = cluster("coding-thin", 6, "256M");
    c.admin(&["set-config", "mds.encode.after=1"]);
    let client = connect(&c);
    // Each row of 4+2 keeps one cell, and so all of its parity.
    let trim = |image: &mut Image| [0, 4 * MIB].into_iter().for_each(|row| image.zero(row, 3 * MIB));
    let [mut thin, mut image] = ["/thin", "/image"].map(|path| Image::create(&client, path, 8));
    trim(&mut thin);
    assert_eq!(encode(&c, &client, "/thin", "4+2"), 0);
    let of_thin = progress(&client, "/thin");
    assert_eq!(of_thin.small, of_thin.chunks);

    assert_eq!(encode(&c, &client, "/image", "4+2"), 1);
    trim(&mut image);
    let snapshots = take_snapshots(&c, &client, &mut image, 2);
    let is_replicated = |path| progress(&client, path).space.is_empty();
    wait_until("the line is replicated", LONG, || {
        ["/image", "/image@s0", "/image@s1"].into_iter().all(is_replicated)
    });
    wait_until("both disks take three times their data", LONG, || used_bytes(&c) < 13 * MIB);
    assert_eq!(encode(&c, &client, "/image", "4+2"), 0);
    snapshots.iter().chain([&thin, &image]).for_each(Image::verify);
}
