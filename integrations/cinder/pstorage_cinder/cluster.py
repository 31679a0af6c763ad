"""Volumes in a cluster, by the `pstorage` command. It needs a key of the cluster, but no mount and no root."""

import json
import posixpath
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from . import attributes

GIB = 1 << 30
MIN_VOLUME_BYTES = 1 << 20
SECTOR_BYTES = 512


class ClusterError(Exception):
    """A command has failed. The text is what it said."""


class MissingError(ClusterError):
    """The cluster has answered that the volume does not exist."""


class InUseError(ClusterError):
    """A host has the volume open, and only the program there can grow it."""


@dataclass(frozen=True)
class File:
    id: int
    name: str
    size_bytes: int
    hosts: list[str]

    @property
    def gibibytes(self) -> int:
        """Rounded up."""
        return -(-self.size_bytes // GIB)

    @property
    def has_volume_size(self) -> bool:
        return self.size_bytes >= MIN_VOLUME_BYTES and self.size_bytes % SECTOR_BYTES == 0


@dataclass(frozen=True)
class Space:
    capacity_bytes: int
    available_bytes: int
    provisioned_bytes: int
    volumes: int


@dataclass(frozen=True)
class Cluster:
    """The volumes are files in `directory`, which is a path as the key in `etc` sees it."""

    name: str
    etc: str
    directory: str = "/"

    def path(self, volume: str) -> str:
        return posixpath.join(self.directory, volume)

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
        totals = self._run("volume", "list", "-p", self.directory)["totals"]
        return Space(totals["capacity_bytes"], totals["available_bytes"], totals["provisioned_bytes"], totals["volumes"])

    def _list(self, path: str) -> list[File]:
        rows = self._run("volume", "list", "-p", path)["volumes"]
        return [File(row["id"], posixpath.relpath(row["path"], self.directory), row["size_bytes"], row["hosts"]) for row in rows]

    def files(self) -> list[File]:
        return self._list(self.directory)

    def file(self, volume: str) -> File:
        for file in self._list(self.path(volume)):
            if file.name == volume:
                return file
        raise MissingError(f"{self.path(volume)} is not a file")

    def _attributes(self, path: str) -> dict[str, str]:
        return {name: str(value) for name, value in self._run("get-attr", "-p", path).items()}

    def set_attributes(self, volume: str, wanted: Mapping[str, str]) -> None:
        """The other attributes of volume types return to those of the directory."""
        if self._run("show-role")["path"] not in (None, "/"):
            if wanted:
                raise ClusterError(
                    f"the key in {self.etc} is confined to a directory, and so can't set {', '.join(wanted)}: "
                    "give it the role client without --path, and set pstorage_directory"
                )
            return
        changes = attributes.changes(wanted, self._attributes(self.path(volume)), self._attributes(self.directory))
        if changes:
            self._run("set-attr", "-p", "-y", self.path(volume), *(f"{name}={value}" for name, value in changes.items()))

    def create(self, volume: str, gibibytes: int) -> None:
        self._run("volume", "create", "-p", self.path(volume), f"{gibibytes}G")

    def grow(self, volume: str, gibibytes: int) -> None:
        """Does nothing if the volume has at least this size."""
        try:
            self._run("volume", "resize", "-p", self.path(volume), f"{gibibytes}G")
        except ClusterError as error:
            file = self.file(volume)
            if file.size_bytes >= gibibytes * GIB:
                return
            if file.hosts:
                raise InUseError(str(error)) from error
            raise

    def delete(self, volume: str) -> None:
        """Does nothing if the volume is gone."""
        try:
            file = self.file(volume)
            # An interrupted copy can leave any size, and the command deletes only what looks like a volume.
            if file.size_bytes and not file.has_volume_size:
                self.grow(volume, file.gibibytes)
            self._run("volume", "delete", "-p", "-y", self.path(volume))
        except MissingError:
            pass

    def clone(self, source: str, snapshot: str | None, volume: str, gibibytes: int) -> None:
        self._run("clone", "-p", self.path(f"{source}@{snapshot}" if snapshot else source), self.path(volume))
        self.grow(volume, gibibytes)

    def snapshots(self, volume: str) -> list[str]:
        try:
            listed = self._run("snapshot", "list", "-p", "--no-space", self.path(volume))
        except MissingError:
            return []
        return [snapshot["name"] for snapshot in listed["snapshots"]]

    def create_snapshot(self, volume: str, snapshot: str) -> None:
        if snapshot not in self.snapshots(volume):
            self._run("snapshot", "create", "-p", self.path(volume), snapshot)

    def delete_snapshot(self, volume: str, snapshot: str) -> None:
        if snapshot in self.snapshots(volume):
            self._run("snapshot", "delete", "-p", "-y", self.path(volume), snapshot)

    def roll_back(self, volume: str, snapshot: str, gibibytes: int) -> None:
        """The volume keeps its size, also if it has grown since the snapshot."""
        self._run("snapshot", "rollback", "-p", "-y", self.path(volume), snapshot)
        self.grow(volume, gibibytes)
