//! What the kernel knows about the disk below a path (sysfs).

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    /// `sda`, `nvme0n1`; `None` if the path is on no block device of its own (tmpfs, network, FUSE, overlay).
    pub name: Option<String>,
    pub model: Option<String>,
    pub rotational: Option<bool>,
    /// `write back` or `write through`.
    pub write_cache: Option<String>,
    /// How the kernel orders requests; `None` where it does not.
    pub scheduler: Option<String>,
    pub file_system: Option<String>,
    pub is_virtual: bool,
    pub in_memory: bool,
}

impl Device {
    /// The device that holds `path`, or that `path` is.
    pub fn below(path: &Path) -> Device {
        let Ok(metadata) = std::fs::metadata(path) else { return Device::default() };
        let is_device = metadata.file_type().is_block_device();
        let number = if is_device { metadata.rdev() } else { metadata.dev() };
        let mut device = Device::numbered(Path::new("/"), number);
        if !is_device {
            device.file_system = file_system(path);
            device.in_memory = matches!(device.file_system.as_deref(), Some("tmpfs" | "ramfs"));
        }
        device
    }

    /// The device with this number, as the files below `root` describe it.
    pub fn numbered(root: &Path, number: u64) -> Device {
        let (major, minor) = (nix::sys::stat::major(number), nix::sys::stat::minor(number));
        let dir = root.join(format!("sys/dev/block/{major}:{minor}")).canonicalize();
        dir.map(|dir| Device::at(&dir)).unwrap_or_default()
    }

    fn at(dir: &Path) -> Device {
        // The queue of a partition is that of its disk.
        let disk = if dir.join("partition").exists() { dir.parent().unwrap_or(dir) } else { dir };
        let read = |name: &str| {
            std::fs::read_to_string(disk.join(name))
                .ok()
                .map(|t| t.trim().to_string())
                .filter(|t| !t.is_empty())
        };
        let name = disk.file_name().map(|n| n.to_string_lossy().into_owned());
        let model = read("device/model");
        let says_so = |text: &Option<String>| {
            text.as_deref()
                .is_some_and(|m| ["QEMU", "Virtual", "VBOX", "VMware"].iter().any(|v| m.contains(v)))
        };
        Device {
            is_virtual: disk.components().any(|c| c.as_os_str().to_string_lossy().starts_with("virtio"))
                || name.as_deref().is_some_and(|n| n.starts_with("xvd") || n.starts_with("loop"))
                || says_so(&model),
            name,
            model,
            rotational: read("queue/rotational").map(|t| t == "1"),
            write_cache: read("queue/write_cache"),
            // none [mq-deadline] kyber
            scheduler: read("queue/scheduler")
                .and_then(|all| Some(all.split_once('[')?.1.split_once(']')?.0.into())),
            file_system: None,
            in_memory: false,
        }
    }

    /// Memory has no seeks either. `None` for a virtual disk that says that it rotates, as they do whatever is below them.
    pub fn is_flash(&self) -> Option<bool> {
        let rotates = if self.in_memory { Some(false) } else { self.rotational };
        rotates.filter(|rotates| !rotates || !self.is_virtual).map(|rotates| !rotates)
    }

    /// Bytes written to it since the machine started, by all programs. `None` if there is no block device.
    pub fn written_bytes(&self) -> Option<u64> {
        let stat = std::fs::read_to_string(format!("/sys/class/block/{}/stat", self.name.as_ref()?)).ok()?;
        // Sectors of 512 bytes, whatever the device's are.
        stat.split_whitespace().nth(6)?.parse::<u64>().ok().map(|sectors| sectors * 512)
    }

    /// Facts for the head of a report.
    pub fn facts(&self) -> Vec<(String, String)> {
        let mut words = Vec::new();
        words.extend(self.name.clone());
        words.extend(self.model.clone());
        match self.rotational {
            _ if self.is_virtual => words.push("virtual".into()),
            Some(true) => words.push("rotating".into()),
            Some(false) => words.push("solid state".into()),
            None => {}
        }
        words.extend(self.write_cache.as_ref().map(|c| format!("cache: {c}")));
        let device = if words.is_empty() { "unknown".to_string() } else { words.join(", ") };
        let mut facts = vec![("device".to_string(), device)];
        facts.extend(self.file_system.clone().map(|f| ("file system".to_string(), f)));
        facts
    }
}

fn file_system(path: &Path) -> Option<String> {
    mounted(path).map(|(_, kind)| kind)
}

/// Source and type of the file system that holds `path`.
pub fn mounted(path: &Path) -> Option<(String, String)> {
    let mount = crate::machine::mount_of(&path.canonicalize().ok()?)?;
    Some((mount.source, mount.kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_told_from_disks() {
        let proc = Device::below(Path::new("/proc"));
        assert_eq!((proc.name, proc.file_system.as_deref()), (None, Some("proc")));
        let unknown = Device::default();
        assert_eq!(unknown.facts(), [("device".to_string(), "unknown".to_string())]);
        if file_system(Path::new("/dev/shm")).as_deref() == Some("tmpfs") {
            assert!(Device::below(Path::new("/dev/shm")).in_memory);
        }
    }
}
