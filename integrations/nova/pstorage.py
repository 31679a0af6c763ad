"""Nova's libvirt driver, which can also grow the attached volumes of pstorage (docs/admin-guide/openstack.md).

Nova loads drivers only from its own package, so this file is installed as nova/virt/pstorage.py.
"""

from typing import Any

from nova.virt.libvirt import driver  # type: ignore[import-not-found]
from nova.virt.libvirt.volume import vzstorage  # type: ignore[import-not-found]


class VolumeDriver(vzstorage.LibvirtVZStorageVolumeDriver):  # type: ignore[misc]
    def extend_volume(self, connection_info: Any, instance: Any, requested_size: int) -> int:
        """There is no device to rescan. Nova passes the result to QEMU, which has the lease and grows the file."""
        return requested_size


class LibvirtDriver(driver.LibvirtDriver):  # type: ignore[misc]
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        driver.VOLUME_DRIVERS["vzstorage"] = f"{__name__}.{VolumeDriver.__name__}"
        super().__init__(*args, **kwargs)
