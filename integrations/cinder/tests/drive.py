"""Calls the driver as Cinder's volume manager does, and attaches as Nova does. tests/cinder.sh makes the cluster.

Argument: a directory, with Cinder's key in `cinder`.
"""

import os
import subprocess
import sys
import uuid

from cinder import context, exception, objects
from cinder.common import config  # noqa: F401
from cinder.volume import configuration
from os_brick import initiator
from os_brick.initiator import connector
from oslo_concurrency import processutils
from oslo_config import cfg

objects.register_all()
from cinder.volume.driver import volume_opts
from pstorage_cinder.driver import PStorageDriver

top = sys.argv[1]
GIB = 1 << 30
admin = context.get_admin_context()
cfg.CONF([], project="cinder", default_config_files=[])
cfg.CONF.set_override("state_path", top)


def new_driver(name, **settings):
    driver = PStorageDriver(configuration=configuration.Configuration(volume_opts, config_group=name))
    for key, value in settings.items():
        cfg.CONF.set_override(key, value, group=name)
    driver.do_setup(admin)
    return driver


def new_volume(size):
    return objects.Volume(admin, id=str(uuid.uuid4()), _name_id=None, size=size)


def new_snapshot(volume):
    return objects.Snapshot(admin, id=str(uuid.uuid4()), volume=volume, volume_id=volume.id)


def execute(*words, run_as_root=False, root_helper=None, **options):
    """Runs the library's commands directly: this is root already, and there is no privsep daemon."""
    return processutils.execute(*words, **options)


def attach(volume):
    info = driver.initialize_connection(volume, {})
    assert (info["driver_volume_type"], info["data"]["format"]) == ("vzstorage", "raw")
    nova = connector.InitiatorConnector.factory(initiator.VZSTORAGE, None, execute=execute, conn=info)
    return nova.connect_volume({**info["data"], "options": f"-u daemon -g daemon -m 0770 -l {top}/nova.log"})["path"]


def write(volume, data):
    with open(attach(volume), "r+b", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def contents(volume):
    with open(attach(volume), "rb") as file:
        return file.read(6), os.fstat(file.fileno()).st_size // GIB


def refused(error, call, *arguments):
    try:
        call(*arguments)
    except error as raised:
        return str(raised)
    raise AssertionError(f"{call.__name__} has not raised {error.__name__}")


refused(exception.InvalidConfigurationValue, new_driver("unnamed").check_for_setup_error)
driver = new_driver("pcs", pstorage_cluster="pcs1", pstorage_etc=f"{top}/cinder")
driver.check_for_setup_error()

first = new_volume(1)
for _ in range(2):
    driver.create_volume(first)
write(first, b"first!")
assert os.listdir(os.path.dirname(attach(first))) == [first.name], "the host sees only Cinder's directory"
snapshot = new_snapshot(first)
with open(attach(first), "r+b", buffering=0) as guest:
    driver.create_snapshot(snapshot)
    guest.write(b"second")
    os.fsync(guest.fileno())
    clone, restored = new_volume(2), new_volume(3)
    driver.create_cloned_volume(clone, first)
    driver.create_volume_from_snapshot(restored, snapshot)
    refused(exception.VolumeBackendAPIException, driver.revert_to_snapshot, admin, first, snapshot)
assert [contents(volume) for volume in (first, clone, restored)] == [(b"second", 1), (b"second", 2), (b"first!", 3)]

driver.extend_volume(first, 4)
first.size = 4
assert contents(first) == (b"second", 4)
driver.revert_to_snapshot(admin, first, snapshot)
assert contents(first) == (b"first!", 4)
stats = driver.get_volume_stats(refresh=True)
assert (stats["total_volumes"], stats["provisioned_capacity_gb"]) == (3, 9), stats
assert 0 < stats["free_capacity_gb"] <= stats["total_capacity_gb"], stats

# A driver that can't reach the cluster must not take that for a volume that is gone.
keyless = new_driver("keyless", pstorage_cluster="pcs1", pstorage_etc=f"{top}/nowhere")
refused(exception.VolumeBackendAPIException, keyless.delete_volume, clone)
refused(exception.VolumeIsBusy, driver.delete_volume, first)
for _ in range(2):
    driver.delete_snapshot(snapshot)
    driver.delete_volume(first)
assert contents(restored) == (b"first!", 3)
mount = os.path.dirname(attach(clone))
for volume in (clone, restored):
    driver.delete_volume(volume)
assert driver.get_volume_stats(refresh=True)["total_volumes"] == 0
subprocess.run(["umount", mount], check=True)
