"""What `baftd check` and the ranks of its command exchange through a directory.

The check writes one `Plan`. Each session appends records to a file of its own, one JSON object per line.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

__all__ = [
    "DIGEST_PREFIX",
    "PLAN_FILE",
    "RECORDS_SUFFIX",
    "Attached",
    "Committed",
    "EpochLoop",
    "Finished",
    "LiveObject",
    "Logged",
    "Observed",
    "Plan",
    "Record",
    "Resumed",
    "Sought",
    "State",
]

PLAN_FILE = "plan.json"
RECORDS_SUFFIX = ".jsonl"
DIGEST_PREFIX = "#"
"""Marks a value that is given by its digest. All others are given by their `repr`."""


class Plan(Struct, frozen=True, kw_only=True):
    """Where the ranks stop and wait for SIGKILL. They also stop when the job finishes."""

    timeout: float
    """Seconds that a rank waits for a commit, or for the kill."""
    job: str | None = None
    """The job to check. If None, the first that saves a step."""
    max_steps: int | None = None
    """Stop after this many saved steps."""
    last_step: int | None = None
    """Stop at the first saved step that is not below this one."""
    skips_epoch: bool = False
    """Yield nothing from `batches()`, and stop at its next call."""


class _Record(Struct, frozen=True, tag=True):
    job: str
    rank: int


class Attached(_Record, frozen=True):
    """A session was created."""

    world: int
    pid: int


class Resumed(_Record, frozen=True):
    """A session is about to load `step`, or starts from the beginning if that is 0."""

    step: int


class Sought(_Record, frozen=True):
    """A resume has to skip trained batches. If it `is_too_early` in the epoch for that, it reads them again."""

    is_too_early: bool


class State(_Record, frozen=True):
    """The contents of a sealed snapshot: digests by tensor name, and the auxiliary state's values by path."""

    step: int
    tensors: dict[str, str]
    values: dict[str, str]


class LiveObject(Struct, frozen=True):
    """Digests of what one of the script's objects holds, by path. Tensors are sampled."""

    tensors: dict[str, str]
    scalars: dict[str, str]


class Observed(_Record, frozen=True):
    """The script's objects at the end of a step, saved or not, by their description."""

    step: int
    objects: dict[str, LiveObject]


class Committed(_Record, frozen=True):
    """A restart would now resume from `step`. If `is_last`, the rank waits for SIGKILL."""

    step: int
    is_last: bool


class EpochLoop(_Record, frozen=True):
    """The script calls `batches()` once per epoch."""


class Finished(_Record, frozen=True):
    """The rank is about to finish the job, and waits for SIGKILL instead."""


class Logged(_Record, frozen=True):
    """baftd logged a warning or an error."""

    event: str
    fields: dict[str, str]


Record: TypeAlias = Attached | Resumed | Sought | State | Observed | Committed | EpochLoop | Finished | Logged
