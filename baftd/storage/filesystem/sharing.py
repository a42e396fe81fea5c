"""Find out whether nodes whose durable directories have the same ID really share one directory.

A copy has the ID of its original. So each daemon writes a marker with a new random name before it registers, and looks
for the markers of a few nodes that have registered the same ID. A node that does not find them gives its directory a
new ID. That costs each node one small file and a few lookups, whatever the size of the cluster.

A wrong verdict loses nothing. The ID is stored in the directory, so all nodes that do share it follow to the new one,
and no shard is moved or deleted.

A marker's name is never looked up before the marker exists, so an NFS client cannot have cached it as missing. A file
system that is not known to be local still gets longer than NFS's attribute cache lasts.
"""

from __future__ import annotations

import bisect
import contextlib
import os
import secrets
from collections.abc import Collection, Sequence
from typing import NamedTuple

from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.mkdir import make_directory

__all__ = ["MARKER_DIRECTORY", "Marker", "MarkerFiles", "SharingEvidence", "neighbors"]

MARKER_DIRECTORY = ".baftd-nodes"
CACHE_TIMEOUT = 90.0
"""Seconds for which a network file system may hide another node's file. NFS caches a directory for up to 60."""
_NEIGHBORS_PER_SIDE = 2


class Marker(NamedTuple):
    """The file that one daemon process has written."""

    node: str
    name: str


def neighbors(markers: Sequence[Marker], node: str) -> set[Marker]:
    """Return the markers next to `node` in the sorted ring `markers`.

    If a ring spans several directories, then some node has a neighbor in another one.
    """
    if not markers:
        return set()
    position = bisect.bisect_left(markers, Marker(node, ""))
    offsets = range(-_NEIGHBORS_PER_SIDE, _NEIGHBORS_PER_SIDE + 1)
    nearby = {markers[(position + offset) % len(markers)] for offset in offsets}
    return {marker for marker in nearby if marker.node != node}


class MarkerFiles:
    """The markers in the durable directory `root`. All methods block, and raise `OSError`."""

    def __init__(self, ops: FileOps, root: str, node: str) -> None:
        self.own = Marker(node, secrets.token_hex(8))
        self._ops = ops
        self._directory = f"{root}/{MARKER_DIRECTORY}"

    def write(self) -> None:
        """Create this daemon's marker unless it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._ops.stat(self._path(self.own))
            return
        directory = f"{self._directory}/{self.own.node}"
        make_directory(self._ops, self._directory)
        make_directory(self._ops, directory)
        self._ops.close(self._ops.open(self._path(self.own), os.O_WRONLY | os.O_CREAT))

    def remove_earlier(self) -> None:
        """Remove the markers of this node's earlier daemons. Call it once `own` has been registered in their place."""
        directory = f"{self._directory}/{self.own.node}"
        for name in self._ops.listdir(directory):
            if name != self.own.name:
                self._ops.unlink(f"{directory}/{name}")

    def exists(self, marker: Marker) -> bool:
        """Return whether another daemon's marker is visible."""
        try:
            self._ops.refresh_directory(self._directory)
            self._ops.refresh_directory(f"{self._directory}/{marker.node}")
            self._ops.stat(self._path(marker))
        except FileNotFoundError:
            return False
        except PermissionError:  # another user's daemon has written here, which is no evidence of a copy
            return True
        return True

    def _path(self, marker: Marker) -> str:
        return f"{self._directory}/{marker.node}/{marker.name}"


class SharingEvidence:
    """Decides from lookups of the neighbors' markers whether this node's directory needs a new ID. Does no I/O."""

    def __init__(self) -> None:
        self._seen: set[Marker] = set()
        self._missing_since: dict[Marker, float] = {}

    def unseen(self, peers: Collection[Marker]) -> set[Marker]:
        """Return the markers that still have to be looked up."""
        return set(peers) - self._seen

    def is_copy(self, peers: Collection[Marker], missing: Collection[Marker], now: float, *, is_certain: bool) -> bool:
        """Record that, of the neighbors' markers `peers`, those in `missing` were not found, and return the verdict.

        Args:
            now: Monotonic seconds.
            is_certain: Whether a marker that has been written is visible at once.
        """
        self._seen = set(peers) - set(missing)
        self._missing_since = {marker: self._missing_since.get(marker, now) for marker in missing}
        if not missing:
            return False
        if not self._seen:
            return is_certain or now - min(self._missing_since.values()) >= CACHE_TIMEOUT
        # Several nodes share this directory. The other side gets time to change its ID first, which disturbs fewer.
        return now - min(self._missing_since.values()) >= 2 * CACHE_TIMEOUT
