//! Block volumes of several nodes, as KubeVirt uses them to migrate a guest.

use crate::site::*;
use pstorage_csi::messages::*;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use tonic::Code;

#[repr(align(4096))]
struct Block([u8; 4096]);

/// Opens its disk as QEMU does with `cache=none`.
struct Guest(File);

impl Guest {
    fn on(device: &Path) -> Guest {
        let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
        Guest(File::options().read(true).write(true).custom_flags(direct).open(device).unwrap())
    }

    fn write(&self, mib: i64, byte: u8) -> std::io::Result<()> {
        self.0.write_all_at(&Block([byte; 4096]).0, (mib * MIB) as u64)
    }

    fn read(&self, mib: i64) -> u8 {
        let mut block = Block([0; 4096]);
        self.0.read_exact_at(&mut block.0, (mib * MIB) as u64).unwrap();
        block.0[0]
    }
}

#[test]
fn a_guest_migrates_there_and_back_and_its_old_device_can_not_write() {
    let Some(site) = Site::new() else { return };
    let ([a, b], shared) = (&site.nodes, block(mode::MULTI_NODE_MULTI_WRITER));
    site.create(&creating("disk", 200, &shared));
    site.controller.act("ControllerPublishVolume", &a.attaching("disk", &shared)).unwrap();
    let why = refused(a.act("NodeStageVolume", &a.staging("disk", &shared)), Code::FailedPrecondition);
    assert!(why.contains("handover_loops"), "{why}");
    site.nodes.iter().for_each(|node| site.mount_for_handover(node));

    let source = Guest::on(&site.start_pod(a, "disk", &shared));
    source.write(0, 1).unwrap();
    // The image must not grow now: that would take it from the guest.
    site.controller.twice::<ControllerExpandResponse>("ControllerExpandVolume", &expanding("disk", 300));
    let target = Guest::on(&site.start_pod(b, "disk", &shared));
    let growing = NodeExpandRequest {
        volume_id: "disk".into(),
        volume_path: b.at("disk", "disk").path,
        capacity_range: None,
    };
    refused(b.call::<Capacity>("NodeExpandVolume", &growing), Code::FailedPrecondition);
    std::thread::scope(|scope| {
        let intruder = scope.spawn(|| target.write(0, 9));
        while !intruder.is_finished() {
            source.write(1, 2).expect("a guest that writes keeps its disk");
        }
        assert!(intruder.join().unwrap().is_err());
    });
    assert_eq!(target.read(130), 0);
    source.write(130, 3).unwrap();
    assert_eq!([0, 1, 130].map(|mib| target.read(mib)), [1, 2, 3]);
    target.write(0, 4).unwrap();
    assert!(source.write(0, 5).is_err());
    drop(source);

    // The way back begins before the kubelet has unstaged the volume.
    a.twice::<Empty>("NodeUnpublishVolume", &a.at("disk", "disk"));
    a.twice::<Empty>("NodePublishVolume", &a.publishing("disk", &shared, "disk"));
    let back = Guest::on(&a.path("disk"));
    target.write(1, 6).unwrap();
    back.write(2, 7).unwrap();
    drop(target);
    site.stop_pod(b, "disk");
    assert_eq!([0, 1, 2].map(|mib| back.read(mib)), [4, 6, 7]);
    let growing = NodeExpandRequest { volume_path: a.at("disk", "disk").path, ..growing };
    assert_eq!(a.twice::<Capacity>("NodeExpandVolume", &growing).bytes, 300 * MIB);
    back.write(299, 8).unwrap();

    // Its last node is fenced like that of any image.
    site.controller.twice::<Empty>("ControllerUnpublishVolume", &a.detaching("disk"));
    assert!(back.write(0, 9).is_err());
    drop(back);
    site.stop_pod(a, "disk");
    assert_eq!(site.cluster.in_use(), [""; 0]);
}
