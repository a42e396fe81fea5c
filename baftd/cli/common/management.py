"""Arguments and daemon access shared by `save`, `pin`, `unpin`, `fork` and `rm`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from baftd.cli.common.options import (
    MAX_STEP,
    add_json,
    add_settings,
    ask_daemon,
    integer_argument,
    job_name,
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
    epoch = partial(integer_argument, positive=True, maximum=MAX_STEP)
    parser.add_argument(
        "--epoch", type=epoch, help="the fencing epoch shown by `baftd list`, if the step exists in several"
    )
    add_json(parser)
    add_settings(parser, ["run_dir"])


def send(arguments: argparse.Namespace, request: ManagementRequest, reply_type: type[R]) -> R:
    """Send a request to the daemon and return its reply, showing progress meanwhile."""
    return ask_daemon(resolve_settings(arguments), request, reply_type, progress=ProgressLine(silent=arguments.json))
