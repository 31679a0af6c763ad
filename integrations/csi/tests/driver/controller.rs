//! The identity and controller services, by the specification's rules and error codes.

use crate::site::*;
use pstorage_csi::messages::mode::*;
use pstorage_csi::messages::*;
use tonic::Code::*;

#[test]
fn without_the_mount_the_driver_says_who_it_is_and_does_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let driver = Plugin::new(dir.path(), "controller", &["--root", dir.path().to_str().unwrap()]);
    // As bytes, because the other tests share their field numbers with the driver.
    let identity = |method| driver.call_raw(&format!("/csi.v1.Identity/{method}"), Vec::new()).unwrap();
    assert!(identity("GetPluginInfo").starts_with(b"\x0a\x0ccsi.pstorage\x12"));
    assert_eq!(identity("GetPluginCapabilities"), [10, 4, 10, 2, 8, 1, 10, 4, 18, 2, 8, 1]);
    refused(driver.act("Probe", &Empty {}), FailedPrecondition);
    refused(driver.act("CreateVolume", &creating("a", 1, &block(SINGLE_NODE_WRITER))), FailedPrecondition);
    refused(driver.act("DeleteVolume", &by_id("a")), FailedPrecondition);
    refused(driver.act("NodeGetInfo", &Empty {}), Unimplemented);
    refused(driver.act("GetSnapshot", &by_id("a")), Unimplemented);
    refused(driver.call_raw("/csi.v1.Controller/CreateVolume", vec![0xff; 3]), InvalidArgument);
    for method in [
        "CreateVolume",
        "DeleteVolume",
        "ControllerPublishVolume",
        "ControllerUnpublishVolume",
        "ValidateVolumeCapabilities",
        "ControllerGetVolume",
        "ControllerModifyVolume",
        "ControllerExpandVolume",
        "CreateSnapshot",
        "DeleteSnapshot",
    ] {
        refused(driver.act(method, &Empty {}), InvalidArgument);
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 1, "only the socket");
}

#[test]
fn a_deleted_volume_or_snapshot_comes_back_from_the_trash() {
    let Some(site) = Site::new() else { return };
    let node = &site.nodes[0];
    let kinds =
        [("image", mounted("ext4", SINGLE_NODE_WRITER)), ("directory", mounted("", MULTI_NODE_MULTI_WRITER))];
    for (id, capability) in kinds {
        site.create(&creating(id, 32, &capability));
        write_synced(&site.start_pod(node, id, &capability).join("file"), id).unwrap();
        site.stop_pod(node, id);
        site.controller.act("CreateSnapshot", &snapshotting(id, id)).unwrap();
        site.controller.act("DeleteSnapshot", &by_id(id)).unwrap();
        let (from, to) = (format!("/kubernetes/tmp/snapshots-{id}"), format!("/kubernetes/snapshots/{id}"));
        site.cluster.pstorage(&["trash", "restore", &from, "--to", &to]);
        let copy = format!("{id}-copy");
        let request = from_snapshot(id, creating(&copy, 32, &capability));
        wait_until("the mount shows the snapshot", || site.controller.act("CreateVolume", &request).is_ok());
        assert_eq!(
            std::fs::read_to_string(site.start_pod(node, &copy, &capability).join("file")).unwrap(),
            id
        );
        site.stop_pod(node, &copy);

        site.controller.act("DeleteVolume", &by_id(id)).unwrap();
        let (from, to) = (format!("/kubernetes/tmp/volumes-{id}"), format!("/kubernetes/volumes/{id}"));
        site.cluster.pstorage(&["trash", "restore", &from, "--to", &to]);
        let attach = || site.controller.act("ControllerPublishVolume", &node.attaching(id, &capability));
        wait_until("the mount shows the volume", || attach().is_ok());
        assert_eq!(std::fs::read_to_string(site.start_pod(node, id, &capability).join("file")).unwrap(), id);
        site.stop_pod(node, id);
    }
}

#[test]
fn volumes_and_snapshots_follow_the_rules() {
    let Some(site) = Site::new() else { return };
    let (controller, [one, two]) = (&site.controller, &site.nodes);
    let disk = block(SINGLE_NODE_WRITER);
    assert_eq!(controller.twice::<ProbeResponse>("Probe", &Empty {}).ready, Some(true));
    assert!(controller.call::<Capacity>("GetCapacity", &Empty {}).unwrap().bytes > 100 * MIB);

    let with =
        |name, pairs: &[_]| CreateVolumeRequest { parameters: parameters(pairs), ..creating(name, 8, &disk) };
    let class =
        [("replicas", "1"), ("tier", "0"), ("iops-limit", "500"), ("csi.storage.k8s.io/pv/name", "a")];
    assert_eq!(site.create(&with("a", &class)).capacity_bytes, 8 * MIB);
    let attributes = || site.cluster.pstorage(&["get-attr", "/kubernetes/volumes/a/data"]);
    assert!(
        attributes().contains("replicas=1:1") && attributes().contains("iops-limit=500"),
        "{}",
        attributes()
    );
    let modify = |id: &str, pairs: &[_]| {
        let request = ModifyRequest { volume_id: id.into(), mutable_parameters: parameters(pairs) };
        controller.act("ControllerModifyVolume", &request)
    };
    refused(modify("a", &[("replicas", "2"), ("iops-limit", "many")]), InvalidArgument);
    assert!(attributes().contains("replicas=1:1"));
    modify("a", &[("replicas", "2"), ("iops-limit", "900")]).unwrap();
    assert!(attributes().contains("replicas=2:1") && attributes().contains("iops-limit=900"));
    refused(modify("none", &[]), NotFound);

    for (request, code) in [
        (with("a", &[]), AlreadyExists),
        (CreateVolumeRequest { capacity_range: at_least(9), ..with("a", &class) }, AlreadyExists),
        (with("b", &[("replica", "2")]), InvalidArgument),
        (with("b", &[("replicas", "99")]), InvalidArgument),
        (creating("b", 8, &mounted("xfs", MULTI_NODE_MULTI_WRITER)), InvalidArgument),
        (creating("b", 8, &mounted("ext4", MULTI_NODE_MULTI_WRITER)), InvalidArgument),
        (creating("b", 8, &mounted("ntfs", SINGLE_NODE_WRITER)), InvalidArgument),
        (creating("b", 8, &block(0)), InvalidArgument),
        (creating("b", 1 << 40, &disk), OutOfRange),
        (from_snapshot("none", creating("b", 8, &disk)), NotFound),
        (from_volume("../volumes/a", creating("b", 8, &disk)), NotFound),
        (from_volume("a", creating("b", 8, &mounted("", MULTI_NODE_MULTI_WRITER))), InvalidArgument),
    ] {
        refused(controller.act("CreateVolume", &request), code);
    }
    let long = site.create(&creating(&"ü/".repeat(40), 1, &disk)).volume_id;
    let clone = from_volume("a", creating("c", 1, &disk));
    let cloned = site.create(&clone);
    assert_eq!((cloned.capacity_bytes, cloned.content_source), (8 * MIB, clone.volume_content_source));

    let validate = |id: &str, capability| {
        let request = ValidateRequest { volume_id: id.into(), volume_capabilities: vec![capability] };
        controller
            .call::<ValidateResponse>("ValidateVolumeCapabilities", &request)
            .map(|a| a.confirmed.is_some())
    };
    assert!(
        validate("a", disk.clone()).unwrap() && !validate("a", mounted("", MULTI_NODE_MULTI_WRITER)).unwrap()
    );
    refused(validate("b", disk.clone()), NotFound);

    let attach = |request| controller.act("ControllerPublishVolume", &request);
    refused(attach(one.attaching("b", &disk)), NotFound);
    refused(
        attach(ControllerPublishRequest { node_id: "node9".into(), ..one.attaching("a", &disk) }),
        NotFound,
    );
    attach(one.attaching("a", &disk)).unwrap();
    refused(attach(one.attaching("a", &block(SINGLE_NODE_READER_ONLY))), AlreadyExists);
    assert!(
        refused(attach(two.attaching("a", &block(MULTI_NODE_READER_ONLY))), FailedPrecondition)
            .contains("node1")
    );
    refused(controller.act("DeleteVolume", &by_id("a")), FailedPrecondition);
    let status = controller.twice::<VolumeEntry>("ControllerGetVolume", &by_id("a")).status;
    assert_eq!(status.unwrap().published_node_ids, ["node1"]);
    controller.twice::<Empty>("ControllerUnpublishVolume", &by_id("a"));
    controller.twice::<Empty>("ControllerUnpublishVolume", &one.detaching("none"));

    let expanded: ControllerExpandResponse = controller.twice("ControllerExpandVolume", &expanding("a", 4));
    assert_eq!(expanded.capacity_bytes, 8 * MIB, "a volume never shrinks");
    refused(controller.act("ControllerExpandVolume", &expanding("b", 9)), NotFound);

    let taken =
        controller.twice::<SnapshotEntry>("CreateSnapshot", &snapshotting("a", "s1")).snapshot.unwrap();
    assert!(
        taken.ready_to_use && taken.size_bytes == 8 * MIB && taken.creation_time.unwrap().seconds > 1 << 30
    );
    controller.act("CreateSnapshot", &snapshotting("c", "s2")).unwrap();
    refused(controller.act("CreateSnapshot", &snapshotting("c", "s1")), AlreadyExists);
    refused(controller.act("CreateSnapshot", &snapshotting("b", "s3")), NotFound);
    let capacity_range = Some(CapacityRange { required_bytes: 0, limit_bytes: MIB });
    let smaller = CreateVolumeRequest { capacity_range, ..from_snapshot("s1", creating("b", 1, &disk)) };
    refused(controller.act("CreateVolume", &smaller), OutOfRange);
    let snapshots = |volume: &str, id: &str| -> Vec<String> {
        let request =
            ListRequest { source_volume_id: volume.into(), snapshot_id: id.into(), ..Default::default() };
        let list: SnapshotList = controller.call("ListSnapshots", &request).unwrap();
        list.entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id).collect()
    };
    assert_eq!(
        [snapshots("", ""), snapshots("c", ""), snapshots("", "s1")].concat(),
        ["s1", "s2", "s2", "s1"]
    );
    assert!(snapshots("", "none").is_empty() && snapshots("c", "s1").is_empty());

    let page = |token: &str| {
        let request = ListRequest { max_entries: 2, starting_token: token.into(), ..Default::default() };
        controller.call::<VolumeList>("ListVolumes", &request).map(|list| {
            (
                list.entries.into_iter().map(|entry| entry.volume.unwrap().volume_id).collect::<Vec<_>>(),
                list.next_token,
            )
        })
    };
    let (first, token) = page("").unwrap();
    assert_eq!(first, [&long, "a"]);
    site.cluster.pstorage(&["snapshot", "create", "/kubernetes/volumes/a/data", "mine"]);
    assert!(refused(controller.act("DeleteVolume", &by_id("a")), FailedPrecondition).contains("mine"));
    site.cluster.pstorage(&["snapshot", "delete", "/kubernetes/volumes/a/data", "mine"]);
    for id in ["a", "..", "none"] {
        controller.twice::<Empty>("DeleteVolume", &by_id(id));
    }
    assert_eq!(page(&token).unwrap(), (vec!["c".into()], String::new()));
    refused(page("7"), Aborted);
    assert_eq!(snapshots("a", ""), ["s1"], "a snapshot outlives its volume");
    controller.twice::<Empty>("DeleteSnapshot", &by_id("s1"));
    assert_eq!(snapshots("", ""), ["s2"]);

    // Another controller holds every lock: one call waits for it, and a second one is told to come back.
    let locks: Vec<_> = (site.cluster.path("mount-node1/locks").read_dir().unwrap())
        .map(|entry| std::fs::File::open(entry.unwrap().path()).unwrap())
        .inspect(|file| file.lock().unwrap())
        .collect();
    std::thread::scope(|scope| {
        let calls = [(); 2].map(|()| scope.spawn(|| controller.act("DeleteVolume", &by_id("c"))));
        wait_until("one answer", || calls.iter().any(|call| call.is_finished()));
        drop(locks);
        let codes = calls.map(|call| call.join().unwrap().map_or_else(|status| status.code(), |()| Ok));
        assert!(codes == [Ok, Aborted] || codes == [Aborted, Ok], "{codes:?}");
    });
}

#[test]
fn a_claim_of_the_same_size_restores_a_snapshot() {
    let Some(site) = Site::new() else { return };
    let range = |required_bytes| Some(CapacityRange { required_bytes, limit_bytes: 0 });
    // An XFS is larger than both claims.
    for fs_type in ["ext4", "xfs", "pstorage"] {
        let claim = |name: &str, bytes| CreateVolumeRequest {
            capacity_range: range(bytes),
            ..creating(name, 0, &mounted(fs_type, SINGLE_NODE_WRITER))
        };
        let restores = |bytes: i64, capacity_bytes: i64| {
            let name = format!("{fs_type}-{bytes}");
            let taken: SnapshotEntry = site.controller.twice("CreateSnapshot", &snapshotting(fs_type, &name));
            assert_eq!(taken.snapshot.unwrap().size_bytes, bytes, "{fs_type}");
            assert_eq!(
                site.create(&from_snapshot(&name, claim(&name, bytes))).capacity_bytes,
                capacity_bytes
            );
        };
        restores(100_000_000, site.create(&claim(fs_type, 100_000_000)).capacity_bytes);
        let request = ControllerExpandRequest { capacity_range: range(200_000_000), ..expanding(fs_type, 0) };
        let grown: ControllerExpandResponse = site.controller.twice("ControllerExpandVolume", &request);
        restores(200_000_000, grown.capacity_bytes);
    }
}
