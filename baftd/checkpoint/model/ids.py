"""Identifiers of jobs, attempts, checkpoints, processes and node instances, and their validation."""

from __future__ import annotations

import re
from dataclasses import dataclass

from baftd.errors import JobNameError, UsageError

__all__ = [
    "MAX_WORLD",
    "PROVISIONAL_SUFFIX",
    "CheckpointId",
    "FencingToken",
    "ReplicatedCheckpoint",
    "WriterId",
    "check_incarnation",
    "check_job_name",
    "check_pin_label",
    "is_job_name",
    "is_newer_incarnation",
    "next_incarnation",
    "step_directory",
]

MAX_WORLD = 1 << 20
"""The maximum world size. A larger value is treated as an error."""

PROVISIONAL_SUFFIX = b"nobranch".hex()
"""The last 16 digits of the attempt ID of a provisional epoch; see `baftd.checkpoint.model.history`."""
MANUAL_SUFFIX = b"operator".hex()
"""The same for an epoch that `baftd restore` has opened. `baftd run` restarts the attempt that it has fenced."""

_JOB = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_INCARNATION = re.compile(r"[0-9a-f]{32}")
_STEP_DIRECTORY = re.compile(r"step-([0-9]+)\.e([0-9]+)")


def is_job_name(name: str) -> bool:
    """Return True if `name` is a valid job name, which must be usable as a directory name and as a key."""
    return _JOB.fullmatch(name) is not None and ".." not in name


def check_job_name(name: str) -> str:
    """Return `name` if it is a valid job name, else raise `JobNameError`."""
    if not is_job_name(name):
        raise JobNameError(
            f"invalid job name {name!r}: it must be usable as a directory name.",
            hint="Use 1 to 64 letters, digits, '.', '_' or '-', beginning with a letter or digit, without '..'.",
        )
    return name


def check_pin_label(label: str) -> str:
    """Return `label` if it can name a pin, else raise `UsageError`."""
    if not isinstance(label, str) or not is_job_name(label) or _STEP_DIRECTORY.fullmatch(label):
        raise UsageError(
            f"{label!r} is not a valid pin label.",
            hint="Use a name such as 'best': 1 to 64 letters, digits, '.', '_' or '-', beginning with a letter or "
            "digit, without '..', and not a checkpoint name such as 'step-5.e1'.",
        )
    return label


def check_incarnation(value: str) -> str:
    """Return `value` if it is a valid attempt ID (128 bits in lowercase hexadecimal), else raise `UsageError`."""
    if not _INCARNATION.fullmatch(value):
        raise UsageError(
            f"invalid attempt ID {value!r}: expected 32 lowercase hexadecimal digits.",
            hint="Set BAFTD_INCARNATION to the output of `openssl rand -hex 16`, with a new value for each run or "
            "restart.",
        )
    return value


@dataclass(frozen=True, order=True)
class FencingToken:
    """Identifies one attempt of a job by its fencing epoch and its random attempt ID (`incarnation`).

    Only the newest epoch may write. Two tokens with the same epoch and different attempt IDs are in conflict, and
    `order=True` only gives them a stable sort order.
    """

    epoch: int
    incarnation: str

    def __post_init__(self) -> None:
        if self.epoch < 1:
            raise UsageError(f"invalid fencing epoch: expected at least 1, got {self.epoch}")
        check_incarnation(self.incarnation)

    @property
    def is_provisional(self) -> bool:
        """True if a daemon opened the epoch only to persist a checkpoint, and no rank will train in it."""
        return self.incarnation.endswith(PROVISIONAL_SUFFIX)

    @property
    def is_manual(self) -> bool:
        """True if `baftd restore` opened the epoch. Releases up to 0.4.0 did not mark that."""
        return self.incarnation.endswith(MANUAL_SUFFIX)


@dataclass(frozen=True, order=True)
class CheckpointId:
    """Identifies a checkpoint within a job. The epoch is needed because step numbers repeat after a rollback."""

    epoch: int
    step: int

    def __str__(self) -> str:
        return step_directory(self)


@dataclass(frozen=True)
class ReplicatedCheckpoint:
    """A checkpoint that is replicated to other nodes, and the epoch of the attempt that replicated it."""

    checkpoint: CheckpointId
    attempt_epoch: int

    def is_newer_than(self, known: ReplicatedCheckpoint | None) -> bool:
        """Return True if this replication happened after `known`.

        A new attempt first replicates its resume checkpoint again, for the new placement of its ranks. That checkpoint
        may be older than the one replicated before, so attempts are compared first, and then checkpoints.
        """
        return known is None or (self.attempt_epoch, self.checkpoint) > (known.attempt_epoch, known.checkpoint)


def step_directory(checkpoint: CheckpointId) -> str:
    """Return the directory name of a durable checkpoint: `step-<k>.e<epoch>`."""
    return f"step-{checkpoint.step}.e{checkpoint.epoch}"


def parse_step_directory(name: str) -> CheckpointId | None:
    """Parse the directory name of a checkpoint. Return None for any other name."""
    match = _STEP_DIRECTORY.fullmatch(name)
    return CheckpointId(epoch=int(match[2]), step=int(match[1])) if match else None


@dataclass(frozen=True, order=True)
class WriterId:
    """Identifies a process by its PID and its start time in clock ticks since boot, which detects PID reuse."""

    pid: int
    start: int

    def __str__(self) -> str:
        return f"pid {self.pid}"


def next_incarnation(previous: str | None, random_bits: int) -> str:
    """Return the instance ID for a node whose memory is new: 32 hexadecimal digits that sort after `previous`.

    The first 16 digits are a counter. The last 16 are `random_bits`, so that a node that lost its state directory is
    not mistaken for its earlier instance. A daemon that restarts with its slots intact keeps its ID.
    """
    count = int(previous[:16], 16) + 1 if previous else 1
    return f"{count:016x}{random_bits & (1 << 64) - 1:016x}"


def is_newer_incarnation(candidate: str, other: str) -> bool:
    """Return True if the node instance `candidate` started after the instance `other`."""
    return candidate[:16] > other[:16] or (candidate[:16] == other[:16] and candidate > other)
