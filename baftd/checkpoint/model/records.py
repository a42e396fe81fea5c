"""Journal records, and the `Effects` through which a state machine returns them.

The state machines of this package perform no I/O. They return `Effects`: records that the daemon must persist in order,
and actions that it may execute only after that.

Records are dicts of MessagePack types with a `k` (kind) key, so any journal can store them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.errors import FormatError

__all__ = [
    "Effects",
    "Record",
    "checkpoint_from_record",
    "checkpoint_record",
    "is_manifest_record",
    "needs_fsync",
    "replicated_from_record",
    "replicated_journal_entry",
    "replicated_record",
    "token_from_record",
    "token_record",
]

Record: TypeAlias = dict[str, Any]
"""A journal record: MessagePack types only."""
ActionT = TypeVar("ActionT", covariant=True)


@dataclass(frozen=True)
class Effects(Generic[ActionT]):
    """The result of one event. `records` must be persisted, in order, before any of `actions` is executed."""

    records: tuple[Record, ...] = ()
    actions: tuple[ActionT, ...] = ()


_MANIFEST_KINDS = frozenset({"epoch", "quarantine", "bad_source", "highest"})
_NO_FSYNC_KINDS = frozenset({"highest"})


def needs_fsync(record: Record) -> bool:
    """Return True if a history record must survive a power loss. The highest step seen is not worth an fsync."""
    return record["k"] not in _NO_FSYNC_KINDS


def is_manifest_record(record: Record) -> bool:
    """Return True if a record belongs in the node manifest, which survives a reboot, and not in the slot journal."""
    return record["k"] in _MANIFEST_KINDS


def token_record(token: FencingToken) -> list[Any]:
    """Encode a token as `[epoch, attempt ID]`."""
    return [token.epoch, token.incarnation]


def token_from_record(value: Any) -> FencingToken:
    """Decode the result of `token_record`. Raise `FormatError` if it is malformed."""
    if not (isinstance(value, list | tuple) and len(value) == 2):
        raise FormatError(f"malformed fencing token: {value!r}")
    epoch, incarnation = value
    if not (isinstance(epoch, int) and isinstance(incarnation, str)):
        raise FormatError(f"malformed fencing token: {value!r}")
    return FencingToken(epoch, incarnation)


def checkpoint_record(checkpoint: CheckpointId | None) -> list[int] | None:
    """Encode a checkpoint ID as `[epoch, step]`. None stays None."""
    return None if checkpoint is None else [checkpoint.epoch, checkpoint.step]


def checkpoint_from_record(value: Any) -> CheckpointId | None:
    """Decode the result of `checkpoint_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 2 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed checkpoint ID: {value!r}")
    return CheckpointId(value[0], value[1])


def replicated_record(replicated: ReplicatedCheckpoint | None) -> tuple[int, int, int] | None:
    """Encode a replicated checkpoint as `(epoch, step, attempt epoch)`. None stays None."""
    return (
        None
        if replicated is None
        else (replicated.checkpoint.epoch, replicated.checkpoint.step, replicated.attempt_epoch)
    )


def replicated_journal_entry(replicated: ReplicatedCheckpoint | None) -> Record:
    """Return the journal record of the last replicated checkpoint."""
    return {"k": "copied", "copied": replicated_record(replicated)}


def replicated_from_record(value: Any) -> ReplicatedCheckpoint | None:
    """Decode the result of `replicated_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 3 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed replicated checkpoint: {value!r}")
    return ReplicatedCheckpoint(CheckpointId(value[0], value[1]), value[2])
