"""The record with which `baftd init` tells every node that the cluster's durable directory already holds a store.

A node's first daemon could otherwise not tell a missing mount from a new directory, and a job would start there from
step 0. The record is in `keys_dir`, which every node of such a cluster has, and applies only to the path that it names.
"""

from __future__ import annotations

import os
from pathlib import Path

from baftd.settings import Settings
from baftd.settings.durable_tier import TierRecord, read_record
from baftd.storage.filesystem.store_id import STORE_ID_FILE, missing_store_error
from baftd.system.deadline import call_with_deadline, reporting_unreadable

__all__ = ["check_not_missing", "initialized_store", "missing_store_hint", "record_path"]


def record_path(settings: Settings) -> Path:
    """Return the file in which `baftd init` records the store."""
    return settings.keys / "durable.json"


def missing_store_hint(settings: Settings) -> str:
    """Return how to accept an empty directory."""
    return f"If it was deleted on purpose, or each node has its own disk there, delete {record_path(settings)}."


def initialized_store(settings: Settings) -> TierRecord | None:
    """Return the record if `baftd init` has made a store in `durable_dir`. Blocks. Raises `Degraded`."""
    if settings.keys_dir is None or settings.durable_dir is None:
        return None
    with reporting_unreadable("keys_dir", settings.keys_dir):
        record = call_with_deadline(settings.keys_dir, lambda: read_record(record_path(settings)))
    return record if record is not None and record.path == str(settings.durable_dir) else None


def check_not_missing(settings: Settings) -> None:
    """Raise `Degraded` if `durable_dir` lacks the store that `baftd init` has made there. Blocks."""
    if initialized_store(settings) is None:
        return
    root = str(settings.durable_dir)
    with reporting_unreadable("durable_dir", root):
        try:
            call_with_deadline(root, lambda: os.stat(f"{root}/{STORE_ID_FILE}"))
        except FileNotFoundError:
            raise missing_store_error(root, missing_store_hint(settings)) from None
