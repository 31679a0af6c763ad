//! Whether a guest may have its disks on this host. These checks only spare libvirt a QEMU that waits: leases and
//! generations exclude a second writer.

use super::super::moves::forget_attachments;
use super::disks::{Wanted, Way, Written};
use super::saves;
use crate::Outcome;
use admin::attached;
use admin::mds_link::{BUSY_WAIT, MdsLink};
use admin::operations::{self, volumes};
use std::time::{Duration, Instant};
use wire::FileId;
use wire::ask;
use wire::mds_api::{AttachmentChange, VolumeInfo};

/// 400 guests may ask at once.
const ASK_EVERY: Duration = Duration::from_millis(250);

pub fn is_this_host(host: &str) -> bool {
    host.eq_ignore_ascii_case(&shards::host::host_name())
}

/// Its `hosts` are those that have it open or reserved.
pub fn describe(link: &mut MdsLink, file: FileId) -> Outcome<VolumeInfo> {
    let mut page = link.ask(ask::ListVolumes { top: file, after: String::new(), limit: 1 })?;
    Ok(page.volumes.pop().ok_or(admin::Error::IncompleteReply { what: "the volume" })?)
}

/// Repeats a look for as long as it finds an obstacle, which may be a lease that is just being returned.
pub fn await_no_obstacle(within: Duration, mut check: impl FnMut() -> Outcome<Option<String>>) -> Outcome {
    let began = Instant::now();
    while let Some(obstacle) = check()? {
        if began.elapsed() >= within {
            return Err(obstacle);
        }
        std::thread::sleep(ASK_EVERY);
    }
    Ok(())
}

/// A node that may not list the hosts is not told.
fn fence_of_this_host(link: &mut MdsLink) -> Option<String> {
    let hosts = link.ask(ask::ListHosts).ok()?;
    let own = hosts.into_iter().find(|known| is_this_host(&known.host) && known.fence.is_some())?;
    Some(format!("this host is fenced: run 'pstorage host unfence {}' on another", own.host))
}

/// Pacemaker unfences a host that returns while it starts the host's guests.
pub fn await_unfenced(link: &mut MdsLink) -> Outcome {
    await_no_obstacle(BUSY_WAIT, || Ok(fence_of_this_host(link)))
}

/// For a guest that does not come by a migration.
pub fn await_free(link: &mut MdsLink, wanted: &Wanted) -> Outcome {
    let path = &wanted.entry.path;
    let file = operations::resolve_file(link, path)?.file;
    await_no_obstacle(BUSY_WAIT, || {
        let served = attached::list(link, file)?;
        let users = served.iter().filter(|one| one.report.is_in_use);
        if let Some(user) = users.clone().find(|one| !wanted.entry.read_only || !one.report.is_read_only) {
            return Ok(Some(format!(
                "{path} is in use by a guest on {}: stop or migrate that one",
                user.host
            )));
        }
        if wanted.entry.read_only || operations::snapshots::origin(link, file)?.is_some() {
            return Ok(None);
        }
        // What this host holds without a guest may be left from before its crash. The guest waits until that expires.
        let other = describe(link, file)?.hosts.into_iter().find(|host| !is_this_host(host));
        Ok(other.map(|host| {
            format!("{path} is open on {host}: close it there, or run 'pstorage host fence {host}' if that host is lost")
        }))
    })
}

/// A host that has crashed under this guest no longer has to serve its disk.
pub fn forget_lost_hosts(link: &mut MdsLink, wanted: &Wanted) -> Outcome {
    let file = operations::resolve_file(link, &wanted.entry.path)?.file;
    for record in volumes::records(link, file, "")?.into_iter().flat_map(|volume| volume.records) {
        if !is_this_host(&record.host) && wanted.entry.socket.as_os_str() == &*record.socket {
            forget_attachments(link, file, &record.host)?;
        }
    }
    Ok(())
}

/// Lets a mount with `handover=announced` open the image while the source has it, or ends that.
pub fn announce_on_mount(disk: &Written, is_coming: bool) -> Outcome {
    let Ok((mut link, file)) = disk.find() else { return Ok(()) };
    let host = shards::host::host_name();
    let change = if is_coming {
        AttachmentChange::Announce { host }
    } else {
        AttachmentChange::CancelAnnouncement { host }
    };
    Ok(volumes::change_attachment(&mut link, file, change)?)
}
/// Refuses a migration whose source may have lost the disk. libvirt does not say which host the source is.
pub fn check_source(disk: &Written) -> Outcome {
    // A file that is missing is one that libvirt is going to copy. Other errors stop QEMU too.
    let Ok((mut link, file)) = disk.find() else { return Ok(()) };
    if saves::is_allowed(&mut link, file)? {
        return Ok(());
    }
    let path = &disk.path;
    let VolumeInfo { hosts, used_bytes, .. } = describe(&mut link, file)?;
    if let Some(host) = link.ask(ask::LostOn { file })?.first() {
        return Err(format!("a guest on {host} has lost {path}, and must not migrate: end that guest first"));
    }
    // A vhost-user guest takes its disk only when it first uses it. An empty file is the target of a copy.
    if disk.way != Way::VhostUser && used_bytes > 0 && hosts.iter().all(|host| is_this_host(host)) {
        return Err(format!(
            "no other host has {path} open, so the guest has lost it and must start anew. If the migration copies the disk, \
             run {}",
            disk.remedy()
        ));
    }
    Ok(())
}
