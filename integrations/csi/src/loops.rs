//! Loop devices over images. The kernel keeps the image open, and so its lease, whatever happens to the driver.

use crate::{Outcome, at, internal, none_if_missing, tool};
use rustix::fs::{Mode, OFlags};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Other programs of the node can take a free device first.
const ATTEMPTS: usize = 5;
/// The kernel detaches a device at its last close, and udev opens it now and then.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

fn attribute(device: &Path, name: &str) -> Outcome<Option<String>> {
    let path = Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join(name);
    match fs::read_to_string(&path) {
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => Ok(None),
        read => Ok(none_if_missing(read, &path)?.map(|text| text.trim_end().into())),
    }
}

/// Whether the device is attached to the image of this volume. Only the end of the image's path counts: its beginning
/// is lost with the container that attached it. This does not ask the cluster, which may be down.
pub fn is_attached(device: &Path, volume_id: &str) -> Outcome<bool> {
    let file = attribute(device, "loop/backing_file")?.unwrap_or_default();
    let file = file.trim_end_matches(" (deleted)");
    // A volume can be deleted while a node that has lost it still has the device.
    Ok(["/volumes/", "/tmp/volumes-"].iter().any(|dir| file.ends_with(&format!("{dir}{volume_id}/data"))))
}

/// Attaches a free device to `image`. `remember` gets the device first, so that no kill leaves one that nobody knows.
pub fn attach(
    image: &Path,
    is_read_only: bool,
    mut remember: impl FnMut(&Path) -> Outcome,
) -> Outcome<PathBuf> {
    static ATTACHING: Mutex<()> = Mutex::new(());
    let _alone = ATTACHING.lock().expect("no panic under this lock");
    let mut attempts = 1;
    loop {
        let device = PathBuf::from(tool::run(Command::new("losetup").arg("--find"))?);
        remember(&device)?;
        let mut losetup = Command::new("losetup");
        // Direct I/O: requests run in parallel, and are durable when they complete.
        losetup.arg("--direct-io=on").args(is_read_only.then_some("--read-only")).arg(&device).arg(image);
        match tool::run(&mut losetup) {
            Ok(_) => return Ok(device),
            // "Text file busy" is about the image, for which the mount has waited already.
            Err(status) if status.message().contains("Text file busy") => return Err(status),
            Err(status) if attempts == ATTEMPTS || !status.message().contains("busy") => return Err(status),
            Err(_) => attempts += 1,
        }
    }
}

pub fn detach(device: &Path, volume_id: &str) -> Outcome {
    if !is_attached(device, volume_id)? {
        return Ok(());
    }
    tool::run(Command::new("losetup").arg("--detach").arg(device))?;
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while is_attached(device, volume_id)? {
        if Instant::now() > deadline {
            return Err(internal(format!("{} is still open or mounted on this node", device.display())));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Reads a block past the page cache. That fails for good once the image's mount has died.
pub fn check_readable(device: &Path) -> Outcome {
    #[repr(align(4096))]
    struct Block([u8; 4096]);
    let file = rustix::fs::open(device, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
    file.and_then(|file| rustix::io::pread(file, &mut Block([0; 4096]).0, 0)).map(drop).map_err(at(device))
}

/// Makes the device as large as its image.
pub fn update_size(device: &Path) -> Outcome {
    tool::run(Command::new("losetup").arg("--set-capacity").arg(device)).map(drop)
}

/// Of any block device, also behind a link.
pub fn size(device: &Path) -> Outcome<i64> {
    let sectors = attribute(&device.canonicalize().map_err(at(device))?, "size")?
        .and_then(|text| text.parse::<i64>().ok());
    sectors.map(|sectors| sectors * 512).ok_or_else(|| at(device)(std::io::ErrorKind::NotFound))
}
