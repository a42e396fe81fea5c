"""Arguments and daemon access shared by `save`, `pin`, `unpin`, `fork`, `rm` and `gc`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.options import (
    MAX_STEP,
    add_json,
    add_settings,
    connect,
    integer_argument,
    job_name,
    request_reply,
    resolve_settings,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.errors import Unreachable

if TYPE_CHECKING:
    from baftd.wire.messages import GcRequest, ManagementRequest

__all__ = ["add_common_arguments", "send"]

R = TypeVar("R")


def add_common_arguments(parser: argparse.ArgumentParser) -> None:
    """Add --job, --epoch, --json and --run-dir."""
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    epoch = partial(integer_argument, positive=True, maximum=MAX_STEP)
    parser.add_argument(
        "--epoch", type=epoch, help="the fencing epoch shown by `baftd list`, if the step exists in several"
    )
    add_json(parser)
    add_settings(parser, ["run_dir"])


def send(
    arguments: argparse.Namespace,
    request: ManagementRequest | GcRequest,
    reply_type: type[R],
    *,
    change: str = "",
    advice: str = "",
    timeout: float = 30.0,
) -> R:
    """Send a request to the daemon and return its reply, showing progress meanwhile.

    The daemon carries a request out whether or not the command waits for it.

    Args:
        change: What the request does, such as "pinning step 8 of job gpt", or "" if it changes nothing.
        advice: How to see the result and to undo it, for a command that ends without one.
    """
    with connect(resolve_settings(arguments)) as connection:

        def describe_change() -> str:
            return f"The daemon continues {change}. {advice}" if change and connection.was_connected else ""

        try:
            with on_interrupt(describe_change):
                progress = ProgressLine(silent=arguments.json)
                return request_reply(connection, request, reply_type, timeout=timeout, progress=progress)
        except Unreachable as error:
            if change and connection.was_connected:
                error.message += f" The result of {change} is unknown."
                error.hint = f"{error.hint} {advice}".strip()
            raise
