"""The ID of a durable directory, which tells a node whether the path still leads to it, and who shares it.

The path is not enough: /ckpt may be a shared mount, a local disk on each node, or the empty mount point on a node that
lost its mount. The ID is a random number in a file at the root. A copy of the directory has the same ID, until
`sharing` finds that both are in use.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Callable, Collection
from typing import Literal

from baftd.errors import FormatError
from baftd.storage.base.manifests import StoreIdRecord
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import WriterIdentity
from baftd.storage.io.atomic_file import claim_small, read_small, write_small
from baftd.storage.io.file_ops import FileOps, OsFiles
from baftd.storage.io.mkdir import make_root
from baftd.system.mounts import DependencyChanged, Mount, mount_of, mount_table

__all__ = ["STORE_ID_FILE", "StoreGuard", "missing_store_error", "read_store_id", "store_identity"]

STORE_ID_FILE = ".baftd-store"
_READ_ATTEMPTS = 20
_RETRY_INTERVAL = 0.05
"""Seconds between reads of a damaged ID file, which another node may still be writing."""
RECREATE_DELAY = 60.0
"""Seconds for which a directory that disappears under a training job may come back, as when it was only renamed."""


class StoreGuard:
    """Remembers which store the directory `root` is, so that nothing is written to, or looked for in, another one.

    Args:
        node: This node's name.
        is_training: Returns whether a job is training on this node. Otherwise, users may delete or swap the directory.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        root: str,
        node: str,
        *,
        is_training: Callable[[], bool] = lambda: True,
        file_ops: FileOps | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.root = os.path.abspath(root)
        self.store = ""
        """The store's ID, or "" if it is not known yet."""
        self.mount_point = ""
        """Where the file system that holds it is mounted."""
        self.peer_stores: Collection[str] = ()
        """The stores that other nodes have at this path. A mount that appears late leads to one of them."""
        self.recreated = 0
        """How often the directory was created again after it had been deleted."""
        self.has_created_id = False
        """Whether it has found the directory without an ID, and created one."""
        self._origin = ""
        """The first ID of the store, which `renew_id` preserves."""
        self._must_exist = False
        self._node = node
        self._is_training = is_training
        self._ops = file_ops if file_ops is not None else OsFiles()
        self._clock = clock
        self._mount: Mount | None = None
        self._missing_since: float | None = None
        self._reset_hint = ""
        self._lock = threading.Lock()

    def expect(self, store: str, mount_point: str, *, hint: str) -> None:
        """Start from what an earlier daemon found. `hint` says how to discard that."""
        self.store, self.mount_point, self._reset_hint = store, mount_point, hint

    def require_existing(self, *, hint: str) -> None:
        """Do not take a directory without an ID for a new store. `hint` says how to allow that."""
        self._must_exist, self._reset_hint = True, hint

    @property
    def is_local(self) -> bool:
        """Whether the last check found the directory on a file system of this machine."""
        return self._mount is not None and self._mount.is_local

    def renew_id(self) -> None:
        """Give the directory a new ID, because a copy of it has the same one. Blocks. Raises `BaftError`.

        Other nodes that use this directory accept the new ID at their next check.
        """
        record = StoreIdRecord(store=secrets.token_hex(16), origin=self._origin or self.store)
        temporary = f"{self.root}/{WriterIdentity.for_node(self._node).temporary(STORE_ID_FILE)}"
        with translating_os_errors("renewing the durable directory's ID", self.root):
            try:
                write_small(self._ops, temporary, record.encode())
                self._ops.rename(temporary, f"{self.root}/{STORE_ID_FILE}")
            finally:
                with contextlib.suppress(FileNotFoundError):  # renamed, or never created
                    self._ops.unlink(temporary)
            self._ops.fsync_directory(self.root)
        self.check(access="read")

    def check(self, *, access: Literal["read", "write", "probe"]) -> str:
        """Return the store's ID, creating the directory and the ID if that is safe. Blocks. Thread-safe.

        A read works without an ID, since the directory may be read-only or deleted on purpose.

        Raises:
            DependencyChanged: The path leads somewhere else now.
            BaftError: The ID cannot be read or created.
        """
        with translating_os_errors("reading the durable directory's ID", self.root):
            record, mount = _read_record(self._ops, self.root), mount_of(self.root)
        found = record.store if record is not None else ""
        origin = (record.origin or record.store) if record is not None else ""
        with self._lock:
            was_renewed = bool(found) and origin == self._origin and mount == self._mount
            if not found or (found != self.store and not was_renewed):
                self._check_change(found, mount, access)
        creates = not found and access != "read"
        if creates:
            found = store_identity(self.root, node=self._node, file_ops=self._ops, store=self.store)
        with self._lock:
            if found:
                self.recreated += creates and self._missing_since is not None
                self.has_created_id |= creates
                self.store, self._origin, self._missing_since = found, origin or found, None
            self._mount, self.mount_point = mount, mount.point
        return self.store

    def _check_change(self, found: str, mount: Mount, access: str) -> None:
        """Raise `DependencyChanged` unless the directory with the ID `found`, or without one, may be used."""
        if self._must_exist and not self.store and not found:
            raise missing_store_error(self.root, self._reset_hint)
        if not self.store or found in self.peer_stores:
            return
        if mount.point != self.mount_point and all(one.point != self.mount_point for one in mount_table()):
            state = f"is not mounted: nothing is mounted at {self.mount_point}, so the path leads to {mount}"
            raise DependencyChanged(
                "missing", state, hint=f"Mount it again. {self._reset_hint}".strip(), path=self.root
            )
        if self._mount is None:  # the daemon was restarted, which accepts any other change
            return
        if found:
            if self._is_training():
                hint = "Put the original back, or restart the daemon if the change is intended."
                raise DependencyChanged("replaced", "now leads to a different directory", hint=hint, path=self.root)
            return
        if mount != self._mount:
            raise DependencyChanged.of(self._mount, mount, path=self.root)
        if self._missing_since is None:
            self._missing_since = self._clock()
        if self._clock() - self._missing_since < RECREATE_DELAY and (access == "probe" or self._is_training()):
            raise DependencyChanged(
                "missing",
                f"was removed or emptied (it has no {STORE_ID_FILE})",
                hint=f"Put it back, or the daemon creates it again: within {RECREATE_DELAY:g} s, or when a job starts.",
                path=self.root,
            )


def missing_store_error(root: str, hint: str) -> DependencyChanged:
    """Return the error for a directory that lacks the store which `baftd init` has made there."""
    state = f"is not mounted, or was emptied: it lacks the {STORE_ID_FILE} that `baftd init` created"
    return DependencyChanged("missing", state, hint=f"Mount it, or copy it with `rsync -a`. {hint}", path=root)


def store_identity(
    directory: str | os.PathLike[str], *, node: str = "", file_ops: FileOps | None = None, store: str = ""
) -> str:
    """Return the directory's ID as 32 hex digits, creating the directory and the ID if needed.

    `node` is the calling node, and `store` the ID to create instead of a random one.
    Raises `NoRoom`, `Degraded` (not writable) or `FormatError`.
    """
    ops = file_ops if file_ops is not None else OsFiles()
    root = os.path.abspath(directory)
    with translating_os_errors("creating the durable directory's ID", root):
        found = read_store_id(ops, root)
        if not found:
            make_root(ops, root)
            claim_small(
                ops,
                WriterIdentity.for_node(node),
                root,
                STORE_ID_FILE,
                StoreIdRecord(store=store or secrets.token_hex(16)).encode(),
            )
            ops.fsync_directory(root)
            found = read_store_id(ops, root)
    return found


def read_store_id(ops: FileOps, root: str) -> str:
    """Return the ID of the directory `root`, or "" if it has none. Raise `FormatError` or `OSError` on failure."""
    record = _read_record(ops, root)
    return record.store if record is not None else ""


def _read_record(ops: FileOps, root: str) -> StoreIdRecord | None:
    path = f"{root}/{STORE_ID_FILE}"
    for attempt in range(_READ_ATTEMPTS):
        try:
            return StoreIdRecord.decode(read_small(ops, path, 1 << 16), path)
        except FileNotFoundError:
            return None
        except FormatError as error:
            if attempt == _READ_ATTEMPTS - 1:
                error.hint = "Remove the file."
                raise
        time.sleep(_RETRY_INTERVAL)
    return None
