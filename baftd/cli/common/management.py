"""Arguments and daemon access shared by `save`, `pin`, `unpin`, `fork` and `rm`."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, TypeVar

from baftd.cli.common.options import (
    MAX_STEP,
    add_json,
    add_settings,
    connect,
    job_name,
    request_reply,
    resolve_settings,
)
from baftd.cli.common.progress import ProgressLine

if TYPE_CHECKING:
    from baftd.wire.messages import ManagementRequest

__all__ = ["add_common_arguments", "send"]

R = TypeVar("R")


def add_common_arguments(parser: argparse.ArgumentParser) -> None:
    """Add --job, --epoch, --json and --run-dir."""
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    parser.add_argument("--epoch", type=_epoch, help="the epoch shown by `baftd list`, if the step exists in several")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def send(arguments: argparse.Namespace, request: ManagementRequest, reply_type: type[R]) -> R:
    """Send a request to the daemon and return its reply, showing progress meanwhile."""
    progress = ProgressLine(silent=arguments.json)
    with connect(resolve_settings(arguments)) as connection:
        try:
            return request_reply(connection, request, reply_type, progress=progress)
        finally:
            progress.close()


def _epoch(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MAX_STEP:
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid epoch: expected a positive integer")
    return int(text)
