"""A compute host: Nova's libvirt driver attaches and grows volumes, and QEMU's storage daemon holds them.

This file stands in for what lies around and between them: Nova's API, its compute manager, and libvirt.
"""

import json
import queue
import subprocess
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock

EVENTS = queue.Queue()


class Events(BaseHTTPRequestHandler):
    def do_POST(self):
        events = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["events"]
        for event in events:
            EVENTS.put(event)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"events": [{**event, "code": 200} for event in events]}).encode())

    def log_message(self, *_):
        pass


def start(settings):
    """Returns the driver that nova-compute would load."""
    sys.modules["libvirt"] = mock.MagicMock(libvirtError=ChildProcessError)
    from nova import monkey_patch

    monkey_patch.patch("threading")
    import os_brick
    from nova import conf, objects, virt

    objects.register_all()
    from nova.virt import driver

    conf.CONF(["--config-file", str(settings)], project="nova")
    os_brick.setup(conf.CONF)
    virt.__path__.append(str(Path(__file__).parents[2] / "nova"))
    threading.Thread(target=HTTPServer(("127.0.0.1", 8774), Events).serve_forever, daemon=True).start()
    return driver.load_compute_driver(None)


class Guest:
    """Has a volume from `with` to its end."""

    def __init__(self, nova, cinder, volume):
        self.nova = nova
        self.cinder = cinder
        self.volume = volume
        self.uuid = str(uuid.uuid4())
        self.url = f"nbd+unix:///disk?socket={self.uuid}"

    def __enter__(self):
        self.attachment = self.cinder.attachments.create(self.volume.id, {"host": "compute"}, self.uuid)
        data = self.attachment["connection_info"]
        self.info = {"driver_volume_type": data["driver_volume_type"], "data": data, "serial": self.volume.id}
        volumes = self.nova._get_volume_driver(self.info)
        volumes.connect_volume(self.info, None)
        with mock.patch.object(self.nova._host, "find_secret", return_value=None):
            disk = volumes.get_config(self.info, {"type": "disk", "dev": "vdb", "bus": "virtio"})
        self.path = Path(disk.source_path)
        words = f"""qemu-storage-daemon --chardev stdio,id=qmp --monitor chardev=qmp --nbd-server addr.type=unix,addr.path={self.uuid}
            --blockdev {disk.driver_format},node-name=disk,discard={disk.driver_discard or "ignore"},cache.direct=on,file.driver=file,file.filename={self.path}"""
        self.qemu = subprocess.Popen(words.split(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.ask("qmp_capabilities")
        self.cinder.attachments.complete(self.attachment["id"])
        return self

    def __exit__(self, *_):
        self.qemu.terminate()
        self.qemu.communicate()
        self.cinder.attachments.delete(self.attachment["id"])

    def ask(self, command, **arguments):
        print(json.dumps({"execute": command, "arguments": arguments}), file=self.qemu.stdin, flush=True)
        for answer in map(json.loads, self.qemu.stdout):
            assert "error" not in answer, answer
            if "return" in answer:
                return answer["return"]
        raise AssertionError("QEMU has exited")

    def io(self, *commands):
        """Commands of qemu-io. The export ends after them, because it would keep the disk from growing."""
        self.ask("block-export-add", type="nbd", id="disk", writable=True, **{"node-name": "disk"})
        words = ["qemu-io", "-f", "raw", "-d", "unmap", self.url, *(f"--cmd={command}" for command in commands)]
        ended = subprocess.run(words, capture_output=True, text=True, check=False)
        assert ended.returncode == 0, ended
        self.ask("block-export-del", id="disk", mode="hard")
        while self.ask("query-block-exports"):
            pass

    def gibibytes(self):
        nodes = {node["node-name"]: node for node in self.ask("query-named-block-nodes")}
        return nodes["disk"]["image"]["virtual-size"] / 2**30

    def await_event(self):
        assert EVENTS.get(timeout=120) == {"name": "volume-extended", "server_uuid": self.uuid, "tag": self.volume.id}

    def extend(self):
        """What Nova's compute manager does after that event."""
        from nova.compute import power_state

        domain = mock.Mock(**{"get_power_state.return_value": power_state.RUNNING})
        domain.get_block_device().resize = lambda size: self.ask("block_resize", size=size, **{"node-name": "disk"})
        with mock.patch.object(self.nova._host, "get_guest", return_value=domain):
            self.nova.extend_volume(None, self.info, None, self.cinder.volumes.get(self.volume.id).size << 30)
