//! Finds the physical disks below a file system: through partitions, LVM, dm-crypt and md.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use wire::drive::Drive;

/// More layers than any real stack has.
const MAX_DEPTH: u32 = 8;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Disk {
    /// `sdb`, `nvme0n1`.
    pub name: String,
    /// Tells it from an earlier disk of the same name since the boot.
    pub sequence: String,
    pub model: String,
    pub serial: String,
    pub numa_node: Option<u16>,
}

/// The directory of a block device in sysfs.
pub fn dir_of(number: u64) -> PathBuf {
    let (major, minor) = (nix::sys::stat::major(number), nix::sys::stat::minor(number));
    format!("/sys/dev/block/{major}:{minor}").into()
}

/// Empty if the directory is on no block device.
pub fn below(dir: &Path) -> Vec<Disk> {
    dir.metadata().map_or_else(|_| Vec::new(), |found| disks(&dir_of(found.dev())))
}

/// The disks below the block device with this directory in sysfs.
pub fn disks(device: &Path) -> Vec<Disk> {
    let mut found = Vec::new();
    collect(device, MAX_DEPTH, &mut found);
    found.sort();
    found.dedup();
    found
}

pub fn describe<'a>(dir: &Path, disks: impl Iterator<Item = &'a Disk> + Clone) -> Drive {
    let list = |of: fn(&Disk) -> String| {
        let mut all: Vec<String> = disks.clone().map(of).filter(|text| !text.is_empty()).collect();
        all.dedup();
        all.join(", ")
    };
    Drive {
        dir: dir.to_string_lossy().into(),
        device: list(|disk| format!("/dev/{}", disk.name)),
        model: list(|disk| disk.model.clone()),
        serial: list(|disk| disk.serial.clone()),
        smart_warnings: None,
    }
}

fn collect(device: &Path, depth: u32, found: &mut Vec<Disk>) {
    let Ok(mut dir) = device.canonicalize() else { return };
    if dir.join("partition").exists() {
        dir.pop();
    }
    let lower: Vec<PathBuf> =
        fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    if !lower.is_empty() && depth > 0 {
        return lower.iter().for_each(|lower| collect(lower, depth - 1, found));
    }
    let text = |name: &str, header_bytes: usize| {
        let bytes = fs::read(dir.join(name)).ok()?;
        let text = String::from_utf8_lossy(bytes.get(header_bytes..)?).replace(char::is_control, " ");
        Some(text.trim().to_string()).filter(|text| !text.is_empty())
    };
    // NVMe; virtio; the page "unit serial number" of SCSI and SATA.
    let serial =
        text("device/serial", 0).or_else(|| text("serial", 0)).or_else(|| text("device/vpd_pg80", 4));
    found.push(Disk {
        name: dir.file_name().unwrap_or_default().to_string_lossy().into(),
        sequence: text("diskseq", 0).unwrap_or_else(|| "0".into()),
        model: text("device/model", 0).unwrap_or_default(),
        serial: serial.unwrap_or_default(),
        numa_node: numa_node_of(&dir),
    });
}

/// The NUMA node of these disks, if it is known and the same for all.
pub fn numa_node(disks: &[Disk]) -> Option<u16> {
    the_only(disks.iter().map(|disk| disk.numa_node))?
}

/// That of the nearest device above the disk. With multipath, an NVMe disk is below its subsystem instead, which has links
/// to the controllers. The kernel says -1 if it does not know.
fn numa_node_of(disk: &Path) -> Option<u16> {
    let read = |dir: &Path| fs::read_to_string(dir.join("numa_node")).ok();
    let controllers = || fs::read_dir(disk.join("device")).into_iter().flatten().flatten();
    let of_controllers = || the_only(controllers().filter_map(|entry| read(&entry.path())));
    disk.ancestors().find_map(read).or_else(of_controllers)?.trim().parse().ok()
}

fn the_only<T: PartialEq>(mut values: impl Iterator<Item = T>) -> Option<T> {
    values.next().filter(|first| values.all(|other| other == *first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disks_below_a_stack_of_devices_are_named_once() {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: &str, bytes: &[u8]| {
            let path = sys.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, bytes)).unwrap();
        };
        put("sdb/device/model", b"ST8000NM000A-2KE\n");
        put("sdb/device/vpd_pg80", b"\0\x80\0\x14            WKD0ABCD");
        put("sdb/sdb1/partition", b"1\n");
        put("sdb/sdb2/partition", b"2\n");
        put("nvme0n1/device/serial", b"S4EWNX0R  \n");
        let stack = [("dm-0", "md0"), ("md0", "sdb/sdb1"), ("md0", "sdb/sdb2"), ("md0", "nvme0n1")];
        for (nth, (upper, lower)) in stack.into_iter().enumerate() {
            let slaves = sys.path().join(upper).join("slaves");
            fs::create_dir_all(&slaves).unwrap();
            std::os::unix::fs::symlink(sys.path().join(lower), slaves.join(nth.to_string())).unwrap();
        }
        let of =
            |device: &str| describe(Path::new("/cs"), disks(&sys.path().join(device)).iter()).to_string();
        assert_eq!(of("sdb/sdb2"), "/cs (/dev/sdb, ST8000NM000A-2KE, serial WKD0ABCD)");
        assert_eq!(of("dm-0"), "/cs (/dev/nvme0n1, /dev/sdb, ST8000NM000A-2KE, serial S4EWNX0R, WKD0ABCD)");
        assert_eq!(of("gone"), "/cs");

        put("pci/numa_node", b"1\n");
        put("pci/host0/sdc/size", b"1\n");
        put("nvme1n1/device/nvme1/numa_node", b"1\n");
        put("nvme2n1/device/nvme2/numa_node", b"0\n");
        put("nvme2n1/device/nvme3/numa_node", b"1\n");
        put("unknown/numa_node", b"-1\n");
        let node = |device: &str| numa_node(&disks(&sys.path().join(device)));
        assert_eq!(["pci/host0/sdc", "nvme1n1"].map(node), [Some(1); 2]);
        assert_eq!(["nvme2n1", "unknown", "dm-0", "gone"].map(node), [None; 4]);
    }
}
