//! Volumes on devices of the host's disk daemon.

use crate::site::*;
use pstorage_csi::messages::*;
use std::fs;
use std::path::Path;

#[test]
#[ignore = "needs a machine of its own with ublk: tests/ublk.sh"]
fn volumes_use_ublk_and_are_fenced_and_outlive_their_mount() {
    let Some(site) = Site::sized("ext4", "300M") else { return };
    let mut daemon =
        site.cluster.command("pstorage-volumed").args(["-c", "local", "--threads", "1"]).spawn().unwrap();
    wait_until("the daemon", || {
        std::os::unix::net::UnixStream::connect("/var/lib/pstorage/volumed/local/control").is_ok()
    });
    let ([a, _], ext4) = (&site.nodes, mounted("ext4", mode::SINGLE_NODE_WRITER));
    let has_device = || Path::new("/dev/ublkb0").exists();

    site.create(&creating("v", 32, &ext4));
    let file = site.start_pod(a, "v", &ext4).join("f");
    assert!(fs::read_to_string("/proc/self/mounts").unwrap().contains("/dev/ublkb0 "));
    write_synced(&file, "first").unwrap();
    a.restart();
    site.replace_mount(a);
    write_synced(&file, "second").unwrap();
    assert!(!a.stats("v").volume_condition.unwrap().abnormal);

    // Whatever the kernel can do while the device is in use, the next pod has the new size.
    site.controller.twice::<ControllerExpandResponse>("ControllerExpandVolume", &expanding("v", 64));
    let growing =
        NodeExpandRequest { volume_id: "v".into(), volume_path: a.at("v", "v").path, capacity_range: None };
    if let Err(status) = a.call::<Capacity>("NodeExpandVolume", &growing) {
        assert!(status.message().contains("restart the pod"), "{status}");
    }
    site.stop_pod(a, "v");
    assert!(!has_device());
    site.start_pod(a, "v", &ext4);
    assert!(a.stats("v").usage[0].total > 48 * MIB);

    site.controller.twice::<Empty>("ControllerUnpublishVolume", &a.detaching("v"));
    assert!(write_synced(&file, "fenced").is_err());
    site.stop_pod(a, "v");
    assert_eq!(fs::read_to_string(site.start_pod(a, "v", &ext4).join("f")).unwrap(), "second");
    site.stop_pod(a, "v");

    let raw = block(mode::SINGLE_NODE_WRITER);
    site.create(&creating("b", 8, &raw));
    write_synced(&site.start_pod(a, "b", &raw), "raw").unwrap();
    assert_eq!(a.stats("b").usage[0].total, 8 * MIB);
    site.stop_pod(a, "b");
    assert!(
        !has_device()
            && fs::read(site.cluster.path("mnt/kubernetes/volumes/b/data")).unwrap().starts_with(b"raw")
    );
    daemon.kill().and_then(|()| daemon.wait()).unwrap();
}
