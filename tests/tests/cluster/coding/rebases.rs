//! Disks that are coded while they are written: their bases, their space and their incremental backups.

use super::{BLOCK, Image, LONG, MIB, cluster, connect, encode, used_bytes};
use crate::common::wait_until;
use wire::ChunkId;
use wire::coding::{CodingReply, CodingRequest, CodingStage};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::usage::{UsageReply, UsageRequest};

const EXTENT: usize = 16 * BLOCK;
/// Of a chunk of 8 MiB.
const EXTENTS: usize = 128;

/// The stage and the base of a file's first chunk, if it has a complete one.
fn base_of(client: &client::Cluster, path: &str) -> Option<(CodingStage, ChunkId)> {
    let chunk = client.map(path).expect("it exists").chunks[0].chunk;
    let request = MdsRequest::Coding(Box::new(CodingRequest::Chunks(vec![chunk])));
    let MdsReply::Coding(reply) = client.mds_message(request).expect("answered") else {
        panic!("another reply")
    };
    let CodingReply::Chunks(mut coded) = *reply else { panic!("{reply:?}") };
    coded.pop().and_then(|coded| Some((coded.stage, coded.base?.id)))
}

pub fn base_at_rest(client: &client::Cluster, path: &str) -> Option<ChunkId> {
    base_of(client, path).filter(|(stage, _)| *stage == CodingStage::Coded).map(|(_, base)| base)
}

/// `used_bytes` and `snapshots_bytes`, in extents.
fn counted_extents(client: &client::Cluster, path: &str) -> [usize; 2] {
    let files = vec![client.stat(path).expect("it exists").file];
    let request = MdsRequest::Usage(Box::new(UsageRequest::Spaces { files }));
    let MdsReply::Usage(reply) = client.mds_message(request).expect("answered") else {
        panic!("another reply")
    };
    let UsageReply::Spaces(spaces) = *reply else { panic!("{reply:?}") };
    [spaces[0].used_bytes, spaces[0].snapshots_bytes].map(|bytes| bytes as usize / EXTENT)
}

#[test]
fn a_chunk_with_steady_writes_is_coded_and_rebased() {
    let c = cluster("coding-steady", 3, "256M");
    c.admin(&["set-config", "mds.encode.after=2"]);
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    let mut bases = Vec::new();
    let mut writes = 0;
    // A quarter of the extents is written in turn: enough for a rebase, and too little for a thaw.
    wait_until("the chunk has its second base", LONG, || {
        for _ in 0..4 {
            writes += 1;
            let at = writes % (EXTENTS / 4) * 4 * EXTENT + writes % 13 * BLOCK;
            image.write(at, 1000 + writes as u64, 1);
            let extent = at / EXTENT * EXTENT;
            let found = image.file.read_at(extent as u64, 2 * EXTENT).expect("read");
            assert!(found[..] == image.model[extent..extent + 2 * EXTENT], "after write {writes}");
        }
        // On a slow machine, one rebase follows the other without a rest.
        let base = base_of(&client, "/image").filter(|(stage, _)| *stage != CodingStage::Attaching);
        bases.extend(base.map(|(_, base)| base));
        bases.dedup();
        let is_replicated = super::progress(&client, "/image").coded == 0;
        assert!(bases.is_empty() || !is_replicated, "a rebase does not pass through replicas");
        bases.len() == 2
    });
    image.verify();
    wait_until("the old bases are free", LONG, || used_bytes(&c) < 16 * MIB);
    wait_until("the data is counted once", LONG, || counted_extents(&client, "/image") == [EXTENTS, 0]);
    c.kill("cs1");
    image.verify();
}

#[test]
fn a_new_master_learns_of_a_trim() {
    let c = cluster("coding-trim", 3, "256M");
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    wait_until("the disk is counted", LONG, || counted_extents(&client, "/image") == [EXTENTS, 0]);
    image.zero(0, MIB);
    c.kill("mds1");
    c.up();
    wait_until("the trim is counted", LONG, || counted_extents(&client, "/image") == [EXTENTS * 7 / 8, 0]);
    image.verify();
}

#[test]
fn encode_rebases_a_disk_with_its_snapshot_or_says_that_it_cannot() {
    let c = cluster("coding-reclaim", 3, "256M");
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    let rewrite = |image: &mut Image, seed| (0..2).for_each(|nth| image.write(nth * MIB, seed, MIB / BLOCK));
    let mut bases = vec![base_at_rest(&client, "/image")];
    rewrite(&mut image, 100);
    c.admin(&["snapshot", "create", "/image", "s"]);
    image.write(4 * MIB, 200, 1);
    c.admin(&["encode", "--wait", "/image"]);
    bases.push(base_at_rest(&client, "/image"));
    assert!(bases[1].is_some() && bases[1] != bases[0], "{bases:?}");
    assert_eq!(base_at_rest(&client, "/image@s"), bases[1]);
    wait_until("the overlay and the old base are free", LONG, || used_bytes(&c) < 14 * MIB);
    c.admin(&["encode", "--wait", "/image"]);
    assert_eq!(base_at_rest(&client, "/image"), bases[1], "a rebase that frees nothing is not made");
    image.verify();

    let mut other = Image::create(&client, "/other", 8);
    assert_eq!(encode(&c, &client, "/other", "2+1"), 1);
    rewrite(&mut other, 300);
    c.kill("cs3");
    c.try_admin(&["encode", "--wait", "/other"]).refused(&["/other", "run encode again"]);
    other.verify();
}

#[test]
fn snapshots_are_rebased_together_and_their_differences_stay_exact() {
    const A_DAY: usize = EXTENTS / 4;
    let c = cluster("coding-line", 3, "256M");
    c.admin(&["set-config", "mds.encode.after=1"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    let old_base = base_at_rest(&client, "/image");
    let mut models = Vec::new();
    for day in 0..3 {
        c.admin(&["snapshot", "create", "/image", &format!("s{day}")]);
        models.push(image.model.clone());
        (0..A_DAY)
            .for_each(|nth| image.write((4 * nth + day) * EXTENT + BLOCK, (100 * day + nth) as u64 + 100, 1));
    }
    let [s1, s2] = [1, 2].map(|day| Image {
        file: client.open(&format!("/image@s{day}"), LeaseMode::Read).expect("opened"),
        model: models[day].clone(),
    });
    let changed_extents = || {
        let changes = s2.file.changes(Some(&s1.file)).expect("compared");
        changes.iter().map(|change| (change.range.end - change.range.start) as usize / EXTENT).sum::<usize>()
    };
    wait_until("the snapshots are written back", LONG, || changed_extents() == A_DAY);
    wait_until("the disk is counted", LONG, || counted_extents(&client, "/image")[0] == EXTENTS);
    assert_eq!(base_at_rest(&client, "/image"), old_base, "the oldest snapshot needs all of the base");

    c.admin(&["snapshot", "delete", "/image", "s0"]);
    wait_until("all three have one new base", LONG, || {
        assert_eq!(changed_extents(), A_DAY);
        assert_eq!(counted_extents(&client, "/image")[0], EXTENTS);
        let [first, second, live] =
            ["/image@s1", "/image@s2", "/image"].map(|path| base_at_rest(&client, path));
        first.is_some() && first != old_base && [second, live] == [first; 2]
    });
    assert_eq!(changed_extents(), A_DAY);
    [&s1, &s2, &image].into_iter().for_each(Image::verify);
    // The base with its tables, and three replicas of two days and three headers.
    let expected = (EXTENTS * 3 / 2 + 3 + 3 * (2 * A_DAY + 3)) * EXTENT;
    wait_until("the old base and the first day are free", LONG, || used_bytes(&c) <= expected + MIB);
    wait_until("the snapshots count for two days", LONG, || {
        let [used, of_snapshots] = counted_extents(&client, "/image");
        used == EXTENTS && of_snapshots.abs_diff(2 * A_DAY) <= 3
    });
    c.check();
}

#[test]
fn a_chunk_that_is_rewritten_at_once_is_thawed_and_a_clone_keeps_its_template() {
    let c = cluster("coding-hot", 3, "256M");
    c.admin(&["set-config", "mds.encode.after=3600"]);
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let client = connect(&c);
    let [mut hot, template] = ["/hot", "/template"].map(|path| Image::create(&client, path, 8));
    ["/hot", "/template"].into_iter().for_each(|path| assert_eq!(encode(&c, &client, path, "2+1"), 1));
    c.admin(&["clone", "-p", "/template", "/clone"]);
    let file = client.open("/clone", LeaseMode::Write).expect("opened");
    let mut clone = Image { file, model: template.model.clone() };
    (0..EXTENTS / 3).for_each(|nth| clone.write(3 * nth * EXTENT, 500, 1));
    (0..EXTENTS * 3 / 4).for_each(|nth| hot.write(nth * EXTENT, 600, 1));

    wait_until("the rewritten chunk is replicated", LONG, || {
        let progress = super::progress(&client, "/hot");
        (progress.coded, progress.pending) == (0, 0)
    });
    assert_eq!(encode(&c, &client, "/clone", "2+1"), 1);
    wait_until("the clone is measured", LONG, || super::progress(&client, "/clone").requested == 0);
    assert_eq!(base_at_rest(&client, "/clone"), base_at_rest(&client, "/template"));
    [&hot, &template, &clone].into_iter().for_each(Image::verify);
}

#[test]
fn thawed_clones_share_one_copy_of_a_template_that_stays_coded() {
    const CLONES: usize = 70;
    let c = cluster("coding-thaws", 3, "256M");
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let client = connect(&c);
    let template = Image::create(&client, "/template", 8);
    assert_eq!(encode(&c, &client, "/template", "2+1"), 1);
    let mut clones = Vec::from_iter((0..CLONES).map(|nth| {
        let path = format!("/clone{nth}");
        c.admin(&["clone", "-p", "/template", &path]);
        let file = client.open(&path, LeaseMode::Write).expect("opened");
        let mut clone = Image { file, model: template.model.clone() };
        clone.write(0, 700 + nth as u64, 1);
        clone
    }));

    c.admin(&["set-attr", "/", "encoding=none"]);
    c.admin(&["encode", "--wait", "/"]);
    wait_until(
        "beside the base of the template, its data and what differs are there three times",
        LONG,
        || used_bytes(&c) < 13 * MIB + 3 * (9 * MIB + CLONES * EXTENT),
    );
    clones.iter_mut().for_each(|clone| clone.write(EXTENT, 800, 1));
    clones.iter().chain([&template]).for_each(Image::verify);
}

#[test]
fn a_thaw_that_does_not_fit_leaves_room_for_guests_and_can_be_taken_back() {
    const DISKS: usize = 26;
    let c = cluster("coding-no-room", 3, "256M");
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let client = connect(&c);
    let mut disks = Vec::from_iter((0..DISKS).map(|nth| {
        let disk = Image::create(&client, &format!("/disk{nth}"), 8);
        assert_eq!(encode(&c, &client, &format!("/disk{nth}"), "2+1"), 1);
        disk
    }));

    c.admin(&["set-attr", "-R", "/", "encoding=none"]);
    c.try_admin(&["encode", "--wait", "/"]).refused(&["has no room to thaw"]);
    disks.iter_mut().for_each(|disk| disk.write(EXTENT, 800, 1));
    let guest = Image::create(&client, "/guest", 1);
    let coded = (0..DISKS).filter(|nth| base_at_rest(&client, &format!("/disk{nth}")).is_some());
    let coded = Vec::from_iter(
        coded.map(|nth| (format!("/disk{nth}"), base_at_rest(&client, &format!("/disk{nth}")))),
    );
    c.admin(&["set-attr", "-R", "/", "encoding=2+1"]);
    assert!(coded.len() >= DISKS / 4, "the others have kept their base");
    assert!(
        coded.iter().all(|(path, base)| base_at_rest(&client, path) == *base
            && super::progress(&client, path).pending == 0)
    );
    disks.iter().chain([&guest]).for_each(Image::verify);
}
