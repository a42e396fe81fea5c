"""Check the durable tier by saving, reading and deleting a small checkpoint with the daemon's own code.

A file system can be writable and still lack what a checkpoint needs. For example, some FUSE mounts of object stores
cannot rename a file or write its blocks out of order.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
from dataclasses import asdict
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.cli.doctor.child_process import run_in_child
from baftd.cli.doctor.durable_tier import store_advice
from baftd.cli.doctor.finding import Finding
from baftd.convert.importer import ForeignShard, import_checkpoint
from baftd.errors import BaftError, NoRoom, VerificationFailed
from baftd.settings import Settings
from baftd.storage.base.interface import BufferSink, Tier
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.factory import open_tier
from baftd.text.display import format_bytes

__all__ = ["check_shard_write"]

SHARD_BYTES = 17 << 20
"""Enough for several blocks of a file, or several parts of an upload."""
TIMEOUT = 20.0
"""Seconds allowed for the check of a directory. Requests to an object store have their own timeouts."""
_NAME = "shard write"
_JOB = "doctor"
_CHECKPOINT = CheckpointId(epoch=1, step=1)
_DIRECTORY_ADVICE = (
    "The durable directory must support rename, fsync and writes at any offset. Use a local disk or a POSIX network "
    "file system. If it is a mounted object store, set durable_url to the bucket instead."
)


def check_shard_write(settings: Settings) -> Finding | None:
    """Round-trip a checkpoint through a scratch location in the durable tier. Return None if there is no tier yet."""
    place = settings.durable_place
    scratch = f"{place}/.baftd-doctor-{secrets.token_hex(8)}"  # not a valid job name, so daemons ignore it
    if settings.durable_url:
        return _check(settings, scratch)
    if not place:
        return None
    found = run_in_child(lambda: json.dumps(os.path.isdir(place) and asdict(_check(settings, scratch))), TIMEOUT)
    if found is None:
        text = f"writing {format_bytes(SHARD_BYTES)} did not finish within {TIMEOUT:g} s"
        return Finding(_NAME, "fail", text, f"Check the disk or file server (`dmesg`, `mount`), then remove {scratch}.")
    fields = json.loads(found)
    return Finding(**fields) if fields else None


def _check(settings: Settings, scratch: str) -> Finding:
    tier = open_tier(settings, scratch)
    assert tier is not None
    try:
        text = _round_trip(tier)
        _remove(tier, scratch)
    except BaftError as error:
        with contextlib.suppress(BaftError):  # the first failure is the one to report
            _remove(tier, scratch)
        if settings.durable_url:
            return Finding(_NAME, "fail", error.message, store_advice(error, scratch))
        return Finding(_NAME, "fail", error.message, error.hint if isinstance(error, NoRoom) else _DIRECTORY_ADVICE)
    return Finding(_NAME, "ok", text)


def _round_trip(tier: Tier) -> str:
    """Save, list, read and delete one checkpoint, and describe the result. Raise the tier's error if a step fails."""
    data = os.urandom(SHARD_BYTES)

    def fill(index: int, offset: int, buffer: memoryview) -> None:
        buffer[:] = data[offset : offset + len(buffer)]

    token = FencingToken(_CHECKPOINT.epoch, secrets.token_hex(16))
    shard = ForeignShard([TensorEntry("data", "U8", (SHARD_BYTES,), SHARD_BYTES)], fill, b"")
    saved = import_checkpoint(tier, _JOB, _CHECKPOINT, [shard], token=token, parent=None, progress=lambda done: None)
    if [found.state for found in tier.list(_JOB)] != ["complete"]:
        raise VerificationFailed(f"{saved.path} was written, but is not listed as complete.")
    tier.fetch(_JOB, _CHECKPOINT, 0, BufferSink(memoryview(bytearray(saved.nbytes))))  # checks every digest
    tier.delete(_JOB, _CHECKPOINT)
    return f"a checkpoint of {format_bytes(saved.nbytes)} was saved, read back and deleted"


def _remove(tier: Tier, scratch: str) -> None:
    """Remove everything in the scratch location."""
    directory = Path(scratch.removeprefix("file://"))
    if not directory.is_absolute():
        tier.delete_job(_JOB)
    elif directory.exists():
        with translating_os_errors("removing the test checkpoint", str(directory)):
            shutil.rmtree(directory)
