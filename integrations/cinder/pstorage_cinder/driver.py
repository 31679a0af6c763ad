"""Cinder's calls. Nova attaches the volumes with its own driver `vzstorage`, as raw files on a mount."""

import logging
import posixpath
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cinder import context as contexts  # type: ignore[import-not-found]
from cinder import exception, objects
from cinder.image import image_utils  # type: ignore[import-not-found]
from cinder.volume import (  # type: ignore[import-not-found]
    configuration,
    driver,
    volume_types,
    volume_utils,
)
from oslo_concurrency import processutils  # type: ignore[import-not-found]
from oslo_config import cfg  # type: ignore[import-not-found]

from . import attributes
from .cluster import GIB, Cluster, ClusterError, File, InUseError, MissingError

LOG = logging.getLogger(__name__)

# Guests get every volume as a raw disk.
OTHER_FORMATS = (".qcow2", ".qcow", ".qed", ".vmdk", ".vdi", ".vhd", ".vhdx")

OPTIONS = [
    cfg.StrOpt("pstorage_cluster", help="Name of the cluster."),
    cfg.StrOpt("pstorage_etc", default="$state_path/pstorage", help="Directory with Cinder's own key of the cluster."),
    cfg.StrOpt("pstorage_directory", default="/", help="Directory of the volumes, as Cinder's own key sees it."),
    cfg.BoolOpt(
        "pstorage_online_extend",
        default=True,
        help="Allow attached volumes to grow. Guests see that at once if Nova runs pstorage.LibvirtDriver.",
    ),
    cfg.StrOpt(
        "pstorage_mount_point_base",
        default="$state_path/mnt",
        help="Where Cinder mounts the cluster to copy images and backups.",
    ),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)


def attributes_of(type_id: str | None) -> dict[str, str]:
    if type_id is None:
        return {}
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    qos_specs = qos["specs"] if qos and qos["consumer"] != "front-end" else {}
    try:
        return attributes.of_type(volume_types.get_volume_type_extra_specs(type_id), qos_specs)
    except attributes.UnknownSpecError as error:
        raise exception.InvalidVolumeType(reason=str(error)) from error


def has_guest(volume: Any) -> bool:
    return any(each.instance_uuid and each.attach_status == "attached" for each in volume.volume_attachment)


def why_unfit(file: File) -> str | None:
    """Why a file can't become a volume now."""
    if file.hosts:
        return f"it is in use on {', '.join(file.hosts)}"
    if file.name.lower().endswith(OTHER_FORMATS) or not file.has_volume_size:
        return "by its name or size it is no raw image: convert it with qemu-img"
    return None


class PStorageDriver(driver.BaseVD):  # type: ignore[misc]
    """Thin raw volumes, with the cluster's own snapshots and clones."""

    VERSION = "0.10.0"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        self._directory = "/"
        self._managing = threading.Lock()

    def do_setup(self, context: Any) -> None:
        self._directory = posixpath.normpath("/" + self.configuration.pstorage_directory.lstrip("/"))

    @staticmethod
    def get_driver_options() -> list[Any]:
        return OPTIONS

    @contextmanager
    def _cluster(self) -> Iterator[Cluster]:
        try:
            yield Cluster(self.configuration.pstorage_cluster, self.configuration.pstorage_etc, self._directory)
        except ClusterError as error:
            raise exception.VolumeBackendAPIException(data=str(error)) from error

    def _location(self, volume: Any, name: str) -> str:
        """The `provider_location` of a volume that `manage_existing` has taken over. Its file keeps its name.

        Cinder copies this field to the target of a migration and to cached images. It names its volume, so that those
        copies do not get the same file.
        """
        return f"pstorage:{self.configuration.pstorage_cluster}:{volume.name}:{name}"

    def _file(self, volume: Any) -> str:
        location: str = getattr(volume, "provider_location", None) or ""
        prefix = self._location(volume, "")
        return location.removeprefix(prefix) if location.startswith(prefix) else str(volume.name)

    def _apply_type(self, cluster: Cluster, volume: Any) -> None:
        cluster.set_attributes(self._file(volume), attributes_of(volume.volume_type_id))

    def check_for_setup_error(self) -> None:
        if not self.configuration.pstorage_cluster:
            raise exception.InvalidConfigurationValue(option="pstorage_cluster", value="")
        self._update_volume_stats()
        self._mount()

    def _mount(self) -> None:
        """Mounts ahead of the first copy, so that the log shows at once if this host can't."""
        connection = self._connection("")
        connector = volume_utils.brick_get_connector(connection["driver_volume_type"], conn=connection)
        try:
            connector.connect_volume(connection["data"])
        except (OSError, processutils.ProcessExecutionError) as error:
            # Only copies need the mount.
            LOG.warning("Can't mount the cluster. The next copy of an image or a backup will try again: %s", error)

    def _update_volume_stats(self) -> None:
        with self._cluster() as cluster:
            space = cluster.space()
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or cluster.name,
            "vendor_name": "pstorage",
            "driver_version": self.VERSION,
            "storage_protocol": "vzstorage",
            "total_capacity_gb": round(space.capacity_bytes / GIB, 2),
            "free_capacity_gb": round(space.available_bytes / GIB, 2),
            "provisioned_capacity_gb": round(space.provisioned_bytes / GIB, 2),
            "total_volumes": space.volumes,
            "reserved_percentage": self.configuration.safe_get("reserved_percentage"),
            "max_over_subscription_ratio": self.configuration.safe_get("max_over_subscription_ratio"),
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "sparse_copy_volume": True,
            # One host at a time can write.
            "multiattach": False,
            "online_extend_support": self.configuration.pstorage_online_extend,
            "QoS_support": True,
        }

    def create_volume(self, volume: Any) -> None:
        with self._cluster() as cluster:
            cluster.create(self._file(volume), volume.size)
            self._apply_type(cluster, volume)

    def extend_volume(self, volume: Any, new_size: int) -> None:
        with self._cluster() as cluster:
            try:
                cluster.grow(self._file(volume), new_size)
            except InUseError:
                # The guest's QEMU has the lease. Cinder tells Nova the new size, and Nova has QEMU grow the file.
                if not has_guest(volume):
                    raise

    def retype(self, context: Any, volume: Any, new_type: Any, diff: Any, host: Any) -> bool:
        """The cluster moves the data in the background, also under a running guest."""
        with self._cluster() as cluster:
            try:
                cluster.set_attributes(self._file(volume), attributes_of(new_type["id"]))
            except ClusterError:
                # The cluster may have taken some of the attributes before it refused one.
                self._apply_type(cluster, volume)
                raise
        return True

    def _owners(self, files: list[File]) -> dict[int, str]:
        """The id of each file's volume, by the id of the file, which its hard links share.

        The volumes of all backends count, because several can share the directory.
        """
        by_name = {self._file(volume): volume.id for volume in objects.VolumeList.get_all(contexts.get_admin_context())}
        return {file.id: by_name[file.name] for file in files if file.name in by_name}

    def _unmanaged(self, cluster: Cluster, reference: Any) -> File:
        def invalid(reason: str) -> Any:
            return exception.ManageExistingInvalidReference(existing_ref=reference, reason=reason)

        name = reference.get("source-name") if isinstance(reference, dict) else None
        # Each file has one name here, so that no two volumes get it. Dots and '@' also lead to snapshots and the trash.
        if not isinstance(name, str) or "@" in name or any(part[:1] in ("", ".") for part in name.split("/")):
            raise invalid("source-name must be a path relative to the directory of the volumes, such as import/web1.raw")
        try:
            file = cluster.file(name)
        except MissingError as error:
            raise invalid(str(error)) from error
        if file.id in self._owners([file, *cluster.files()]):
            raise exception.ManageExistingAlreadyManaged(volume_ref=name)
        if reason := why_unfit(file):
            raise invalid(reason)
        return file

    def manage_existing_get_size(self, volume: Any, existing_ref: Any) -> int:
        with self._cluster() as cluster:
            return self._unmanaged(cluster, existing_ref).gibibytes

    def manage_existing(self, volume: Any, existing_ref: Any) -> dict[str, str]:
        with self._managing, self._cluster() as cluster:
            file = self._unmanaged(cluster, existing_ref)
            cluster.set_attributes(file.name, attributes_of(volume.volume_type_id))
            cluster.grow(file.name, file.gibibytes)
            # Saved under the lock, so that a second request for the file finds its owner.
            volume.provider_location = self._location(volume, file.name)
            volume.save()
        return {"provider_location": volume.provider_location}

    def unmanage(self, volume: Any) -> None:
        """The file stays as it is."""

    def get_manageable_volumes(
        self, cinder_volumes: Any, marker: Any, limit: int, offset: int, sort_keys: list[str], sort_dirs: list[str]
    ) -> Any:
        with self._cluster() as cluster:
            files = cluster.files()
        owners = self._owners(files)

        def entry(file: File) -> dict[str, Any]:
            reason = "it is managed already" if file.id in owners else why_unfit(file)
            return {
                "reference": {"source-name": file.name},
                "size": file.gibibytes,
                "safe_to_manage": reason is None,
                "reason_not_safe": reason,
                "cinder_id": owners.get(file.id),
                "extra_info": None,
            }

        entries = [entry(file) for file in files]
        return volume_utils.paginate_entries_list(entries, marker, limit, offset, sort_keys, sort_dirs)

    def delete_volume(self, volume: Any) -> None:
        with self._cluster() as cluster:
            # An administrator's snapshots: Cinder deletes its own first.
            if cluster.snapshots(self._file(volume)):
                raise exception.VolumeIsBusy(volume_name=volume.name)
            cluster.delete(self._file(volume))

    def create_cloned_volume(self, volume: Any, src_vref: Any) -> None:
        with self._cluster() as cluster:
            cluster.clone(self._file(src_vref), None, self._file(volume), volume.size)
            self._apply_type(cluster, volume)

    def create_volume_from_snapshot(self, volume: Any, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.clone(self._file(snapshot.volume), snapshot.name, self._file(volume), volume.size)
            self._apply_type(cluster, volume)

    def create_snapshot(self, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.create_snapshot(self._file(snapshot.volume), snapshot.name)

    def delete_snapshot(self, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.delete_snapshot(self._file(snapshot.volume), snapshot.name)

    def revert_to_snapshot(self, context: Any, volume: Any, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.roll_back(self._file(volume), snapshot.name, volume.size)

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        """A rollback happens completely or not at all."""
        return False

    def copy_volume_to_image(self, context: Any, volume: Any, image_service: Any, image_meta: Any) -> None:
        """Converts from raw. The base class guesses the format from the first bytes, which are the guest's data."""
        disk_format = image_meta["disk_format"]
        if disk_format == "raw":
            super().copy_volume_to_image(context, volume, image_service, image_meta)
            return
        image_utils.check_image_conversion_disable(disk_format, "raw", image_meta["id"], upload=True)
        with image_utils.temporary_file(prefix="vol_upload_") as image:
            with self._attached(context, volume) as path:
                info = image_utils.qemu_img_info(path, img_format="raw")
                qemu_format = image_utils.fixup_disk_format(disk_format)
                image_utils.convert_image(path, image, qemu_format, src_format="raw", compress=True, data=info)
            volume_utils.upload_volume(context, image_service, image_meta, image, volume, volume_format=disk_format)

    @contextmanager
    def _attached(self, context: Any, volume: Any) -> Iterator[str]:
        """The volume's path on Cinder's own mount, for reading."""
        host = volume_utils.brick_get_connector_properties(multipath=False, enforce_multipath=False)
        attachment, volume = self._attach_volume(context, volume, host)
        try:
            yield attachment["device"]["path"]
        finally:
            self._detach_volume(context, attachment, volume, host, force=True, ignore_errors=True)

    def initialize_connection(self, volume: Any, connector: Any) -> dict[str, Any]:
        # A service may have been killed before `terminate_connection`.
        self.extend_volume(volume, volume.size)
        return self._connection(self._file(volume))

    def _connection(self, name: str) -> dict[str, Any]:
        """The share has no password: each host has its own key, which confines it to the directory of the volumes."""
        return {
            "driver_volume_type": "vzstorage",
            "mount_point_base": self.configuration.pstorage_mount_point_base,
            "data": {
                "export": self.configuration.pstorage_cluster,
                "name": name,
                "format": "raw",
                "discard": True,
                # os-brick looks for the mount and makes it without a lock. Nova has a lock, and its own options.
                "options": "--if-needed",
            },
        }

    def terminate_connection(self, volume: Any, connector: Any, **kwargs: Any) -> None:
        """Gives the file its size again: Cinder truncates it to write an image, a backup or a migrated volume.

        The host's lease ends when it closes the file.
        """
        try:
            self.extend_volume(volume, volume.size)
        except exception.VolumeBackendAPIException as error:
            # Detaching must work without the cluster.
            LOG.warning("The size of %s will be checked when it is next attached: %s", volume.name, error)

    def create_export(self, context: Any, volume: Any, connector: Any) -> None:
        """Every host with a key sees all volumes."""

    def ensure_export(self, context: Any, volume: Any) -> None:
        """See `create_export`."""

    def remove_export(self, context: Any, volume: Any) -> None:
        """See `create_export`."""
