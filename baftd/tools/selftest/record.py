"""Store what `baftd selftest` has found about MindSpore's launch callback, once for each kind of node.

The record is in the user's cache directory, beside the compiled callback. Nodes of different kinds may share that
directory. A trainer reads the record before it imports MindSpore, so a node is identified from files alone.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import platform
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Literal

import msgspec

from baftd.tools.selftest.host import find_device, read_device_models, read_driver_versions

__all__ = [
    "NodeKind",
    "Record",
    "Retry",
    "cache_dir",
    "identify_build",
    "identify_node",
    "read_record",
    "record_path",
    "record_result",
    "replacing",
    "try_lock",
    "write_record",
]

VERSION = 1
RETRY_DELAYS = (3600.0, 86400.0, 7 * 86400.0)
"""Seconds after which an "unusable" result expires: the first time, the second time in a row, and from then on."""


class NodeKind(msgspec.Struct, frozen=True, kw_only=True):
    """What a result depends on."""

    mindspore: str
    """A digest of the build."""
    machine: str
    device: str
    """One of "cpu", "cuda" and "npu"."""
    models: list[str]
    drivers: dict[str, str]


class Retry(msgspec.Struct, frozen=True, kw_only=True):
    """When a test is repeated. Its obstacle may have been temporary, such as a busy node or a missing compiler."""

    tests: int
    """The number of "unusable" results in a row."""
    after: float
    """Seconds since the epoch."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the newest test on a kind of node."""

    version: int = VERSION
    node: NodeKind
    outcome: Literal["passed", "failed", "unusable"]
    """A wrong or lost checkpoint is "failed". Any other reason against the callback is "unusable"."""
    reason: str = ""
    slowdown: float = 0.0
    """The share by which the callback lengthened a step."""
    retry: Retry | msgspec.UnsetType = msgspec.UNSET

    @property
    def has_expired(self) -> bool:
        """Whether the test should be repeated."""
        return isinstance(self.retry, Retry) and time.time() >= self.retry.after


def cache_dir(environ: Mapping[str, str]) -> Path:
    """Return baftd's directory in the user's cache."""
    cache = environ.get("XDG_CACHE_HOME", "")
    return Path(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache")) / "baftd"


def identify_build(package: Path) -> tuple[list[str] | None, list[tuple[str, int]]]:
    """Return the commit and the libraries' sizes of the MindSpore in the directory `package`.

    The sizes tell apart two builds of one commit. Unlike paths and dates, they are the same on every node.
    """
    record = package / ".commit_id"
    commit = re.findall(r"\[sha1\]:(\w+)", record.read_text(errors="replace")) if record.exists() else None
    return commit, sorted((path.name, path.stat().st_size) for path in (package / "lib").glob("libmindspore_*.so"))


def identify_node(environ: Mapping[str, str], root: Path = Path("/")) -> NodeKind | None:
    """Return the kind of this node, or None if MindSpore is not installed."""
    spec = find_spec("mindspore")
    if spec is None or spec.origin is None:
        return None
    device = find_device(root)
    return NodeKind(
        mindspore=_digest(identify_build(Path(spec.origin).parent)),
        machine=platform.machine(),
        device=device,
        models=read_device_models(device, root),
        drivers=read_driver_versions(device, environ, root),
    )


def record_path(node: NodeKind, environ: Mapping[str, str]) -> Path:
    """Return the file that has the record of `node`."""
    return cache_dir(environ) / f"selftest-{_digest(node)}.json"


def read_record(node: NodeKind, environ: Mapping[str, str]) -> Record | None:
    """Return the record of `node`, or None if there is none that this release understands. Raises `OSError`."""
    try:
        record = msgspec.json.decode(record_path(node, environ).read_bytes(), type=Record)
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    return record if record.version == VERSION and record.node == node else None


def record_result(record: Record, environ: Mapping[str, str]) -> None:
    """Write the record of a test that has just ended, with its expiry if it is "unusable". Raises `OSError`."""
    if record.outcome == "unusable":
        previous = read_record(record.node, environ)
        earlier_tests = previous.retry.tests if previous is not None and isinstance(previous.retry, Retry) else 0
        delay = RETRY_DELAYS[min(earlier_tests, len(RETRY_DELAYS) - 1)]
        record = msgspec.structs.replace(record, retry=Retry(tests=earlier_tests + 1, after=time.time() + delay))
    write_record(record, environ)


def write_record(record: Record, environ: Mapping[str, str]) -> None:
    """Replace the record of its kind of node. Raises `OSError`."""
    path = record_path(record.node, environ)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with replacing(path) as partial:
        partial.write_bytes(msgspec.json.encode(record) + b"\n")


@contextmanager
def replacing(target: Path) -> Iterator[Path]:
    """Yield a temporary path, which atomically replaces `target` if the block succeeds."""
    partial = target.with_suffix(f".{os.urandom(8).hex()}.tmp")
    try:
        yield partial
        with partial.open("rb") as file:
            os.fsync(file.fileno())
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def try_lock(file: IO[str]) -> bool:
    """Return False if another process has locked `file`.

    Such a lock only avoids duplicate work, so this returns True on a file system that has no locks.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
            raise
    return True


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:16]
