"""Describe why a connection to Redis or to a Sentinel failed, or why a server refuses commands."""

from __future__ import annotations

import asyncio
import os
import re
import ssl

from redis.exceptions import (
    ClusterDownError,
    NoPermissionError,
    OutOfMemoryError,
    ReadOnlyError,
    ResponseError,
    TryAgainError,
)
from redis.exceptions import TimeoutError as RedisTimeoutError

from baftd.coordination.interface import OutageKind

__all__ = ["REPLICA", "ServerUnusable", "classify_error", "classify_refusal", "describe_error", "refusal"]

REPLICA = "it is a read-only replica"
_REFUSALS: dict[str, tuple[OutageKind, str, str]] = {
    "OOM": ("full", "its memory is full", "Raise its `maxmemory`, or remove data that does not belong to baftd."),
    "READONLY": (
        "read_only", REPLICA, "Set `redis` to its primary, or to a redis+sentinel:// URL, which follows failovers."
    ),
    "MISCONF": ("failing", "it cannot write to its disk", "Free disk space on the server; its log has details."),
    "NOREPLICAS": (
        "read_only",
        "it has too few connected replicas",
        "Check the replicas' logs, or lower its `min-replicas-to-write`.",
    ),
    "BUSY": ("hung", "it is busy with a long script", "Find the client that runs the script, or send `SCRIPT KILL`."),
}  # fmt: skip
"""Error code -> kind, cause and advice, for errors that end on their own or once the server is repaired."""
_CODE = re.compile(rf"(?:^| -)({'|'.join(_REFUSALS)}) ")
"""Redis 6 wraps the error of a command that a script ran."""
_DENIED = re.compile("ACL failure in script|The user executing the script can't")


class ServerUnusable(ConnectionError):
    """A connection attempt failed for a known reason, for which there is specific advice."""

    def __init__(self, why: str, *, hint: str, misconfigured: bool = False, kind: OutageKind = "failing") -> None:
        """Create the error. `misconfigured` means that it persists until an operator changes a setting."""
        super().__init__(why)
        self.hint = hint
        self.misconfigured = misconfigured
        self.kind = kind


def refusal(code: str) -> ServerUnusable:
    """Return the failure that an error code of the server stands for."""
    kind, why, hint = _REFUSALS[code]
    return ServerUnusable(why, hint=hint, kind=kind)


def classify_refusal(error: ResponseError, *, permissions: bool) -> ServerUnusable | None:
    """Return why the server is unusable, or None if the error concerns only one command.

    With `permissions`, a missing permission makes it unusable.
    """
    if isinstance(error, OutOfMemoryError | ReadOnlyError):  # The library removes the codes that it has a class for.
        return refusal("OOM" if isinstance(error, OutOfMemoryError) else "READONLY")
    if code := _CODE.search(str(error)):
        return refusal(code[1])
    if isinstance(error, ClusterDownError | TryAgainError):
        return ServerUnusable(str(error), hint="")
    if permissions and (isinstance(error, NoPermissionError) or _DENIED.search(str(error))):
        hint = "Give the user the permissions `~baft:* +@all -@dangerous +info`."
        return ServerUnusable(f"the user lacks a permission ({error})", hint=hint, misconfigured=True)
    return None


def classify_error(error: BaseException) -> ServerUnusable:
    """Return why a connection is unusable after `error`."""
    if isinstance(error, ServerUnusable):
        return error
    if isinstance(error, ResponseError) and (known := classify_refusal(error, permissions=False)):
        return known
    if isinstance(error, RedisTimeoutError | asyncio.TimeoutError):
        return ServerUnusable(f"it does not answer ({describe_error(error).rstrip('.')})", hint="", kind="hung")
    return ServerUnusable(describe_error(error), hint="")


def describe_error(error: BaseException) -> str:
    """Describe a connection error, preferring the OS message to the client library's wrapper."""
    for cause in (error.__cause__ or error.__context__, error):
        if isinstance(cause, ssl.SSLError):
            return str(cause)
        if isinstance(cause, OSError) and cause.errno:
            # A negative errno is a name resolution error.
            return os.strerror(cause.errno) if cause.errno > 0 else str(cause.strerror)
    return str(error) or type(error).__name__
