"""Volumes in a cluster, by the `pstorage` command. It needs a key of the cluster, but no mount and no root."""

import json
import subprocess
from dataclasses import dataclass
from typing import Any


class ClusterError(Exception):
    """A command has failed. The text is what it said."""


class MissingError(ClusterError):
    """The cluster has answered that the volume does not exist."""


@dataclass(frozen=True)
class Space:
    capacity_bytes: int
    available_bytes: int
    provisioned_bytes: int
    volumes: int


@dataclass(frozen=True)
class Cluster:
    """The volumes are files in the directory that the key in `etc` sees as the root."""

    name: str
    etc: str

    def _run(self, *words: str) -> Any:
        command = ["pstorage", "-c", self.name, "--etc", self.etc, "--json", *words]
        try:
            ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        except OSError as error:
            raise ClusterError(f"can't run pstorage: {error}") from error
        if ended.returncode == 0:
            return json.loads(ended.stdout)
        # A missing key is "no such file" too, but is reported with the path of the key.
        said = ended.stderr.strip()
        is_missing = any(said.startswith(f"pstorage: {word}: no such file") for word in words if word.startswith("/"))
        raise (MissingError if is_missing else ClusterError)(said)

    def space(self) -> Space:
        totals = self._run("volume", "list", "-p", "/")["totals"]
        return Space(totals["capacity_bytes"], totals["available_bytes"], totals["provisioned_bytes"], totals["volumes"])

    def create(self, volume: str, gibibytes: int) -> None:
        self._run("volume", "create", "-p", f"/{volume}", f"{gibibytes}G")

    def grow(self, volume: str, gibibytes: int) -> None:
        self._run("volume", "resize", "-p", f"/{volume}", f"{gibibytes}G")

    def delete(self, volume: str) -> None:
        """Does nothing if the volume is gone."""
        try:
            self._run("volume", "delete", "-p", "-y", f"/{volume}")
        except MissingError:
            pass

    def clone(self, source: str, snapshot: str | None, volume: str, gibibytes: int) -> None:
        self._run("clone", "-p", f"/{source}@{snapshot}" if snapshot else f"/{source}", f"/{volume}")
        self.grow(volume, gibibytes)

    def snapshots(self, volume: str) -> list[str]:
        try:
            listed = self._run("snapshot", "list", "-p", "--no-space", f"/{volume}")
        except MissingError:
            return []
        return [snapshot["name"] for snapshot in listed["snapshots"]]

    def create_snapshot(self, volume: str, snapshot: str) -> None:
        if snapshot not in self.snapshots(volume):
            self._run("snapshot", "create", "-p", f"/{volume}", snapshot)

    def delete_snapshot(self, volume: str, snapshot: str) -> None:
        if snapshot in self.snapshots(volume):
            self._run("snapshot", "delete", "-p", "-y", f"/{volume}", snapshot)

    def roll_back(self, volume: str, snapshot: str, gibibytes: int) -> None:
        """The volume keeps its size, also if it has grown since the snapshot."""
        self._run("snapshot", "rollback", "-p", "-y", f"/{volume}", snapshot)
        self.grow(volume, gibibytes)
