"""The heartbeat between a daemon and its clients, and what each side reports with it."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.checkpoint.model.overflows import OverflowReport
from baftd.wire.messages.common import Count, Message, Name, Text

_Findings = Annotated[tuple[Name, ...], Meta(max_length=64)]


class Stall(Struct, frozen=True):
    """A trainer's report that snapshots were due and none was committed."""

    committed: Count
    """Newest committed step that the trainer knows. A newer commit ends the stall."""
    message: Text


class Problem(Struct, frozen=True):
    """One reason why a job is not protected."""

    kind: Name
    """Warnings are rate-limited per kind."""
    message: Text
    fatal: bool = True
    """Whether a strict trainer raises it."""


class Work(Struct, frozen=True):
    """What a trainer shows while its next step is late. The fields are those of a `Probe` for `baftd run`."""

    progress: Count
    is_compiling: bool = False


class Ping(Message, tag="ping"):
    """Heartbeat, in either direction. Reply: `Pong`."""

    stall: Stall | None = None
    paused: bool = False
    """The trainer is inside `paused()`."""
    waiting: bool = False
    """The trainer is paused, or in a call that waits for the daemon."""
    cpu_seconds: float | None = None
    """The CPU time of the trainer's process, which may tell a computation from a hang."""
    work: Work | None = None
    """None during a wait, and from each step until the next one is late."""
    unpinned: Annotated[list[Count], Meta(max_length=4096)] = []
    """The slots that the trainer has yet to pin. It would skip snapshots if one of them were granted."""
    data_seconds: float = 0.0
    """The time that the trainer has spent on returning to its data position since it loaded the checkpoint."""
    overflows: OverflowReport | None = None
    """None without a loss scaler."""
    needs_slot: bool = False
    """The trainer is waiting for a slot, to save a step on request."""
    accepted: _Findings = ()
    unrepaired: _Findings = ()
    """See `baft_client.policy.ResumePolicy`."""


class Pong(Message, tag="pong"):
    """Reply to `Ping`. The fields are set only for trainers of the job's current attempt."""

    problems: list[Problem] = []
    aborted: tuple[Count, Text] | None = None
    """The newest step that can no longer be committed, and the reason."""
    refused: tuple[Count, Text] | None = None
    """The newest step whose sealed snapshot was refused or quarantined, and the reason."""
