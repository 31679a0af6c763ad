//! What a class, a pod or a hand-made PersistentVolume can ask for.

use crate::site::*;
use pstorage_csi::messages::mode::*;
use pstorage_csi::messages::*;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::Command;
use tonic::Code::*;

fn changed(mode: i32, change: impl FnOnce(&mut MountVolume)) -> VolumeCapability {
    let mut capability = mounted("", mode);
    change(capability.mount.as_mut().unwrap());
    capability
}

#[test]
fn mount_options_work_or_are_refused_before_there_is_a_volume() {
    let Some(site) = Site::new() else { return };
    let node = &site.nodes[0];
    let with = |mode, flags: &str| changed(mode, |mount| mount.mount_flags = vec![flags.into()]);
    for (id, mode) in [("image", SINGLE_NODE_WRITER), ("directory", MULTI_NODE_MULTI_WRITER)] {
        site.create(&creating(id, 32, &with(mode, "discard")));
        write_synced(&site.start_pod(node, id, &with(mode, "ro,discard,rw")).join("file"), "first").unwrap();
        site.stop_pod(node, id);
        let file = site.start_pod(node, id, &with(mode, "discard,ro")).join("file");
        assert_eq!(write_synced(&file, "x").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem, "{id}");
    }
    let request = creating("other", 32, &with(MULTI_NODE_MULTI_WRITER, "commit=30"));
    refused(site.controller.act("CreateVolume", &request), InvalidArgument);
}

#[test]
fn a_group_gets_an_image_once_and_only_the_top_of_a_shared_directory() {
    let Some(site) = Site::new() else { return };
    let node = &site.nodes[0];
    let outside = site.cluster.path("outside");
    fs::write(&outside, "").unwrap();
    let group_of = |path: &Path| fs::symlink_metadata(path).unwrap().gid();
    for (id, mode, inner) in [("image", SINGLE_NODE_WRITER, 77), ("directory", MULTI_NODE_MULTI_WRITER, 0)] {
        let of = |group: &str| changed(mode, |mount| mount.volume_mount_group = group.into());
        site.create(&creating(id, 32, &of("")));
        let pod = site.start_pod(node, id, &of(""));
        fs::create_dir(pod.join("dir")).unwrap();
        write_synced(&pod.join("dir/old"), "data").unwrap();
        symlink(&outside, pod.join("link")).unwrap();
        site.stop_pod(node, id);

        site.start_pod(node, id, &of("77"));
        write_synced(&pod.join("new"), "data").unwrap();
        assert_eq!(
            [&pod.join("new"), &pod.join("dir/old"), &outside].map(|path| group_of(path)),
            [77, inner, 0]
        );
        std::os::unix::fs::chown(pod.join("new"), None, Some(5)).unwrap();
        site.stop_pod(node, id);
        site.start_pod(node, id, &of("77"));
        assert_eq!(group_of(&pod.join("new")), 5, "{id}");
        refused(node.act("NodePublishVolume", &node.publishing(id, &of("staff"), id)), InvalidArgument);
    }
}

#[test]
fn an_existing_image_is_a_static_volume_with_statistics_at_any_path() {
    let Some(site) = Site::new() else { return };
    let (node, disk) = (&site.nodes[0], block(SINGLE_NODE_WRITER));
    site.cluster.pstorage(&["volume", "create", "/kubernetes/volumes/old/data", "8M", "--parents"]);
    write_synced(&site.cluster.path("mnt/kubernetes/volumes/old/data"), "first").unwrap();
    let device = site.start_pod(node, "old", &disk);
    assert!(fs::read(&device).unwrap().starts_with(b"first"));

    // The kubelet asks at a bind mount of its own.
    fs::write(node.path("own"), "").unwrap();
    refused(node.act("NodeGetVolumeStats", &node.at("old", "own")), NotFound);
    run(Command::new("mount").arg("--bind").arg(&device).arg(node.path("own")));
    let stats: VolumeStats = node.call("NodeGetVolumeStats", &node.at("old", "own")).unwrap();
    assert_eq!(stats.usage[0].total, 8 * MIB);
}

#[test]
fn a_class_can_ask_for_erasure_coding() {
    let Some(site) = Site::new() else { return };
    let coded = |encoding| CreateVolumeRequest {
        parameters: parameters(&[("encoding", encoding)]),
        ..creating("a", 8, &block(SINGLE_NODE_WRITER))
    };
    refused(site.controller.act("CreateVolume", &coded("plenty")), InvalidArgument);
    assert!(refused(site.controller.act("CreateVolume", &coded("2+1")), InvalidArgument).contains("needs 3"));
    run(site
        .cluster
        .command("pstorage")
        .args(["local", "up", "--cs", "3", "--capacity", "1G"])
        .arg(site.cluster.path("")));
    site.create(&coded("2+1"));
    assert!(site.cluster.pstorage(&["get-attr", "/kubernetes/volumes/a/data"]).contains("2+1"));
}

#[test]
fn the_probe_tells_whether_the_driver_answers() {
    let dir = tempfile::tempdir().unwrap();
    let probe = |name: &str| {
        let endpoint = format!("--endpoint=unix://{}/{name}", dir.path().display());
        Command::new(driver_program()).args([&endpoint, "--probe"]).output().unwrap().status.success()
    };
    // Without its mount too: it must still be able to unmount volumes.
    let _driver = Plugin::new(dir.path(), "controller", &["--root", "/nonexistent"]);
    let _silent = std::os::unix::net::UnixListener::bind(dir.path().join("silent")).unwrap();
    assert_eq!(["controller.sock", "silent", "missing"].map(probe), [true, false, false]);
}
