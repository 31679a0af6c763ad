//! Changes of who may use a volume: the attachments of the disk daemon and of the CSI driver, and iSCSI's targets and accounts.
//! The last two keep their records in extended attributes of directories.

use crate::state::State;
use crate::state::audit::change::{ATTACH, Change, DETACH};
use wire::FileId;
use wire::mds_api::AttachmentChange;
use wire::property::NONE;

/// The name goes on with the id of a Kubernetes node.
const CSI_ATTACHMENT: &str = "user.csi.node.";
const ISCSI_RECORD: &str = "trusted.iscsi.";

pub(super) fn of_daemon(state: &State, file: FileId, change: &AttachmentChange) -> Option<Change> {
    let known = state.leases().attachments().of(file);
    let is_known = change.record().is_some_and(|record| known.iter().any(|old| old.key() == record.key()));
    let (action, host) = match change {
        AttachmentChange::Put(record) if !is_known => (ATTACH, &record.host),
        AttachmentChange::Remove(record) if is_known => (DETACH, &record.host),
        AttachmentChange::Announce { host } => ("announce", host),
        AttachmentChange::CancelAnnouncement { host } => ("cancel-announcement", host),
        AttachmentChange::Put(_) | AttachmentChange::Remove(_) => return None,
    };
    Some(Change::on(state, action, file).named(host))
}

/// The old and the new value of an extended attribute.
type Values<'a> = [Option<&'a Vec<u8>>; 2];

pub(super) fn of_xattr(state: &State, directory: FileId, name: &str, values: Values) -> Option<Change> {
    if values[0] == values[1] || !state.namespace().is_directory(directory) {
        return None;
    }
    let change = match name.strip_prefix(CSI_ATTACHMENT) {
        Some(_) if values.iter().all(Option::is_some) => return None,
        Some(node) => {
            Change::on(state, if values[0].is_none() { ATTACH } else { DETACH }, directory).named(node)
        }
        None => of_iscsi(state, directory, name.strip_prefix(ISCSI_RECORD)?, values)?,
    };
    Some(change.recursive(true))
}

fn of_iscsi(state: &State, directory: FileId, name: &str, values: Values) -> Option<Change> {
    let [old, new] = values.map(|value| value.map_or(NONE.into(), |value| String::from_utf8_lossy(value)));
    // The name does not tell, because an account may be called "target".
    if [&old, &new].iter().any(|record| record.contains(r#""secret":"#)) {
        let how = match values {
            [None, _] => "created",
            [_, None] => "deleted",
            _ => "changed",
        };
        return Some(Change::on(state, "iscsi-account", directory).named(name).becomes(how));
    }
    // Gateways keep the other record, which has their token.
    (name == "target").then(|| {
        let [old, new] = differing_fields(&old, &new);
        Change::on(state, "iscsi-target", directory).was(old).becomes(new)
    })
}

/// Two lines of JSON without their common beginning and end, because a whole target may not fit into a record.
fn differing_fields(old: &str, new: &str) -> [String; 2] {
    let [old, new] = [old, new].map(|text| text.split(',').collect::<Vec<_>>());
    let first = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
    let [old, new] = [&old[first..], &new[first..]];
    let last = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    [old, new].map(
        |fields| if fields.len() == last { NONE.into() } else { fields[..fields.len() - last].join(",") },
    )
}
