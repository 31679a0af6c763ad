"""The images of the test as one archive in Docker's format, made of this machine's programs and their libraries."""

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile

# What the driver's Containerfile installs.
OF_DRIVER = ["pstorage", "pstorage-csi", "losetup", "mount", "blkid", "mkfs.ext4", "e2fsck", "resize2fs"]


def add(archive, name, data):
    entry = tarfile.TarInfo(name)
    entry.size = len(data)
    archive.addfile(entry, io.BytesIO(data))


def layer(files, links=()):
    stored = io.BytesIO()
    with tarfile.open(fileobj=stored, mode="w", dereference=True) as archive:
        for name, path in files.items():
            archive.add(os.path.realpath(path), name)
        for name, target in links:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            archive.addfile(entry)
    return stored.getvalue()


def output(*words):
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


def write(path, driver_names, idle_names):
    """An idle image is busybox, and ignores its arguments."""
    programs = {f"usr/bin/{name}": shutil.which(name) for name in OF_DRIVER}
    libraries = {library[1:]: library for library in re.findall(r"(/\S+) \(0x", output("ldd", *programs.values()))}
    driver = layer({**programs, **libraries, "etc/mke2fs.conf": "/etc/mke2fs.conf"})
    busybox = "/tools/debian/bin/busybox"
    applets = [(f"bin/{name}", "busybox") for name in output(busybox, "--list").split() if name != "busybox"]
    idle = ["/bin/sh", "-c", "trap exit TERM; sleep 86400 & wait", "idle"]
    images = [(driver_names, driver, ["pstorage-csi"]), (idle_names, layer({"bin/busybox": busybox}, applets), idle)]
    architecture = output("dpkg", "--print-architecture").strip()
    with tarfile.open(path, "w") as archive:
        manifest = []
        for names, data, entrypoint in images:
            digest = hashlib.sha256(data).hexdigest()
            config = {
                "architecture": architecture,
                "os": "linux",
                "config": {"Entrypoint": entrypoint, "Env": ["PATH=/usr/bin:/bin"]},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            }
            add(archive, f"{digest}/layer.tar", data)
            add(archive, f"{digest}.json", json.dumps(config).encode())
            manifest.append({"Config": f"{digest}.json", "RepoTags": names, "Layers": [f"{digest}/layer.tar"]})
        add(archive, "manifest.json", json.dumps(manifest).encode())
