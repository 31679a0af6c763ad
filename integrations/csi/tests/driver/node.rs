//! Volumes of each kind, from their creation to a pod's reads and writes.

use crate::site::*;
use pstorage_csi::messages::mode::*;
use pstorage_csi::messages::*;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use tonic::Code::*;

fn text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap()
}

fn expand(site: &Site, node: &Plugin, id: &str, mib: i64) {
    let expanded: ControllerExpandResponse =
        site.controller.twice("ControllerExpandVolume", &expanding(id, mib));
    assert!(expanded.node_expansion_required);
    let request = NodeExpandRequest {
        volume_id: id.into(),
        volume_path: node.at(id, id).path,
        capacity_range: at_least(mib),
    };
    assert_eq!(node.twice::<Capacity>("NodeExpandVolume", &request).bytes, mib * MIB);
}

#[test]
fn a_file_system_is_written_snapshotted_and_moved() {
    let Some(site) = Site::new() else { return };
    let [one, two] = &site.nodes;
    let ext4 = mounted("", SINGLE_NODE_SINGLE_WRITER);
    for method in
        ["StageVolume", "UnstageVolume", "PublishVolume", "UnpublishVolume", "GetVolumeStats", "ExpandVolume"]
    {
        refused(one.act(&format!("Node{method}"), &Empty {}), InvalidArgument);
    }
    refused(one.act("NodeStageVolume", &one.staging("a", &ext4)), NotFound);
    site.create(&creating("a", 32, &ext4));
    refused(one.act("NodeStageVolume", &one.staging("a", &ext4)), FailedPrecondition);
    refused(one.act("NodePublishVolume", &one.publishing("a", &ext4, "a")), FailedPrecondition);
    let pod = site.start_pod(one, "a", &ext4);
    write_synced(&pod.join("file"), "first").unwrap();
    assert!(text("/proc/self/mounts").lines().any(|line| line.contains("node1/a ext4 rw,noexec")));

    let publishing = one.publishing("a", &ext4, "a");
    refused(one.act("NodeStageVolume", &one.staging("a", &block(SINGLE_NODE_WRITER))), AlreadyExists);
    refused(
        one.act("NodePublishVolume", &NodePublishRequest { readonly: true, ..publishing }),
        AlreadyExists,
    );
    refused(one.act("NodePublishVolume", &one.publishing("a", &ext4, "second")), FailedPrecondition);
    refused(one.act("NodeUnstageVolume", &one.unstaging("a")), FailedPrecondition);
    refused(one.act("NodeGetVolumeStats", &one.at("a", "second")), NotFound);
    let stats = one.stats("a");
    assert!(!stats.volume_condition.unwrap().abnormal);
    assert!(
        (20 * MIB..32 * MIB).contains(&stats.usage[0].total) && stats.usage[1].used > 0,
        "{:?}",
        stats.usage
    );

    // The file is only in the journal when the snapshot is taken.
    site.controller.act("CreateSnapshot", &snapshotting("a", "s")).unwrap();
    one.restart();
    write_synced(&pod.join("file"), "second").unwrap();
    site.stop_pod(one, "a");
    assert_eq!(text(site.start_pod(two, "a", &ext4).join("file")), "second");
    site.stop_pod(two, "a");

    let xfs = mounted("xfs", SINGLE_NODE_WRITER);
    site.controller.act("ControllerPublishVolume", &one.attaching("a", &xfs)).unwrap();
    assert!(
        refused(one.act("NodeStageVolume", &one.staging("a", &xfs)), FailedPrecondition)
            .contains("holds ext4")
    );

    let readers = mounted("ext4", MULTI_NODE_READER_ONLY);
    site.create(&from_snapshot("s", creating("b", 32, &readers)));
    for node in [one, two] {
        let file = site.start_pod(node, "b", &readers).join("file");
        assert_eq!(text(&file), "first");
        assert_eq!(write_synced(&file, "x").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    }
    site.nodes.iter().for_each(|node| site.stop_pod(node, "b"));
    assert_eq!(site.cluster.in_use(), [""; 0]);
}

/// With XFS: growing a mounted ext4 needs CAP_SYS_RESOURCE, which root lacks on some test machines.
#[test]
fn a_file_system_grows_while_it_is_mounted_and_so_does_its_clone() {
    let Some(site) = Site::with("xfs") else { return };
    let (node, xfs) = (&site.nodes[0], mounted("xfs", SINGLE_NODE_MULTI_WRITER));
    assert_eq!(site.create(&creating("a", 1, &xfs)).capacity_bytes, 300 * MIB);
    write_synced(&site.start_pod(node, "a", &xfs).join("file"), "first").unwrap();
    let before = node.stats("a").usage[0].total;
    expand(&site, node, "a", 400);
    assert_eq!(node.stats("a").usage[0].total, before + 100 * MIB);

    site.create(&from_volume("a", creating("b", 500, &xfs)));
    assert_eq!(text(site.start_pod(node, "b", &xfs).join("file")), "first");
    assert_eq!(node.stats("b").usage[0].total, before + 200 * MIB);
}

#[test]
fn a_block_device_grows_is_shared_read_only_and_is_never_formatted() {
    let Some(site) = Site::new() else { return };
    let (node, disk) = (&site.nodes[0], block(SINGLE_NODE_MULTI_WRITER));
    let head = |path: &Path| {
        let mut bytes = [0; 8];
        File::open(path).unwrap().read_exact(&mut bytes).unwrap();
        bytes
    };
    site.create(&creating("a", 8, &disk));
    write_synced(&site.start_pod(node, "a", &disk), "raw data").unwrap();
    node.twice::<Empty>(
        "NodePublishVolume",
        &NodePublishRequest { readonly: true, ..node.publishing("a", &disk, "ro") },
    );
    assert_eq!(&head(&node.path("ro")), b"raw data");
    write_synced(&node.path("ro"), "x").unwrap_err();
    expand(&site, node, "a", 16);
    assert_eq!(node.stats("a").usage[0].total, 16 * MIB);
    assert_eq!(fs::read(node.path("ro")).unwrap().len() as i64, 16 * MIB);
    node.act("NodeUnpublishVolume", &node.at("a", "ro")).unwrap();
    site.stop_pod(node, "a");

    let ext4 = mounted("ext4", SINGLE_NODE_WRITER);
    site.controller.act("ControllerPublishVolume", &node.attaching("a", &ext4)).unwrap();
    refused(node.act("NodeStageVolume", &node.staging("a", &ext4)), FailedPrecondition);
    assert_eq!(site.cluster.in_use(), [""; 0]);
    assert_eq!(&head(&site.cluster.path("mnt/kubernetes/volumes/a/data")), b"raw data");
}

#[test]
fn a_directory_is_shared_snapshotted_and_held_to_its_size() {
    let Some(site) = Site::new() else { return };
    let ([one, two], shared) = (&site.nodes, mounted("", MULTI_NODE_MULTI_WRITER));
    site.create(&creating("a", 8, &shared));
    let pods = [one, two].map(|node| site.start_pod(node, "a", &shared));
    write_synced(&pods[0].join("file"), "first").unwrap();
    assert_eq!(text(pods[1].join("file")), "first");
    two.act(
        "NodePublishVolume",
        &NodePublishRequest { readonly: true, ..two.publishing("a", &shared, "ro") },
    )
    .unwrap();
    assert_eq!(write_synced(&two.path("ro/file"), "x").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    two.act("NodeUnpublishVolume", &two.at("a", "ro")).unwrap();

    site.controller.twice::<SnapshotEntry>("CreateSnapshot", &snapshotting("a", "s"));
    let mut open = File::create(pods[0].join("file")).unwrap();
    site.stop_pod(two, "a");
    open.write_all(b"second")
        .and_then(|()| open.sync_all())
        .expect("another node's detach revokes nothing here");
    drop(open);
    site.create(&from_snapshot("s", creating("b", 8, &shared)));
    site.create(&from_volume("a", creating("c", 8, &shared)));
    assert_eq!(["b", "c"].map(|id| text(site.start_pod(two, id, &shared).join("file"))), ["first", "second"]);

    assert_eq!(one.stats("a").usage[0].total, 8 * MIB);
    let fill = |name: &str| write_synced(&pods[0].join(name), &"x".repeat(4 << 20));
    let full = (0..40).find_map(|n| fill(&n.to_string()).err()).expect("the quota holds");
    assert_eq!(full.kind(), ErrorKind::QuotaExceeded);
    let expanded: ControllerExpandResponse =
        site.controller.twice("ControllerExpandVolume", &expanding("a", 500));
    assert!(!expanded.node_expansion_required);
    wait_until("the new quota", || one.stats("a").usage[0].total == 500 * MIB);
    fill("more").unwrap();
    site.stop_pod(one, "a");
    site.controller.twice::<Empty>("DeleteVolume", &by_id("a"));
    assert_eq!(text(two.path("c/file")), "second");
}
