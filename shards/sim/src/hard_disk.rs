//! The timing of a hard disk: one arm serves one request at a time, in the order of arrival, and a request that does not
//! continue the previous one costs a seek. So its rate is limited, and a queue delays everything behind it.

use base::{FileHandle, Timestamp};
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct HardDisk {
    seek: Duration,
    bytes_per_us: u64,
    /// By its path: whether a file is on the host's SSD instead.
    is_on_ssd: fn(&str) -> bool,
    /// Where the last request ends, and when.
    arm: Option<(FileHandle, u64)>,
    free_at: Timestamp,
}

impl HardDisk {
    pub fn new(seek: Duration, bytes_per_us: u64, is_on_ssd: fn(&str) -> bool) -> HardDisk {
        HardDisk { seek, bytes_per_us, is_on_ssd, arm: None, free_at: Timestamp::default() }
    }

    pub(super) fn holds(&self, path: &str) -> bool {
        !(self.is_on_ssd)(path)
    }

    /// The time until a request ends. One without bytes, such as a sync, writes the file system's metadata.
    pub(super) fn serve(
        &mut self,
        now: Timestamp,
        (file, offset): (FileHandle, u64),
        bytes: u64,
    ) -> Duration {
        let seek = if bytes > 0 && self.arm == Some((file, offset)) { Duration::ZERO } else { self.seek };
        self.arm = (bytes > 0).then_some((file, offset + bytes));
        self.free_at = self.free_at.max(now).after(seek + Duration::from_micros(bytes / self.bytes_per_us));
        self.free_at.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_queue_and_only_neighbours_need_no_seek() {
        let mut disk = HardDisk::new(Duration::from_millis(8), 100, |_| false);
        let offsets = [0, 100_000, 0, 100_000, 300_000];
        let ends =
            offsets.map(|offset| disk.serve(Timestamp(0), (FileHandle(0), offset), 100_000).as_millis());
        assert_eq!(ends, [9, 10, 19, 20, 29]);
    }
}
