"""Attaches a volume with OpenStack's own library, as Cinder and then Nova do.

Arguments: the share (MDS:/CLUSTER:PASSWORD), and a directory for mount points and the cache.
"""

import os
import subprocess
import sys

from os_brick import initiator
from os_brick.initiator import connector
from os_brick.remotefs import remotefs
from oslo_concurrency import processutils

share, top = sys.argv[1:]


def execute(*words, run_as_root=False, root_helper=None, **options):
    """Runs the library's commands directly: this is root already, and there is no privsep daemon."""
    return processutils.execute(*words, **options)


cinder = remotefs.VZStorageRemoteFSClient(
    "vzstorage", None, execute=execute, vzstorage_mount_point_base=f"{top}/cinder"
)
for _ in range(2):
    cinder.mount(share, ["-l", "/var/log/vstorage/bare/cinder.log.gz"])
with open(f"{cinder.get_mount_point(share)}/volume-1", "w") as volume:
    volume.write("written by Cinder")

nova = connector.InitiatorConnector.factory(
    initiator.VZSTORAGE, None, execute=execute, vzstorage_mount_point_base=f"{top}/nova"
)
options = f"-u daemon -g daemon -m 0770 -l /var/log/vstorage/bare/nova.log.gz -C {top}/cache -v -R 16"
volume = {"export": share, "name": "volume-1", "options": options}
device = nova.connect_volume(volume)
with open(device["path"]) as attached:
    print("Nova reads:", attached.read())
print("mode:", oct(os.stat(device["path"]).st_mode))
nova.disconnect_volume(volume, device)

for mount in cinder.get_mount_point(share), os.path.dirname(device["path"]):
    subprocess.run(["umount", mount], check=True)
