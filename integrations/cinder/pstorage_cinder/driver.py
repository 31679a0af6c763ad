"""Cinder's calls. Nova attaches the volumes with its own driver `vzstorage`, as raw files on a mount."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cinder import exception  # type: ignore[import-not-found]
from cinder.volume import configuration, driver  # type: ignore[import-not-found]
from oslo_config import cfg  # type: ignore[import-not-found]

from .cluster import Cluster, ClusterError

GIB = 1 << 30

OPTIONS = [
    cfg.StrOpt("pstorage_cluster", help="Name of the cluster."),
    cfg.StrOpt("pstorage_etc", default="$state_path/pstorage", help="Directory with Cinder's own key of the cluster."),
    cfg.StrOpt(
        "pstorage_mount_point_base",
        default="$state_path/mnt",
        help="Where Cinder mounts the cluster to copy images and backups.",
    ),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)


class PStorageDriver(driver.BaseVD):  # type: ignore[misc]
    """Thin raw volumes, with the cluster's own snapshots and clones. Cinder's base class copies images."""

    VERSION = "0.8.0"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)

    @staticmethod
    def get_driver_options() -> list[Any]:
        return OPTIONS

    @contextmanager
    def _cluster(self) -> Iterator[Cluster]:
        try:
            yield Cluster(self.configuration.pstorage_cluster, self.configuration.pstorage_etc)
        except ClusterError as error:
            raise exception.VolumeBackendAPIException(data=str(error)) from error

    def check_for_setup_error(self) -> None:
        if not self.configuration.pstorage_cluster:
            raise exception.InvalidConfigurationValue(option="pstorage_cluster", value="")
        self._update_volume_stats()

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
            # One host at a time can write, and Nova's driver can't grow an attached volume.
            "multiattach": False,
            "online_extend_support": False,
        }

    def create_volume(self, volume: Any) -> None:
        with self._cluster() as cluster:
            cluster.create(volume.name, volume.size)

    def extend_volume(self, volume: Any, new_size: int) -> None:
        with self._cluster() as cluster:
            cluster.grow(volume.name, new_size)

    def delete_volume(self, volume: Any) -> None:
        with self._cluster() as cluster:
            # An administrator's snapshots: Cinder deletes its own first.
            if cluster.snapshots(volume.name):
                raise exception.VolumeIsBusy(volume_name=volume.name)
            cluster.delete(volume.name)

    def create_cloned_volume(self, volume: Any, src_vref: Any) -> None:
        with self._cluster() as cluster:
            cluster.clone(src_vref.name, None, volume.name, volume.size)

    def create_volume_from_snapshot(self, volume: Any, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.clone(snapshot.volume_name, snapshot.name, volume.name, volume.size)

    def create_snapshot(self, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.create_snapshot(snapshot.volume_name, snapshot.name)

    def delete_snapshot(self, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.delete_snapshot(snapshot.volume_name, snapshot.name)

    def revert_to_snapshot(self, context: Any, volume: Any, snapshot: Any) -> None:
        with self._cluster() as cluster:
            cluster.roll_back(volume.name, snapshot.name, volume.size)

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        """A rollback happens completely or not at all."""
        return False

    def initialize_connection(self, volume: Any, connector: Any) -> dict[str, Any]:
        """The share has no password: each host has its own key, which confines it to the directory of the volumes."""
        return {
            "driver_volume_type": "vzstorage",
            "mount_point_base": self.configuration.pstorage_mount_point_base,
            "data": {"export": self.configuration.pstorage_cluster, "name": volume.name, "format": "raw"},
        }

    def terminate_connection(self, volume: Any, connector: Any, **kwargs: Any) -> None:
        """The host's lease ends when its guest closes the file."""

    def create_export(self, context: Any, volume: Any, connector: Any) -> None:
        """Every host with a key sees all volumes."""

    def ensure_export(self, context: Any, volume: Any) -> None:
        """See `create_export`."""

    def remove_export(self, context: Any, volume: Any) -> None:
        """See `create_export`."""
