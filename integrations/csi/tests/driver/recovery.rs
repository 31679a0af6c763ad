//! Calls that find a node in another state than the driver has left it in.

use crate::site::*;
use pstorage_csi::messages::mode::*;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use tonic::Code::*;

fn is_abnormal(node: &Plugin, id: &str) -> bool {
    node.stats(id).volume_condition.unwrap().abnormal
}

fn has_leases(site: &Site) -> bool {
    let stat: serde_json::Value = serde_json::from_str(&site.cluster.pstorage(&["--json", "stat"])).unwrap();
    stat["clients"].as_array().unwrap().iter().any(|client| client["leases"] != 0)
}

#[test]
fn volumes_of_a_killed_mount_are_reported_and_new_pods_get_their_data() {
    let Some(site) = Site::new() else { return };
    site.cluster.pstorage(&["set-config", "mds.lease.timeout=2000"]);
    let node = &site.nodes[0];
    let kinds = [
        ("image", mounted("ext4", SINGLE_NODE_MULTI_WRITER), "/file"),
        ("device", block(SINGLE_NODE_MULTI_WRITER), ""),
        ("directory", mounted("", MULTI_NODE_MULTI_WRITER), "/file"),
    ];
    for (id, capability, file) in &kinds {
        site.create(&creating(id, 32, capability));
        site.start_pod(node, id, capability);
        write_synced(&node.path(&format!("{id}{file}")), "first").unwrap();
        assert!(!is_abnormal(node, id), "{id}");
    }
    assert!(has_leases(&site));
    site.replace_mount(node);
    wait_until("the leases of the killed mount to expire", || !has_leases(&site));
    for (id, capability, file) in &kinds {
        assert!(is_abnormal(node, id), "{id}");
        let second = node.publishing(id, capability, "second");
        if *id != "directory" {
            assert!(refused(node.act("NodePublishVolume", &second), FailedPrecondition).contains("restart"));
        }
        node.act("NodeUnpublishVolume", &node.at(id, id)).unwrap();
        node.act("NodePublishVolume", &second).unwrap();
        let file = node.path(&format!("second{file}"));
        assert!(fs::read(&file).unwrap().starts_with(b"first"), "{id}");
        write_synced(&file, "second").unwrap();
        node.act("NodeUnpublishVolume", &node.at(id, "second")).unwrap();
        site.stop_pod(node, id);
    }
    assert_eq!(site.cluster.in_use(), [""; 0]);
}

#[test]
fn a_volume_leaves_a_node_whose_mounts_another_container_has_copied() {
    let Some(site) = Site::new() else { return };
    let ([one, two], ext4) = (&site.nodes, mounted("ext4", SINGLE_NODE_WRITER));
    site.create(&creating("a", 32, &ext4));
    write_synced(&site.start_pod(one, "a", &ext4).join("file"), "first").unwrap();
    // It ends with its standard input.
    let mut agent = Command::new("unshare");
    agent.args(["--mount", "sh", "-c", "echo; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut agent = agent.spawn().unwrap();
    BufReader::new(agent.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    site.stop_pod(one, "a");
    assert_eq!(fs::read_to_string(site.start_pod(two, "a", &ext4).join("file")).unwrap(), "first");
    agent.wait().unwrap();
}

#[test]
fn a_file_system_with_errors_is_repaired_and_a_ruined_one_is_left_alone() {
    let Some(site) = Site::new() else { return };
    let (node, ext4) = (&site.nodes[0], mounted("ext4", SINGLE_NODE_WRITER));
    site.create(&creating("a", 32, &ext4));
    write_synced(&site.start_pod(node, "a", &ext4).join("file"), "first").unwrap();
    site.stop_pod(node, "a");
    let image = site.cluster.path("mnt/kubernetes/volumes/a/data");
    // The field s_state of the superblock: 1 is clean, and 3 has errors.
    let state = || {
        let mut byte = [0];
        fs::File::open(&image).unwrap().read_exact_at(&mut byte, 1024 + 58).unwrap();
        byte[0]
    };
    let debugfs =
        |request: &str| run(site.cluster.command("debugfs").args(["-w", "-R", request]).arg(&image));
    debugfs("ssv state 3");
    assert_eq!(state(), 3);
    assert_eq!(fs::read_to_string(site.start_pod(node, "a", &ext4).join("file")).unwrap(), "first");
    site.stop_pod(node, "a");
    assert_eq!(state(), 1);

    debugfs("clri <2>");
    debugfs("ssv state 3");
    site.controller.act("ControllerPublishVolume", &node.attaching("a", &ext4)).unwrap();
    assert!(
        refused(node.act("NodeStageVolume", &node.staging("a", &ext4)), FailedPrecondition)
            .contains("e2fsck")
    );
    assert_eq!(site.cluster.in_use(), [""; 0]);
}
