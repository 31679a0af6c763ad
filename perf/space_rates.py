"""The second table of perf/space.sh: small requests to a coded disk while the cluster codes another one, against a replicated disk."""

import json
import subprocess
from pathlib import Path
from statistics import median

from space_cluster import MIB, Cluster, Row

DISK_MIB = 256
# One chunk for each server. Beside a guest, their jobs outlast a round.
BACKLOG_MIB = 384
ROUNDS = 5
SECONDS = 4
# The writes go to one in 32 of the extents, so the coded disk keeps its bases.
LOADS = {
    "writes": ["--rw=randwrite", "--blockalign=2m", "--offset_increment=16k"],
    "reads": ["--rw=randread"],
}


def fill(path: Path, data: bytes, mib: int) -> None:
    with path.open("wb") as file:
        for first in range(0, mib * MIB, len(data)):
            file.write(data[: mib * MIB - first])


def rate(disk: Path, load: list[str]) -> float:
    options = ["--name=guest", f"--filename={disk}", "--direct=1", "--ioengine=io_uring", "--bs=4k", "--numjobs=4", "--iodepth=8"]
    options += ["--norandommap", "--time_based", f"--runtime={SECONDS}", "--group_reporting", "--output-format=json"]
    printed = subprocess.run(["fio", *options, *load], stdout=subprocess.PIPE, text=True, check=True).stdout
    job = json.loads(printed)["jobs"][0]
    return float(job["read"]["iops"] + job["write"]["iops"])


def one_round(cluster: Cluster, data: bytes, attributes: list[str]) -> dict[str, tuple[float, float]]:
    """The rates of each load, replicated and coded."""
    mount = cluster.root / "mnt"
    fill(mount / "backlog", data, BACKLOG_MIB)
    cluster.rest()
    replicated = {name: rate(mount / "replicated", load) for name, load in LOADS.items()}
    cluster.admin("set-attr", "/backlog", *attributes)
    cluster.admin("encode", "/backlog")
    before = cluster.metrics()["sealed_bytes_total"]
    coded = {name: rate(mount / "coded", load) for name, load in LOADS.items()}
    chunks = json.loads(cluster.admin("--json", "get-attr", "/backlog"))["coding"]
    if cluster.metrics()["sealed_bytes_total"] == before or chunks["coded"] * 64 >= BACKLOG_MIB:
        raise RuntimeError("the jobs did not run during the whole round")
    (mount / "backlog").unlink()
    return {name: (replicated[name], coded[name]) for name in LOADS}


def measure_rates(cluster: Cluster, row: Row, data: bytes) -> list[str]:
    """The lines of the table for the encoding of this row."""
    cluster.start(Row(row.title, row.servers, row.hosts, []))
    for name in ("replicated", "coded"):
        fill(cluster.root / "mnt" / name, data, DISK_MIB)
    cluster.admin("set-attr", "/coded", *row.attributes)
    cluster.admin("encode", "--wait", "/coded")
    rounds = [one_round(cluster, data, row.attributes) for _ in range(ROUNDS)]
    lines = []
    for name in LOADS:
        pairs = [each[name] for each in rounds]
        ratios = [coded / replicated for replicated, coded in pairs]
        rates = " | ".join(f"{median(column):.0f}" for column in zip(*pairs, strict=True))
        lines.append(f"| {name}, {row.title} | {rates} | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")
    return lines
