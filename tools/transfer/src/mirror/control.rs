//! Reads and changes the state of one side of a mirror.

use super::receipt::Receipt;
use super::side::{self, OtherSide, Side};
use super::{MirrorError, RoleError, directory, kept, roles, staged};
use crate::Result;
use crate::site::{Site, about, plain_path};
use admin::Access;
use admin::mds_link::{BUSY_PAUSE, BUSY_WAIT};
use std::time::Instant;
use wire::mds_api::{Mirror, MirrorRole};
use wire::{FileId, Status, ask};

/// The state of one side.
pub struct SideState {
    pub mirror: Mirror,
    /// The files that the last round has left out.
    pub skipped: Vec<String>,
}

pub struct SideStatus {
    pub path: String,
    pub lag_s: u64,
    pub state: SideState,
}

/// The mirrors at and below a directory.
pub fn status(site: &Site, top: &str) -> Result<Vec<SideStatus>> {
    let mut all = Vec::new();
    for info in site.mirrors_within(directory(site, top)?).map_err(about(top))? {
        let path = plain_path(&format!("{top}/{}", info.path))?;
        let mirror = info.mirror;
        // A path that is too long to be shown can't be resolved.
        let copy = directory(site, &path).ok().filter(|_| mirror.role == MirrorRole::Copy);
        let skipped = copy.map_or(Ok(Vec::new()), |copy| skipped_files(site, copy, &mirror))?;
        all.push(SideStatus { path, lag_s: info.lag_s, state: SideState { mirror, skipped } });
    }
    Ok(all)
}

/// `other`: the side that must not be writable. `None` forces the promotion, and ends a conflict on this side.
pub fn promote(site: &Site, access: &Access, path: &str, other: Option<&OtherSide>) -> Result<SideState> {
    let directory = directory(site, path)?;
    let was = site.mirror(directory).map_err(about(path))?;
    // What --force would not overcome is said first.
    roles::promoted(path, was.as_ref())?;
    match (other, was) {
        (Some(other), Some(was)) if was.role != MirrorRole::Primary && !was.peer.is_empty() => {
            let path = plain_path(path)?;
            let (there, to_path) = other.locate(access, &path, &was)?;
            check_not_writable(&there, &to_path, there == *access && to_path == path)?
        }
        (Some(_), _) => {}
        (None, _) => Side { site, path, directory }.set_conflict(None)?,
    }
    change_role(site, path, |was| roles::promoted(path, was))
}

/// A cluster that this host knows, and that does not answer, is taken for lost.
fn check_not_writable(access: &Access, path: &str, is_this_side: bool) -> Result<()> {
    let place = format!("{}:{path}", access.cluster);
    let unknown = |reason: String| Err(MirrorError::OtherSideUnknown { place: place.clone(), reason }.into());
    if is_this_side {
        return unknown("here that is the name of this side".into());
    }
    let mirrors = access.link().and_then(|mut link| {
        let directory = link.ask(ask::Resolve { path: path.into() })?.file;
        link.ask(ask::ListMirrors { directory })
    });
    match mirrors {
        Ok(all) if all.iter().any(|of| of.path.is_empty() && of.mirror.role != MirrorRole::Primary) => Ok(()),
        Ok(_) => Err(MirrorError::OtherSideIsWritable { place }.into()),
        Err(error) if error.status() == Some(Status::NotFound) => Ok(()),
        Err(error @ (admin::Error::NoMaster(_) | admin::Error::Discovery(_)))
            if !error.is_denied() && access.dir().exists() =>
        {
            Ok(())
        }
        Err(error) => unknown(error.to_string().trim_end_matches('.').into()),
    }
}

/// `discards`: the other side may replace this one, although this one was promoted later.
pub fn demote(site: &Site, path: &str, discards: bool) -> Result<SideState> {
    change_role(site, path, |was| Ok(roles::demoted(was, discards, shards::host::unix_ms())))
}

fn change_role(
    site: &Site,
    path: &str,
    change: impl Fn(Option<&Mirror>) -> Result<Mirror, RoleError>,
) -> Result<SideState> {
    let directory = directory(site, path)?;
    let began = Instant::now();
    let new = loop {
        let was = site.mirror(directory).map_err(about(path))?;
        let new = change(was.as_ref())?;
        if new.role != MirrorRole::Primary && plain_path(path)? == "/" {
            return Err(MirrorError::ReadOnlyRoot.into());
        }
        match site.set_mirror(directory, was.as_ref(), Some(&new), None) {
            // A snapshot has just arrived.
            Err(error) if error.status() == Some(Status::Exists) => {}
            Err(error) if error.status() == Some(Status::FileBusy) && began.elapsed() < BUSY_WAIT => {
                std::thread::sleep(BUSY_PAUSE);
            }
            done => break done.map(|()| new).map_err(about(path))?,
        }
    };
    let skipped = skipped_files(site, directory, &new)?;
    Ok(SideState { mirror: new, skipped })
}

/// The files that were left out by the round that has given a side its contents, unless it was sent since.
fn skipped_files(site: &Site, directory: FileId, mirror: &Mirror) -> Result<Vec<String>> {
    let Some(receipt) = Receipt::read(site, directory)?.filter(|receipt| receipt.skipped > 0) else {
        return Ok(Vec::new());
    };
    let all = site.snapshots(directory)?;
    let is_last =
        all.iter().any(|of| of.id.to_string() == receipt.snapshot && of.created_ms != mirror.synced_ms);
    let more = (!receipt.lists_all()).then(|| format!("and {} more", receipt.skipped - receipt.files.len()));
    Ok(receipt.files.into_iter().map(|file| file.path).chain(more).filter(|_| is_last).collect())
}

/// Makes the directory an ordinary one, and deletes the snapshots of rounds.
pub fn forget(site: &Site, path: &str) -> Result<()> {
    let side = Side { site, path, directory: directory(site, path)? };
    let was = site
        .mirror(side.directory)
        .map_err(about(path))?
        .ok_or_else(|| RoleError::NotMirrored { path: path.into() })?;
    // The state goes last, so that the command can be repeated.
    staged::remove(&side).map_err(about(path))?;
    for snapshot in
        side.snapshots()?.into_iter().filter(|of| side::is_of_round(of) || kept::is_kept_round(of))
    {
        site.delete_snapshot(side.directory, snapshot.id).map_err(about(path))?;
    }
    site.set_mirror(side.directory, Some(&was), None, None).map_err(about(path))
}
