"""Save the newest finished step of a job now, whatever its interval. Training continues.

All ranks take a snapshot of the same step, which is then written to the durable tier. If the job is not running, its
newest checkpoint is written. The command works on any node of a cluster.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.management import send
from baftd.cli.common.options import (
    FixedTimeout,
    add_json,
    add_settings,
    duration_argument,
    job_name,
    print_json,
    reply_fields,
)
from baftd.cli.common.render import print_line


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    parser.add_argument(
        "--timeout",
        type=_timeout,
        action=FixedTimeout,
        default="2 min",
        metavar="DURATION",
        help="how long to wait for a snapshot of all ranks, excluding the durable write [2 min without progress]",
    )
    parser.set_defaults(follows_progress=True)
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--memory", action="store_true", help="do not write the checkpoint to the durable tier")
    tier.add_argument("--pin", metavar="LABEL", help="pin the checkpoint under this label")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def run(arguments: argparse.Namespace) -> int:
    """Save the job and print the checkpoint."""
    from baftd.checkpoint.model.ids import check_pin_label
    from baftd.wire.messages import SaveReply, SaveRequest

    label = "" if arguments.pin is None else check_pin_label(arguments.pin)
    request = SaveRequest(
        arguments.job, arguments.timeout, arguments.memory, label, arguments.follows_progress, keep=not label
    )
    advice = f"`baftd list --job {request.job}` shows the result."
    if label:
        advice += f" The label {label} then moves to that step, and `baftd pin` moves it back."
    reply = send(arguments, request, SaveReply, change=f"saving job {request.job}", advice=advice)
    if arguments.json:
        print_json("save", reply_fields(reply))
        return 0
    if not reply.running:
        print_line(f"Job {reply.job} is not running, so no new snapshot was taken.")
    where = "in memory" if reply.tier == "memory" else f"durable in {reply.path}" if reply.path else "durable"
    print_line(f"Step {reply.step} (fencing epoch {reply.epoch}) of job {reply.job} is {where}.")
    if reply.fallback:
        print_line(f"It is marked as diverged. {reply.fallback}")
    if reply.pin:
        print_line(f"It is pinned as {reply.pin}.")
    if reply.note:
        print_line(f"Note: {reply.note}.")
    return 0


def _timeout(text: str) -> float:
    from baftd.wire.messages.saving import MAX_SAVE_TIMEOUT

    seconds = duration_argument(text)
    if not 0 < seconds <= MAX_SAVE_TIMEOUT:
        raise argparse.ArgumentTypeError(f"{text!r} is out of range: expected more than 0 s and at most 24 h")
    return seconds
