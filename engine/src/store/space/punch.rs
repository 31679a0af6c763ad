//! Returns the space of freed extents to the file system by punching holes into `data`, in the background.
//!
//! An extent is punched only after it has stayed free for a while ([`REST`]). One that is soon reused keeps its space,
//! so that writing to it needs no new file system metadata. Punching a hole makes the file system wait for operations
//! in flight on the file, so only a few extents are punched at a time, with pauses.
//!
//! Invariant: extents being punched are taken, so that they can't be allocated meanwhile. The old content of a free
//! extent is not needed: it was freed after the records that replace its content were durable, and a replay assumes
//! that others have used it since.

use super::Extents;
use crate::store::disk::{Disk, File, Op};
use crate::store::{EXTENT_BYTES, PUNCH_TIMER};
use shards::{Buf, Io};
use std::io;
use std::time::Duration;

/// An extent is punched if it was free during two consecutive checks and in between.
const REST: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);
const MAX_EXTENTS: u32 = 64;

/// At the end of recovery: finds out which free extents still occupy space.
pub fn start(io: &mut dyn Io, disk: &Disk, extents: &mut Extents) {
    let data = disk.handle(File::Data);
    extents.find_holes(io.file_len(data).unwrap_or(0), |from| io.next_data(data, from).unwrap_or(from));
    start_pass(io, extents);
}

fn start_pass(io: &mut dyn Io, extents: &mut Extents) {
    extents.look_for_rest();
    back_off(io);
}

/// Instead of [`punch_next`], when the disk has more urgent work.
pub fn back_off(io: &mut dyn Io) {
    io.set_timer(io.now().after(REST), PUNCH_TIMER);
}

/// Punches the next hole, if there is one. `spare` extents are not promised to any write.
pub fn punch_next(io: &mut dyn Io, disk: &mut Disk, extents: &mut Extents, spare: u64) {
    // Leave enough extents for new writes.
    let max = MAX_EXTENTS.min((spare / 8) as u32);
    let Some((first, count)) = extents.take_rested(max) else { return start_pass(io, extents) };
    let (offset, len) = (u64::from(first) * EXTENT_BYTES, u64::from(count) * EXTENT_BYTES);
    io.punch(disk.handle(File::Data), offset, len, disk.expect(Op::Punch { first, count }));
}

pub fn punched(
    io: &mut dyn Io,
    disk: &Disk,
    extents: &mut Extents,
    first: u32,
    count: u32,
    result: io::Result<Buf>,
) {
    extents.punched(first, count, result.is_ok());
    match result {
        Ok(_) => io.set_timer(io.now().after(PAUSE), PUNCH_TIMER),
        // Nothing is lost except space, which later writes can reuse.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => tracing::warn!(
            dir = disk.config.dir,
            %error,
            "hole_punching_unsupported: the file system can't punch holes (fallocate -p); 'data' keeps the freed space"
        ),
        // Among others, punching a hole needs a little space itself.
        Err(_) => start_pass(io, extents),
    }
}
