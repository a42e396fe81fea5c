"""The ID of a durable directory, which tells nodes whether they share it.

The path is not enough: /ckpt may be a shared mount, a local disk on each node, or the empty mount point on a node that
lost its mount. The ID is a random number in a file at the root. A copy of the directory has the same ID, which is
correct as long as only one of the two is in use.
"""

from __future__ import annotations

import os
import secrets
import time

from baftd.errors import FormatError
from baftd.storage.base.manifests import StoreIdRecord
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import WriterIdentity
from baftd.storage.io.atomic_file import claim_small, read_small
from baftd.storage.io.file_ops import FileOps, OsFiles
from baftd.storage.io.mkdir import make_root

__all__ = ["STORE_ID_FILE", "read_store_id", "store_identity"]

STORE_ID_FILE = ".baftd-store"
_READ_ATTEMPTS = 20
_RETRY_INTERVAL = 0.05
"""Seconds between reads of a damaged ID file, which another node may still be writing."""


def store_identity(directory: str | os.PathLike[str], *, node: str = "", file_ops: FileOps | None = None) -> str:
    """Return the directory's ID as 32 hex digits, creating the directory and the ID if needed.

    `node` is the calling node. Raises `NoRoom`, `Degraded` (not writable) or `FormatError`.
    """
    ops = file_ops if file_ops is not None else OsFiles()
    root = os.path.abspath(directory)
    with translating_os_errors("reading the durable directory's ID", root):
        found = read_store_id(ops, root)
        if not found:
            make_root(ops, root)
            claim_small(
                ops,
                WriterIdentity.for_node(node),
                root,
                STORE_ID_FILE,
                StoreIdRecord(store=secrets.token_hex(16)).encode(),
            )
            ops.fsync_directory(root)
            found = read_store_id(ops, root)
    return found


def read_store_id(ops: FileOps, root: str) -> str:
    """Return the ID of the directory `root`, or "" if it has none. Raise `FormatError` or `OSError` on failure."""
    path = f"{root}/{STORE_ID_FILE}"
    for attempt in range(_READ_ATTEMPTS):
        try:
            return StoreIdRecord.decode(read_small(ops, path, 1 << 16), path).store
        except FileNotFoundError:
            return ""
        except FormatError as error:
            if attempt == _READ_ATTEMPTS - 1:
                error.hint = "Remove the file, then restart the daemons on all nodes."
                raise
        time.sleep(_RETRY_INTERVAL)
    return ""
