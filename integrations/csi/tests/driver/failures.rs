//! Drivers that are killed within a call, and nodes that lose a volume while they use it.

use crate::site::*;
use prost::Message;
use pstorage_csi::messages::Empty;
use pstorage_csi::messages::mode::*;
use std::fs;
use std::time::{Duration, Instant};
use tonic::Code;

/// Repeats a call, and kills the driver ever later in it, until it succeeds. Returns the number of calls cut short.
fn through_kills(driver: &Plugin, method: &str, request: &impl Message) -> usize {
    let mut delay = Duration::from_millis(2);
    for kills in 0.. {
        let outcome = std::thread::scope(|scope| {
            let (call, began) = (scope.spawn(|| driver.act(method, request)), Instant::now());
            while !call.is_finished() && began.elapsed() < delay {
                std::thread::sleep(Duration::from_micros(500));
            }
            driver.restart();
            call.join().unwrap()
        });
        match outcome {
            Ok(()) => return kills,
            Err(status) => assert!(delay < Duration::from_secs(60), "{method}: {status:?}"),
        }
        delay = delay.mul_f64(1.3);
    }
    unreachable!()
}

#[test]
fn each_call_can_be_repeated_after_a_kill_within_it() {
    let Some(site) = Site::new() else { return };
    let (controller, node) = (&site.controller, &site.nodes[0]);
    let mut kills = 0;
    for capability in [mounted("ext4", SINGLE_NODE_WRITER), mounted("pstorage", SINGLE_NODE_WRITER)] {
        kills += through_kills(controller, "CreateVolume", &creating("a", 16, &capability));
        kills += through_kills(controller, "ControllerPublishVolume", &node.attaching("a", &capability));
        kills += through_kills(node, "NodeStageVolume", &node.staging("a", &capability));
        kills += through_kills(node, "NodePublishVolume", &node.publishing("a", &capability, "a"));
        write_synced(&node.path("a/file"), "first").unwrap();
        kills += through_kills(controller, "CreateSnapshot", &snapshotting("a", "s"));
        kills += through_kills(node, "NodeUnpublishVolume", &node.at("a", "a"));
        kills += through_kills(node, "NodeUnstageVolume", &node.unstaging("a"));
        kills += through_kills(controller, "ControllerUnpublishVolume", &node.detaching("a"));
        kills += through_kills(controller, "DeleteVolume", &by_id("a"));
        kills +=
            through_kills(controller, "CreateVolume", &from_snapshot("s", creating("b", 16, &capability)));
        kills += through_kills(controller, "DeleteSnapshot", &by_id("s"));
        assert_eq!(fs::read_to_string(site.start_pod(node, "b", &capability).join("file")).unwrap(), "first");
        site.stop_pod(node, "b");
        controller.act("DeleteVolume", &by_id("b")).unwrap();

        assert_eq!(site.cluster.in_use(), [""; 0]);
        for dir in ["mnt/kubernetes/volumes", "mnt/kubernetes/snapshots", "mnt/kubernetes/tmp", "node1/state"]
        {
            assert_eq!(site.cluster.path(dir).read_dir().unwrap().count(), 0, "{dir}");
        }
    }
    println!("{kills} calls were cut short");
    assert!(kills >= 10, "{kills}");
}

#[test]
fn a_node_that_has_lost_a_volume_writes_no_more() {
    let Some(site) = Site::new() else { return };
    let (controller, [old, new]) = (&site.controller, &site.nodes);
    let ext4 = mounted("ext4", SINGLE_NODE_MULTI_WRITER);
    site.create(&creating("a", 32, &ext4));
    let lost = site.start_pod(old, "a", &ext4).join("file");
    write_synced(&lost, "first").unwrap();

    // Kubernetes gives the node up, but its pod still runs.
    controller.act("ControllerUnpublishVolume", &old.detaching("a")).unwrap();
    write_synced(&lost, "stale").unwrap_err();
    let file = site.start_pod(new, "a", &ext4).join("file");
    assert_eq!(fs::read_to_string(&file).unwrap(), "first");
    controller.act("ControllerUnpublishVolume", &old.detaching("a")).unwrap();
    write_synced(&file, "second").expect("a late repetition revokes nothing");
    assert!(old.stats("a").volume_condition.unwrap().abnormal);
    refused(old.act("NodeStageVolume", &old.staging("a", &ext4)), Code::FailedPrecondition);
    site.stop_pod(new, "a");

    // Given back, the dead device is not used again.
    controller.act("ControllerPublishVolume", &old.attaching("a", &ext4)).unwrap();
    refused(old.act("NodePublishVolume", &old.publishing("a", &ext4, "other")), Code::FailedPrecondition);
    old.act("NodeUnpublishVolume", &old.at("a", "a")).unwrap();
    assert_eq!(fs::read_to_string(site.start_pod(old, "a", &ext4).join("file")).unwrap(), "second");
}

#[test]
fn a_directory_of_one_node_moves_only_when_its_pods_can_not_write_any_more() {
    let Some(site) = Site::new() else { return };
    let (controller, [old, new]) = (&site.controller, &site.nodes);
    let directory = mounted("pstorage", SINGLE_NODE_WRITER);
    site.create(&creating("a", 32, &directory));
    let attach = |node: &Plugin| controller.act("ControllerPublishVolume", &node.attaching("a", &directory));

    // Kubernetes takes this call for failed, and so never unstages.
    attach(new).unwrap();
    new.act("NodeStageVolume", &new.staging("a", &directory)).unwrap();
    controller.act("ControllerUnpublishVolume", &new.detaching("a")).unwrap();
    write_synced(&site.start_pod(old, "a", &directory).join("file"), "first").unwrap();
    refused(new.act("NodePublishVolume", &new.publishing("a", &directory, "a")), Code::FailedPrecondition);

    // Kubernetes gives the node up, but its pod still runs. Later the node is back, and ends it.
    controller.act("ControllerUnpublishVolume", &old.detaching("a")).unwrap();
    assert!(refused(attach(new), Code::FailedPrecondition).contains("node1"));
    site.stop_pod(old, "a");
    assert_eq!(fs::read_to_string(site.start_pod(new, "a", &directory).join("file")).unwrap(), "first");

    // This node never comes back.
    controller.act("ControllerUnpublishVolume", &new.detaching("a")).unwrap();
    let why = refused(attach(old), Code::FailedPrecondition);
    let (mark, _) = why.split_once("'rmdir ").and_then(|(_, rest)| rest.split_once('\'')).unwrap();
    fs::remove_dir(mark).unwrap();
    attach(old).unwrap();
}

#[test]
fn a_volume_moves_off_a_node_that_does_not_answer() {
    let Some(site) = Site::new() else { return };
    let [old, new] = &site.nodes;
    let disk = block(SINGLE_NODE_WRITER);
    site.create(&creating("a", 8, &disk));
    let lost = site.start_pod(old, "a", &disk);
    write_synced(&lost, "first").unwrap();

    let stopped = Stopped::mount_at(&site.cluster.path("mount-node1"));
    site.controller.act("ControllerUnpublishVolume", &old.detaching("a")).unwrap();
    let device = site.start_pod(new, "a", &disk);
    assert!(fs::read(&device).unwrap().starts_with(b"first"));
    write_synced(&device, "second").unwrap();
    drop(stopped);
    write_synced(&lost, "stale").unwrap_err();
    site.nodes.iter().for_each(|node| site.stop_pod(node, "a"));
    assert!(fs::read(site.cluster.path("mnt/kubernetes/volumes/a/data")).unwrap().starts_with(b"second"));
}

#[test]
fn a_controller_whose_mount_dies_or_hangs_makes_way() {
    let Some(site) = Site::new() else { return };
    let [dead, hung] = site.nodes.each_ref().map(|node| site.controller_on(node));
    for controller in [&dead, &hung] {
        controller.act("Probe", &Empty {}).unwrap();
    }
    let _stopped = Stopped::mount_at(&site.cluster.path("mount-node2"));
    site.kill_mount(&site.nodes[0]);
    wait_until("the exit after a dead mount", || !dead.is_listening());
    dead.restart();
    refused(dead.act("Probe", &Empty {}), Code::FailedPrecondition);
    wait_until("the exit after a hung mount", || !hung.is_listening());

    assert!(site.controller.is_listening() && site.nodes.iter().all(Plugin::is_listening));
    site.mount_again(&site.nodes[0]);
    dead.act("Probe", &Empty {}).expect("the restarted controller has waited for its mount");
}

/// The process that serves a mount of the test, stopped until this is dropped.
struct Stopped(rustix::process::Pid);

impl Stopped {
    fn mount_at(dir: &std::path::Path) -> Stopped {
        let pid = fs::read_to_string(dir.join(".pstorage.info/pid")).unwrap();
        let stopped = Stopped(rustix::process::Pid::from_raw(pid.trim().parse().unwrap()).unwrap());
        stopped.signal(rustix::process::Signal::STOP);
        stopped
    }

    fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(self.0, signal).unwrap();
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        self.signal(rustix::process::Signal::CONT);
    }
}
