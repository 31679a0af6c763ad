//! The drives below a chunk server: their names, and what SMART says of them. A dying drive can take minutes to answer,
//! so a thread of its own asks, never a shard.

pub mod smart;
pub mod sysfs;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use sysfs::Disk;
use wire::drive::{Drive, ServerDrives};

const CHECK_EVERY: Duration = Duration::from_secs(20);
/// Also without a change, in case the master has dropped a report.
const REPORT_EVERY: Duration = Duration::from_secs(600);

/// A directory, and the disks that were below it at the start. A disk that fails may vanish from sysfs.
struct Watched {
    dir: PathBuf,
    disks: Vec<(Disk, smart::Monitor)>,
}

impl Watched {
    fn new(dir: &Path) -> Watched {
        let disks = sysfs::below(dir).into_iter().map(|disk| (disk, smart::Monitor::default())).collect();
        Watched { dir: dir.canonicalize().unwrap_or_else(|_| dir.into()), disks }
    }

    fn names(&self) -> Drive {
        sysfs::describe(&self.dir, self.disks.iter().map(|(disk, _)| disk))
    }

    fn with_smart(&mut self) -> Drive {
        let (mut drive, are_several) = (self.names(), self.disks.len() > 1);
        let mut are_all_read = true;
        for (disk, monitor) in &mut self.disks {
            let Some(report) = monitor.look(disk) else {
                are_all_read = false;
                continue;
            };
            let named =
                |text: &String| if are_several { format!("{}: {text}", disk.name) } else { text.clone() };
            drive.smart_warnings.get_or_insert_default().extend(report.warnings.iter().map(named));
            // sysfs cuts the model of a SATA drive to 16 characters, and some controllers hide the serial number.
            if !are_several {
                drive.model = report.model.clone().unwrap_or(drive.model);
                if drive.serial.is_empty() {
                    drive.serial = report.serial.clone().unwrap_or_default();
                }
            }
        }
        // The sound disks of an array must not clear the warning of one that does not answer.
        drive.smart_warnings.take_if(|warnings| warnings.is_empty() && !are_all_read);
        drive
    }
}

/// Calls `report` at once, and whenever something changes, until the process ends.
pub fn watch(
    dir: &Path,
    journal_dir: Option<&Path>,
    report: impl Fn(ServerDrives) + Send + 'static,
) -> std::io::Result<()> {
    let (mut data, mut journal) = (Watched::new(dir), journal_dir.map(Watched::new));
    let mut last = ServerDrives { data: data.names(), journal: journal.as_ref().map(Watched::names) };
    report(last.clone());
    let mut reported_at = Instant::now();
    let run = move || {
        loop {
            let now =
                ServerDrives { data: data.with_smart(), journal: journal.as_mut().map(Watched::with_smart) };
            if now != last || reported_at.elapsed() >= REPORT_EVERY {
                report(now.clone());
                (last, reported_at) = (now, Instant::now());
            }
            std::thread::sleep(CHECK_EVERY);
        }
    };
    std::thread::Builder::new().name("drives".into()).spawn(run).map(drop)
}
