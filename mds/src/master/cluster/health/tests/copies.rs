//! Imports and restores that nobody finishes.

use super::{CLIENT, Cluster};
use health::Code::CopyAbandoned;
use wire::mds_api::{FileKind, MdsReply, MdsRequest, MirrorRequest, ReleasedLease, STAGING_CHECKPOINT};
use wire::{FileId, ROOT};

const HOUR_MS: i64 = 3_600_000;

fn stage(c: &mut Cluster, name: &str) -> FileId {
    let stage =
        MirrorRequest::Stage { client: CLIENT, parent: ROOT, name: name.into(), like: ROOT, is_kept: true };
    let MdsReply::Created { attr, .. } = c.ask(stage.into()) else { panic!("not staged") };
    attr.file
}

#[test]
fn a_copy_is_named_a_day_after_its_last_checkpoint_unless_its_command_runs() {
    let mut c = Cluster::new(1, 3);
    c.set("mds.backup.max_age", 0);
    // A mirror keeps its staging directory from round to round.
    stage(&mut c, ".mirror-7");
    let staging = stage(&mut c, ".import-vm.raw");
    let (file, lease) = c.create_in(staging, STAGING_CHECKPOINT, FileKind::File, "");
    c.world.set_wall_offset_ms(c.mds[0], 48 * HOUR_MS);
    c.run(5);
    assert_eq!(c.health().conditions, []);

    c.ask(MdsRequest::SetXattr {
        client: CLIENT,
        file,
        name: "user.checkpoint".into(),
        value: Vec::new(),
        create_only: false,
        replace_only: false,
    });
    c.ask(MdsRequest::Release {
        client: CLIENT,
        leases: vec![ReleasedLease::unchanged(file, lease.unwrap())],
    });
    c.world.set_wall_offset_ms(c.mds[0], (48 + 23) * HOUR_MS);
    c.run(5);
    assert_eq!(c.health().conditions, []);

    c.world.set_wall_offset_ms(c.mds[0], (48 + 25) * HOUR_MS);
    assert_eq!(
        c.expect(&[CopyAbandoned]).conditions[0].cause,
        "unfinished imports or restores take space: /.import-vm.raw (idle for 25 hours)"
    );
    c.ask(MirrorRequest::Discard { client: CLIENT, parent: ROOT, name: ".import-vm.raw".into() }.into());
    c.expect(&[]);
}
