"""The days of perf/space.sh. Each row of the table has a cluster of its own, and all get the same writes."""

import argparse
import http.client
import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import mean

EXTENT = 64 << 10
MIB = 1 << 20
REPLICAS = 3
SNAPSHOTS = 7
LAST_DAYS = 10
# The shares of the extents that are rewritten each day: always the same ones, and others.
HOT, OTHERS = 0.024, 0.006
# A day ends when the chunk servers have done nothing for so many seconds. The master finds new work sooner.
QUIET_S = 4
LONGEST_DAY_S = 600

# The contents of each extent that is no hole, by its number.
Extents = dict[int, bytes]


@dataclass
class Row:
    title: str
    servers: int
    # `local up` has one host, so racks stand for hosts.
    hosts: int
    attributes: list[str]


ROWS = [
    Row("three replicas", 3, 3, []),
    Row("4+2 on six hosts", 6, 6, ["encoding=4+2"]),
    Row("4+2 on three hosts", 6, 3, ["per-domain=2", "encoding=4+2"]),
    Row("4+2 on six hosts, compressed", 6, 6, ["compression=lz4", "encoding=4+2"]),
    Row("4+2 on three hosts, compressed", 6, 3, ["compression=lz4", "per-domain=2", "encoding=4+2"]),
]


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
        self.admin("set-config", "cs.scrub.period=0", f"mds.encode.after={QUIET_S - 1}", "mds.encode.daily_writes=0")
        for attribute in ["failure-domain=rack", *row.attributes]:
            self.admin("set-attr", "/", attribute)

    def stop(self) -> None:
        subprocess.run([self.programs / "pstorage", "local", "down", self.root], stdout=subprocess.DEVNULL, check=False)
        for server in self.servers:
            server.kill()
            server.wait()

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


def read_image(image: Path, mib: int | None) -> Extents:
    extents: Extents = {}
    with image.open("rb") as file:
        for number, data in enumerate(iter(lambda: file.read(EXTENT), b"")):
            if data.strip(b"\0"):
                extents[number] = data.ljust(EXTENT, b"\0")
    if mib is None:
        return extents
    run = MIB // EXTENT
    held = list(extents.values())
    if not 0 < mib <= len(held) // run:
        sys.exit(f"--mib must be from 1 to {len(held) // run}")
    firsts = [nth * len(held) // mib for nth in range(mib)]
    return dict(enumerate(data for first in firsts for data in held[first : first + run]))


def write(disk: Path, extents: Extents) -> None:
    with disk.open("r+b", buffering=0) as file:
        for number, data in extents.items():
            os.pwrite(file.fileno(), data, number * EXTENT)
        os.fsync(file.fileno())


def verify(disk: Path, extents: Extents) -> None:
    with disk.open("rb") as file:
        for number in range(max(extents) + 1):
            if file.read(EXTENT) != extents.get(number, bytes(EXTENT)):
                raise RuntimeError(f"extent {number} of {disk} is wrong")


def measure(cluster: Cluster, row: Row, image: Extents, days: int) -> str:
    rng = random.Random(1)
    numbers = list(image)
    hot = rng.sample(numbers, round(HOT * len(numbers)))
    cold = sorted(set(numbers) - set(hot))
    others = round(OTHERS * len(numbers))
    daily_bytes = (len(hot) + others) * EXTENT
    disk = cluster.root / "mnt/disk"
    live = dict(image)
    disk.touch()
    write(disk, live)
    used, sealed_first = cluster.rest()
    written = sealed_first
    costs = []
    backups = [0]
    for day in range(days):
        cluster.admin("snapshot", "create", "/disk", f"day{day}")
        if day > 0:
            diff = cluster.admin("--json", "snapshot", "diff", "/disk", f"day{day - 1}", f"day{day}")
            backups.append(json.loads(diff)["data_bytes"])
        if day >= SNAPSHOTS:
            cluster.admin("snapshot", "delete", "-y", "/disk", f"day{day - SNAPSHOTS}")
        changes = {number: image[rng.choice(numbers)] for number in hot + rng.sample(cold, others)}
        write(disk, changes)
        live |= changes
        used, written = cluster.rest()
        # Each snapshot keeps what was rewritten on its day.
        costs.append(used / (len(live) * EXTENT + min(day + 1, SNAPSHOTS) * daily_bytes))
        print(f"{row.title}, day {day + 1}: {costs[-1]:.2f}; jobs have written {written / MIB:.0f} MiB", file=sys.stderr)
    verify(disk, live)
    for_each_day = (written - sealed_first) / days
    figures = [
        f"{mean(costs[-LAST_DAYS:]):.2f}",
        f"{max(costs):.2f}",
        f"{sealed_first / MIB:.0f}",
        f"{for_each_day / MIB:.1f}",
        f"{max(backups) / MIB:.1f}",
    ]
    return f"| {row.title} | {' | '.join(figures)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("programs", "image", "work"):
        parser.add_argument(name, type=lambda path: Path(path).resolve())
    parser.add_argument("--mib", type=int, help="use only so many MiB of the image's data, from all over it")
    parser.add_argument("--days", type=int, default=30, choices=range(1, 366), metavar="N")
    parser.add_argument("--rows", type=int, nargs="+", choices=range(1, len(ROWS) + 1), help="measure only these rows")
    parser.add_argument("--together", action="store_true", help="run all clusters at the same time")
    options = parser.parse_args()
    image = read_image(options.image, options.mib)

    def line_of(number: int) -> str:
        cluster = Cluster(options.programs, options.work / f"row{number}", 9500 + 10 * number)
        try:
            cluster.start(ROWS[number - 1])
            return measure(cluster, ROWS[number - 1], image, options.days)
        finally:
            cluster.stop()

    with ThreadPoolExecutor(len(ROWS) if options.together else 1) as threads:
        lines = list(threads.map(line_of, options.rows or range(1, len(ROWS) + 1)))
    data_mib = len(image) * EXTENT / MIB
    print(f"The disk has {data_mib:.0f} MiB of data, and its guest writes {(HOT + OTHERS) * data_mib:.1f} MiB on each of {options.days} days.\n")
    titles = ["raw bytes for each byte, mean of the last ten days", "on the worst day"]
    titles += ["MiB that the first seal writes", "MiB that jobs write each day", "MiB of the largest incremental backup"]
    print(f"| | {' | '.join(titles)} |\n|{'---|' * (len(titles) + 1)}")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
