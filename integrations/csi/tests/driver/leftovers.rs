//! Calls that fail or are killed, and that nobody repeats.

use crate::keys::{encrypted, secret};
use crate::site::*;
use prost::Message;
use pstorage_csi::messages::mode::*;
use pstorage_csi::messages::*;
use std::fs;

/// Runs the file `fault` after as many commands as the file `countdown` says.
const COUNTDOWN: &str = "[ -e countdown ] || exit 0
    left=$(($(cat countdown) - 1)); echo $left > countdown
    [ $left != 0 ] || { rm countdown; . ./fault; }";

fn names(site: &Site, dir: &str) -> Vec<String> {
    let entries = site.cluster.path(dir).read_dir().into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn is_clean(site: &Site) -> bool {
    names(site, "mnt/kubernetes/tmp").is_empty() && names(site, "lent/users").is_empty()
}

fn has_snapshot(site: &Site, volume: &str) -> bool {
    let data = format!("/kubernetes/volumes/{volume}/data");
    site.cluster.pstorage(&["snapshot", "list", "--no-space", &data]).contains("csi-")
}

/// Ends a call after its first command, then after its second, until it has no more.
fn end_at_each_step(site: &Site, method: &str, request: &impl Message) {
    let items = || ["volumes", "snapshots"].map(|dir| names(site, &format!("mnt/kubernetes/{dir}")).len());
    let before = items();
    for step in 1.. {
        for fault in ["exit 1", "kill -9 $PPID"] {
            fs::write(site.cluster.path("fault"), fault).unwrap();
            fs::write(site.cluster.path("countdown"), step.to_string()).unwrap();
            if site.controller.act(method, request).is_ok() {
                assert!(step > 1, "{method} runs no command");
                return fs::remove_file(site.cluster.path("countdown")).unwrap();
            }
            assert!(!site.cluster.path("countdown").exists(), "{method} fails by itself");
            site.controller.restart();
            let what = format!("{method} to leave nothing after '{fault}' at step {step}");
            wait_until(&what, || is_clean(site));
            assert!(!has_snapshot(site, "directory") && items() == before, "expected {what}");
        }
    }
}

#[test]
fn a_creation_that_ends_at_any_step_leaves_nothing() {
    let Some(site) = Site::new() else { return };
    let shared = mounted("", MULTI_NODE_MULTI_WRITER);
    let disk = block(SINGLE_NODE_WRITER);
    let with_key = |request| encrypted("t", secret("t", 'a'), request);
    site.create(&creating("directory", 8, &shared));
    site.create(&creating("image", 8, &disk));
    write_synced(&site.cluster.path("mnt/kubernetes/volumes/directory/data/file"), "kept").unwrap();
    site.cluster.after_each("pstorage", COUNTDOWN);

    end_at_each_step(&site, "CreateVolume", &from_volume("directory", creating("a", 8, &shared)));
    end_at_each_step(&site, "CreateVolume", &with_key(from_volume("image", creating("b", 8, &disk))));
    end_at_each_step(&site, "CreateVolume", &with_key(creating("c", 8, &shared)));
    end_at_each_step(&site, "CreateSnapshot", &snapshotting("directory", "s"));
    end_at_each_step(&site, "CreateSnapshot", &snapshotting("image", "t"));
    assert_eq!(fs::read_to_string(site.cluster.path("mnt/kubernetes/volumes/a/data/file")).unwrap(), "kept");
}

#[test]
fn a_volume_with_a_snapshot_inside_is_not_deleted_in_part() {
    let Some(site) = Site::new() else { return };
    site.create(&creating("a", 8, &mounted("", MULTI_NODE_MULTI_WRITER)));
    let data = site.cluster.path("mnt/kubernetes/volumes/a/data");
    let files = ["first", "deep/down/a@file", "own/.snapshots/1"].map(|file| data.join(file));
    for file in &files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        write_synced(file, "kept").unwrap();
    }
    for owner in ["deep/down/a@file", "deep/down", "first"] {
        let path = format!("/kubernetes/volumes/a/data/{owner}");
        site.cluster.pstorage(&["snapshot", "create", &path, "mine"]);
        let why = refused(site.controller.act("DeleteVolume", &by_id("a")), tonic::Code::FailedPrecondition);
        assert!(why.contains(&format!("{owner} has the snapshot mine")), "{why}");
        assert!(files.iter().all(|file| fs::read(file).unwrap() == b"kept"));
        site.cluster.pstorage(&["snapshot", "delete", &path, "mine"]);
    }
    site.controller.twice::<Empty>("DeleteVolume", &by_id("a"));
    assert!(fs::File::open(&data).is_err());
}

#[test]
fn a_sweep_finishes_a_deletion_and_spares_a_running_call() {
    let Some(site) = Site::new() else { return };
    let shared = mounted("", MULTI_NODE_MULTI_WRITER);
    let path = |below: &str| site.cluster.path(&format!("mnt/kubernetes/{below}"));
    for name in ["original", "y", "z"] {
        site.create(&creating(name, 8, &shared));
    }
    site.cluster.pstorage(&["snapshot", "create", "/kubernetes/volumes/y/data", "csi-clone-volumes-gone"]);
    site.cluster.after_each(
        "pstorage",
        "[ $2 != clone ] || { touch paused; timeout 600 sh -c 'while [ -e paused ]; do sleep 0.1; done'; }",
    );
    // Sweeps go by name, so one that removes these has passed the draft of the running call.
    let interrupt_deletion = |id: &str| {
        fs::rename(path(&format!("volumes/{id}")), path(&format!("tmp/volumes-{id}"))).unwrap();
    };
    let await_sweep = || wait_until("the sweep", || names(&site, "mnt/kubernetes/tmp") == ["volumes-a"]);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| site.create(&from_volume("original", creating("a", 8, &shared))));
        wait_until("the clone", || site.cluster.path("paused").exists());
        interrupt_deletion("y");
        await_sweep();
        interrupt_deletion("z");
        let _second = site.controller_on(&site.nodes[0]);
        await_sweep();
        fs::remove_file(site.cluster.path("paused")).unwrap();
        call.join().unwrap();
    });
}

#[test]
fn a_failed_call_of_a_node_leaves_no_device_or_mount() {
    let Some(site) = Site::new() else { return };
    let node = &site.nodes[0];
    let ext4 = mounted("ext4", SINGLE_NODE_WRITER);
    site.create(&creating("a", 16, &ext4));
    site.controller.act("ControllerPublishVolume", &node.attaching("a", &ext4)).unwrap();
    for program in ["mkfs.ext4", "blkid", "e2fsck", "mount", "resize2fs"] {
        site.cluster.after_each(program, "exit 8");
        node.act("NodeStageVolume", &node.staging("a", &ext4)).expect_err(program);
        assert_eq!([site.cluster.in_use(), names(&site, "node1/state")].concat(), [""; 0], "{program}");
        site.cluster.after_each(program, "");
    }

    // A file is in the way of the mount that gets the flags.
    node.act("NodeStageVolume", &node.staging("a", &ext4)).unwrap();
    fs::write(node.path("state/a.bind"), "").unwrap();
    let request = NodePublishRequest { readonly: true, ..node.publishing("a", &ext4, "pod") };
    node.act("NodePublishVolume", &request).unwrap_err();
    assert!(!node.path("pod").exists());
    assert_eq!(names(&site, "node1/state"), ["a.json"]);
    node.act("NodePublishVolume", &request).unwrap();
}

#[test]
fn a_failed_expansion_keeps_the_size() {
    let Some(site) = Site::new() else { return };
    site.create(&creating("a", 8, &mounted("", MULTI_NODE_MULTI_WRITER)));
    site.cluster.after_each("pstorage", "[ $2 != set-attr ]");
    site.controller.act("ControllerExpandVolume", &expanding("a", 16)).unwrap_err();
    let found: VolumeEntry = site.controller.twice("ControllerGetVolume", &by_id("a"));
    assert_eq!(found.volume.unwrap().capacity_bytes, 8 * MIB);
}
