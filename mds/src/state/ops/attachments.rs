//! Records attachments, and announces migrations (docs/internals/ownership.md).

use super::Answered;
use crate::state::answer::refuse;
use crate::state::leases::{Announcement, Leases};
use crate::state::namespace::Namespace;
use crate::state::queries::holder_of;
use wire::mds_api::{ANNOUNCEMENT_LASTS, AttachmentChange, FileKind, MdsReply};
use wire::{ClientId, FileId, Status};

pub(in crate::state) fn change_attachment(
    namespace: &Namespace,
    leases: &mut Leases,
    client: ClientId,
    now_ms: u64,
    file: FileId,
    change: &AttachmentChange,
) -> Answered {
    if namespace.inode(file)?.kind() != FileKind::File || namespace.is_being_reclaimed(file) {
        return refuse(Status::InvalidArgument, "it is not a regular file");
    }
    if !change.is_valid() {
        return refuse(Status::InvalidArgument, "a name is empty or too long");
    }
    if client != ClientId(0)
        && change.record().is_some_and(|record| leases.host_of(client) != Some(&record.host))
    {
        return refuse(Status::NotPermitted, "a daemon records only the attachments of its own host");
    }
    let holder = holder_of(namespace, leases, file);
    match change {
        AttachmentChange::Put(record) => {
            leases.attachments_mut().put(file, record, holder == Some(client))?
        }
        AttachmentChange::Remove(record) => leases.attachments_mut().remove(file, record),
        AttachmentChange::Announce { host } => {
            let until_ms = now_ms.saturating_add(ANNOUNCEMENT_LASTS.as_millis() as u64);
            leases.claimants_mut().set_announcement(
                file,
                holder,
                Some(Announcement { host: host.clone(), until_ms }),
            );
        }
        AttachmentChange::CancelAnnouncement { host } => {
            if announcement_for(leases, file, host).is_some() {
                leases.claimants_mut().set_announcement(file, holder, None);
            }
        }
    }
    Ok(MdsReply::Done)
}

pub(super) fn announcement_for<'a>(leases: &'a Leases, file: FileId, host: &str) -> Option<&'a Announcement> {
    leases
        .claimants()
        .migration(file)?
        .announcement
        .as_ref()
        .filter(|announcement| announcement.host.eq_ignore_ascii_case(host))
}
