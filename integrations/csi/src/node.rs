//! The node service. Staging an image attaches a loop device and mounts its file system; publishing is a bind mount of
//! that file system, of the device, or of a directory on the cluster's mount. Undoing both never asks the cluster.

use crate::catalog::Collection::Volumes;
use crate::catalog::{Attachment, Catalog, Item, Kind};
use crate::driver::InProgress;
use crate::messages::*;
use crate::request::{self, Access, absolute, required};
use crate::staged::{Staged, StateDir};
use crate::{Outcome, at, filesystem, loops, mounts, ownership};
use rustix::mount::MountFlags;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use tonic::Status;

pub const CAPABILITIES: &[i32] = &[
    1, // STAGE_UNSTAGE_VOLUME
    2, // GET_VOLUME_STATS
    3, // EXPAND_VOLUME
    4, // VOLUME_CONDITION
    5, // SINGLE_NODE_MULTI_WRITER
    6, // VOLUME_MOUNT_GROUP
];

pub struct Node {
    catalog: Catalog,
    name: String,
    state: StateDir,
    calls: InProgress,
}

impl Node {
    pub fn new(catalog: Catalog, name: &str, state: &Path) -> Node {
        Node { catalog, name: name.into(), state: StateDir(state.into()), calls: InProgress::default() }
    }

    pub fn info(&self) -> Outcome<NodeInfo> {
        self.catalog.add_node(&self.name).map(|()| NodeInfo { node_id: self.name.clone() })
    }

    fn attachment(&self, volume: &Item) -> Outcome<Attachment> {
        let attachment = volume.attachment(&self.name)?.filter(|attachment| !attachment.is_detaching);
        attachment.ok_or_else(|| {
            Status::failed_precondition(format!("{} is not attached to {}", volume.id, self.name))
        })
    }

    /// Fails if the volume was taken from this node since it was staged, also if it was given back.
    fn check_not_fenced(&self, volume: &Item, staged: &Staged) -> Outcome {
        match self.attachment(volume)?.token == staged.token {
            true => Ok(()),
            false => Err(Status::failed_precondition(format!(
                "{} was detached from {} while it was in use: restart the pods that use it",
                volume.id, self.name
            ))),
        }
    }

    /// Opens the image, which takes its lease. The attachment is checked afterwards: see `controller::detach`.
    fn open(&self, volume: &Item, staged: &Staged) -> Outcome<File> {
        let path = volume.data();
        let image = File::options().read(true).write(!staged.access.is_read_only()).open(&path);
        let image = image.map_err(|error| match error.kind() {
            ErrorKind::ResourceBusy => Status::failed_precondition(format!(
                "another host has {} open for writing; 'pstorage revoke' takes it away",
                path.display()
            )),
            _ => at(&path)(error),
        })?;
        self.check_not_fenced(volume, staged).map(|()| image)
    }

    pub fn stage(&self, request: StageRequest) -> Outcome<Empty> {
        let id = required("volume_id", &request.volume_id)?;
        let path = absolute("staging_target_path", &request.staging_target_path)?;
        let access = Access::of(request.volume_capability.as_ref())?;
        let _turn = self.calls.begin(id)?;
        self.bring_up(&self.catalog.get(Volumes, id)?, path, access).map(|_| Empty {})
    }

    /// Stages a volume, whatever is left of an earlier call.
    fn bring_up(&self, volume: &Item, path: &Path, access: Access) -> Outcome<Staged> {
        let (id, kind) = (volume.id.as_str(), volume.record.kind);
        access.check(kind).map_err(Status::failed_precondition)?;
        let attachment = self.attachment(volume)?;
        if attachment.access.is_read_only() && !access.is_read_only() {
            return Err(Status::failed_precondition(format!("{id} is attached read-only")));
        }
        let mut staged = match self.reusable(volume, path, &access, attachment.token)? {
            Some(staged) => staged,
            None => Staged {
                id: id.into(),
                kind,
                path: path.into(),
                access,
                token: attachment.token,
                device: None,
                read_only_device: None,
                targets: Default::default(),
            },
        };
        self.state.save(&staged)?;
        if kind == Kind::Image {
            // The orchestrator need not unstage after a failure, and a forgotten device would keep the lease.
            self.stage_image(volume, &mut staged).inspect_err(|_| {
                if mounts::is_mounted(path).is_ok_and(|is_mounted| !is_mounted) {
                    let _ = self.tear_down(&staged);
                }
            })?;
        }
        Ok(staged)
    }

    /// What an earlier call has staged in the same way. Removes what is left of an earlier attachment, mount or boot.
    fn reusable(&self, volume: &Item, path: &Path, access: &Access, token: u64) -> Outcome<Option<Staged>> {
        let Some(staged) = self.state.load(&volume.id)? else { return Ok(None) };
        let is_alive = staged.kind == Kind::Directory || device_of(&staged)?.is_some();
        if staged.token != token || !is_alive || check_image(&staged).is_err() {
            if let Some(target) = published(&staged)?.first() {
                let (id, target) = (&staged.id, target.display());
                return Err(Status::failed_precondition(format!(
                    "{id} no longer works at {target}: restart the pods that use it"
                )));
            }
            return self.tear_down(&staged).map(|()| None);
        }
        match (staged.path == path, staged.access == *access) {
            (true, true) => Ok(Some(staged)),
            (true, false) => {
                Err(Status::already_exists(format!("{} is staged with another capability", volume.id)))
            }
            (false, _) => Err(Status::failed_precondition(format!(
                "{} is staged at {}",
                volume.id,
                staged.path.display()
            ))),
        }
    }

    fn stage_image(&self, volume: &Item, staged: &mut Staged) -> Outcome {
        let image = self.open(volume, staged)?;
        let device = match device_of(staged)? {
            Some(device) => device,
            None => loops::attach(&volume.data(), staged.access.is_read_only(), |device| {
                staged.device = Some(device.into());
                self.state.save(staged)
            })?,
        };
        // losetup has opened the image anew.
        self.check_not_fenced(volume, staged)?;
        match &staged.access.fs_type {
            Some(_) if mounts::is_mounted(&staged.path)? => {}
            Some(_) => {
                fs::create_dir_all(&staged.path).map_err(at(&staged.path))?;
                filesystem::mount(volume, &image, &device, &staged.access, &staged.path)?;
            }
            None if staged.access.is_read_only() => {}
            // What is written from now on must not be taken for the work of mkfs.
            None => volume.set_formatting(false)?,
        }
        if staged.access.is_read_only() { Ok(()) } else { grow(volume, &image, staged, &device) }
    }

    pub fn unstage(&self, request: VolumeAtPath) -> Outcome<Empty> {
        let (id, path) =
            (required("volume_id", &request.volume_id)?, absolute("staging_target_path", &request.path)?);
        let _turn = self.calls.begin(id)?;
        if let Some(staged) = self.state.load(id)?.filter(|staged| staged.path == path) {
            self.tear_down(&staged)?;
        }
        Ok(Empty {})
    }

    fn tear_down(&self, staged: &Staged) -> Outcome {
        if let Some(target) = published(staged)?.first() {
            let (id, target) = (&staged.id, target.display());
            return Err(Status::failed_precondition(format!("{id} is still published at {target}")));
        }
        mounts::remove(&self.state.scratch(&staged.id))?;
        mounts::unmount_everywhere(&staged.path)?;
        for device in staged.read_only_device.iter().chain(&staged.device) {
            loops::detach(device, &staged.id)?;
        }
        self.state.remove(&staged.id)
    }

    pub fn publish(&self, request: NodePublishRequest) -> Outcome<Empty> {
        let (id, target) =
            (required("volume_id", &request.volume_id)?, absolute("target_path", &request.target_path)?);
        let access = Access::of(request.volume_capability.as_ref())?;
        let mount = request.volume_capability.as_ref().and_then(|capability| capability.mount.as_ref());
        let group = ownership::parse_group(mount.map_or("", |mount| &mount.volume_mount_group))?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is missing"));
        }
        let _turn = self.calls.begin(id)?;
        let volume = self.catalog.get(Volumes, id)?;
        let staged =
            self.state.load(id)?.filter(|staged| staged.path == Path::new(&request.staging_target_path));
        let mut staged =
            staged.ok_or_else(|| Status::failed_precondition(format!("{id} is not staged there")))?;
        // A directory of a dead mount is bound anew.
        if staged.kind == Kind::Directory && mounts::is_mounted(target)? && usage_of(target).is_err() {
            mounts::unmount(target)?;
        }
        // The kubelet does not stage again for a pod that replaces another.
        let works = is_complete(&staged)? && check_image(&staged).is_ok();
        if !works || self.check_not_fenced(&volume, &staged).is_err() {
            staged = self.bring_up(&volume, &staged.path, staged.access)?;
        }
        let is_read_only = request.readonly || access.is_read_only() || access.has_read_only_option();
        let is_compatible = (access.mode, &access.fs_type) == (staged.access.mode, &staged.access.fs_type);
        if mounts::is_mounted(target)? {
            return match is_compatible && staged.targets.get(target) == Some(&is_read_only) {
                true => mounts::remove(&self.state.scratch(id)).map(|()| Empty {}),
                false => {
                    Err(Status::already_exists(format!("{} is mounted in another way", target.display())))
                }
            };
        }
        if !is_compatible {
            return Err(Status::failed_precondition(format!("{id} is staged with another capability")));
        }
        if let Some(other) = published(&staged)?.first().filter(|_| !access.allows_several_targets()) {
            return Err(Status::failed_precondition(format!("{id} is published at {}", other.display())));
        }
        match (group.filter(|_| !is_read_only), staged.kind) {
            (None, _) => {}
            (Some(group), Kind::Image) => ownership::give_to(group, &staged.path, true)?,
            // Its files belong to the pods of all nodes.
            (Some(group), Kind::Directory) => ownership::give_to(group, &volume.data(), false)?,
        }
        staged.targets.insert(target.into(), is_read_only);
        self.state.save(&staged)?;
        self.bind(&volume, &mut staged, target, is_read_only).map(|()| Empty {})
    }

    fn bind(&self, volume: &Item, staged: &mut Staged, target: &Path, is_read_only: bool) -> Outcome {
        let scratch = self.state.scratch(&volume.id);
        if staged.access.fs_type.is_none() {
            let device = match is_read_only && !staged.access.is_read_only() {
                true => self.read_only_device(volume, staged)?,
                false => staged.device.clone().expect("a completely staged image has a device"),
            };
            File::options().create(true).append(true).open(target).map_err(at(target))?;
            return mounts::bind(&device, target, MountFlags::empty(), &scratch);
        }
        let (source, mut flags) = match staged.kind {
            Kind::Image => (staged.path.clone(), MountFlags::empty()),
            Kind::Directory => (volume.data(), mounts::bind_flags(&staged.access.mount_flags)?),
        };
        flags.set(MountFlags::RDONLY, is_read_only);
        fs::create_dir_all(target).map_err(at(target))?;
        mounts::bind(&source, target, flags, &scratch)
    }

    fn read_only_device(&self, volume: &Item, staged: &mut Staged) -> Outcome<PathBuf> {
        match &staged.read_only_device {
            Some(device) if loops::is_attached(device, &staged.id)? => Ok(device.clone()),
            _ => loops::attach(&volume.data(), true, |device| {
                staged.read_only_device = Some(device.into());
                self.state.save(staged)
            }),
        }
    }

    pub fn unpublish(&self, request: VolumeAtPath) -> Outcome<Empty> {
        let (id, target) =
            (required("volume_id", &request.volume_id)?, absolute("target_path", &request.path)?);
        let _turn = self.calls.begin(id)?;
        mounts::remove(target)?;
        if let Some(mut staged) = self.state.load(id)?
            && staged.targets.remove(target).is_some()
        {
            self.state.save(&staged)?;
        }
        Ok(Empty {})
    }

    /// The volume that is staged or published at `path`.
    fn staged_at(&self, id: &str, path: &str) -> Outcome<Staged> {
        let (id, path) = (required("volume_id", id)?, Path::new(required("volume_path", path)?));
        match self.state.load(id)? {
            Some(staged) if staged.path == path && is_complete(&staged)? => Ok(staged),
            Some(staged) if staged.targets.contains_key(path) && mounts::is_mounted(path)? => Ok(staged),
            Some(staged) if is_device_at(&staged, path)? => Ok(staged),
            _ => Err(Status::not_found(format!("there is no volume {id} at {}", path.display()))),
        }
    }

    pub fn stats(&self, request: VolumeAtPath) -> Outcome<VolumeStats> {
        let staged = self.staged_at(&request.volume_id, &request.path)?;
        let usage = self.catalog.get(Volumes, &staged.id).and_then(|volume| {
            self.check_not_fenced(&volume, &staged)?;
            check_image(&staged)?;
            match (&staged.device, &staged.access.fs_type) {
                (Some(device), None) => {
                    Ok(vec![Usage { total: loops::size(device)?, unit: unit::BYTES, ..Usage::default() }])
                }
                (Some(_), Some(_)) => usage_of(&staged.path).map(Vec::from),
                // The cluster does not count the inodes of a directory.
                (None, _) => {
                    // The pod may still have the directory of a mount that has died.
                    let is_target = Path::new(&request.path) != staged.path;
                    let path = if is_target { request.path.clone().into() } else { volume.data() };
                    usage_of(&path).map(|[bytes, _]| vec![bytes])
                }
            }
        });
        let message = usage.as_ref().map_or_else(|status| status.message(), |_| "attached").into();
        let volume_condition = Some(VolumeCondition { abnormal: usage.is_err(), message });
        Ok(VolumeStats { usage: usage.unwrap_or_default(), volume_condition })
    }

    pub fn expand(&self, request: NodeExpandRequest) -> Outcome<Capacity> {
        let _turn = self.calls.begin(&request.volume_id)?;
        let staged = self.staged_at(&request.volume_id, &request.volume_path)?;
        let volume = self.catalog.get(Volumes, &staged.id)?;
        let bytes = volume.record.capacity_bytes;
        if !request::is_within(&request.capacity_range.unwrap_or_default(), bytes) {
            return Err(Status::out_of_range(format!(
                "the controller has given {} {bytes} bytes",
                volume.id
            )));
        }
        if let Some(device) = device_of(&staged)? {
            if staged.access.is_read_only() {
                return Err(Status::failed_precondition(format!("{} is staged read-only", volume.id)));
            }
            self.check_not_fenced(&volume, &staged)?;
            grow(&volume, &self.open(&volume, &staged)?, &staged, &device)?;
        }
        Ok(Capacity { bytes })
    }
}

fn device_of(staged: &Staged) -> Outcome<Option<PathBuf>> {
    match &staged.device {
        Some(device) if loops::is_attached(device, &staged.id)? => Ok(Some(device.clone())),
        _ => Ok(None),
    }
}

/// Fails if the devices or the file system of an image exist, but only give errors.
fn check_image(staged: &Staged) -> Outcome {
    let Some(device) = device_of(staged)? else { return Ok(()) };
    loops::check_readable(&device)?;
    match staged.access.fs_type.is_some() && mounts::is_mounted(&staged.path)? {
        true => filesystem::check_running(&staged.path, staged.access.is_read_only()),
        false => Ok(()),
    }
}

/// Whether `path` is one of the volume's devices. The kubelet names a bind mount of its own.
fn is_device_at(staged: &Staged, path: &Path) -> Outcome<bool> {
    let number = |path: &Path| {
        fs::metadata(path).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
    };
    for device in staged.device.iter().chain(&staged.read_only_device) {
        if loops::is_attached(device, &staged.id)?
            && number(path).is_some_and(|at| number(device) == Some(at))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Not so after a reboot. The staging path is then a directory of the node, which no pod may get.
fn is_complete(staged: &Staged) -> Outcome<bool> {
    Ok(staged.kind == Kind::Directory
        || device_of(staged)?.is_some()
            && (staged.access.fs_type.is_none() || mounts::is_mounted(&staged.path)?))
}

fn published(staged: &Staged) -> Outcome<Vec<&PathBuf>> {
    let mut mounted = Vec::new();
    for target in staged.targets.keys() {
        mounted.extend(mounts::is_mounted(target)?.then_some(target));
    }
    Ok(mounted)
}

/// Brings the image, its devices and its file system to the capacity that the controller has recorded.
fn grow(volume: &Item, image: &File, staged: &Staged, device: &Path) -> Outcome {
    filesystem::extend(image, volume.record.capacity_bytes).map_err(at(&volume.data()))?;
    for device in staged.device.iter().chain(&staged.read_only_device) {
        if loops::is_attached(device, &staged.id)? && loops::size(device)? < volume.record.capacity_bytes {
            loops::update_size(device)?;
        }
    }
    if staged.access.fs_type.is_some() { filesystem::grow(device, &staged.path) } else { Ok(()) }
}

fn usage_of(path: &Path) -> Outcome<[Usage; 2]> {
    let space = rustix::fs::statvfs(path).map_err(at(path))?;
    let usage = |total: u64, free: u64, available: u64, size: u64, unit| Usage {
        total: (total * size) as i64,
        used: (total.saturating_sub(free) * size) as i64,
        available: (available * size) as i64,
        unit,
    };
    Ok([
        usage(space.f_blocks, space.f_bfree, space.f_bavail, space.f_frsize, unit::BYTES),
        usage(space.f_files, space.f_ffree, space.f_favail, 1, unit::INODES),
    ])
}
