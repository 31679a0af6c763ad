"""The days of perf/space.sh. Each row of the table has a cluster of its own, and all get the same writes."""

import argparse
import json
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean

from space_cluster import MIB, QUIET_S, Cluster, Row
from space_rates import measure_rates

EXTENT = 64 << 10
SNAPSHOTS = 7
LAST_DAYS = 10
# The shares of the extents that are rewritten each day: always the same ones, and others.
HOT, OTHERS = 0.024, 0.006

# The contents of each extent that is no hole, by its number.
Extents = dict[int, bytes]

ROWS = [
    Row("three replicas", 3, 3, []),
    Row("4+2 on six hosts", 6, 6, ["encoding=4+2"]),
    Row("4+2 on three hosts", 6, 3, ["per-domain=2", "encoding=4+2"]),
    Row("4+2 on six hosts, compressed", 6, 6, ["compression=lz4", "encoding=4+2"]),
    Row("4+2 on three hosts, compressed", 6, 3, ["compression=lz4", "per-domain=2", "encoding=4+2"]),
]
RATE_ROWS = [2, 4]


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
    cluster.admin("set-config", f"mds.encode.after={QUIET_S - 1}")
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


def print_space(options: argparse.Namespace, image: Extents) -> None:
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


def print_rates(options: argparse.Namespace, image: Extents) -> None:
    print("| 4 KiB requests a second | replicated | coded, beside the jobs | ratio |\n|---|---|---|---|")
    for number in RATE_ROWS:
        cluster = Cluster(options.programs, options.work / f"rates{number}", 9600 + 10 * number)
        try:
            print("\n".join(measure_rates(cluster, ROWS[number - 1], b"".join(image.values()))))
        finally:
            cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("programs", "image", "work"):
        parser.add_argument(name, type=lambda path: Path(path).resolve())
    parser.add_argument("--mib", type=int, help="use only so many MiB of the image's data, from all over it")
    parser.add_argument("--days", type=int, default=30, choices=range(1, 366), metavar="N")
    parser.add_argument("--rows", type=int, nargs="+", choices=range(1, len(ROWS) + 1), help="measure only these rows")
    parser.add_argument("--together", action="store_true", help="run all clusters at the same time")
    parser.add_argument("--only", choices=["space", "rates"], help="print only this table")
    options = parser.parse_args()
    image = read_image(options.image, options.mib)
    if options.only != "rates":
        print_space(options, image)
        print()
    if options.only != "space":
        print_rates(options, image)


if __name__ == "__main__":
    main()
