"""Requests and replies for pinning, forking and removing checkpoints."""

from __future__ import annotations

from msgspec import Struct

from baftd.wire.messages.common import Count, Epoch, Job, Message, Name, Rank, Text, Tier

__all__ = [
    "ForkReply",
    "ForkRequest",
    "PartialForkReply",
    "PartialForkRequest",
    "PinReply",
    "PinRequest",
    "RemoveReply",
    "RemoveRequest",
    "RemovedCheckpoint",
    "RemovedPin",
    "UnpinReply",
    "UnpinRequest",
]


class PinRequest(Message, tag="pin_request"):
    """Exempt a checkpoint from retention, persisting it first if necessary. Idempotent. Reply: `PinReply`.

    From a trainer, the step is looked up in its own lineage, and no `Progress` is sent.
    """

    job: Job
    step: Count
    epoch: Epoch | None = None
    label: Text = ""
    """Moves here from the checkpoint that has it now."""


class PinReply(Message, tag="pin_reply"):
    """The checkpoint is durable and pinned."""

    job: Job
    step: Count
    epoch: Epoch
    label: Text = ""
    previous_step: Count | None = None
    """The step that the label moved from."""


class UnpinRequest(Message, tag="unpin_request"):
    """Remove the pins that match a step, a label, or both. Reply: `UnpinReply`."""

    job: Job
    step: Count | None = None
    epoch: Epoch | None = None
    label: Text = ""


class RemovedPin(Struct):
    """One entry of `UnpinReply`."""

    step: Count
    epoch: Epoch
    name: Text


class UnpinReply(Message, tag="unpin_reply"):
    """The pins that were removed."""

    job: Job
    pins: list[RemovedPin]
    offline_nodes: list[Name] = []


class ForkRequest(Message, tag="fork_request"):
    """Copy a checkpoint to a new job. Reply: `Progress`, then `ForkReply`."""

    job: Job
    step: Count
    new_job: Job
    epoch: Epoch | None = None


class ForkReply(Message, tag="fork_reply"):
    """The new job has a durable copy of the checkpoint (`job`, `step`, `epoch`)."""

    job: Job
    step: Count
    epoch: Epoch
    new_job: Job
    world: Count
    bytes: Count
    diverged: bool = False
    """The checkpoint has non-finite values, so the new job does not resume from it automatically."""


class PartialForkRequest(Message, tag="partial_fork_request"):
    """Create a job from the survivors' newest step and older table rows. Reply: `Progress`, then `PartialForkReply`."""

    job: Job
    new_job: Job
    dry_run: bool = False


class PartialForkReply(Message, tag="partial_fork_reply"):
    """The new job has the checkpoint (`job`, `step`, `epoch`), except for the table rows of `lost_ranks`."""

    job: Job
    step: Count
    epoch: Epoch
    new_job: Job
    world: Count
    lost_ranks: list[Rank]
    rows: Count
    stale_rows: Count
    stale_steps: Count
    notes: list[Text]
    dry_run: bool


class RemoveRequest(Message, tag="remove_request"):
    """Remove one step, or the whole job, from all tiers. Reply: `Progress`, then `RemoveReply`."""

    job: Job
    step: Count | None = None
    epoch: Epoch | None = None
    dry_run: bool = False
    force: bool = False
    """Remove pinned checkpoints too."""
    ignore_offline: bool = False
    """Proceed although some nodes cannot be reached."""


class RemovedCheckpoint(Struct):
    """One entry of `RemoveReply`."""

    step: Count
    epoch: Epoch
    tiers: list[Tier]
    bytes: Count
    pins: list[Text]


class RemoveReply(Message, tag="remove_reply"):
    """What was removed, or would be in a dry run."""

    job: Job
    checkpoints: list[RemovedCheckpoint]
    whole_job: bool
    dry_run: bool
    resume_step: Count | None = None
    """Where the next start resumes, if the removal changes that."""
    offline_nodes: list[Name] = []
