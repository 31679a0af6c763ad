"""A cluster of perf/space.sh, whose chunk servers tell their metrics."""

import http.client
import shutil
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
REPLICAS = 3
# A day ends when the chunk servers have done nothing for so many seconds. The master finds new work sooner.
QUIET_S = 4
LONGEST_DAY_S = 600


@dataclass
class Row:
    title: str
    servers: int
    # `local up` has one host, so racks stand for hosts.
    hosts: int
    attributes: list[str]


class Cluster:
    def __init__(self, programs: Path, root: Path, first_port: int) -> None:
        self.programs = programs
        self.root = root
        self.first_port = first_port
        self.servers: list[subprocess.Popen[bytes]] = []

    def run(self, *words: str | Path) -> str:
        return subprocess.run([self.programs / "pstorage", *words], stdout=subprocess.PIPE, text=True, check=True).stdout

    def admin(self, *words: str) -> str:
        return self.run("-c", "local", "--etc", self.root / "etc", *words)

    def start(self, row: Row) -> None:
        self.run("local", "up", self.root, "--mds=1", f"--cs={row.servers}", "--shards=1", "--journal-size=16M")
        self.run("local", "down", self.root)
        for nth in range(row.servers):
            directory = self.root / f"cs{nth + 1}"
            self.run("configure-cs", "-r", directory, "--location", f"room.row.host{nth % row.hosts}")
            options = ["--etc", f"{self.root}/etc", "--log", f"{directory}.log", f"--metrics=127.0.0.1:{self.first_port + nth}"]
            self.servers.append(subprocess.Popen([self.programs / "pstorage-csd", "-r", directory, *options], stdout=sys.stderr))
            (self.root / f"run/{directory.name}.pid").write_text(str(self.servers[-1].pid))
        self.run("local", "up", self.root)
        # The limit of the jobs' writes counts real days.
        self.admin("set-config", "cs.scrub.period=0", "mds.encode.daily_writes=0")
        for attribute in ["failure-domain=rack", *row.attributes]:
            self.admin("set-attr", "/", attribute)

    def stop(self) -> None:
        subprocess.run([self.programs / "pstorage", "local", "down", self.root], stdout=subprocess.DEVNULL, check=False)
        for server in self.servers:
            server.kill()
            server.wait()
        shutil.rmtree(self.root, ignore_errors=True)

    def metrics(self) -> Counter[str]:
        """Summed over the chunk servers."""
        sums: Counter[str] = Counter()
        for nth in range(len(self.servers)):
            connection = http.client.HTTPConnection("127.0.0.1", self.first_port + nth, timeout=60)
            connection.request("GET", "/metrics")
            for line in connection.getresponse().read().decode().splitlines():
                if line.startswith("pstorage_cs_"):
                    sums[line.partition("{")[0].removeprefix("pstorage_cs_")] += int(float(line.split()[-1]))
            connection.close()
        return sums

    def rest(self) -> tuple[int, int]:
        """Waits for the end of a day. Returns the used bytes, and those that jobs have written so far."""
        began = changed = time.monotonic()
        seen = None
        while time.monotonic() - began < LONGEST_DAY_S:
            sums = self.metrics()
            used = sums["space_size_bytes"] - sums["space_free_bytes"]
            if seen != (used, sums["io_seconds_count"]):
                seen, changed = (used, sums["io_seconds_count"]), time.monotonic()
            elif time.monotonic() - changed >= QUIET_S:
                return used, sums["sealed_bytes_total"] + REPLICAS * sums["overlay_copy_bytes_total"]
            time.sleep(1)
        raise TimeoutError(f"{self.root} does not come to rest")
