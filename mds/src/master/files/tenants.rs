//! Refuses the requests with which a *tenant*, a node that is confined to a directory, would loosen what the administrator
//! has set (docs/internals/limits.md). Some others get log entries of their own ([`crate::state::TenantOp`]).

use crate::state::{Refusal, State, queries};
use wire::attribute::Attribute;
use wire::coding::MAX_CODED_CHUNK_BYTES;
use wire::mds_api::{MAX_SNAPSHOTS, MdsRequest, PosixChange, SnapshotRequest, TrashRequest};
use wire::property::{
    COMPRESSION, ENCODING, KEEP_TOGETHER, KNOWN, PARITY_TIER, PropertyRequest, TRASH, known,
};
use wire::schedule::{SNAPSHOT_SCHEDULE, rules};
use wire::{FileId, Status};

fn deny(why: String) -> Result<(), Refusal> {
    Err(Refusal { status: Status::Denied, detail: format!("permission denied: {why}") })
}

fn deny_change(name: &str) -> Result<(), Refusal> {
    deny(format!("a node that is confined to a directory can't change {name}"))
}

pub fn check(request: &MdsRequest, state: &State) -> Result<(), Refusal> {
    match request {
        MdsRequest::SetPolicy { file, name, value, .. } => check_attribute(&[*file], name, value, state),
        MdsRequest::SetPolicyBelow { name, value, directories, .. } => {
            check_attribute(directories, name, value, state)
        }
        MdsRequest::Properties(request) => match &**request {
            PropertyRequest::Set { name, .. }
                if name == ENCODING
                    || name == COMPRESSION
                    || name == PARITY_TIER
                    || name == KEEP_TOGETHER
                    || name == health::UNCONFIRMED_REPLICAS
                    || known(name).is_some_and(|known| known.restrains) =>
            {
                deny_change(name)
            }
            _ => Ok(()),
        },
        MdsRequest::Unlink { parent, name, directory: true, .. } => check_removal(*parent, name, state),
        MdsRequest::Rename { from_parent, from_name, to_parent, to_name, exchange, no_replace, .. } => {
            let check_entry = |parent, name, to| {
                state.lookup(parent, name).map_or(Ok(()), |a| check_move(a.file, to, state))
            };
            check_entry(*from_parent, from_name, *to_parent)?;
            match (exchange, no_replace) {
                (true, _) => check_entry(*to_parent, to_name, *from_parent),
                (false, false) => check_removal(*to_parent, to_name, state),
                (false, true) => Ok(()),
            }
        }
        MdsRequest::Posix(request) => match request.change {
            PosixChange::Link { file, parent, .. } => check_move(file, parent, state),
            ref change => change.as_rename(request.client).map_or(Ok(()), |rename| check(&rename, state)),
        },
        MdsRequest::Trash(request) => match &**request {
            TrashRequest::Restore(entries) => {
                entries.iter().try_for_each(|e| check_move(e.file, e.directory, state))
            }
            _ => Ok(()),
        },
        MdsRequest::Snapshot(request) => check_snapshot(request, state),
        MdsRequest::Mirror(request) => match **request {
            // The master deletes it later. A name `auto-*` could keep the administrator's schedule from taking a snapshot.
            wire::mds_api::MirrorRequest::Keep { ref name, .. } if name.starts_with("auto-") => {
                deny("the names auto-* are for schedules".into())
            }
            wire::mds_api::MirrorRequest::Keep { client, file, id, .. } => {
                check_snapshot(&SnapshotRequest::Delete { client, file, id }, state)
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// More replicas take space that no quota counts, so they are refused like fewer.
fn check_attribute(files: &[FileId], name: &str, value: &str, state: &State) -> Result<(), Refusal> {
    let overlaps = |at| {
        files.iter().any(|file| {
            queries::is_live_within(state.namespace(), state.snapshots(), at, *file)
                || queries::is_live_within(state.namespace(), state.snapshots(), *file, at)
        })
    };
    let is_coded = || {
        state
            .namespace()
            .properties()
            .files_with(ENCODING)
            .any(|(at, value)| value != wire::property::NONE && overlaps(at))
    };
    match Attribute::parse(name, value) {
        Ok(Attribute::ChunkBytes(bytes)) if bytes > MAX_CODED_CHUNK_BYTES && is_coded() => {
            deny(format!("the encoding there needs a chunk-size of at most {}M", MAX_CODED_CHUNK_BYTES >> 20))
        }
        // The state explains a value that is wrong.
        Ok(Attribute::ChunkBytes(_)) | Err(_) => Ok(()),
        Ok(_) => deny_change(name),
    }
}

fn check_move(file: FileId, to: FileId, state: &State) -> Result<(), Refusal> {
    let Some(name) = queries::attribute_against_move(state, file, to) else { return Ok(()) };
    Err(Refusal {
        status: Status::CrossDevice,
        detail: format!("the administrator has set another {name} there: copy the file instead"),
    })
}

/// A new directory of the same name would lack the properties.
fn check_removal(parent: FileId, name: &str, state: &State) -> Result<(), Refusal> {
    let Some(directory) =
        state.lookup(parent, name).ok().map(|a| a.file).filter(|file| state.namespace().is_directory(*file))
    else {
        return Ok(());
    };
    match KNOWN
        .iter()
        .find(|known| queries::administrators_property(state.namespace(), directory, known.name).is_some())
    {
        Some(known) => deny(format!("the administrator has set {} on '{name}'", known.name)),
        None => Ok(()),
    }
}

fn check_snapshot(request: &SnapshotRequest, state: &State) -> Result<(), Refusal> {
    let schedule = |owner| {
        queries::administrators_property(state.namespace(), owner, SNAPSHOT_SCHEDULE)
            .and_then(|text| rules(text).ok())
    };
    match *request {
        SnapshotRequest::Delete { file, id, .. } | SnapshotRequest::Trash { file, id, .. } => {
            let scheduled =
                state.snapshots().of(file).iter().find(|taken| taken.id == id.0 && taken.every_s != 0);
            match scheduled.filter(|taken| {
                !state.snapshots().is_tenants_snapshot(taken.root) && schedule(file).is_some()
            }) {
                Some(taken) => {
                    deny(format!("'{}' belongs to the administrator's {SNAPSHOT_SCHEDULE}", taken.name))
                }
                None => Ok(()),
            }
        }
        // It is a repetition, and gets the first answer.
        SnapshotRequest::Create { file, id, .. }
            if state.snapshots().of(file).iter().any(|taken| taken.id == id.0) =>
        {
            Ok(())
        }
        SnapshotRequest::Create { file, ref name, .. } => {
            // A rule takes its next snapshot before it deletes its oldest.
            let reserved =
                schedule(file).map_or(0, |rules| rules.iter().map(|rule| rule.keep as usize + 1).sum());
            let own = state
                .snapshots()
                .of(file)
                .iter()
                .filter(|taken| state.snapshots().is_tenants_snapshot(taken.root));
            if reserved > 0 && (name.starts_with("auto-") || own.count() + reserved >= MAX_SNAPSHOTS) {
                let why = format!(
                    "{reserved} snapshots and the names auto-* are kept for the administrator's schedule"
                );
                return deny(why);
            }
            check_within_quota(file, state)
        }
        // What it removes goes on counting.
        SnapshotRequest::Rollback { file, .. }
            if state.namespace().property_number(file, TRASH).is_some_and(|kept| kept > 0) =>
        {
            check_within_quota(file, state)
        }
        _ => Ok(()),
    }
}

/// An overwrite is never refused, and each snapshot lets one take new space. So a tenant above its quota gets no more.
pub fn check_within_quota(file: FileId, state: &State) -> Result<(), Refusal> {
    let Some(quota) = state.quotas_over(file).find(|quota| quota.used_bytes > quota.quota_bytes) else {
        return Ok(());
    };
    let excess = quota.used_bytes - quota.quota_bytes;
    let detail =
        format!("disk quota exceeded by {excess} bytes: delete snapshots or files, or empty the trash");
    Err(Refusal { status: Status::QuotaExceeded, detail })
}
