"""Messages for snapshots on demand, between a daemon and its trainers and operators."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from baftd.wire.messages.common import Count, Epoch, Job, Message, Rank, Text, Tier, WireToken

__all__ = ["MAX_SAVE_TIMEOUT", "SaveReply", "SaveRequest", "SaveSignalNotice", "SnapshotRequest"]

MAX_SAVE_TIMEOUT = 86400.0
"""Upper limit of `SaveRequest.timeout`, in seconds."""


class SnapshotRequest(Message, tag="snapshot_request"):
    """Ask a trainer to promote its standby snapshot and to snapshot every following step. One-way and repeatable.

    The request overrides the cadence, so that ranks that are a step apart meet at a common step.
    It ends when a step >= `step` is committed in memory, when it is withdrawn, or when `exit_wait` and at least three
    steps have passed.
    """

    token: WireToken
    step: Count
    active: bool = True
    """False withdraws the request."""


class SaveSignalNotice(Message, tag="save_signal"):
    """The trainer received `save_signal`, and the daemon should save the job as for a `SaveRequest`. One-way."""

    token: WireToken
    rank: Rank
    step: Count
    """The rank's newest finished step."""


class SaveRequest(Message, tag="save_request"):
    """Save the newest finished step of a job, or a later one. Reply: `Progress`, then `SaveReply`."""

    job: Job
    timeout: Annotated[float, Meta(gt=0, le=MAX_SAVE_TIMEOUT)] = 120.0
    """How long to wait for a snapshot of all ranks. The durable write does not count."""
    memory: bool = False
    """Reply once the step is committed in memory."""
    pin: Text = ""
    """If not empty, pin the checkpoint under this label."""
    follows_progress: bool = False
    """Whether `timeout` starts again while the requested snapshots are being digested."""
    keep: bool = False
    """As in `Save`. Not for the saves that `baftd run` requests by itself."""


class SaveReply(Message, tag="save_reply"):
    """The checkpoint that a `SaveRequest` saved."""

    job: Job
    step: Count
    epoch: Epoch
    tier: Tier
    path: Text = ""
    running: bool = True
    """False if the job has no live trainer, so that no new snapshot was taken."""
    pin: Text = ""
    note: Text = ""
    """Why less was done than requested."""
    divergence: Text | None = None
    """Why a restart would skip this step, or "". None for a running job."""
    fallback: Text = ""
    """If a restart would skip this step, a sentence on the last good one."""
