"""Resolution of `--label` to the checkpoint that the label is pinned to."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.common.options import connect, request_reply
from baftd.display import join_limited
from baftd.errors import Degraded, Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["resolve_label"]

_UNREADABLE = " (unreadable)"
"""Suffix of a pin's name in `CheckpointRow.pins` if its tag is damaged."""


def resolve_label(arguments: argparse.Namespace, settings: Settings, *, allow_offline: bool = False) -> None:
    """Set `arguments.step` and `arguments.epoch` from `arguments.label`, if it was given.

    With `allow_offline`, read the durable tier directly if no daemon is running.

    Raises:
        UsageError: The job has no such label, or `--epoch` was given too.
        Degraded: The durable tier or the label's tag cannot be read.
    """
    from baftd.checkpoint.model.ids import check_pin_label

    if arguments.label is None:
        return
    job, label = arguments.job, check_pin_label(arguments.label)
    if arguments.epoch is not None:
        raise UsageError("--epoch cannot be used with --label: a label already names one checkpoint.")
    try:
        pins = _pins_from_daemon(job, settings)
    except Unreachable:
        if not (allow_offline and settings.durable_place):
            raise
        pins = _pins_from_tier(job, settings)
    if label + _UNREADABLE in pins:
        raise Degraded(
            f"label {label!r} of job {job} is unreadable, so its step is unknown.",
            hint=f"Use --step, or set the label again: `baftd pin STEP --job {job} --label {label}`.",
        )
    if label not in pins:
        hint = f"Its pins: {join_limited(sorted(pins))}." if pins else f"`baftd list --job {job}` shows its steps."
        raise UsageError(f"job {job} has no pin labeled {label!r}.", hint=hint)
    arguments.epoch, arguments.step = pins[label]


def _pins_from_daemon(job: str, settings: Settings) -> dict[str, tuple[int, int]]:
    """Return (epoch, step) by pin name, as the daemon lists them."""
    from baftd.wire.messages import ListReply, ListRequest

    with connect(settings) as connection:
        reply = request_reply(connection, ListRequest(job=job), ListReply)
    if reply.durable_problem:
        raise Degraded(f"the labels of job {job} cannot be read from the durable tier: {reply.durable_problem}")
    return {name: (row.epoch, row.step) for row in reply.rows for name in row.pins}


def _pins_from_tier(job: str, settings: Settings) -> dict[str, tuple[int, int]]:
    """Return (epoch, step) by pin name, from the durable tier's tags."""
    from baftd.storage.base.tags import PIN
    from baftd.storage.factory import open_tier

    tier = open_tier(settings, settings.durable_place, node="export")
    assert tier is not None
    return {
        tag.name + (_UNREADABLE if tag.error else ""): (tag.checkpoint.epoch, tag.checkpoint.step)
        for tag in tier.tags(job)
        if tag.kind == PIN
    }
