"""What users do through the APIs of Cinder and Glance, and what guests then find. tests/cinder.sh starts the services.

It runs in the test's directory. Arguments: the parts to run; the default is all.
"""

import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import compute
import glanceclient
from cinderclient import client
from cinderclient.contrib.noauth import CinderNoAuthPlugin
from keystoneauth1 import session

PROJECT = "0" * 32
POOL = "test@pcs1#pcs1"
# The directory of the volumes, on the administrator's mount.
FILES = Path("mnt/openstack")

login = CinderNoAuthPlugin("admin", PROJECT, "admin", "http://127.0.0.1:8776/v3")
cinder = client.Client("3.68", session=session.Session(login))
# Only a service may detach from an instance. Keystone's middleware makes this header of Nova's service token.
cinder_of_nova = client.Client("3.68", session=session.Session(login, additional_headers={"X-Service-Roles": "service"}))
glance = glanceclient.Client("2", "http://127.0.0.1:9292")
Guest = partial(compute.Guest, compute.start(Path("etc/nova.conf").resolve()), cinder_of_nova)


def run(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def admin(*words):
    return json.loads(run("pstorage", "-c", "pcs1", "--etc", "admin", "--json", *words))


def wait_until(what, is_so):
    deadline = time.monotonic() + 600
    while not is_so():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.5)


def settled(thing, status="available"):
    def is_at_rest():
        thing.get()
        return thing.status in ("available", "in-use") or thing.status.startswith("error")

    wait_until(thing, is_at_rest)
    assert thing.status == status, f"{thing} is {thing.status}, not {status}"
    return thing


def delete(*things):
    for thing in things:
        thing.delete()
        wait_until(f"the end of {thing}", lambda thing=thing: thing.id not in [each.id for each in thing.manager.list()])


def new_type(name, specs, backend="pcs1"):
    created = cinder.volume_types.create(name)
    created.set_keys({"volume_backend_name": backend, **{f"pstorage:{key}": value for key, value in specs.items()}})
    return created


def new_volume(size, volume_type="plain", status="available", **source):
    return settled(cinder.volumes.create(size, volume_type=volume_type, **source), status)


def write(volume, byte):
    with Guest(volume) as guest:
        guest.io(f"write -P {byte} 0 1M")
    return volume


def check(volume, byte, size):
    with Guest(volume) as guest:
        assert guest.gibibytes() == size, f"the guest has {guest.gibibytes()} GiB of {size}"
        guest.io(f"read -P {byte} 0 1M", f"read -P 0 {size * 1024 - 1}M 1M")


def path(volume):
    return f"/openstack/volume-{volume.id}"


def attributes(file):
    found = admin("get-attr", file)
    return found["replicas"], found.get("iops-limit")


def new_image(file, kind, size, byte):
    run("qemu-img", "create", "-f", kind, file, size)
    run("qemu-io", "-f", kind, "-c", f"write -P {byte} 0 1M", file)


def snapshots_and_clones():
    first = write(new_volume(1), 1)
    with Guest(first) as guest:
        assert os.listdir(guest.path.parent) == [guest.path.name], "the host sees only Cinder's directory"
        snapshot = settled(cinder.volume_snapshots.create(first.id, force=True))
        guest.io("write -P 2 0 1M")
        clone = new_volume(2, source_volid=first.id)
        restored = new_volume(3, snapshot_id=snapshot.id)
    first.revert_to_snapshot(snapshot)
    check(settled(first), 1, 1)
    delete(settled(snapshot), first)
    check(clone, 2, 2)
    check(restored, 1, 3)
    delete(clone, restored)


def images():
    new_image("image", "qcow2", "100M", 3)
    image = glance.images.create(name="small", disk_format="qcow2", container_format="bare", visibility="public")
    with open("image", "rb") as data:
        glance.images.upload(image.id, data)
    volume = new_volume(2, imageRef=image.id)
    assert admin("volume", "list", path(volume))["totals"]["provisioned_bytes"] == 2 << 30
    check(volume, 3, 2)
    uploaded = write(volume, 4).upload_to_image(False, "copy", "bare", "qcow2", "public", False)[1]
    settled(volume).reimage(image.id)
    check(settled(volume), 3, 2)
    copy = new_volume(3, imageRef=uploaded["os-volume_upload_image"]["image_id"])
    check(copy, 4, 3)
    # A guest may keep an image at the start of its disk.
    with Guest(volume) as guest:
        guest.io("write -s image 0 2M")
    uploaded = volume.upload_to_image(False, "nested", "bare", "qcow2", "public", False)[1]
    settled(volume)
    Path("nested").write_bytes(b"".join(glance.images.data(uploaded["os-volume_upload_image"]["image_id"])))
    run("qemu-img", "compare", "-f", "qcow2", "-F", "raw", "nested", f"mnt{path(volume)}")
    delete(volume, copy)


def backups():
    volume = write(new_volume(1), 5)
    with Guest(volume):
        backup = settled(cinder.backups.create(volume.id, force=True))
    restored = new_volume(2, backup_id=backup.id)
    check(restored, 5, 2)
    delete(settled(backup), volume, restored)


def interrupted_copies():
    attached = write(new_volume(1), 6)
    deleted = new_volume(1)
    for volume in attached, deleted:
        os.truncate(f"mnt{path(volume)}", (1 << 20) + 1)
    check(attached, 6, 1)
    delete(attached, deleted)


def discard():
    volume = new_volume(1)
    with Guest(volume) as guest:
        guest.io("write -P 7 0 1M", "discard 0 1G", "read -P 0 0 1M")
    wait_until("free space", lambda: admin("volume", "list", path(volume))["totals"]["used_bytes"] < 1 << 20)
    delete(volume)


def growing():
    volume = new_volume(1)
    cinder.volumes.extend(volume, 2)
    with Guest(settled(volume)) as guest:
        assert guest.gibibytes() == 2
        cinder.volumes.extend(volume, 3)
        assert settled(volume, "in-use").size == 3
        guest.await_event()
        guest.extend()
        guest.io("write -P 8 0 1M", "write 3071M 1M")
        # Nova misses this one.
        cinder.volumes.extend(volume, 4)
        guest.await_event()
    check(volume, 8, 4)
    # Nobody would grow the file of another program.
    with open(f"mnt{path(volume)}", "r+b"):
        cinder.volumes.extend(volume, 5)
        assert settled(volume, "error_extending").size == 4
    delete(volume)


def types():
    qos = cinder.qos_specs.create("slow", {"consumer": "back-end", "total_iops_sec": "300"})
    cinder.qos_specs.associate(qos, new_type("slow", {}).id)
    new_type("impossible", {"replicas": "2:1", "iops-limit": "7", "encoding": "8+3"})
    new_type("misspelt", {"replica": "2"})
    volume = write(new_volume(1, "gold"), 9)
    assert attributes(path(volume)) == ("2:1", 5000)
    snapshot = settled(cinder.volume_snapshots.create(volume.id))
    with Guest(volume):
        for name, result, limit in ("plain", "plain", None), ("slow", "slow", 300), ("impossible", "slow", 300), ("misspelt", "slow", 300):
            volume.retype(name, "never")
            assert (settled(volume, "in-use").volume_type, attributes(path(volume))) == (result, ("1:1", limit)), name
    restored = new_volume(1, "slow", snapshot_id=snapshot.id)
    clone = new_volume(1, "gold", source_volid=volume.id)
    volume.revert_to_snapshot(snapshot)
    assert [attributes(path(settled(each))) for each in (restored, clone, volume)] == [("1:1", 300), ("2:1", 5000), ("1:1", 300)]
    check(volume, 9, 1)
    delete(settled(snapshot), volume, restored, clone, new_volume(1, "impossible", "error"))


def existing_files():
    def manage(name, status="available"):
        return settled(cinder.volumes.manage(POOL, {"source-name": name}, volume_type="gold"), status)

    def listed():
        return {each.reference["source-name"]: each.safe_to_manage for each in cinder.volumes.list_manageable(POOL)}

    (FILES / "import").mkdir()
    new_image(FILES / "import/web.raw", "raw", "1500M", 10)
    new_image(FILES / "import/web.qcow2", "qcow2", "1G", 10)
    (FILES / "link").symlink_to("import/web.raw")
    assert listed() == {"import/web.raw": True, "import/web.qcow2": False}
    with open(FILES / "import/web.raw", "r+b"):
        delete(manage("import/web.raw", "error"))
    os.link(FILES / "import/web.raw", FILES / "hard-link")
    volume = manage("import/web.raw")
    assert volume.size == 2 and attributes("/openstack/import/web.raw") == ("2:1", 5000) and not any(listed().values())
    snapshot = settled(cinder.volume_snapshots.create(volume.id))
    restored = new_volume(2, "gold", snapshot_id=snapshot.id)
    taken = ["import/web.raw", "import//web.raw", "link", "hard-link"]
    for name in *taken, "../other-tenant", "/other-tenant", "import", "missing", "import/web.qcow2":
        delete(manage(name, "error"))
    (FILES / "hard-link").unlink()
    check(volume, 10, 2)
    cinder.volumes.unmanage(restored)
    wait_until("unmanage", lambda: listed()[f"volume-{restored.id}"])
    again = manage(f"volume-{restored.id}")
    check(again, 10, 2)
    delete(snapshot, again)

    # The target of a migration inherits provider_location, and must still get a file of its own.
    volume.retype("confined", "on-demand")
    wait_until("the migration", lambda: cinder.volumes.get(volume.id).migration_status in ("success", "error"))
    assert settled(volume).volume_type == "confined"
    assert [is_free for name, is_free in listed().items() if name.startswith("volume-")] == [False]
    check(volume, 10, 2)
    delete(volume)
    wait_until("the end of the former file", lambda: os.listdir(FILES / "import") == ["web.qcow2"])
    run("rm", "-r", FILES / "import", FILES / "link")


def a_confined_key():
    new_type("refused", {"replicas": "2"}, "confined")
    delete(new_volume(1, "refused", "error"))
    volume = write(new_volume(1, "confined"), 11)
    clone = new_volume(2, "confined", source_volid=volume.id)
    check(clone, 11, 2)
    admin("snapshot", "create", path(volume), "by-administrator")
    volume.delete()
    settled(volume)
    admin("snapshot", "delete", "-y", path(volume), "by-administrator")
    # A driver that can't reach the cluster must not take that for a volume that is gone.
    os.rename("cinder/confined", "cinder/away")
    volume.delete()
    settled(volume, "error_deleting")
    os.rename("cinder/away", "cinder/confined")
    volume.reset_state("available")
    delete(volume, clone)


wait_until("both backends", lambda: len(cinder.pools.list()) == 2)
assert Path("/proc/mounts").read_text().count(f" {Path.cwd()}/cinder/mnt/") == 1, "the driver mounts when it starts"
new_type("plain", {})
new_type("gold", {"replicas": "2:1", "iops-limit": "5000"})
new_type("confined", {}, "confined")
for part in snapshots_and_clones, images, backups, interrupted_copies, discard, growing, types, existing_files, a_confined_key:
    if part.__name__ in (sys.argv[1:] or [part.__name__]):
        part()
        wait_until("an empty directory", lambda: not os.listdir(FILES))
        print("ok:", part.__name__.replace("_", " "), flush=True)
