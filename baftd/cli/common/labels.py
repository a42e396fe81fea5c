"""Resolution of `--label` to the checkpoint that the label is pinned to."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING

from baftd.cli.common.options import ask_daemon
from baftd.errors import Degraded, UsageError
from baftd.text.display import join_limited

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.messages import ListReply

__all__ = ["list_from_daemon", "resolve_label"]


def list_from_daemon(settings: Settings, job: str | None) -> ListReply:
    """Return the daemon's list of checkpoints."""
    from baftd.wire.messages import ListReply, ListRequest

    return ask_daemon(settings, ListRequest(job=job), ListReply)


def resolve_label(arguments: argparse.Namespace, list_checkpoints: Callable[[], ListReply]) -> None:
    """Set `arguments.step` and `arguments.epoch` from `arguments.label`, if it was given.

    Raises:
        UsageError: The job has no such label, or `--epoch` was given too.
        Degraded: The durable tier or the label's tag cannot be read.
    """
    from baftd.checkpoint.model.ids import check_pin_label
    from baftd.inspection.rows import UNREADABLE

    if arguments.label is None:
        return
    job, label = arguments.job, check_pin_label(arguments.label)
    if arguments.epoch is not None:
        raise UsageError("--epoch cannot be used with --label: a label already names one checkpoint.")
    reply = list_checkpoints()
    if reply.durable_problem:
        raise Degraded(f"the labels of job {job} cannot be read from the durable tier: {reply.durable_problem}")
    pins = {name: (row.epoch, row.step) for row in reply.rows for name in row.pins}
    if label + UNREADABLE in pins:
        raise Degraded(
            f"label {label!r} of job {job} is unreadable, so its step is unknown.",
            hint=f"Use --step, or set the label again: `baftd pin STEP --job {job} --label {label}`.",
        )
    if label not in pins:
        hint = f"Its pins: {join_limited(sorted(pins))}." if pins else f"`baftd list --job {job}` shows its steps."
        raise UsageError(f"job {job} has no pin labeled {label!r}.", hint=hint)
    arguments.epoch, arguments.step = pins[label]
