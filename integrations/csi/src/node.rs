//! The node service. Staging an image attaches a device and mounts its file system; publishing is a bind mount of
//! that file system, of the device, or of a directory on the cluster's mount. Undoing both works without the cluster.

use crate::catalog::Collection::Volumes;
use crate::catalog::{Attachment, Catalog, Item, Kind, is_id};
use crate::driver::InProgress;
use crate::keys::Keys;
use crate::messages::*;
use crate::request::{self, Access, absolute, required};
use crate::staged::{Staged, StateDir};
use crate::ublk::{self, Export};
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

/// How images become block devices.
pub struct DeviceOptions {
    /// The catalog's root on a mount with `handover_loops`.
    pub handover_root: Option<PathBuf>,
    pub prefers_ublk: bool,
}

pub struct Node {
    devices: DeviceOptions,
    catalog: Catalog,
    name: String,
    state: StateDir,
    calls: InProgress,
}

impl Node {
    pub fn new(catalog: Catalog, name: &str, state: &Path, devices: DeviceOptions) -> Node {
        Node {
            devices,
            catalog,
            name: name.into(),
            state: StateDir(state.into()),
            calls: InProgress::default(),
        }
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

    fn image_path(&self, volume: &Item, access: &Access) -> Outcome<PathBuf> {
        if !access.needs_handover() {
            return Ok(volume.data());
        }
        let place = self.catalog.place()?;
        match self
            .devices
            .handover_root
            .as_ref()
            .filter(|root| mounts::place_in_cluster(root).is_ok_and(|found| found == place))
        {
            Some(root) => Ok(root.join("volumes").join(&volume.id).join("data")),
            None => Err(Status::failed_precondition(format!(
                "a block volume of several nodes needs a second mount of the driver's directory, with '-o handover_loops', at {}",
                self.devices.handover_root.as_deref().unwrap_or("--handover-root".as_ref()).display()
            ))),
        }
    }

    /// Opens the image, which takes its lease. The attachment is checked afterwards: see `controller::detach`.
    fn open(&self, volume: &Item, staged: &Staged) -> Outcome<File> {
        let path = self.image_path(volume, &staged.access)?;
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
        let _guard = self.calls.begin(id)?;
        let volume = self.catalog.get(Volumes, id)?;
        let is_wanted = |name: &str| volume.is_static() || volume.record.key.as_deref() == Some(name);
        let lent = Keys::of(&self.catalog.place()?.0).lend(&key_user(id), &request.secrets, is_wanted);
        let staged = lent.and_then(|()| self.bring_up(&volume, path, access));
        if staged.is_err()
            && self
                .state
                .load(id)?
                .is_none_or(|left| is_complete(&left).is_ok_and(|is| !is) && self.tear_down(&left).is_ok())
        {
            Keys::take_back_everywhere(&key_user(id))?;
        }
        staged.map(|_| Empty {})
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
                export: None,
                device: None,
                read_only_device: None,
                targets: Default::default(),
            },
        };
        self.state.save(&staged)?;
        if kind == Kind::Image {
            // The orchestrator need not unstage after a failure, and a forgotten device would keep the lease.
            self.stage_image(volume, &mut staged).inspect_err(|_| {
                if published(&staged).is_ok_and(|targets| targets.is_empty()) {
                    let _ = self.release(&staged);
                }
            })?;
        }
        Ok(staged)
    }

    /// What an earlier call has staged in the same way. Removes what is left of an earlier attachment, mount or boot.
    fn reusable(&self, volume: &Item, path: &Path, access: &Access, token: u64) -> Outcome<Option<Staged>> {
        let Some(staged) = self.state.load(&volume.id)? else { return Ok(None) };
        let is_alive = staged.kind == Kind::Directory || staged.attached_device()?.is_some();
        if staged.token != token || !is_alive || may_be_outdated(&staged)? || check_image(&staged).is_err() {
            return self.discard(&staged).map(|()| None);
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

    /// Removes what no longer works. The record stays, so that a call that fails after this can be repeated.
    fn discard(&self, staged: &Staged) -> Outcome {
        if let Some(target) = published(staged)?.first() {
            let (id, target) = (&staged.id, target.display());
            return Err(Status::failed_precondition(format!(
                "{id} no longer works at {target}: restart the pods that use it"
            )));
        }
        self.release(staged)
    }

    fn stage_image(&self, volume: &Item, staged: &mut Staged) -> Outcome {
        let device = match staged.attached_device()? {
            Some(device) => device,
            None => self.attach(volume, staged)?,
        };
        // losetup or the daemon has opened the image anew.
        self.check_not_fenced(volume, staged)?;
        match &staged.access.fs_type {
            Some(_) if mounts::is_mounted(&staged.path)? => {}
            Some(_) => {
                fs::create_dir_all(&staged.path).map_err(at(&staged.path))?;
                filesystem::mount(volume, &device, &staged.access, &staged.path)?;
            }
            None if staged.access.is_read_only() => {}
            // What is written from now on must not be taken for the work of mkfs.
            None => volume.set_formatting(false)?,
        }
        if staged.access.is_read_only() { Ok(()) } else { self.grow(volume, staged, &device) }
    }

    fn attach(&self, volume: &Item, staged: &mut Staged) -> Outcome<PathBuf> {
        let (image, is_read_only) = (self.open(volume, staged)?, staged.access.is_read_only());
        if !is_read_only && staged.access.fs_type.is_some() {
            filesystem::mark_if_new(volume, &image)?;
        }
        let (cluster, root) = self.catalog.place()?;
        // The daemon does not hand a device over.
        if !(self.devices.prefers_ublk && !staged.access.needs_handover() && ublk::is_available(&cluster)) {
            return loops::attach(&self.image_path(volume, &staged.access)?, is_read_only, |device| {
                staged.device = Some(device.into());
                self.state.save(staged)
            });
        }
        if !is_read_only {
            filesystem::extend(&image, volume.record.capacity_bytes).map_err(at(&volume.data()))?;
        }
        drop(image);
        let export = Export::new(cluster, root.join("volumes").join(&volume.id).join("data"))?;
        staged.export = Some(export.clone());
        self.state.save(staged)?;
        let link = export.attach(is_read_only)?;
        staged.device = Some(link.clone());
        self.state.save(staged).map(|()| link)
    }

    /// Brings the image, its devices and its file system to the capacity that the controller has recorded, as far as that
    /// is possible now.
    fn grow(&self, volume: &Item, staged: &Staged, device: &Path) -> Outcome {
        let bytes = volume.record.capacity_bytes;
        if loops::size(device)? < bytes {
            match &staged.export {
                Some(export) => export.grow(bytes)?,
                None => {
                    // A change would take the image from a guest on another node.
                    if !staged.access.needs_handover() || volume.attachments()?.len() == 1 {
                        filesystem::extend(&self.open(volume, staged)?, bytes).map_err(at(&volume.data()))?;
                    }
                    loops::update_size(device)?;
                }
            }
        }
        staged.attached_read_only_device()?.iter().try_for_each(|device| loops::update_size(device))?;
        if staged.access.fs_type.is_some() { filesystem::grow(device, &staged.path) } else { Ok(()) }
    }

    pub fn unstage(&self, request: VolumeAtPath) -> Outcome<Empty> {
        let (id, path) =
            (required("volume_id", &request.volume_id)?, absolute("staging_target_path", &request.path)?);
        let _guard = self.calls.begin(id)?;
        if let Some(staged) = self.state.load(id)?.filter(|staged| staged.path == path) {
            self.tear_down(&staged)?;
        }
        if is_id(id) && self.state.load(id)?.is_none() {
            self.state.remove(id)?; // A kill may have interrupted the first write of the record.
            Keys::take_back_everywhere(&key_user(id))?;
        }
        Ok(Empty {})
    }

    fn tear_down(&self, staged: &Staged) -> Outcome {
        if let Some(target) = published(staged)?.first() {
            let (id, target) = (&staged.id, target.display());
            return Err(Status::failed_precondition(format!("{id} is still published at {target}")));
        }
        self.release(staged)?;
        let unmark =
            || self.catalog.find(Volumes, &staged.id)?.map_or(Ok(()), |it| it.unmark_staged(&self.name));
        // The mount may be dead. The mark then stays, and the controller tells how to remove it.
        if is_sole_writer(staged)
            && let Err(status) = unmark()
        {
            eprintln!("can't tell other nodes that {} is unstaged: {}", staged.id, status.message());
        }
        self.state.remove(&staged.id)
    }

    fn release(&self, staged: &Staged) -> Outcome {
        mounts::remove(&self.state.scratch(&staged.id))?;
        mounts::unmount_everywhere(&staged.path)?;
        staged.detach_devices()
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
        let _guard = self.calls.begin(id)?;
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
        let works = is_complete(&staged)? && !may_be_outdated(&staged)? && check_image(&staged).is_ok();
        if !works || self.check_not_fenced(&volume, &staged).is_err() {
            self.discard(&staged)?;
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
        // Not while staging: the orchestrator need not unstage after a failure of that, and the mark would stay.
        if is_sole_writer(&staged) {
            // In this order: the controller removes the attachment before it looks for the mark.
            volume.mark_staged(&self.name)?;
            self.check_not_fenced(&volume, &staged)?;
        }
        match (group.filter(|_| !is_read_only), staged.kind) {
            (None, _) => {}
            (Some(group), Kind::Image) => ownership::give_to(group, &staged.path, true)?,
            // Its files belong to the pods of all nodes.
            (Some(group), Kind::Directory) => ownership::give_to(group, &volume.data(), false)?,
        }
        staged.targets.insert(target.into(), is_read_only);
        self.state.save(&staged)?;
        // The orchestrator need not unpublish after a failure.
        self.bind(&volume, &mut staged, target, is_read_only).map(|()| Empty {}).inspect_err(|_| {
            let _ = self.unbind(id, target);
        })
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
        match staged.attached_read_only_device()? {
            Some(device) => Ok(device),
            None => loops::attach(&self.image_path(volume, &staged.access)?, true, |device| {
                staged.read_only_device = Some(device.into());
                self.state.save(staged)
            }),
        }
    }

    pub fn unpublish(&self, request: VolumeAtPath) -> Outcome<Empty> {
        let (id, target) =
            (required("volume_id", &request.volume_id)?, absolute("target_path", &request.path)?);
        let _guard = self.calls.begin(id)?;
        self.unbind(id, target).map(|()| Empty {})
    }

    /// Undoes [`Node::bind`], wherever that has stopped.
    fn unbind(&self, id: &str, target: &Path) -> Outcome {
        mounts::remove(target)?;
        let Some(mut staged) = self.state.load(id)? else { return Ok(()) };
        mounts::remove(&self.state.scratch(id))?;
        if staged.targets.remove(target).is_some() { self.state.save(&staged) } else { Ok(()) }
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
        let _guard = self.calls.begin(&request.volume_id)?;
        let staged = self.staged_at(&request.volume_id, &request.volume_path)?;
        let volume = self.catalog.get(Volumes, &staged.id)?;
        let bytes = volume.record.capacity_bytes;
        if !request::is_within(&request.capacity_range.unwrap_or_default(), bytes) {
            return Err(Status::out_of_range(format!(
                "the controller has given {} {bytes} bytes",
                volume.id
            )));
        }
        if let Some(device) = staged.attached_device()? {
            if staged.access.is_read_only() {
                return Err(Status::failed_precondition(format!("{} is staged read-only", volume.id)));
            }
            self.check_not_fenced(&volume, &staged)?;
            self.grow(&volume, &staged, &device)?;
            if loops::size(&device)? < bytes {
                return Err(Status::failed_precondition(match staged.export {
                    Some(_) => "this kernel can't grow a ublk device that is in use: restart the pod",
                    None => "the volume grows once it is attached to one node only",
                }));
            }
        }
        Ok(Capacity { bytes })
    }
}

/// Whether it is a directory that only this node may write to.
fn is_sole_writer(staged: &Staged) -> bool {
    staged.kind == Kind::Directory && !staged.access.is_multi_node() && !staged.access.is_read_only()
}

fn key_user(id: &str) -> String {
    format!("node-{id}")
}

/// A device that has handed its image over can read, but no longer write. So the next pod gets a new one.
fn may_be_outdated(staged: &Staged) -> Outcome<bool> {
    Ok(staged.access.needs_handover() && published(staged)?.is_empty())
}

/// Fails if the devices or the file system of an image exist, but only give errors.
fn check_image(staged: &Staged) -> Outcome {
    let Some(device) = staged.attached_device()? else { return Ok(()) };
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
    let mut devices = staged.attached_device()?.into_iter().chain(staged.attached_read_only_device()?);
    Ok(devices.any(|device| number(path).is_some_and(|at| number(&device) == Some(at))))
}

/// Not so after a reboot. The staging path is then a directory of the node, which no pod may get.
fn is_complete(staged: &Staged) -> Outcome<bool> {
    Ok(staged.kind == Kind::Directory
        || staged.attached_device()?.is_some()
            && (staged.access.fs_type.is_none() || mounts::is_mounted(&staged.path)?))
}

fn published(staged: &Staged) -> Outcome<Vec<&PathBuf>> {
    let mut mounted = Vec::new();
    for target in staged.targets.keys() {
        mounted.extend(mounts::is_mounted(target)?.then_some(target));
    }
    Ok(mounted)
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
