"""Which durable directory this is: nodes whose directories have the same identity share one.

The path says nothing: /ckpt may be a mounted file system on all nodes, a disk of its own on each of them, or, on a node
that has lost its mount, the empty directory below. The identity is a random number in a file at the root. A copy of the
directory takes it along, which is right as long as only one of the two is in use.
"""

from __future__ import annotations

import os
import secrets
import time

from baftd.errors import FormatError
from baftd.storage.base.manifests import StoreCard
from baftd.storage.base.os_errors import explained
from baftd.storage.base.paths import Writer
from baftd.storage.io.atomic_file import claim_small, read_small
from baftd.storage.io.file_ops import FileOps, OsFiles
from baftd.storage.io.mkdir import make_root

__all__ = ["STORE_CARD", "read_store", "store_identity"]

STORE_CARD = ".baftd-store"
_LOOKS = 20
_PAUSE = 0.05
"""How often, and seconds between, a damaged card is read: another node may still be filling it."""


def store_identity(directory: str | os.PathLike[str], *, node: str = "", file_ops: FileOps | None = None) -> str:
    """32 hexadecimal digits, the same on every node that has this directory; made by the first that asks, as is the
    directory.

    `node`: who asks. Raises `NoRoom`, `Degraded` (not writable), `FormatError`.
    """
    ops = file_ops if file_ops is not None else OsFiles()
    root = os.path.abspath(directory)
    with explained("looking which directory this is", root):
        found = read_store(ops, root)
        if not found:
            make_root(ops, root)
            claim_small(ops, Writer.of_node(node), root, STORE_CARD, StoreCard(store=secrets.token_hex(16)).encode())
            ops.fsync_directory(root)
            found = read_store(ops, root)
    return found


def read_store(ops: FileOps, root: str) -> str:
    """The identity of the directory `root`; empty when it has none. Raises `FormatError`, `OSError`."""
    path = f"{root}/{STORE_CARD}"
    for look in range(_LOOKS):
        try:
            return StoreCard.decode(read_small(ops, path, 1 << 16), path).store
        except FileNotFoundError:
            return ""
        except FormatError as error:
            if look == _LOOKS - 1:
                error.hint = "Remove the file, then start the daemons of all nodes again."
                raise
        time.sleep(_PAUSE)
    return ""
